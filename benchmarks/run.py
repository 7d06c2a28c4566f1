"""Measure the figures of docs/reference/benchmarks.md. It takes about 40 minutes, on a machine that does nothing else.

Every run has a network of its own, and is saved when it ends. The exit code is 1 if the harness failed in a run.
"""

from __future__ import annotations

import argparse
import gc
import inspect
import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NamedTuple

# torch reads these when it is imported.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

import recovery
import scale
import simulation
from launchers import C10D, C10D_TUNED, C10D_UNSHARED, FT, OUR_C10D, OUR_ETCD3, OURS, STATIC, Launcher
from machine import CpuLoad
from results import (
    ALONE,
    OWN_CORE,
    RESULTS,
    RUNS,
    SIDE_BY_SIDE,
    STAGGERED,
    NotReachedError,
    Record,
    Results,
    Values,
    surroundings,
)

from rallypoint.live.processes.network import isolated, why_unavailable

PARTS: dict[str, Callable[[Launcher, int], Values]] = {
    "failure": recovery.fail_worker,
    "standby": recovery.replace_node,
    "shrink": recovery.shrink,
    "grow": recovery.grow,
    "silent": recovery.replace_silent_node,
    "idle-agents": recovery.idle_agents,
    "training": recovery.train,
    "memory": recovery.restart_often,
    "rendezvous": scale.join,
    "idle-handlers": scale.join_and_idle,
    "large": scale.join_and_recover,
    "simulated-here": simulation.simulate_this_machine,
    "simulated-cluster": simulation.simulate_cluster,
}
RUN_TIMEOUT_S = 600
POLL_INTERVAL_S = 0.5
# Staggered runs sit out their first last call together. All have started before the first event, and no events overlap.
START_INTERVALS_S = {SIDE_BY_SIDE: 0.5, STAGGERED: 4.0}
MAX_CPU_SHARE = 0.7  # Beside others, the next run starts only while the machine is less busy than this.


class Run(NamedTuple):
    part: str
    launcher: Launcher
    size: int
    repetition: int
    mode: str

    @property
    def key(self) -> tuple[str, str, int, int]:
        return self.part, self.launcher.name, self.size, self.repetition


def _runs(
    mode: str, *rows: tuple[str, Sequence[Launcher], Sequence[int]], repetitions: range = range(RUNS)
) -> Iterator[Run]:
    """The launchers take turns. Side by side the rows keep their order, so that the longest waits can start first."""
    runs = [
        Run(part, launcher, size, repetition, mode)
        for part, launchers, sizes in rows
        for repetition, size, launcher in itertools.product(repetitions, sizes, launchers)
    ]
    yield from runs if mode == SIDE_BY_SIDE else sorted(runs, key=lambda run: run.repetition)


ONCE = range(1)
PLAN = (
    *_runs(
        ALONE,
        ("failure", (*OURS, FT, C10D_TUNED, C10D, C10D_UNSHARED), [3]),
        ("standby", (*OURS, FT, C10D_TUNED), [3]),
        ("shrink", (*OURS, C10D_TUNED), [3]),
        ("grow", [C10D_TUNED], [3]),
        ("silent", (OUR_C10D, C10D_TUNED), [3]),
    ),
    *_runs(STAGGERED, ("grow", [OUR_C10D], [3])),
    *_runs(ALONE, ("rendezvous", (*OURS, FT, C10D, STATIC), (16, 64)), ("rendezvous", [STATIC], [256])),
    # An idle run that is alone times its rendezvous, too.
    *_runs(ALONE, ("idle-handlers", (*OURS, FT, C10D), [256])),
    *_runs(ALONE, ("large", OURS, [1024])),
    *_runs(
        OWN_CORE,
        ("memory", [OUR_C10D], [2]),
        ("training", (OUR_C10D, FT, C10D_TUNED), [2]),
        ("simulated-cluster", [OUR_ETCD3], (10_000, 1024)),
        ("simulated-here", [OUR_ETCD3], [1024]),
        repetitions=ONCE,
    ),
    *_runs(
        SIDE_BY_SIDE,
        ("grow", (C10D, C10D_UNSHARED, OUR_ETCD3), [3]),
        ("shrink", (C10D, C10D_UNSHARED), [3]),
        ("silent", (FT, C10D, C10D_UNSHARED, OUR_ETCD3), [3]),
        ("standby", (C10D, C10D_UNSHARED), [3]),
        ("idle-handlers", (*OURS, FT), (16, 64)),
        ("idle-handlers", [C10D], [16]),
        ("idle-agents", (*OURS, FT, C10D), [16]),
    ),
    # Several of these would keep each other from completing a round.
    *_runs(SIDE_BY_SIDE, ("idle-handlers", [C10D], [64]), repetitions=ONCE),
)


def measure(run: Run) -> Record:
    """Raises AssertionError or TimeoutError if the harness fails."""

    @isolated(RUN_TIMEOUT_S)
    def outcome() -> tuple[Values, str]:
        try:
            return PARTS[run.part](run.launcher, run.size), ""
        except NotReachedError as error:
            return error.values, str(error)

    started, load = time.monotonic(), CpuLoad()
    values, problem = outcome()
    rounded = {name: round(value, 3) for name, value in {**values, "cpu_share": load.share()}.items()}
    return Record(*run.key, round(time.monotonic() - started, 1), rounded, problem=problem, mode=run.mode)


def _measure_in_fork(run: Run, cores: set[int], pipe: Connection) -> None:
    os.sched_setaffinity(0, cores)
    try:
        pipe.send(measure(run))
    except (AssertionError, TimeoutError) as error:
        pipe.send(str(error))


def execute(runs: Sequence[Run]) -> Iterator[tuple[Run, Record | str]]:
    """Yield each run when it has ended, with its record or the failure of the harness."""
    fork, all_cores = get_context("fork"), os.sched_getaffinity(0)
    for mode, group in itertools.groupby(runs, lambda run: run.mode):
        waiting, is_quiet = list(group), True
        active: dict[Any, tuple[Run, set[int], Any]] = {}
        while waiting or active:
            free = all_cores.difference(*(cores for _, cores, _ in active.values()))
            if waiting and (free or (mode in START_INTERVALS_S and is_quiet)):
                run, cores = waiting.pop(0), {min(free)} if mode == OWN_CORE else all_cores
                ours, theirs = fork.Pipe(duplex=False)
                process = fork.Process(target=_measure_in_fork, args=(run, cores, theirs))
                process.start()
                theirs.close()
                active[ours] = run, cores, process
            load = CpuLoad()
            time.sleep(START_INTERVALS_S.get(mode, 0))
            for pipe in wait(active, 0 if mode in START_INTERVALS_S else POLL_INTERVAL_S):
                run, _, process = active.pop(pipe)
                with pipe:
                    yield run, pipe.recv()
                process.join()
            is_quiet = load.share() < MAX_CPU_SHARE


def open_results(file: Path, runs: Sequence[Run], *, resume: bool) -> Results:
    """Return the stored records that stay. Raises ValueError if they cannot stand beside new ones."""
    results, planned = Results(**surroundings()), {run.key for run in runs}
    stored = Results.load(file) if file.exists() else results
    known = {run.key for run in PLAN}
    results.records = [one for one in stored.records if one.key in known and (resume or one.key not in planned)]
    if results.records and (stored.machine, stored.versions) != (results.machine, results.versions):
        raise ValueError(f"{file} is from another machine or other versions: delete it, or name another with --out")
    return results


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--sizes", nargs="+", type=int, metavar="NODES", help="only the runs with so many nodes")
    parser.add_argument("--runs", type=int, default=RUNS, help="at most so many runs of each kind")
    parser.add_argument("--resume", action="store_true", help="skip the runs that are already in the file")
    parser.add_argument("--out", type=Path, default=RESULTS, help="the result file")
    args = parser.parse_args(arguments)
    runs = [run for run in PLAN if run.part in args.parts and run.repetition < args.runs]
    runs = [run for run in runs if args.sizes is None or run.size in args.sizes]
    try:
        if problem := why_unavailable() if runs else "no run has these parts and sizes: see PLAN in this file":
            raise ValueError(problem)
        results = open_results(args.out, runs, resume=args.resume)
    except (OSError, ValueError) as error:
        print(f"run.py: {error}", file=sys.stderr)
        return 2
    if not FT.is_installed:
        print(f"not measured: {FT.name} (docs/reference/benchmarks.md says how to install it)")
    done = {record.key for record in results.records}
    runs = [run for run in runs if run.key not in done and run.launcher.is_installed]
    for run in runs:
        run.launcher.preload()
    inspect.stack()  # PyTorch's handlers call it, and the first call looks at every module.
    gc.freeze()  # Otherwise a collection in a fork would copy all of torch.
    print(f"{len(runs)} runs; all {len(PLAN)} take about 40 minutes", flush=True)
    failed = False
    for run, record in execute(runs):
        if isinstance(record, Record):
            results.records.append(record)
            results.save(args.out)
        failed |= isinstance(record, str)
        outcome = f"harness failed: {record}" if isinstance(record, str) else f"{record.values} {record.problem}"
        print(f"{run.part}, {run.launcher.name}, {run.size} nodes: {outcome}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
