"""Count how many random mutants of the agent, its model and the drivers the tests kill.

The contracts and the simulated jobs of `rallypoint check` run first. The tests of CI then run against the survivors,
the most promising first. Run the same command again to go on after an interruption or a time limit.
"""

from __future__ import annotations

import argparse
import gc
import inspect
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import groupby, zip_longest
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, settings
from mutate import Mutant, candidates, describe
from relevance import Ranking, Text
from switches import Switches, add_switches
from trials import PATIENCE, Case, try_cases

from rallypoint.cli.check.contracts import CASES_PER_EXAMPLE
from rallypoint.cli.check.simulation import JOBS_PER_EXAMPLE
from rallypoint.testing.campaign import plan_batches, play_batch, simulate
from rallypoint.testing.contracts import CONTRACTS, drivers
from rallypoint.testing.contracts.contract import Contract
from rallypoint.testing.contracts.drivers import isolation
from rallypoint.testing.invariants.floors import fixed_schedules
from rallypoint.testing.results import Result
from rallypoint.testing.run import JobRun, replay
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.simulation.cluster import SimulatedCluster, installed_program

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("model/job", "model/workers", "impl/agent", "impl/job", "impl/workers")
EXPLORER_MODULES = ("job.abstraction", "job.fair", "job.state", "job.system", "job.training", "job.variants")
"""These check the agent, and no agent runs their functions."""
CHECK_EXAMPLES, CHECK_SEED = 20, 0
JOBS_PER_PROCESS = 25
CONTRACT_TIMEOUT_S = 8.0
"""Many mutants make a case with real processes wait until its deadline. Without a mutant, one takes about a second."""
AGENT_TESTS = (
    *("impl/agent/", "model/test_job", "model/test_node", "model/test_workers", "model/test_limits", "tla/test_job"),
    *("simulation/", "torchrun/", "differential/test_agent", "differential/test_composed_jobs"),
)
LIKELY_TESTS = 150
"""Each survivor first gets this many of those tests. All other tests then run file by file."""
TESTS_PER_TURN = 3
SPARE_TEST_S = 20
"""A test that takes so much longer than expected is cut short, and run again without a mutant to learn its time."""
OWN_PROCESS_IDS = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child")
"""A mutated guard may take any process for a worker, so it must not see the others on this machine."""
PROPERTIES, SUITE = "the property tests of check", "the whole suite"


@dataclass
class Progress:
    """The results for one sample of mutants. They are saved after each kill, file of tests, and group of jobs."""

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

    def is_complete(self, stage: str) -> bool:
        return not self.living or len(self.tried.get(stage, ())) == self.planned.get(stage)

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
    mutants = [
        {"name": mutant.name, "file": file, "change": describe(mutant), "code": _read_code_around(file, mutant)}
        for file, mutant in drawn
    ]
    Progress(git(["git", "describe", "--always", "--dirty"]).strip(), len(possible), examples, mutants).save(folder)


def _read_code_around(file: str, mutant: Mutant) -> str:
    lines = (ROOT / file).read_text().splitlines()
    return "\n".join(lines[max(0, mutant.lines.start - 4) : mutant.lines.stop + 2])


class Measurement:
    """Runs the tests in the copy of the working tree, where it is also a plugin of pytest."""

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
        cases = []
        for contract in *CONTRACTS, *drivers.CONTRACTS:
            run, run_patiently = (partial(_try_contract, contract, it * CONTRACT_TIMEOUT_S) for it in (1, PATIENCE))
            cases.append(Case(contract.name, run, run_patiently=run_patiently))
        for number, (seconds, text, reaches) in enumerate(sorted(it for jobs in progress.jobs.values() for it in jobs)):
            cases.append(Case(f"job {number}", partial(_play_job, text), reaches, seconds))
        progress.planned[PROPERTIES] = len(cases)
        for at in range(0, len(cases), JOBS_PER_PROCESS):
            self._try(PROPERTIES, cases[at : at + JOBS_PER_PROCESS])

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
        """The survivors take turns with their likeliest tests. Then the rest runs, the shortest tests first."""
        progress = self._progress
        seconds = self._expected_s = _estimate_seconds(session.items)
        progress.planned[SUITE] = len(session.items)
        of_agent = (item for item in session.items if item.nodeid.removeprefix("tests/").startswith(AGENT_TESTS))
        items = {Text(item.nodeid, _read_source(item)): item for item in of_agent}
        ranking = Ranking({text: seconds[item.path] for text, item in items.items()})
        likely = {}
        for number in sorted(progress.living):
            mutant = progress.mutants[number]
            texts = ranking.sort_for(Text(mutant["name"].split()[0], mutant["code"]))
            likely[number] = [items[text] for text in _spread_variants(texts)]
        for at in range(0, LIKELY_TESTS, TESTS_PER_TURN):
            for number, tests in likely.items():
                if number in progress.living:
                    self._try_tests(sorted(tests[at : at + TESTS_PER_TURN], key=lambda item: item.path))
        for _, of_file in groupby(
            sorted(session.items, key=lambda it: (seconds[it.path], it.path)), lambda it: it.path
        ):
            self._try_tests(list(of_file))
        return True

    def _try_tests(self, items: Sequence[pytest.Item]) -> None:
        """Fixtures last until the next test needs them no more, so each test must know the one that really follows."""
        tried = set(self._progress.tried.get(SUITE, ()))
        new = [item for item in items if item.nodeid not in tried]
        cases = [
            Case(item.nodeid, partial(_run_test, item, following), timeout_s=SPARE_TEST_S + self._expected_s[item.path])
            for item, following in zip_longest(new, new[1:])
        ]
        self._try(SUITE, cases)

    def _try(self, stage: str, cases: Sequence[Case]) -> None:
        progress = self._progress
        tried = progress.tried.setdefault(stage, [])
        for outcome in try_cases([it for it in cases if it.name not in tried], progress.living, self._switches):
            tried += [case.name for case in outcome.cases]
            if outcome.is_unusable:
                progress.unusable.append(tried[-1])
            for number in outcome.killed:
                progress.mutants[number].update(stage=stage, test=tried[-1])
            progress.save(self._folder)
            print(f"{len(progress.living)} alive after {len(tried)} of {progress.planned[stage]}: {tried[-1]}")


def _try_contract(contract: Contract, timeout_s: float) -> None:
    isolation.CASE_TIMEOUT_S = timeout_s
    contract.try_cases(CASES_PER_EXAMPLE * CHECK_EXAMPLES, CHECK_SEED, shrinks=False)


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


def _estimate_seconds(items: Sequence[pytest.Item]) -> dict[Path, float]:
    """Return the average time of a test in each file."""
    stored = json.loads((ROOT / "tests/durations.json").read_text())["ci"]
    counts = Counter(item.path for item in items)
    return {file: stored.get(file.relative_to(ROOT).as_posix(), count) / count for file, count in counts.items()}


def _read_source(item: pytest.Item) -> str:
    return inspect.getsource(item.function) if isinstance(item, pytest.Function) else ""


def _spread_variants(tests: Sequence[Text]) -> list[Text]:
    """Move the further cases of a parametrized test back in the order, so that they do not crowd out other tests."""
    seen: Counter[str] = Counter()
    first_places: dict[str, int] = {}
    places = {}
    for test in tests:
        function = test.name.partition("[")[0]
        seen[function] += 1
        places[test] = seen[function] ** 2 * first_places.setdefault(function, len(first_places) + 1)
    return sorted(tests, key=places.__getitem__)


def describe_result(progress: Progress, reached: set[int]) -> Iterator[str]:
    is_decided = progress.is_complete(PROPERTIES) and progress.is_complete(SUITE)
    for number, mutant in sorted(enumerate(progress.mutants), key=lambda pair: pair[1]["name"]):
        if mutant.get("stage") != PROPERTIES:
            fate = "survives" if is_decided else "undecided"
            if "test" in mutant:
                fate = f"killed by {mutant['test']}"
            elif number not in reached:
                fate += ", not reached"
            yield f"{mutant['name']}: {fate}\n    {mutant['change']}"
    yield f"{len(progress.mutants)} of {progress.possible:,} mutants at {progress.commit}"
    for stages in [PROPERTIES], [PROPERTIES, SUITE]:
        shares = []
        for folder in "", *FOLDERS:
            kills = [it.get("stage") in stages for it in progress.mutants if it["file"].startswith(folder)]
            shares.append(f"{folder} {sum(kills)} of {len(kills)}".strip())
        extent = f"{len(progress.tried.get(stages[-1], ()))} of {progress.planned.get(stages[-1], 'its')} tests"
        if not all(map(progress.is_complete, stages)):
            extent = f"INCOMPLETE, {len(progress.living)} undecided after {extent}"
        yield f"killed by {stages[-1]}: {shares[0]} ({extent}; {', '.join(shares[1:])})"
    yield f"{len(progress.unusable)} tests have failed in the copy without a mutant, and count for nothing"
    yield from (f"    {name.splitlines()[0]}" for name in progress.unusable)


def measure_in_copy(folder: Path, stage: str, minutes: float | None) -> int:
    tree = folder / "tree"
    arguments = [*sys.argv[1:], "--folder", folder, "--in-copy", stage]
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
    options.add_argument("--minutes", type=float, help="stop a stage after this time, and report what is known")
    options.add_argument("--suite-minutes", type=float, help="the same, for the tests of pytest alone")
    options.add_argument("--only-properties", action="store_true", help="stop before the tests of pytest")
    options.add_argument("--folder", type=Path, help="for the copy and the results; the default is build/mutants-SEED")
    options.add_argument("--in-copy", choices=(PROPERTIES, SUITE), help=argparse.SUPPRESS)
    given = options.parse_args()
    folder = (given.folder or ROOT / "build" / f"mutants-{given.seed}").resolve()
    if given.in_copy:
        measurement = Measurement(folder)
        if given.in_copy == PROPERTIES:
            measurement.try_properties()
        else:
            measurement.try_suite()
        return
    if (folder / "progress.json").exists():
        print(f"going on with the mutants and the sources in {folder}; delete it to start anew", flush=True)
    else:
        prepare(folder, given.seed, given.mutants, given.examples)
    status = 0 if Progress.load(folder).is_complete(PROPERTIES) else measure_in_copy(folder, PROPERTIES, given.minutes)
    progress = Progress.load(folder)
    if progress.is_complete(PROPERTIES) and not progress.is_complete(SUITE) and not given.only_properties:
        status = measure_in_copy(folder, SUITE, given.suite_minutes or given.minutes)
        progress = Progress.load(folder)
    print(*describe_result(progress, Switches(folder / "switches", len(progress.mutants)).ever_reached()), sep="\n")
    if status:
        sys.exit(f"the measurement has failed: see the end of {folder / 'log'}")


if __name__ == "__main__":
    main()
