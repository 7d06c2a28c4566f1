"""Plant mistakes into impl/, and count which the simulated jobs find: ``python benchmarks/agent_mutation.py``.

The jobs of ``rallypoint check`` are run once on the right code, with probes that tell which mutants each job reaches.
Then each mutant repeats the jobs that reach it, up to the first violation. A run is deterministic, so a mutant has
changed the behaviour in a job exactly if its log or its number of requests differs.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import random
import signal
import sys
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "mutation"))

from mutate import Mutant, candidates, compiled_with_probes, describe, function_of, plant

from rallypoint.cli.check.simulation import JOBS_PER_EXAMPLE
from rallypoint.testing.campaign import plan_batches, play_batch
from rallypoint.testing.cluster import ClusterError
from rallypoint.testing.run import JobRun, replay
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation.cluster import SimulatedCluster, installed_program
from rallypoint.testing.simulation.loader import PACKAGE

RESULT = Path(__file__).parent / "results" / "agent_mutation.json"
FOLDERS = ("agent", "job", "workers", "core", "dynamic", "etcd3")
NOT_SIMULATED = ("guard", "health", "hooks", "imports", "launch_line", "preloading", "processes", "spares", "trace")
"""These modules handle real processes, files and command lines."""
CHECK_EXAMPLES, CHECK_SEED = 20, 0
JOB_CPU_LIMIT_S = 15
KILLED, SURVIVES, UNCHANGED, UNREACHED = "killed", "survives", "changes no job", "not reached"


class Job(NamedTuple):
    """A job that holds on the right code, and the names of the mutants that it reaches."""

    schedule: Schedule
    fingerprint: int
    reached: frozenset[str]


_jobs: list[Job] = []


class _HangError(BaseException):
    """The mutant computes without end, and lets no simulated time pass."""


def fingerprint(run: JobRun) -> int:
    assert isinstance(run.cluster, SimulatedCluster)
    return zlib.crc32(repr((run.cluster.logs(), run.cluster.requests)).encode())


def every_mutant() -> list[Mutant]:
    files = (file for folder in FOLDERS for file in sorted((PACKAGE / "impl" / folder).glob("[!_]*.py")))
    modules = (f"impl.{file.parent.name}.{file.stem}" for file in files if file.stem not in NOT_SIMULATED)
    return [mutant for module in modules for mutant in candidates(module)]


def simulated_module(mutant: Mutant) -> Any:
    return installed_program().module(f"rallypoint.{mutant.module}")


@contextmanager
def probes(mutants: Sequence[Mutant]) -> Iterator[set[str]]:
    """Yield a set that gets the names of the mutants that the simulated code reaches."""
    reached: set[str] = set()
    by_function: dict[Any, list[Mutant]] = {}
    for mutant in mutants:
        module = simulated_module(mutant)
        module._reached = reached
        by_function.setdefault(function_of(mutant, module), []).append(mutant)
    originals = {function: function.__code__ for function in by_function}
    for function, own in by_function.items():
        function.__code__ = compiled_with_probes(own)
    yield reached
    for function, code in originals.items():
        function.__code__ = code


def play_jobs(mutants: Sequence[Mutant], examples: int) -> list[Job]:
    jobs = []
    with probes(mutants) as reached:

        def keep(run: JobRun) -> None:
            jobs.append(Job(run.schedule, fingerprint(run), frozenset(reached)))
            reached.clear()

        for backend, count in JOBS_PER_EXAMPLE.items():
            for batch in plan_batches(count * examples, CHECK_SEED, [backend]):
                for violation in play_batch(batch, on_success=keep).violations:
                    print(f"This job is left out, because it fails without a mutant. {violation}", flush=True)
    return jobs


def try_mutant(limit: int, mutant: Mutant) -> dict[str, Any]:
    """The mutant stays planted, so call this in a process of its own."""
    jobs = [job for job in _jobs if mutant.name in job.reached]
    plant(mutant, simulated_module(mutant))
    outcome, detail = try_jobs(jobs[:limit]) if jobs else (UNREACHED, "")
    return {"outcome": outcome, "detail": detail, "reached_by": len(jobs), "change": describe(mutant)}


def try_jobs(jobs: Sequence[Job]) -> tuple[str, str]:
    def interrupt(*_: object) -> None:
        raise _HangError

    signal.signal(signal.SIGPROF, interrupt)
    changed = 0
    for number, job in enumerate(jobs, 1):
        signal.setitimer(signal.ITIMER_PROF, JOB_CPU_LIMIT_S, 1)
        try:
            run, violation = replay(job.schedule, SimulatedCluster(job.schedule.job))
        except (_HangError, ClusterError) as error:
            return KILLED, f"{type(error).__name__} in job {number}"
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
        if violation is not None:
            return KILLED, f"{violation.invariant} in job {number}"
        changed += fingerprint(run) != job.fingerprint
    return SURVIVES if changed else UNCHANGED, f"{changed} of {len(jobs)} jobs differ"


def main() -> None:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.add_argument("--mutants", type=int, default=100, help="the size of the sample")
    options.add_argument("--seed", type=int, default=1, help="chooses the sample")
    options.add_argument("--only", default="", metavar="TEXT", help="sample the mutants whose name contains this text")
    options.add_argument("--examples", type=int, default=CHECK_EXAMPLES, help="as for `rallypoint check`")
    options.add_argument("--jobs", type=int, default=1000, help="how many jobs a mutant repeats at most")
    options.add_argument("--processes", type=int, default=os.cpu_count())
    options.add_argument("--output", type=Path, default=RESULT)
    given = options.parse_args()
    mutants = [mutant for mutant in every_mutant() if given.only in mutant.name]
    random.Random(given.seed).shuffle(mutants)
    sample = mutants[: given.mutants]
    _jobs.extend(play_jobs(sample, given.examples))
    random.Random(given.seed).shuffle(_jobs)
    gc.freeze()
    results: dict[str, dict[str, Any]] = {}
    sizes = {"possible": len(mutants), "seed": given.seed, "jobs": len(_jobs), "jobs_per_mutant": given.jobs}
    with multiprocessing.get_context("fork").Pool(given.processes, maxtasksperchild=1) as pool:
        for mutant, result in zip(sample, pool.imap(partial(try_mutant, given.jobs), sample), strict=True):
            results[mutant.name] = result
            print(f"{mutant.name}: {result['outcome']} ({result['detail']}); {result['change']}", flush=True)
            given.output.write_text(json.dumps({**sizes, "mutants": results}, indent=1) + "\n")
    print(sizes, dict(Counter(result["outcome"] for result in results.values())))


if __name__ == "__main__":
    main()
