"""Count how many random mutants of the agent, its model and the drivers the tests kill.

First come the property tests of `rallypoint check`: its contracts and its simulated jobs. Then the survivors meet the
tests of CI, the most promising first. Run the same command again to go on after an interruption.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import groupby
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, settings
from mutate import Mutant, candidates, describe
from switches import Switches, add_switches
from trials import Case, try_cases

from rallypoint.cli.check.contracts import CASES_PER_EXAMPLE
from rallypoint.cli.check.simulation import JOBS_PER_EXAMPLE
from rallypoint.testing.campaign import plan_batches, play_batch, simulate
from rallypoint.testing.contracts import CONTRACTS, drivers
from rallypoint.testing.contracts.drivers import isolation
from rallypoint.testing.floors import fixed_schedules
from rallypoint.testing.results import Result
from rallypoint.testing.run import JobRun, replay
from rallypoint.testing.schedule import load_schedule
from rallypoint.testing.simulation.cluster import SimulatedCluster, installed_program

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("model/job", "model/workers", "impl/agent", "impl/job", "impl/workers")
EXPLORER_MODULES = ("job.abstraction", "job.fair", "job.state", "job.system", "job.training", "job.variants")
"""These check the agent, and no agent runs their functions."""
CHECK_EXAMPLES, CHECK_SEED = 20, 0
JOBS_PER_PROCESS = 25
CONTRACT_TIMEOUT_S = 8.0
"""Many mutants make a case with real processes wait until its deadline. Without a mutant, one takes about a second."""
FIRST_TESTS = (
    "model/test_job",
    "model/test_limits",
    "impl/agent/",
    "simulation/",
    "model/test_contracts",
    "tla/test_job",
    "torchrun/",
    "differential/",
    "npu/",
)
LAST_TESTS = ("simulation/test_campaign", "simulation/test_job_machine")
"""The survivors have already met jobs like theirs."""
OWN_PROCESS_IDS = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child")
"""A mutated guard may take any process for a worker, so it must not see the others on this machine."""
PROPERTIES, SUITE = "the property tests of check", "the whole suite"


@dataclass
class Progress:
    """All that is known of one draw. It is saved after each kill, each file of tests, and each group of jobs."""

    commit: str
    possible: int
    examples: int
    mutants: list[dict[str, str]]
    jobs: dict[str, list[tuple[float, str, list[int]]]] = field(default_factory=dict)
    """For each batch, the seconds and the schedule of each job, and the mutants that it reaches."""
    planned: dict[str, int] = field(default_factory=dict)
    tried: dict[str, list[str]] = field(default_factory=dict)
    unusable: list[str] = field(default_factory=list)

    @property
    def living(self) -> set[int]:
        return {number for number, mutant in enumerate(self.mutants) if "stage" not in mutant}

    def save(self, folder: Path) -> None:
        (folder / "progress.new").write_text(json.dumps(asdict(self)))
        (folder / "progress.new").replace(folder / "progress.json")

    @classmethod
    def load(cls, folder: Path) -> Progress:
        return cls(**json.loads((folder / "progress.json").read_text()))


def list_mutants() -> Iterator[tuple[str, Mutant]]:
    """Yield every possible mutant with its file."""
    for file in sorted(file.relative_to(ROOT) for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")):
        module = ".".join(file.with_suffix("").parts).removeprefix("model.")
        if module not in EXPLORER_MODULES:
            yield from ((file.as_posix(), mutant) for mutant in candidates(module))


def prepare(folder: Path, seed: int, count: int, examples: int) -> None:
    """Draw the mutants, and write them into a copy of the working tree."""
    git = partial(subprocess.check_output, cwd=ROOT, text=True)
    tree, possible = folder / "tree", list(list_mutants())
    drawn = random.Random(seed).sample(possible, count)
    shutil.rmtree(tree, ignore_errors=True)
    git(["git", "clone", "--quiet", "--no-checkout", ".", tree])  # Some tests take earlier releases from the history.
    for file in git(["git", "ls-files"]).splitlines():
        (tree / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, tree / file, follow_symlinks=False)
    header = Switches(folder / "switches", count).header
    for file in {file for file, _ in drawn}:
        own = [(number, mutant) for number, (other, mutant) in enumerate(drawn) if other == file]
        (tree / file).write_text(add_switches((ROOT / file).read_text(), own, header))
    mutants = [{"name": mutant.name, "file": file, "change": describe(mutant)} for file, mutant in drawn]
    Progress(git(["git", "describe", "--always", "--dirty"]).strip(), len(possible), examples, mutants).save(folder)


class Measurement:
    """It runs in the copy, where it is also a plugin of pytest."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._progress = Progress.load(folder)
        self._switches = Switches(folder / "switches", len(self._progress.mutants))

    def try_properties(self) -> None:
        progress = self._progress
        installed_program()
        gc.freeze()
        for backend, jobs in JOBS_PER_EXAMPLE.items():
            for batch in plan_batches(jobs * progress.examples, CHECK_SEED, [backend]):
                self._record(f"{batch.shape} jobs {batch.seed} on {backend}", partial(play_batch, batch))
            self._record(f"fixed jobs on {backend}", partial(_play_fixed_jobs, backend))
        examples = CASES_PER_EXAMPLE * CHECK_EXAMPLES
        isolation.CASE_TIMEOUT_S = CONTRACT_TIMEOUT_S
        contracts = (*CONTRACTS, *drivers.CONTRACTS)
        cases = [Case(it.name, partial(it.try_cases, examples, CHECK_SEED, shrinks=False)) for it in contracts]
        for number, (seconds, text, reaches) in enumerate(sorted(it for jobs in progress.jobs.values() for it in jobs)):
            cases.append(Case(f"job {number}", partial(_play_job, text), reaches, seconds))
        self._try(PROPERTIES, [cases[at : at + JOBS_PER_PROCESS] for at in range(0, len(cases), JOBS_PER_PROCESS)])

    def _record(self, name: str, play: Callable[..., Result]) -> None:
        if name in self._progress.jobs:
            return
        jobs, times = [], [time.process_time()]

        def keep(run: JobRun) -> None:
            times.append(time.process_time())
            jobs.append((times[-1] - times[-2], run.schedule.dumps(), sorted(self._switches.reached())))
            self._switches.turn_on(())

        self._progress.unusable += [str(violation) for violation in play(on_success=keep).violations]
        self._progress.jobs[name] = jobs
        self._progress.save(self._folder)
        print(f"recorded {len(jobs)} {name}")

    def try_suite(self) -> None:
        self._switches.turn_on(())
        options = ["--tb=short", "--continue-on-collection-errors"]
        if status := pytest.main([*options, "-m", "not slow", "--ignore=tests/mutation", "tests"], plugins=[self]):
            sys.exit(f"pytest has ended with {status!r}")

    def pytest_sessionstart(self) -> None:
        settings.register_profile("mutants", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutants")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        groups = []
        for _, of_file in groupby(sorted(session.items, key=_rank_test), lambda item: item.path):
            items = list(of_file)
            pairs = zip(items, [*items[1:], None], strict=True)
            groups.append([Case(item.nodeid, partial(_run_test, item, following)) for item, following in pairs])
        self._try(SUITE, groups)
        return True

    def _try(self, stage: str, groups: Sequence[Sequence[Case]]) -> None:
        progress = self._progress
        progress.planned[stage] = sum(map(len, groups))
        tried = progress.tried.setdefault(stage, [])
        for group in groups:
            for outcome in try_cases([it for it in group if it.name not in tried], progress.living, self._switches):
                tried += [case.name for case in outcome.cases]
                if outcome.is_unusable:
                    progress.unusable.append(tried[-1])
                for number in outcome.killed:
                    progress.mutants[number].update(stage=stage, test=tried[-1])
                progress.save(self._folder)
                print(f"{len(progress.living)} alive after {len(tried)} of {progress.planned[stage]}: {tried[-1]}")


def _play_fixed_jobs(backend: str, on_success: Callable[[JobRun], None]) -> Result:
    result = Result()
    for schedule in fixed_schedules(backend):
        run, violation = replay(schedule, SimulatedCluster(schedule.job))
        if violation is None:
            on_success(run)
        else:
            result.violations.append(violation)
    return result


def _play_job(schedule: str) -> None:
    if violation := simulate(load_schedule(schedule)):
        raise violation


def _run_test(item: pytest.Item, following: pytest.Item | None) -> None:
    for report in runtestprotocol(item, log=False, nextitem=following):
        assert not report.failed, report.longreprtext[-1000:]


def _rank_test(item: pytest.Item) -> tuple[bool, int]:
    name = item.nodeid.removeprefix("tests/")
    ranks = (rank for rank, prefix in enumerate(FIRST_TESTS) if name.startswith(prefix))
    return name.startswith(LAST_TESTS), next(ranks, len(FIRST_TESTS))


def describe_result(progress: Progress, reached: set[int]) -> Iterator[str]:
    for number, mutant in sorted(enumerate(progress.mutants), key=lambda pair: pair[1]["name"]):
        if mutant.get("stage") != PROPERTIES:
            fate = "survives" if number in reached else "survives, not reached"
            if "test" in mutant:
                fate = f"killed by {mutant['test']}"
            yield f"{mutant['name']}: {fate}\n    {mutant['change']}"
    yield f"{len(progress.mutants)} of {progress.possible:,} mutants at {progress.commit}"
    for stages in [PROPERTIES], [PROPERTIES, SUITE]:
        shares = []
        for folder in "", *FOLDERS:
            kills = [it.get("stage") in stages for it in progress.mutants if it["file"].startswith(folder)]
            shares.append(f"{folder} {sum(kills)} of {len(kills)}".strip())
        tried, planned = len(progress.tried.get(stages[-1], ())), progress.planned.get(stages[-1], "its")
        extent = f"all {tried} tests" if tried == planned else f"INCOMPLETE, {tried} of {planned} tests"
        yield f"killed by {stages[-1]}: {shares[0]} ({extent}; {', '.join(shares[1:])})"
    yield f"{len(progress.unusable)} tests fail in the copy without a mutant, and count for nothing"


def measure_in_copy(folder: Path, minutes: float | None) -> int:
    tree = folder / "tree"
    arguments = [*sys.argv[1:], "--folder", folder, "--in-copy"]
    command = [*OWN_PROCESS_IDS, sys.executable, "-u", tree / "tests/mutation/agent_mutants.py", *arguments]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, (folder / "log").open("a") as log:
        environment = {**os.environ, "PYTHONPATH": str(tree), "TMPDIR": scratch}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        try:
            return subprocess.call(command, cwd=tree, env=environment, stderr=log, timeout=minutes and 60 * minutes)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            return 0


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--seed", type=int, required=True, help="chooses the mutants")
    options.add_argument("--mutants", type=int, default=100, help="how many to draw")
    options.add_argument("--examples", type=int, default=CHECK_EXAMPLES, help="as many jobs as `check` then plays")
    options.add_argument("--minutes", type=float, help="stop after this time, and report what is known")
    options.add_argument("--only-properties", action="store_true", help="stop before the tests of pytest")
    options.add_argument("--folder", type=Path, help="for the copy and the results; the default is build/mutants-SEED")
    options.add_argument("--in-copy", action="store_true", help=argparse.SUPPRESS)
    given = options.parse_args()
    folder = (given.folder or ROOT / "build" / f"mutants-{given.seed}").resolve()
    if given.in_copy:
        measurement = Measurement(folder)
        measurement.try_properties()
        if not given.only_properties:
            measurement.try_suite()
        return
    if (folder / "progress.json").exists():
        print(f"going on with the mutants and the sources in {folder}; delete it to start anew", flush=True)
    else:
        prepare(folder, given.seed, given.mutants, given.examples)
    status = measure_in_copy(folder, given.minutes)
    progress = Progress.load(folder)
    print(*describe_result(progress, Switches(folder / "switches", len(progress.mutants)).ever_reached()), sep="\n")
    if status:
        sys.exit(f"the measurement has failed: see the end of {folder / 'log'}")


if __name__ == "__main__":
    main()
