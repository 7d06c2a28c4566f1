"""Plant mistakes into impl/, and count which the simulated jobs find: ``python benchmarks/agent_mutation.py``.

The jobs are drawn once, and those that hold on the right code are repeated on each mutant. A run is deterministic, so
a mutant has changed the behaviour in a job exactly if its log or its number of requests differs.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import random
import signal
import sys
import zlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "mutation"))

from mutate import Mutant, candidates, describe, plant

from rallypoint.testing.campaign import Batch, play_batch
from rallypoint.testing.cluster import ClusterError
from rallypoint.testing.run import JobRun, replay
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation.cluster import C10D, ETCD3, SimulatedCluster, installed_program
from rallypoint.testing.simulation.loader import PACKAGE

FOLDERS = {"agent": (C10D, ETCD3), "core": (C10D, ETCD3), "dynamic": (C10D,), "etcd3": (ETCD3,)}
NOT_SIMULATED = ("guard", "health", "hooks", "launch_line", "processes", "spares", "trace")
"""These modules handle real processes, files and command lines."""
JOB_CPU_LIMIT_S = 10
KILLED, SURVIVES, UNCHANGED = "killed", "survives", "changes no job"

_jobs: list[tuple[Schedule, int]] = []


class _HangError(BaseException):
    """The mutant computes without end, and lets no simulated time pass."""


def fingerprint(run: JobRun) -> int:
    assert isinstance(run.cluster, SimulatedCluster)
    return zlib.crc32(repr((run.cluster.logs(), run.cluster.requests)).encode())


def draw_jobs(count: int, seed: int) -> list[tuple[Schedule, int]]:
    """Return the schedules that hold, with the fingerprints of their runs. The backends take turns."""
    jobs: list[tuple[Schedule, int]] = []
    for backend in (C10D, ETCD3):
        play_batch(
            Batch(backend, count // 2, seed), on_success=lambda run: jobs.append((run.schedule, fingerprint(run)))
        )
    random.Random(seed).shuffle(jobs)
    return jobs


def every_mutant() -> list[Mutant]:
    files = (file for folder in FOLDERS for file in sorted((PACKAGE / "impl" / folder).glob("[!_]*.py")))
    modules = (f"impl.{file.parent.name}.{file.stem}" for file in files if file.stem not in NOT_SIMULATED)
    return [mutant for module in modules for mutant in candidates(module)]


def try_mutant(mutant: Mutant) -> tuple[str, str]:
    """Return the outcome and its reason. The mutant stays planted, so call this in a process of its own."""
    module = installed_program().module(f"rallypoint.{mutant.module}")
    if not getattr(module, mutant.function.partition(".")[0]).__module__.endswith(mutant.module):
        return UNCHANGED, "the simulation has a stand-in for it"
    plant(mutant, module)
    backends = FOLDERS[mutant.module.split(".")[1]]
    return try_jobs([job for job in _jobs if job[0].job.backend in backends])


def try_jobs(jobs: Sequence[tuple[Schedule, int]]) -> tuple[str, str]:
    def interrupt(*_: object) -> None:
        raise _HangError

    signal.signal(signal.SIGPROF, interrupt)
    changed = 0
    for number, (schedule, expected) in enumerate(jobs, 1):
        signal.setitimer(signal.ITIMER_PROF, JOB_CPU_LIMIT_S)
        try:
            run, violation = replay(schedule, SimulatedCluster(schedule.job))
        except (_HangError, ClusterError) as error:
            return KILLED, f"{type(error).__name__} in job {number}"
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
        if violation is not None:
            return KILLED, f"{violation.invariant} in job {number}"
        changed += fingerprint(run) != expected
    return SURVIVES if changed else UNCHANGED, f"{changed} of {len(jobs)} jobs differ"


def main() -> None:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.add_argument("--mutants", type=int, default=100, help="the size of the sample")
    options.add_argument("--jobs", type=int, default=1000, help="the default is what `rallypoint check` plays")
    options.add_argument("--seed", type=int, default=1)
    options.add_argument("--only", default="", metavar="TEXT", help="sample the mutants whose name contains this text")
    options.add_argument("--processes", type=int, default=os.cpu_count())
    given = options.parse_args()
    mutants = [mutant for mutant in every_mutant() if given.only in mutant.name]
    sample = random.Random(given.seed).sample(mutants, min(given.mutants, len(mutants)))
    _jobs.extend(draw_jobs(given.jobs, given.seed))
    gc.freeze()
    counts: Counter[str] = Counter()
    with multiprocessing.get_context("fork").Pool(given.processes, maxtasksperchild=1) as pool:
        for mutant, (outcome, reason) in zip(sample, pool.imap(try_mutant, sample), strict=True):
            counts[outcome] += 1
            print(f"{mutant.name}: {outcome} ({reason}); {describe(mutant)}", flush=True)
    print(f"{len(sample)} of {len(mutants)} mutants, {len(_jobs)} jobs: {dict(counts)}")


if __name__ == "__main__":
    main()
