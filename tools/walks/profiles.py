"""Runs as many walks as a profile's time allows, starting with those that cover the most new transitions per step."""

from __future__ import annotations

import functools
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from rallypoint.model.etcd.system import Config
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from rallypoint.model.walks import Transition
from rallypoint.testing.model_walks import walks
from rallypoint.testing.model_walks.paths import UNPLAYABLE
from rallypoint.testing.model_walks.player import Player
from rallypoint.testing.model_walks.walks import WORKERS, Tour, WalksResult, with_player
from rallypoint.tla.tools.manifest import load_manifest
from tools.walks.coverage import Coverage, Row, possible_kinds
from tools.walks.shares import run_in_processes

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
class CoveredResult(WalksResult):
    """A result with what its walks have covered."""

    broken_off: int = 0
    """How many walks ended early, at a step that real nodes cannot take."""
    coverage: Coverage = field(default_factory=Coverage)

    def add(self, other: WalksResult) -> None:
        """Add another result. The first one that does not hold decides the verdict."""
        self.walks += other.walks
        self.steps += other.steps
        self.seconds += other.seconds
        if self.verdict == HOLDS:
            self.verdict, self.failure = other.verdict, other.failure


class _CoveringTour(Tour):
    def __init__(self, name: str, config: Config, seed: int) -> None:
        super().__init__(name, config, seed)
        self.taken: set[Transition] = set()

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
    """Return the configurations that have walks, the largest first."""
    edges = {entry.name: entry.counts.edges or 0 for entry in load_manifest()}
    by_size = sorted(walks.configurations().items(), key=lambda item: -edges[item[0]])
    return {name: config for name, config in by_size if large or edges[name] <= LARGE_TRANSITIONS}


def run_walks(
    configs: dict[str, Config], seconds: float, *, seed: int = 1, goal: tuple[float, float] = (1.0, 1.0)
) -> CoveredResult:
    """Run walks until none is left, one differs, the ``goal`` is reached, or the time is up.

    ``goal`` has the shares of transitions and of kinds of steps that are enough. The same seed gives the same walks.
    """
    tours = [_CoveringTour(name, config, seed) for name, config in configs.items()]
    possible = possible_kinds((tour.graph for tour in tours), UNPLAYABLE)
    seen = Coverage({tour.name: tour.row() for tour in tours}, possible=possible)
    covered = CoveredResult(coverage=seen)

    def play(player: Player, result: WalksResult) -> None:
        deadline = time.monotonic() + seconds
        while (left := [tour for tour in tours if tour.walk]) and time.monotonic() < deadline and seen.shortfall(*goal):
            tour = min(left, key=_CoveringTour.price)
            steps = tour.play(player, result)
            covered.broken_off += len(steps) < len(tour.walk)
            tour.taken.update(tour.walk[: len(steps)])
            seen.add_steps(steps)
            seen.rows[tour.name].seen = len(tour.taken)
            tour.advance()

    covered.add(with_player(WORKERS, play))
    return covered


def demand_coverage(result: CoveredResult, profile: Profile) -> CoveredResult:
    """Return the result, with the verdict "harness failed" if it has covered too little to say that it holds."""
    missing = result.coverage.shortfall(profile.transitions, profile.kinds)
    if result.verdict == HOLDS and missing is not None:
        result.verdict, result.failure = HARNESS_FAILED, f"too little was run: {missing}"
    return result


def play_profile(name: str, seed: int, table: Path | None, tell: Callable[[str], object]) -> str:
    """Run a profile, pass its summary to ``tell``, add its coverage to the file ``table``, and return its verdict.

    The profile "ci" picks the best walks of all configurations in one process. The others run each configuration in a
    process of its own, and start the longest first, so that all end together.
    """
    profile, started = PROFILES[name], time.monotonic()
    configs = configurations(profile.large)
    shares = [configs] if name == "ci" else [{key: config} for key, config in configs.items()]
    total = CoveredResult()
    for result in run_in_processes(functools.partial(_share, profile, seed, started + profile.seconds), shares):
        total.add(result)
        total.broken_off += result.broken_off
        total.coverage.merge(result.coverage)
    total.seconds = time.monotonic() - started
    tell(account(demand_coverage(total, profile)))
    tell("\n".join(["model coverage:", *total.coverage.add_to(table).report(UNPLAYABLE)]))
    return total.verdict


def _share(profile: Profile, seed: int, until: float, configs: dict[str, Config]) -> CoveredResult:
    """Run the walks of one process. One with a single configuration cannot know the total, so it runs them all."""
    goal = (profile.transitions, profile.kinds) if len(configs) > 1 else (1.0, 1.0)
    return run_walks(configs, until - time.monotonic(), seed=seed, goal=goal)


def account(result: CoveredResult) -> str:
    """Summarise what a run has done, and what went wrong."""
    rate = result.steps / max(result.seconds, 0.001)
    size = (
        f"{result.walks} walks, {result.steps} steps in {result.seconds:.0f} s ({rate:.0f} steps/s), "
        f"{result.broken_off} broken off before a step that cannot be taken live"
    )
    return size if result.failure is None else f"{size}\n{result.failure}"
