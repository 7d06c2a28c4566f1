"""``rallypoint status`` says how the job of a closed run has ended, over both APIs."""

from __future__ import annotations

from typing import Any

import pytest
from staged import Status
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.agent.status.report import JobReport
from rallypoint.cli.shared.report import Member
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.agent.job.record import STOPPED_BY_OPERATOR, Record
from rallypoint.model.etcd.document import ABSENT, CLOSED, FINAL


@pytest.mark.parametrize("make", [create_rdzv_handler, create_etcd3_handler])
@pytest.mark.parametrize("outcome", ["succeeded", "failed", None])
def test_status_says_how_a_job_has_ended(
    make: Any, outcome: str | None, status: Status, etcd_server: EtcdServer, prefix: str
) -> None:
    options: dict[str, Any] = {"timeout": 300, "last_call_timeout": 0, "etcd_prefix": prefix}
    handler = make(RendezvousParameters("etcd", etcd_server.get_endpoint(), "job", 1, 1, "::1", **options))
    handler.next_rendezvous()
    assert status()[1]["outcome"] is None
    if outcome == "failed":
        try:
            raise ChildFailedError("train.py", {0: ProcessFailure(0, 1, 1, "/dev/null")})
        except ChildFailedError:
            handler.shutdown()
    elif outcome == "succeeded":
        handler.end_job(outcome)
    else:
        handler.shutdown()
    code, told, printed = status()
    assert (code, told["status"], told["outcome"]) == (0, "closed", outcome)
    assert told["ending"] == (outcome or "unknown")
    metrics = status("--metrics")[2]
    for name in ("succeeded", "failed"):
        assert f'rallypoint_job_outcome{{outcome="{name}",run_id="job"}} {float(name == outcome)}' in metrics
    ended = f"; its job has {outcome}" if outcome else ""
    assert f"closed: no node can join this run{ended} next the id is free again in " in printed


@pytest.mark.parametrize(
    ("run", "phase", "cause", "is_alive", "ending"),
    [
        (CLOSED, "failed", STOPPED_BY_OPERATOR, False, "stopped"),
        (FINAL, "running", "", True, ""),
        (FINAL, "running", "", False, "unknown"),
        (ABSENT, "succeeded", "", False, ""),
    ],
)
def test_a_store_tells_a_stopped_and_a_dead_job_from_the_others(run, phase, cause, is_alive, ending) -> None:
    members = (Member("node", "member 0", is_alive, None, None, None),)
    report = JobReport("", "", run, "", None, members=members, record=Record("job", phase=phase, cause=cause))
    assert (report.ending, "stopped" in report.state) == (ending, ending == "stopped")
