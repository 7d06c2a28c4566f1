"""Measure the figures of docs/reference/benchmarks.md. It takes about 50 minutes, on a machine that does nothing else.

Every run has a network of its own, and replaces the stored one when it ends, so you can interrupt this at any time.
The exit code is 1 if the harness failed in a run.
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
from functools import partial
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
import training
from launchers import (
    C10D,
    C10D_TUNED,
    FT,
    FT_HEARTBEATS,
    OUR_C10D,
    OUR_ETCD3,
    OUR_HANG_TIMEOUT,
    OUR_HEARTBEATS,
    OUR_PRELOAD,
    OURS,
    STATIC,
    Launcher,
)
from machine import CpuLoad
from results import (
    ALONE,
    OWN_CORE,
    RECIPE_FAULTS,
    RESULTS,
    RUNS,
    SIDE_BY_SIDE,
    STAGGERED,
    NotReachedError,
    Record,
    Results,
    Values,
    current_origin,
    surroundings,
)

from rallypoint.live.processes.network import isolated, why_unavailable

PARTS: dict[str, Callable[[Launcher, int], Values | Iterator[Values]]] = {
    **{recipe: partial(training.kill_recipe_nodes, recipe) for recipe in RECIPE_FAULTS},
    "training-kill": training.kill_nodes,
    "training-silent": training.silence_nodes,
    "training-hang": training.hang_workers,
    "failure": recovery.fail_worker,
    "standby": recovery.replace_node,
    "shrink": recovery.shrink,
    "grow": recovery.grow,
    "idle-agents": recovery.idle_agents,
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
    faults: int = 1
    """A training suffers several faults in one run, and each gives a record."""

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
    *(Run("trainer", launcher, 2, 0, ALONE, RECIPE_FAULTS["trainer"]) for launcher in (FT, C10D_TUNED)),
    *(Run(part, one, 2, 0, ALONE, faults) for part, faults in RECIPE_FAULTS.items() for one in (OUR_PRELOAD, OUR_C10D)),
    *(Run("training-kill", launcher, 2, 0, ALONE, RUNS) for launcher in (OUR_PRELOAD, OUR_C10D, FT, C10D_TUNED)),
    *(Run("training-silent", launcher, 2, 0, ALONE, RUNS) for launcher in (OUR_HEARTBEATS, FT_HEARTBEATS, C10D_TUNED)),
    *(Run("training-hang", launcher, 2, 0, ALONE, RUNS) for launcher in (OUR_HANG_TIMEOUT, FT_HEARTBEATS)),
    *_runs(
        ALONE,
        ("failure", (*OURS, FT, C10D_TUNED, C10D), [3]),
        ("standby", (*OURS, FT, C10D_TUNED), [3]),
        ("shrink", (*OURS, C10D_TUNED), [3]),
        ("grow", [C10D_TUNED], [3]),
    ),
    *_runs(STAGGERED, ("grow", [OUR_C10D], [3])),
    *_runs(ALONE, ("rendezvous", (*OURS, FT, C10D, STATIC), (16, 64)), ("rendezvous", [STATIC], [256])),
    # An idle run that is alone times its rendezvous, too.
    *_runs(ALONE, ("idle-handlers", (*OURS, FT, C10D), [256])),
    *_runs(ALONE, ("large", OURS, [1024])),
    *_runs(
        OWN_CORE,
        ("simulated-cluster", [OUR_ETCD3], (10_000, 1024)),
        ("simulated-here", [OUR_ETCD3], [1024]),
        repetitions=ONCE,
    ),
    *_runs(
        SIDE_BY_SIDE,
        ("grow", (C10D, OUR_ETCD3), [3]),
        ("shrink", [C10D], [3]),
        ("standby", [C10D], [3]),
        ("idle-handlers", (*OURS, FT), (16, 64)),
        ("idle-handlers", [C10D], [16]),
        ("idle-agents", (*OURS, FT, C10D), [16]),
    ),
    # Several of these would keep each other from completing a round.
    *_runs(SIDE_BY_SIDE, ("idle-handlers", [C10D], [64]), repetitions=ONCE),
)


def measure(run: Run) -> list[Record]:
    """Raises AssertionError or TimeoutError if the harness fails."""

    @isolated(RUN_TIMEOUT_S)
    def outcomes() -> list[tuple[Values, str]]:
        found = []
        try:
            measured = PARTS[run.part](run.launcher, run.size)
            for values in [measured] if isinstance(measured, dict) else itertools.islice(measured, run.faults):
                found.append((values, ""))
        except NotReachedError as error:
            found.append((error.values, str(error)))
        return found

    started, load = time.monotonic(), CpuLoad()
    found = outcomes()
    took, cpu_share = round((time.monotonic() - started) / len(found), 1), load.share()
    common = {"mode": run.mode, **current_origin()._asdict()}
    records = []
    for repetition, (values, problem) in enumerate(found, run.repetition):
        rounded = {name: round(value, 3) for name, value in {**values, "cpu_share": cpu_share}.items()}
        records.append(Record(*run.key[:3], repetition, took, rounded, problem=problem, **common))
    return records


def _measure_in_fork(run: Run, cores: set[int], pipe: Connection) -> None:
    os.sched_setaffinity(0, cores)
    try:
        pipe.send(measure(run))
    except (AssertionError, TimeoutError) as error:
        pipe.send(str(error))


def execute(runs: Sequence[Run]) -> Iterator[tuple[Run, list[Record] | str]]:
    """Yield each run when it has ended, with its records or the failure of the harness."""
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


def open_results(file: Path, runs: Sequence[Run]) -> Results:
    """Return the stored records of the plan. Raises ValueError if some of them would stay and cannot."""
    results = Results(**surroundings())
    stored = Results.load(file) if file.exists() else results
    known = {run.key[:3] for run in PLAN}
    records = [record for record in stored.records if record.key[:3] in known]
    if (stored.machine, stored.versions) == (results.machine, results.versions):
        results.records = records
    elif {record.key[:3] for record in records} - {run.key[:3] for run in runs}:
        raise ValueError(f"{file} is from another machine or other versions: delete it, or name another with --out")
    return results


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    names = sorted({run.launcher.name for run in PLAN})
    parser.add_argument("--launchers", nargs="+", choices=names, default=names, metavar="NAME", help="; ".join(names))
    parser.add_argument("--sizes", nargs="+", type=int, metavar="NODES", help="only the runs with so many nodes")
    parser.add_argument("--runs", type=int, default=RUNS, help="at most so many runs of each kind")
    parser.add_argument("--resume", action="store_true", help="skip the runs that are stored for this commit")
    parser.add_argument("--out", type=Path, default=RESULTS, help="the result file")
    args = parser.parse_args(arguments)
    runs = [run for run in PLAN if run.part in args.parts and run.repetition < args.runs]
    runs = [run for run in runs if run.launcher.name in args.launchers and run.size in (args.sizes or [run.size])]
    runs = [run._replace(faults=min(run.faults, args.runs)) for run in runs]
    try:
        if (
            problem := why_unavailable()
            if runs
            else "no run has these parts, launchers and sizes: see PLAN in this file"
        ):
            raise ValueError(problem)
        results = open_results(args.out, [] if args.resume else runs)
    except (OSError, ValueError) as error:
        print(f"run.py: {error}", file=sys.stderr)
        return 2
    if not FT.is_installed:
        print(f"not measured: {FT.name} (docs/reference/benchmarks.md says how to install it)")
    origin = current_origin()
    done = {record.key for record in results.records if args.resume and record.origin == origin}
    runs = [run for run in runs if run.key not in done and run.launcher.is_installed]
    for run in runs:
        run.launcher.import_modules()
    inspect.stack()  # PyTorch's handlers call it, and the first call looks at every module.
    gc.freeze()  # Otherwise a collection in a fork would copy all of torch.
    print(f"{len(runs)} runs; all {len(PLAN)} take about 50 minutes", flush=True)
    failed = False
    for run, outcome in execute(runs):
        title = f"{run.part}, {run.launcher.name}, {run.size} nodes"
        if isinstance(outcome, str):
            failed = True
            print(f"{title}: harness failed: {outcome}", flush=True)
            continue
        results.add(outcome)
        results.save(args.out)
        for record in outcome:
            print(f"{title}: {record.values} {record.problem}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
