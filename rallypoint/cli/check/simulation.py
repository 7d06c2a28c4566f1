"""The part of ``rallypoint check`` that plays whole jobs under simulation."""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence

from rallypoint.cli.check.rows import Checked, Row
from rallypoint.spec.protocols import JOB
from rallypoint.testing.campaign import Batch, plan_batches, play_batch, shrink_simulated
from rallypoint.testing.results import Result
from rallypoint.tla.tools.trace_job import validate_jobs

JOBS_PER_EXAMPLE = {"rallypoint-c10d": 30, "rallypoint-etcd3": 16, "rallypoint-etcd": 2, "rallypoint-etcd-v2": 2}
"""With the default of ``--examples``, these are 1,000 jobs. A few more are traced."""


def check_simulation(backends: Sequence[str], examples: int, seed: int) -> Checked:
    gc.freeze()
    rows, traces = [], []
    for backend in backends:
        batches = plan_batches(JOBS_PER_EXAMPLE[backend] * examples, seed, [backend])
        batches.append(Batch(backend, examples // 4, seed + len(batches), is_traced=True))
        result = sum(map(play_batch, batches), Result())
        failure = str(shrink_simulated(result.violations[0])) if result.violations else ""
        what = f"{backend}: whole jobs keep their ranks, restarts, exit codes and time limits under faults"
        rows.append(Row("simulation", what, result.size, result.verdict, result.seconds, failure, JOB.title))
        traces += result.traces
    started = time.monotonic()
    validation = validate_jobs(traces)
    what = f"{' and '.join(backends)}: TLC accepts the traces of {len(traces)} of these jobs"
    seconds, problem = time.monotonic() - started, "; ".join(validation.problems[:1])
    return Checked([*rows, Row("simulation", what, validation.size, validation.verdict, seconds, problem, JOB.title)])
