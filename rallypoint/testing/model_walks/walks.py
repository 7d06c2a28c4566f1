"""Runs generated walks on a real etcd, to compare the transitions of the two-node configurations with real nodes.

It runs as many walks as the profile's time allows, starting with those that cover the most new transitions per step. A
difference is reported with a schedule that ``rallypoint replay`` repeats. ``player.py`` runs a single walk.
"""

from __future__ import annotations

import contextlib
import functools
import json
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import system
from rallypoint.model.etcd.system import Config, Step
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.model.walks import Graph, Transition, covering, follow
from rallypoint.parsing import structure
from rallypoint.testing.model_walks import paths
from rallypoint.testing.model_walks.coverage import Coverage, Row, possible_kinds
from rallypoint.testing.model_walks.paths import UNPLAYABLE, ModelPath
from rallypoint.testing.model_walks.player import Player
from rallypoint.testing.model_walks.stepped_node import TTLS, DifferenceError, controlled_clocks
from rallypoint.testing.mutants.faults import silence_logs
from rallypoint.testing.processes.parallel import run_in_processes
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.twin_etcd import MODULES, model_config

WORKERS = 2
LARGE_TRANSITIONS = 20_000  # A configuration with more transitions than this is only in the deep profile.


@dataclass(frozen=True, slots=True)
class Profile:
    """How much to run. A run ends when it has reached both shares, and fails if its time is up before that."""

    seconds: float
    """The time limit."""
    large: bool
    """Whether to include the large configurations."""
    transitions: float
    """The share of all transitions to cover."""
    kinds: float
    """The share of all kinds of steps to cover."""


PROFILES = {
    "ci": Profile(600, False, 0.15, 0.9),
    "nightly": Profile(3600, False, 0.99, 1.0),
    "deep": Profile(6 * 3600, True, 0.99, 1.0),
}


@dataclass(slots=True)
class WalksResult:
    """The verdict and the size of a run of walks."""

    verdict: str = HOLDS
    walks: int = 0
    steps: int = 0
    broken_off: int = 0
    """How many walks ended early, at a step that real nodes cannot take."""
    seconds: float = 0.0
    coverage: Coverage = field(default_factory=Coverage)
    failure: str | None = None
    """The difference that was found, or what did not work."""
    schedule: str = ""
    """The schedule that repeats the latest walk."""

    def note(self, steps: Sequence[Step], taken: int) -> None:
        """Count a walk of which the first ``taken`` steps were run."""
        self.walks += 1
        self.steps += taken
        if taken < len(steps):
            self.broken_off += 1
        self.coverage.add_steps(steps[:taken])

    def add(self, other: WalksResult) -> None:
        """Add another result. The first one that does not hold decides the verdict."""
        self.walks += other.walks
        self.steps += other.steps
        self.broken_off += other.broken_off
        self.coverage.merge(other.coverage)
        if self.verdict == HOLDS:
            self.verdict, self.failure = other.verdict, other.failure


class _Tour:
    """The walks that cover one configuration. ``walk`` is the next one, and is empty after the last."""

    def __init__(self, name: str, config: Config, seed: int) -> None:
        self.name = name
        self.seed = seed
        self.graph = Graph(config)
        self.taken: set[Transition] = set()
        self._walks = enumerate(covering(self.graph, avoid=UNPLAYABLE, seed=seed))
        self.advance()

    def advance(self) -> None:
        self.number, self.walk = next(self._walks, (-1, ()))

    def play(self, player: Player, result: WalksResult) -> None:
        """Run the next walk. Every second walk parks its waiting nodes (see ``player.py``)."""
        name = f"{self.name}/{self.number}"
        steps = [self._step(transition) for transition in self.walk]
        result.schedule = json.dumps(asdict(Walk(name, self.seed)))
        taken = player.play(name, self.graph.explorer.config, steps, parked=self.number % 2 == 1)
        result.note(steps, taken)
        self.taken.update(self.walk[:taken])
        self.advance()

    def _step(self, transition: Transition) -> Step:
        """Return the model's step for a transition of the graph, with its request and reply."""
        explorer = self.graph.explorer
        target = explorer.decode(transition.target)
        steps = system.steps(explorer.config, explorer.decode(transition.source))
        return next(step for step in steps if step.action == transition.action and step.state == target)

    def price(self) -> float:
        """Return the next walk's number of steps per new transition. Starting a walk counts as three steps."""
        return (len(self.walk) + 3) / max(1, len({*self.walk} - self.taken))

    def row(self) -> Row:
        avoided = Counter(step.action for steps in self.graph.transitions.values() for step in steps)
        within = self.graph.reachable(UNPLAYABLE)
        reachable = sum(
            step.action not in UNPLAYABLE for code in within for step in self.graph.transitions.get(code, ())
        )
        unplayable = {action: avoided[action] for action in UNPLAYABLE if avoided[action]}
        behind = len(self.graph) - reachable - sum(unplayable.values())
        return Row(len(self.graph), len(self.taken), unplayable, behind)


def configurations(large: bool = True) -> dict[str, Config]:
    """Return the manifest's configurations of two of our nodes that hold, without duplicates.

    Those that real nodes cannot follow step by step are left out (see ``why_unplayable``).
    """
    found: dict[str, Config] = {}
    for entry in load_manifest():
        if entry.module not in MODULES or entry.constants["N"] != WORKERS or entry.expected.verdict != "holds":
            continue
        config = model_config(entry)
        if paths.why_unplayable(config, ()):
            continue
        config = _timed(config)
        size = entry.counts.edges or 0
        if config not in found.values() and (large or size <= LARGE_TRANSITIONS):
            found[entry.name] = config
    return found


def _timed(config: Config) -> Config:
    """Return the configuration with the TTLs of real walks, which do not change its graph."""
    return replace(config, rules=replace(config.rules, **TTLS))  # type: ignore[arg-type]


def run_walks(
    configs: dict[str, Config], seconds: float, *, seed: int = 1, goal: tuple[float, float] = (1.0, 1.0)
) -> WalksResult:
    """Run walks until none is left, one differs, the ``goal`` is reached, or the time is up.

    ``goal`` has the shares of transitions and of kinds of steps that are enough. The same seed gives the same walks.
    """
    tours = [_Tour(name, config, seed) for name, config in configs.items()]
    possible = possible_kinds((tour.graph for tour in tours), UNPLAYABLE)

    def play(player: Player, result: WalksResult) -> None:
        seen = result.coverage = Coverage({tour.name: tour.row() for tour in tours}, possible=possible)
        deadline = time.monotonic() + seconds
        while (left := [tour for tour in tours if tour.walk]) and time.monotonic() < deadline and seen.shortfall(*goal):
            tour = min(left, key=_Tour.price)
            tour.play(player, result)
            seen.rows[tour.name].seen = len(tour.taken)

    return _with_player(WORKERS, play)


def _with_player(workers: int, play: Callable[[Player, WalksResult], None]) -> WalksResult:
    """Call ``play`` on a new etcd, and stop everything afterwards. An error becomes the verdict of the result."""
    result, started = WalksResult(), time.monotonic()
    try:
        with (
            silence_logs(),
            EtcdServer(extra_args=["--unsafe-no-fsync"]) as server,
            controlled_clocks(),
            contextlib.closing(Player(("127.0.0.1", server.get_port()), workers)) as player,
        ):
            play(player, result)
    except DifferenceError as error:
        result.verdict, result.failure = VIOLATED, f"{error}\nschedule: {result.schedule}"
    except UnusableError as error:
        result.verdict, result.failure = NOT_CHECKED, str(error)
    except Exception as error:
        result.verdict, result.failure = HARNESS_FAILED, f"{type(error).__name__}: {error}"
    result.seconds = time.monotonic() - started
    return result


def judged(result: WalksResult, profile: Profile) -> WalksResult:
    """Return the result, with the verdict "harness failed" if it has covered too little to say that it holds."""
    missing = result.coverage.shortfall(profile.transitions, profile.kinds)
    if result.verdict == HOLDS and missing is not None:
        result.verdict, result.failure = HARNESS_FAILED, f"too little was run: {missing}"
    return result


def play_profile(name: str, seed: int, table: Coverage, tell: Callable[[str], object]) -> str:
    """Run a profile, pass its summary to ``tell``, add its coverage to ``table``, and return its verdict.

    The profile "ci" picks the best walks of all configurations in one process. The others run each configuration in a
    process of its own.
    """
    profile, started = PROFILES[name], time.monotonic()
    configs = configurations(profile.large)
    edges = {entry.name: entry.counts.edges or 0 for entry in load_manifest()}
    by_size = sorted(configs, key=lambda key: -edges[key])  # Start the longest first, so that all end together.
    shares = [configs] if name == "ci" else [{key: configs[key]} for key in by_size]
    total = WalksResult()
    for result in run_in_processes(functools.partial(_share, profile, seed, started + profile.seconds), shares):
        total.add(result)
    total.seconds = time.monotonic() - started
    tell(account(judged(total, profile)))
    table.merge(total.coverage)
    return total.verdict


def _share(profile: Profile, seed: int, until: float, configs: dict[str, Config]) -> WalksResult:
    """Run the walks of one process. One with a single configuration cannot know the total, so it runs them all."""
    goal = (profile.transitions, profile.kinds) if len(configs) > 1 else (1.0, 1.0)
    return run_walks(configs, until - time.monotonic(), seed=seed, goal=goal)


def account(result: WalksResult) -> str:
    """Summarise what a run has done, and what went wrong."""
    rate = result.steps / max(result.seconds, 0.001)
    size = (
        f"{result.walks} walks, {result.steps} steps in {result.seconds:.0f} s ({rate:.0f} steps/s), "
        f"{result.broken_off} broken off before a step that cannot be taken live"
    )
    return size if result.failure is None else f"{size}\n{result.failure}"


# --- one walk again ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Walk:
    """Identifies a generated walk."""

    walk: str
    """CONFIGURATION/NUMBER: its position among the walks that the seed generates."""
    seed: int


def loads(text: str) -> Walk:
    """Read the schedule that a difference was reported with. Raises ValueError for any other text."""
    walk: Walk = structure(json.loads(text), Walk)
    name, _, number = walk.walk.partition("/")
    if name not in configurations() or not number.isdecimal():
        raise ValueError(f"not a schedule: there is no walk {walk.walk!r}")
    return walk


def replay_walk(walk: Walk) -> WalksResult:
    """Run one walk again. The verdict is "not checked" if the seed generates no such walk."""
    name, _, number = walk.walk.partition("/")
    tour = _Tour(name, configurations()[name], walk.seed)
    while tour.walk and tour.number < int(number):
        tour.advance()
    if not tour.walk:
        return WalksResult(NOT_CHECKED, failure="this seed generates fewer walks")
    return _with_player(WORKERS, tour.play)


def replay_path(chosen: ModelPath) -> WalksResult:
    """Run a chosen path on a real etcd, and compare each step. Raises UnusableError if real nodes cannot take it."""
    config = _timed(paths.configuration(chosen))
    reason = paths.why_unplayable(config, chosen.path)
    if reason:
        raise UnusableError("this path cannot run live", reason, "look at it in `rallypoint explore --serve`")

    def play(player: Player, result: WalksResult) -> None:
        steps, result.schedule = follow(config, chosen.path), paths.dumps(chosen)
        result.note(steps, player.play(chosen.model, config, steps, parked=False))

    return _with_player(config.workers, play)
