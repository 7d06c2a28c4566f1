"""Generated walks on a real etcd: every labelled transition of the 2-worker configurations, played and compared.

As many walks are played as the profile's time allows, those first that promise the most new transitions for their
length. A difference is told with the schedule that ``rallypoint replay`` plays again.

May live here: which walks are played, and the account of a run. Must not live here: playing (``walks_player.py``).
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
from rallypoint.live.model_walks import paths
from rallypoint.live.model_walks.coverage import Coverage, Row, possible_kinds
from rallypoint.live.model_walks.paths import UNPLAYABLE, ModelPath
from rallypoint.live.model_walks.player import Player
from rallypoint.live.model_walks.stepped_node import TTLS, DifferenceError, controlled_clocks
from rallypoint.live.mutants.faults import silence_logs
from rallypoint.live.processes.parallel import run_in_processes
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import system
from rallypoint.model.etcd.system import Config, Step
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.model.walks import Graph, Transition, covering, follow
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.twin_etcd import MODULES, model_config

WORKERS = 2
LARGE = 20_000  # transitions; a configuration with more is for the deep profile


@dataclass(frozen=True, slots=True)
class Profile:
    """``seconds`` at most for playing; ``large``: large configurations, too; ``transitions``, ``kinds``: the shares of
    all transitions and of all kinds of steps at which a run ends, and below which it did too little."""

    seconds: float
    large: bool
    transitions: float
    kinds: float


PROFILES = {
    "ci": Profile(600, False, 0.15, 0.9),
    "nightly": Profile(3600, False, 0.99, 1.0),
    "deep": Profile(6 * 3600, True, 0.99, 1.0),
}


@dataclass(slots=True)
class WalksResult:
    """Verdict and size of a run. ``coverage``: what was seen; ``failure``: the difference, or what did not work.

    ``broken_off``: walks that ended before a step that cannot be taken live; ``schedule``: plays the last one again.
    """

    verdict: str = HOLDS
    walks: int = 0
    steps: int = 0
    broken_off: int = 0
    seconds: float = 0.0
    coverage: Coverage = field(default_factory=Coverage)
    failure: str | None = None
    schedule: str = ""

    def note(self, steps: Sequence[Step], taken: int) -> None:
        """A walk was played, up to there."""
        self.walks += 1
        self.steps += taken
        self.broken_off += taken < len(steps)
        self.coverage.add_steps(steps[:taken])

    def add(self, other: WalksResult) -> None:
        """Add another run. The first that does not hold gives the verdict, and what failed."""
        self.walks += other.walks
        self.steps += other.steps
        self.broken_off += other.broken_off
        self.coverage.merge(other.coverage)
        if self.verdict == HOLDS:
            self.verdict, self.failure = other.verdict, other.failure


class _Tour:
    """The walks of one configuration. ``number`` and ``walk``: the next one, () after the last."""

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
        """The next walk; every other one parked."""
        name, config, state = f"{self.name}/{self.number}", self.graph.explorer.config, self.graph.explorer.decode
        steps = [
            next(it for it in system.steps(config, state(source)) if it.action == action and it.state == state(target))
            for source, action, target in self.walk
        ]
        result.schedule = json.dumps(asdict(Walk(name, self.seed)))
        taken = player.play(name, config, steps, parked=self.number % 2 == 1)
        result.note(steps, taken)
        self.taken.update(self.walk[:taken])
        self.advance()

    def price(self) -> float:
        """Steps (and three more for a beginning) for each transition that is new."""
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
    """The manifest's configurations of two workers of ours that hold, each space once, with the TTLs of live walks.

    Not among them: what has a worker of PyTorch's (its requests are its own) and what agrees on an address (the
    model's one key stands for two of torch's own).
    """
    found: dict[str, Config] = {}
    for entry in load_manifest():
        if entry.module not in MODULES or entry.constants["N"] != WORKERS or entry.expected.verdict != "holds":
            continue
        config = model_config(entry)
        if config.theirs or config.rules.bootstrap or config.rules.reread:
            continue
        config = _timed(config)
        size = entry.counts.edges or 0
        if config not in found.values() and (large or size <= LARGE):
            found[entry.name] = config
    return found


def _timed(config: Config) -> Config:
    """With the TTLs of live walks, which change nothing in the graph."""
    return replace(config, rules=replace(config.rules, **TTLS))  # type: ignore[arg-type]


def run_walks(
    configs: dict[str, Config], seconds: float, *, seed: int = 1, goal: tuple[float, float] = (1.0, 1.0)
) -> WalksResult:
    """Play walks until all are played, one differs, or ``seconds`` are over. The same seed plays the same walks.

    ``goal``: the shares of transitions and of kinds of steps that are enough.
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
    """Play on an etcd of its own. Nothing is left running. Never raises: what went wrong is in the result."""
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
    """The result, with the verdict "harness failed" if it did too little to say that it holds."""
    missing = result.coverage.shortfall(profile.transitions, profile.kinds)
    if result.verdict == HOLDS and missing is not None:
        result.verdict, result.failure = HARNESS_FAILED, f"too little was run: {missing}"
    return result


def play_profile(name: str, seed: int, table: Coverage, tell: Callable[[str], object]) -> str:
    """Play a profile, and tell what it did; its verdict. What was seen is added to the table.

    A sample is the best walks of all configurations; all that there is, each configuration by itself.
    """
    profile, started = PROFILES[name], time.monotonic()
    configs = configurations(profile.large)
    edges = {entry.name: entry.counts.edges or 0 for entry in load_manifest()}
    by_size = sorted(configs, key=lambda one: -edges[one])  # the longest first, so that none is left at the end
    shares = [configs] if name == "ci" else [{one: configs[one]} for one in by_size]
    whole = WalksResult()
    for result in run_in_processes(functools.partial(_share, profile, seed, started + profile.seconds), shares):
        whole.add(result)
    whole.seconds = time.monotonic() - started
    tell(account(judged(whole, profile)))
    table.merge(whole.coverage)
    return whole.verdict


def _share(profile: Profile, seed: int, until: float, configs: dict[str, Config]) -> WalksResult:
    """A share alone cannot tell when all have played enough: one configuration is played to its end."""
    goal = (profile.transitions, profile.kinds) if len(configs) > 1 else (1.0, 1.0)
    return run_walks(configs, until - time.monotonic(), seed=seed, goal=goal)


def account(result: WalksResult) -> str:
    """What a run did, and what is wrong."""
    rate = result.steps / max(result.seconds, 0.001)
    size = (
        f"{result.walks} walks, {result.steps} steps in {result.seconds:.0f} s ({rate:.0f} steps/s), "
        f"{result.broken_off} broken off before a step that cannot be taken live"
    )
    return size if result.failure is None else f"{size}\n{result.failure}"


# --- one walk again ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Walk:
    """Which walk: "configuration/number" of those that a seed draws."""

    walk: str
    seed: int


def loads(text: str) -> Walk:
    """From one line of JSON, as a difference is told with. Raises ValueError for anything else."""
    data = json.loads(text)
    if set(data) != {"walk", "seed"} or type(data["walk"]) is not str or type(data["seed"]) is not int:
        raise ValueError('not a schedule: one with "walk" has a text there, and a whole number as "seed"')
    name, _, number = data["walk"].partition("/")
    if name not in configurations() or not number.isdecimal():
        raise ValueError(f"not a schedule: there is no walk {data['walk']!r}")
    return Walk(**data)


def replay_walk(walk: Walk) -> WalksResult:
    """Play one walk again. "not checked" where it cannot be played."""
    name, _, number = walk.walk.partition("/")
    tour = _Tour(name, configurations()[name], walk.seed)
    while tour.walk and tour.number < int(number):
        tour.advance()
    if not tour.walk:
        return WalksResult(NOT_CHECKED, failure="this seed generates fewer walks")
    return _with_player(WORKERS, tour.play)


def replay_path(chosen: ModelPath) -> WalksResult:
    """Play it on a real etcd, request by request, and compare each step. Raises UnusableError if that cannot be."""
    config = _timed(paths.configuration(chosen))
    reason = paths.why_unplayable(config, chosen.path)
    if reason:
        raise UnusableError("this path cannot run live", reason, "look at it in `rallypoint explore --serve`")

    def play(player: Player, result: WalksResult) -> None:
        steps, result.schedule = follow(config, chosen.path), paths.dumps(chosen)
        result.note(steps, player.play(chosen.model, config, steps, parked=False))

    return _with_player(config.workers, play)
