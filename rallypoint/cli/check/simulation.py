"""The part of ``rallypoint check`` that plays whole jobs under simulation."""

from __future__ import annotations

import gc
from collections.abc import Sequence

from rallypoint.cli.check.rows import Checked, Row
from rallypoint.spec.protocols import JOB
from rallypoint.testing.campaign import Result, plan_batches, play_batch, shrink_simulated

JOBS_PER_EXAMPLE = {"rallypoint-c10d": 22, "rallypoint-etcd3": 22, "rallypoint-etcd": 3, "rallypoint-etcd-v2": 3}
"""With the default of ``--examples``, these are 1,000 jobs."""


def check_simulation(backends: Sequence[str], examples: int, seed: int) -> Checked:
    gc.freeze()
    rows = []
    for backend in backends:
        batches = plan_batches(JOBS_PER_EXAMPLE[backend] * examples, seed, [backend])
        result = sum(map(play_batch, batches), Result())
        failure = str(shrink_simulated(result.violations[0])) if result.violations else ""
        what = f"{backend}: whole jobs keep their ranks, restarts, exit codes and time limits under faults"
        rows.append(Row("simulation", what, result.size, result.verdict, result.seconds, failure, JOB.title))
    return Checked(rows)
