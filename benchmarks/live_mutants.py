"""Measure which share of random mutants of the live code the stateful test catches.

    python benchmarks/live_mutants.py FOLDER --size 60 --seed 1

It runs only the simulated examples of tests/stateful/test_rendezvous.py, with their default numbers and seed.
tests/tools/mutation/live_code.py defines the population. FOLDER gets a copy of the sources and all results, so the same
command goes on after an interruption. The exit code is 2 if the test fails without a mutant, and otherwise 0.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import pickle
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests/tools/mutation"))

from live_code import LiveCode  # noqa: E402
from live_runs import (  # noqa: E402
    Outcome,
    Recording,
    Verdict,
    list_tests,
    plan_batches,
    record,
    run_in_forks,
    try_mutant,
)
from mutate import Mutant  # noqa: E402

SOURCES = ("impl", "model", "rallypoint", "spec", "tests", "tla", "tools")
FAILURES = (Verdict.CAUGHT, Verdict.CRASHED, Verdict.HUNG)


class BaselineError(Exception):
    """The test fails without a mutant."""


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("folder", type=Path, metavar="FOLDER", help="a new folder, or that of an interrupted run")
    options.add_argument("--size", type=int, default=60, metavar="N", help="the number of mutants; default: 60")
    options.add_argument("--seed", type=int, default=1, metavar="N", help="the seed of the sample; default: 1")
    options.add_argument("--exclude", type=Path, metavar="FILE", help="draw no mutant of this earlier verdicts.json")
    options.add_argument("--processes", type=int, default=1, metavar="N", help="default: 1")
    given = options.parse_args()
    if min(given.size, given.processes) < 1:
        options.error("--size and --processes must be at least 1")
    try:
        excluded = json.loads(given.exclude.read_text(encoding="utf-8")) if given.exclude else {}
    except (OSError, ValueError) as error:
        options.error(f"--exclude: cannot read {given.exclude} ({error}): name the verdicts.json of an earlier run")
    if (folder := given.folder.resolve()).is_relative_to(ROOT):
        options.error(f"{folder} is within the sources: name a folder outside {ROOT}")
    try:
        code = enter_copy(folder / "sources")
        recordings = record_tests(code, folder / "recordings.pickle", given.processes)
        sample = code.draw(given.size, given.seed, excluded)
        verdicts = try_sample(code, sample, recordings, folder / "verdicts.json", given.processes)
    except (BaselineError, OSError) as error:
        print(f"nothing was measured in {folder}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted: the same command goes on", file=sys.stderr)
        return 130
    print("", *describe_lines(code, recordings), "", *describe_sample(code, verdicts), sep="\n")
    return 0


def enter_copy(copy: Path) -> LiveCode:
    """Copy the sources unless that is done, and prepare this process for forks that import the copy."""
    if not (copy / "pyproject.toml").exists():
        shutil.rmtree(copy, ignore_errors=True)
        for name in SOURCES:
            shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
    os.chdir(copy)
    sys.path.insert(0, str(copy))
    for name in "CI", "SLOW", "RALLYPOINT_PROFILE":  # They change the test's numbers of examples and its seed.
        os.environ.pop(name, None)
    os.environ.setdefault("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")
    importlib.import_module("torch")
    return LiveCode(copy / "impl")


def record_tests(code: LiveCode, file: Path, processes: int) -> dict[str, Recording]:
    """Run each test once without a mutant, unless the file has that run. Raises BaselineError."""
    recordings: dict[str, Recording] = pickle.loads(file.read_bytes()) if file.exists() else {}
    [(_, tests, _)] = run_in_forks([("", list_tests)], 1)
    if isinstance(tests, Outcome):
        raise BaselineError(tests.detail)
    jobs = [(test, partial(record, code, test)) for test in tests if test not in recordings]
    for test, result, cpu_s in run_in_forks(jobs, processes):
        if isinstance(result, Outcome):
            raise BaselineError(f"{test} fails without a mutant ({result.detail}): mend that, and name a new folder")
        recordings[test] = result
        store(file, pickle.dumps(recordings))
        print(f"{cpu_s:5.0f} s  {test} passes without a mutant, in {len(result.examples)} examples", flush=True)
    return recordings


def try_sample(
    code: LiveCode, sample: Sequence[Mutant], recordings: Mapping[str, Recording], file: Path, processes: int
) -> list[dict[str, Any]]:
    """Return the verdict of each mutant, and keep them in the file."""
    known = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}

    def keep(mutant: Mutant, outcome: Outcome, cpu_s: float) -> None:
        verdict, change = outcome.verdict.value, code.describe(mutant)
        known[mutant.name] = {"verdict": verdict, "change": change, "detail": outcome.detail, "cpu_s": round(cpu_s, 1)}
        store(file, (json.dumps(known, indent=1) + "\n").encode())
        print(f"{cpu_s:5.0f} s  {verdict}: {change}", flush=True)

    jobs, executed = [], find_reached(recordings)
    for mutant in (mutant for mutant in sample if mutant.name not in known):
        if batches := plan_batches(code.probes[mutant], recordings):
            jobs.append((mutant, partial(try_mutant, code, mutant, batches)))
        else:
            is_executed = f"{mutant.module}:{mutant.lines.start}" in executed
            keep(mutant, Outcome(Verdict.UNAFFECTED if is_executed else Verdict.NOT_EXECUTED), 0)
    for mutant, outcome, cpu_s in run_in_forks(jobs, processes):
        keep(mutant, outcome, cpu_s)
    return [known[mutant.name] for mutant in sample]


def store(file: Path, content: bytes) -> None:
    (new := file.with_suffix(".new")).write_bytes(content)
    new.replace(file)


def find_reached(recordings: Mapping[str, Recording]) -> set[str]:
    return {probe for recording in recordings.values() for probe in recording.probes}


def describe_lines(code: LiveCode, recordings: Mapping[str, Recording]) -> Iterator[str]:
    reached, sizes, missed = find_reached(recordings), Counter(code.statements.values()), defaultdict(list)
    for probe, function in code.statements.items():
        if probe not in reached:
            missed[function].append(int(probe.rpartition(":")[2]))
    yield "Statements that no simulated example executes:"
    for function, lines in missed.items():
        where = f"all {len(lines)}" if len(lines) == sizes[function] else f"at {', '.join(map(str, sorted(lines)))}"
        yield f"  impl/{function}: {where}"
    executed, total = len(reached & code.statements.keys()), len(code.statements)
    yield f"The simulated examples execute {executed:,} of {total:,} statements in functions ({executed / total:.0%})."


def describe_sample(code: LiveCode, verdicts: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    changes = {verdict: [it["change"] for it in verdicts if it["verdict"] == verdict.value] for verdict in Verdict}
    for verdict in Verdict:
        yield f"{verdict.value}: {len(changes[verdict])}"
        if verdict is not Verdict.CAUGHT:
            yield from (f"  {change}" for change in sorted(changes[verdict]))
    failed, size = sum(len(changes[verdict]) for verdict in FAILURES), len(verdicts)
    cpu_s = sum(it["cpu_s"] for it in verdicts) / size
    yield (
        f"The simulated examples fail for {failed} of {size} mutants ({failed / size:.0%}), "
        f"out of {len(code.probes):,}. A mutant took {cpu_s:.0f} CPU seconds on average."
    )


if __name__ == "__main__":
    sys.exit(main())
