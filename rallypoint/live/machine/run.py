"""Runs of the machine from their beginning to their verdict: drawn jobs, or scripts that somebody has saved.

May live here: profiles, their floors, and results. Must not live here: drawing, playing and judging a job.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import hypothesis
from hypothesis.statistics import collector, note_statistics

from rallypoint.live.machine.draw import JobSpace
from rallypoint.live.machine.judge import Finding
from rallypoint.live.machine.script import KINDS, OURS, UPSTREAM, Script, dumps
from rallypoint.live.machine.servers import RunningEtcd
from rallypoint.live.machine.session import ROUND, VALIDATED, Session
from rallypoint.live.model_walks.coverage import Coverage
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.processes.network import isolated
from rallypoint.live.processes.parallel import run_in_processes
from rallypoint.live.traces.recorded import RecordedRun
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.npu.pool import lease_for

OF_OURS = ("requests replayed", VALIDATED, "kinds of steps")
"""What only runs without PyTorch's workers count."""
PATIENCE = 3
SEEDS = 4  # of one share of a profile: enough jobs to outweigh the start of its server and of its workers' process
SHARE = SEEDS * ROUND
LONGEST = 3600.0  # seconds for a share at most: it takes 2 to 4 minutes
SESSION = 24 * LONGEST  # seconds for a session in a network of its own
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Profile:
    """How much is played. ``floors``: what must have happened at least, in all, by the names of ``MachineResult``.

    Examples that did too little are followed by others, ``PATIENCE`` times as many in all.
    """

    examples: int
    steps: int
    floors: Mapping[str, int]

    def floors_for(self, jobs: JobSpace) -> dict[str, int]:
        """Those that apply to such jobs."""
        uncounted = jobs.on.uncounted + OF_OURS * (UPSTREAM in jobs.kinds)
        return {name: least for name, least in self.floors.items() if name not in uncounted}


def sample_profile(examples: int) -> Profile:
    """A few jobs, for ``rallypoint check`` and ``matrix``."""
    return Profile(examples, 20, {"kills": 1, "replies lost": 1, "cuts": 1, "groups": 5, "requests replayed": 200})


PROFILES = {
    "ci": Profile(
        16,
        20,
        {
            **{"processes": 40, "kills": 3, "stops": 3, "cuts": 5, "replies lost": 4, "restarts": 1, "groups": 12},
            **{"requests replayed": 400, "events validated": 400, "kinds of steps": 45},
        },
    ),
    "nightly": Profile(
        300,
        30,
        {
            **{"processes": 800, "kills": 80, "stops": 60, "cuts": 100, "replies lost": 100, "restarts": 20},
            **{"cleared": 3, "reuses": 3, "groups": 250, "requests replayed": 8000},
            **{"events validated": 8000, "kinds of steps": 62},
        },
    ),
    "deep": Profile(
        1500,
        40,
        {
            **{"processes": 4000, "kills": 400, "stops": 300, "cuts": 500, "replies lost": 500, "restarts": 100},
            **{"cleared": 15, "reuses": 15, "groups": 1250, "requests replayed": 40_000},
            **{"events validated": 40_000, "kinds of steps": 65},
        },
    ),
}


@dataclass(slots=True)
class MachineResult:
    """Verdict and size of a run. ``counts``: of what happened, by name. ``seconds``: for all of it.

    ``failure``: what is wrong, with the script that plays it again. ``finding``: what that shows.
    """

    verdict: str = NOT_CHECKED
    counts: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    failure: str | None = None
    finding: Finding | None = None
    coverage: Coverage = field(default_factory=Coverage)
    runs: list[RecordedRun] = field(default_factory=list)

    def size(self) -> str:
        """What happened, for a report."""
        return ", ".join(f"{self.counts[name]:,} {name}" for name in COUNTED)

    def add(self, other: MachineResult) -> None:
        """Add a later run. The first that does not hold gives the verdict, and what failed."""
        self.counts.update(other.counts)
        self.coverage.merge(other.coverage)
        self.counts["kinds of steps"] = self.coverage.moves()
        self.seconds += other.seconds
        if self.verdict == HOLDS:
            self.verdict, self.failure, self.finding = other.verdict, other.failure, other.finding


COUNTED = (
    *("examples", "steps", "processes", "kills", "stops", "cuts", "replies lost", "requests lost", "expiries"),
    *("restarts", "cleared", "reuses", "groups", "requests replayed", VALIDATED),
    "kinds of steps",
)


def has_played_enough(counts: Mapping[str, int], examples: float, floors: Mapping[str, int]) -> bool:
    """Need no more be played? What TLC has validated is not asked for: it is counted at the end."""
    low = any(counts[name] < least for name, least in floors.items() if name != VALIDATED)
    return counts["examples"] >= (PATIENCE * max(examples, 2 * ROUND) if low else examples)


def apply_floors(result: MachineResult, floors: Mapping[str, int]) -> MachineResult:
    """A run that did less than its floors is no pass."""
    short = [
        f"{result.counts[name]} {name}, not {least}" for name, least in floors.items() if result.counts[name] < least
    ]
    if result.verdict == HOLDS and short:
        result.verdict, result.failure = HARNESS_FAILED, f"too little happened: {'; '.join(short)}"
    return result


def in_session(
    jobs: JobSpace, work: Callable[[Session], Result], device: str = "cpu", environment: Mapping[str, str] | None = None
) -> Result:
    """What ``work`` makes of a session, in a network of its own if the backend needs one. Nothing is left running.

    ``device``: what groups are proved on, "cpu" (gloo) or "npu" (hccl), in this ``environment``. On NPUs the
    session waits for ``jobs.most`` devices.
    Raises UnusableError if the network, the server or the workers cannot be started.
    """

    def inside(leased: Mapping[str, str]) -> Result:
        with (
            contextlib.closing(ForkServer(device, leased)) as nursery,
            contextlib.closing(_open_server(jobs, nursery)) as server,
        ):
            return work(Session(server, nursery, jobs))

    with lease_for(device, environment or os.environ, jobs.most) as leased:
        return isolated(SESSION)(inside)(leased) if jobs.on.listens and not jobs.endpoint else inside(leased)


def _open_server(jobs: JobSpace, nursery: ForkServer) -> Any:
    if jobs.endpoint:
        return RunningEtcd(jobs.endpoint, jobs.on.server_type.client)
    return jobs.on.server_type(jobs.members, nursery)


def _result(work: Callable[[Session], object], session: Session) -> MachineResult:
    result = MachineResult(HOLDS, session.counts, coverage=session.coverage, runs=session.runs)
    started = time.monotonic()
    try:
        work(session)
        if unjudged := session.validate():
            result.verdict, result.failure = unjudged.verdict, f"TLC has validated no run: {unjudged.reason}"
    except Exception as error:
        result.verdict, result.failure = HARNESS_FAILED, f"{type(error).__name__}: {error}\n{session.nursery.tail()}"
    if session.failures:
        result.finding, script = session.smallest()
        result.verdict, result.failure = VIOLATED, f"{result.finding}\nschedule: {dumps(script)}"
    result.seconds = time.monotonic() - started
    return result


def run_machine(
    profile: Profile,
    jobs: JobSpace,
    seed: int = 0,
    device: str = "cpu",
    environment: Mapping[str, str] | None = None,
    tell: Callable[[str], object] = str,
) -> MachineResult:
    """Play the profile's examples; the same seed draws the same scripts. What went wrong is in the result."""
    floors = profile.floors_for(jobs)

    def draw(session: Session) -> None:
        session.on_job = lambda number: tell(f"job {number} of {max(number, profile.examples)}")
        session.explore(seed, profile.steps, lambda: has_played_enough(session.counts, profile.examples, floors))

    try:
        return apply_floors(in_session(jobs, functools.partial(_result, draw), device, environment), floors)
    except UnusableError as error:
        return MachineResult(NOT_CHECKED, failure=str(error))


def run_property(jobs: JobSpace, settings: hypothesis.settings) -> MachineResult:
    """Run the machine as a property test: hypothesis's settings, seed, database and statistics apply, and no floors.

    Raises as ``in_session``.
    """

    def search(session: Session) -> tuple[MachineResult, list[Any]]:
        statistics: list[Any] = []  # The session may run in another process, where pytest would not see them.
        with collector.with_value(statistics.append):  # type: ignore[arg-type,unused-ignore]
            return _result(lambda _: session.explore_with(settings), session), statistics

    result, statistics = in_session(jobs, search)
    for entry in statistics:
        note_statistics(entry)
    return apply_floors(result, {"examples": 1})


def run_shares(profile: Profile, jobs: JobSpace, seed: int, tell: Callable[[str], object]) -> MachineResult:
    """As ``run_machine``, in several processes at once."""
    share = functools.partial(run_machine, replace(profile, examples=min(SHARE, profile.examples), floors={}), jobs)
    floors = profile.floors_for(jobs)
    whole, begun = MachineResult(HOLDS), 0
    while whole.verdict == HOLDS and not has_played_enough(whole.counts, profile.examples, floors):
        more = math.ceil(max(profile.examples - begun * SHARE, profile.examples / 4) / SHARE)
        for result in run_in_processes(
            share, range(seed + begun * SEEDS, seed + (begun + more) * SEEDS, SEEDS), LONGEST
        ):
            whole.add(result)
            tell(f"{whole.counts['examples']:,} jobs, {whole.counts['groups']:,} groups")
            if whole.verdict != HOLDS:
                break
        begun += more
    return apply_floors(whole, floors)


def replay_script(script: Script) -> MachineResult:
    """Play one script and judge it; no floor applies. Raises as ``in_session``."""
    jobs = JobSpace(script.backend, tuple(kind for kind in KINDS if kind in script.kinds) or (OURS,), script.members)
    return in_session(jobs, functools.partial(_result, lambda session: session.check(script)))
