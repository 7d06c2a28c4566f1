"""``python -m tools.review.traced_run PROTOCOL`` records a run, validates it, and prints its row as JSON."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict
from itertools import islice
from pathlib import Path

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.check.rows import Row
from rallypoint.impl.agent import torchrun
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.verdicts import HOLDS
from rallypoint.spec.agent.protocols import JOB
from rallypoint.spec.sources import ROOT
from rallypoint.testing.agent.campaign import Batch, play_batch
from rallypoint.testing.traces.files import read_runs
from rallypoint.testing.traces.validation import judge_runs
from rallypoint.tla.tools.agent.trace_job import validate_jobs

BACKENDS = {
    "etcd": ("rallypoint-etcd", torchrun.rallypoint_etcd, "timeout"),
    "etcd3": ("rallypoint-etcd3", torchrun.rallypoint_etcd3, "timeout"),
    "dynamic": ("rallypoint-etcd-v2", torchrun.rallypoint_etcd_v2, "join_timeout"),
}
"""For each protocol: a backend that runs it on etcd, its entry point, and the option that limits a join."""
PLACES = 2
JOIN_TIMEOUT_S = 60
SIMULATED_JOBS = 2
STORED_TRACES = ROOT / "tests/tools/traces"
"""Its folders hold stored traces, which must stay valid."""
KEEP_OLD_STEPS = ". A stored trace has these steps: see 'Stored traces' in CONTRIBUTING.md for how to keep them"


def record_run(protocol: str, folder: Path) -> None:
    """Let three nodes compete for two places on a real etcd. A member then closes the run, which ends the third."""
    backend, entry_point, timeout = BACKENDS[protocol]
    os.environ[TRACE_VARIABLE] = str(folder)
    with EtcdServer() as server, ThreadPoolExecutor(PLACES + 1) as pool:
        options = {timeout: JOIN_TIMEOUT_S}
        parameters = RendezvousParameters(backend, server.get_endpoint(), "review", PLACES, PLACES, None, **options)
        handlers = [entry_point()(parameters) for _ in range(PLACES + 1)]
        joins = {pool.submit(handler.next_rendezvous): handler for handler in handlers}
        members = list(islice(as_completed(joins), PLACES))
        for join in members:
            join.result()
        joins[members[0]].set_closed()  # type: ignore[no-untyped-call]
        pool.shutdown()
        for handler in handlers:
            handler.shutdown()


def validate_rendezvous(protocol: str) -> Row:
    """Validate a new run of a rendezvous, together with the stored runs of the same protocol."""
    with tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
        record_run(protocol, Path(folder))
        [run] = read_runs([Path(folder)])
    folders = sorted({file.parent for file in STORED_TRACES.glob("*/*.jsonl")})
    stored = [old for folder in folders for old in read_runs([folder]) if type(old.rules) is type(run.rules)]
    judged = judge_runs([run, *stored])
    what = f"three nodes for two places on {BACKENDS[protocol][0]}"
    for one in judged:
        if one.verdict != HOLDS:
            what = what if one.run is run else str(one.run.sources[0].path.parent.relative_to(ROOT))
            detail = one.rejection.found if one.rejection else one.model.reason or one.tlc.reason
            advice = KEEP_OLD_STEPS if one.rejection and one.run is not run else ""
            return Row("trace", what, "", one.verdict, detail=detail + advice)
    return Row("trace", what, f"{sum(len(one.timeline.trace.items) for one in judged)} events", HOLDS)


def validate_job() -> Row:
    """Validate the decisions of the real agents in simulated jobs with faults."""
    validation = validate_jobs(play_batch(Batch("rallypoint-c10d", SIMULATED_JOBS, seed=1, is_traced=True)).traces)
    return Row("trace", "simulated jobs", validation.size, validation.verdict, 0.0, "; ".join(validation.problems[:1]))


def main(protocol: str) -> None:
    started = time.monotonic()
    row = validate_job() if protocol == JOB.name else validate_rendezvous(protocol)
    row.seconds = time.monotonic() - started
    print(json.dumps(asdict(row)))


if __name__ == "__main__":
    main(sys.argv[1])
