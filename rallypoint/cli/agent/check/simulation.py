"""The part of ``rallypoint check`` that runs whole jobs under simulation."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator, Sequence

from rallypoint.cli.check.rows import Checked, Row
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from rallypoint.spec.agent.protocols import JOB
from rallypoint.testing.agent.campaign import Batch, plan_batches, play_batch, shrink_simulated
from rallypoint.testing.agent.invariants.floors import find_shortfalls, fixed_schedules
from rallypoint.testing.agent.run import replay
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.invariants.definition import Kind
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Schedule
from rallypoint.tla.tools.agent.trace_job import validate_jobs

JOBS_PER_EXAMPLE = {"rallypoint-c10d": 5, "rallypoint-etcd3": 3, "rallypoint-etcd": 1, "rallypoint-etcd-v2": 1}
"""With the default of ``--examples``, these are 200 jobs. A few more are traced. ``rallypoint simulate`` runs 1,000."""
CLAIMS = {
    Kind.PROMISE: "whole jobs keep their ranks, restarts, exit codes and time limits under faults",
    Kind.REGRESSION_CHECK: "regression checks: the speed, the requests and the log of these jobs are as before",
}


def check_simulation(backends: Sequence[str], examples: int, seed: int) -> Checked:
    gc.freeze()
    rows, traces = list[Row](), []
    for backend in backends:
        batches = plan_batches(JOBS_PER_EXAMPLE[backend] * examples, seed, [backend])
        batches.append(Batch(backend, max(1, examples // 10), seed + len(batches), is_traced=True))
        schedules = fixed_schedules(backend)
        result = sum([*map(play_batch, batches), *map(_run_fixed_job, schedules)], Result())
        rows += report_jobs(backend, result)
        if schedules and not result.violations:  # A violation ends its job early.
            rows.append(check_floors(backend, result))
        traces += result.traces
    started = time.monotonic()
    validation = validate_jobs(traces)
    what = f"{' and '.join(backends)}: TLC accepts the traces of {len(traces)} of these jobs"
    seconds, problem = time.monotonic() - started, "; ".join(validation.problems[:1])
    return Checked([*rows, Row("simulation", what, validation.size, validation.verdict, seconds, problem, JOB.title)])


def report_jobs(backend: str, result: Result) -> Iterator[Row]:
    """Yield one row for the promises and one for the regression checks. The first has the time of the jobs."""
    for kind, claim in CLAIMS.items():
        part = result.of_kind(kind)
        failure = str(shrink_simulated(part.violations[0])) if part.violations else ""
        size, seconds = f"{part.size}, {part.tally.size}", part.seconds if kind is Kind.PROMISE else 0
        yield Row("simulation", f"{backend}: {claim}", size, part.verdict, seconds, failure, JOB.title)


def _run_fixed_job(schedule: Schedule) -> Result:
    started = time.process_time()
    run, _ = replay(schedule, SimulatedCluster(schedule.job))
    return run.result() + Result(seconds=time.process_time() - started)


def check_floors(backend: str, result: Result) -> Row:
    problem = "; ".join(find_shortfalls(result.tally, backend, result.counts["jobs"]))
    what = f"{backend}: these jobs put each invariant of that backend to the test"
    return Row("simulation", what, str(result.tally), HARNESS_FAILED if problem else HOLDS, 0, problem, JOB.title)
