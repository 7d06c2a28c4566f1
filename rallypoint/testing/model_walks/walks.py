"""Runs generated walks and chosen paths on a real etcd, to compare the model's transitions with real nodes.

A difference is reported with a schedule that ``rallypoint replay`` repeats. ``player.py`` runs a single walk.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import system
from rallypoint.model.etcd.system import Config, Step
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.model.walks import Graph, Transition, covering, follow
from rallypoint.parsing import structure
from rallypoint.testing.model_walks import paths
from rallypoint.testing.model_walks.paths import UNPLAYABLE, ModelPath
from rallypoint.testing.model_walks.player import Player
from rallypoint.testing.model_walks.stepped_node import TTLS, DifferenceError, controlled_clocks
from rallypoint.testing.processes.logs import silence_logs
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.twin_etcd import MODULES, model_config

WORKERS = 2


@dataclass(slots=True)
class WalksResult:
    """The verdict and the size of a run of walks."""

    verdict: str = HOLDS
    walks: int = 0
    steps: int = 0
    seconds: float = 0.0
    failure: str | None = None
    """The difference that was found, or what did not work."""
    schedule: str = ""
    """The schedule that repeats the latest walk."""

    def note(self, steps: int) -> None:
        self.walks += 1
        self.steps += steps


class Tour:
    """The walks that cover one configuration. ``walk`` is the next one, and is empty after the last."""

    def __init__(self, name: str, config: Config, seed: int) -> None:
        self.name = name
        self.seed = seed
        self.graph = Graph(config)
        self._walks = enumerate(covering(self.graph, avoid=UNPLAYABLE, seed=seed))
        self.advance()

    def advance(self) -> None:
        self.number, self.walk = next(self._walks, (-1, ()))

    def play(self, player: Player, result: WalksResult) -> list[Step]:
        """Run the next walk, and return the steps that were taken. Every second walk parks its waiting nodes."""
        name = f"{self.name}/{self.number}"
        steps = [self._step(transition) for transition in self.walk]
        result.schedule = json.dumps(asdict(Walk(name, self.seed)))
        taken = player.play(name, self.graph.explorer.config, steps, parked=self.number % 2 == 1)
        result.note(taken)
        return steps[:taken]

    def _step(self, transition: Transition) -> Step:
        """Return the model's step for a transition of the graph, with its request and reply."""
        explorer = self.graph.explorer
        target = explorer.decode(transition.target)
        steps = system.steps(explorer.config, explorer.decode(transition.source))
        return next(step for step in steps if step.action == transition.action and step.state == target)


def configurations() -> dict[str, Config]:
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
        if (config := _timed(config)) not in found.values():
            found[entry.name] = config
    return found


def _timed(config: Config) -> Config:
    """Return the configuration with the TTLs of real walks, which do not change its graph."""
    return replace(config, rules=replace(config.rules, **TTLS))  # type: ignore[arg-type]


def with_player(workers: int, play: Callable[[Player, WalksResult], object]) -> WalksResult:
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
    tour = Tour(name, configurations()[name], walk.seed)
    while tour.walk and tour.number < int(number):
        tour.advance()
    if not tour.walk:
        return WalksResult(NOT_CHECKED, failure="this seed generates fewer walks")
    return with_player(WORKERS, tour.play)


def replay_path(chosen: ModelPath) -> WalksResult:
    """Run a chosen path on a real etcd, and compare each step. Raises UnusableError if real nodes cannot take it."""
    config = _timed(paths.configuration(chosen))
    reason = paths.why_unplayable(config, chosen.path)
    if reason:
        raise UnusableError("this path cannot run live", reason, "look at it in `rallypoint explore --serve`")

    def play(player: Player, result: WalksResult) -> None:
        steps, result.schedule = follow(config, chosen.path), paths.dumps(chosen)
        result.note(player.play(chosen.model, config, steps, parked=False))

    return with_player(config.workers, play)
