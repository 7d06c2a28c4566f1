"""Measure the figures of docs/reference/benchmarks.md, on a machine that does nothing else.

The runs take turns. Each has a network of its own and is stored when it ends, so you can interrupt this at any time.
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
from pathlib import Path

# torch reads these when it is imported.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

import agents
import scale
import training
from launchers import FT, Launcher
from plan import FAULTS, HANG, IDLE, KILL, MINUTES, PLAN, RECIPES, RENDEZVOUS, SILENT, Run
from results import RESULTS, NotReachedError, Record, Results, Values, current_origin, surroundings

from rallypoint.testing.processes.network import isolated, why_unavailable

PARTS: dict[str, Callable[[Launcher, int], Values | Iterator[Values]]] = {
    **{recipe: partial(training.kill_recipe_nodes, recipe) for recipe in RECIPES},
    KILL: training.kill_nodes,
    SILENT: training.silence_nodes,
    HANG: training.hang_workers,
    IDLE: agents.idle_agents,
    RENDEZVOUS: scale.join,
}
RUN_TIMEOUT_S = 600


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
            found.append(({}, str(error)))
        return found

    started, origin = time.monotonic(), current_origin()
    found = outcomes()
    took = round((time.monotonic() - started) / len(found), 1)
    return [
        Record(*run.key, repetition, took, {name: round(value, 3) for name, value in values.items()}, problem, *origin)
        for repetition, (values, problem) in enumerate(found)
    ]


def open_results(file: Path, *, is_partial: bool) -> Results:
    """Return the results to add to. Raises ValueError if a partial run would be mixed with those of another origin."""
    fresh, origin = Results(**surroundings()), current_origin()
    stored = Results.load(file) if file.exists() else fresh
    if not is_partial:
        return fresh
    is_same_code = all(record.origin == origin for record in stored.records)
    if not is_same_code or (stored.machine, stored.versions) != (fresh.machine, fresh.versions):
        raise ValueError(f"{file} is of other code or another machine: measure everything, or name a file with --out")
    return stored


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    names = sorted({run.launcher.name for run in PLAN})
    parser.add_argument("--launchers", nargs="+", choices=names, default=names, metavar="NAME", help="; ".join(names))
    parser.add_argument("--sizes", nargs="+", type=int, metavar="NODES", help="only the runs with so many nodes")
    parser.add_argument("--runs", type=int, choices=range(1, FAULTS + 1), default=FAULTS, help="faults in a training")
    parser.add_argument("--resume", action="store_true", help="skip the runs that are stored for this commit")
    parser.add_argument("--out", type=Path, default=RESULTS, help="the result file")
    args = parser.parse_args(arguments)
    runs = [run for run in PLAN if run.part in args.parts]
    runs = [run for run in runs if run.launcher.name in args.launchers and run.size in (args.sizes or [run.size])]
    runs = [run._replace(faults=min(run.faults, args.runs)) for run in runs]
    try:
        if not runs:
            raise ValueError("no run has these parts, launchers and sizes: see benchmarks/plan.py")
        if problem := why_unavailable():
            raise ValueError(problem)
        results = open_results(args.out, is_partial=args.resume or tuple(runs) != PLAN)
    except (OSError, ValueError) as error:
        print(f"run.py: {error}", file=sys.stderr)
        return 2
    if not FT.is_installed:
        print(f"not measured: {FT.name} (benchmarks/README.md says how to install it)")
    done = {record.key for record in results.records if args.resume}
    runs = [run for run in runs if run.key not in done and run.launcher.is_installed]
    for run in runs:
        run.launcher.import_modules()
    inspect.stack()  # PyTorch's handlers call it, and the first call looks at every module.
    gc.freeze()  # Otherwise a collection in a fork would copy all of torch.
    print(f"{len(runs)} runs; all {len(PLAN)} take about {MINUTES} minutes", flush=True)
    failed = False
    for run in runs:
        title = f"{run.part}, {run.launcher.name}, {run.size} nodes"
        try:
            outcome = measure(run)
        except (AssertionError, TimeoutError) as error:
            failed = True
            print(f"{title}: harness failed: {error}", flush=True)
            continue
        results.add(outcome)
        results.save(args.out)
        for record in outcome:
            print(f"{title}: {record.values} {record.problem}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
