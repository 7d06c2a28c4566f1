"""Walks through a system's states, for two purposes.

``wander`` takes random walks through a space that is too large to search. What it checks is sampled, not proved.
``paced_walk`` is such a walk for many nodes, among which a uniform choice would spend all faults before any round.
``covering`` returns walks that together take every transition of a small space, so that each can be run on real nodes.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rallypoint.model.explorer import ActionProperty, Check, Code, Explorer, Violation, collector_off
from rallypoint.model.relation import relation


@dataclass
class Wandering:
    """The result of random walks."""

    walks: int = 0
    steps: int = 0
    """The number of steps of all walks together."""
    states: int = 0
    """The number of distinct states that were checked."""
    longest: int = 0
    """The number of steps of the longest walk."""
    seconds: float = 0.0
    violations: dict[str, Violation] = field(default_factory=dict)
    """For each violated invariant, the first run that showed it. That is rarely the shortest."""


@collector_off()
def wander(
    config: Any,
    invariants: Mapping[str, Check],
    *,
    walks: int,
    length: int,
    seed: int,
    action_properties: Mapping[str, ActionProperty] | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> Wandering:
    """Take random walks from the initial state, and check each new state and all of its steps.

    A walk ends after ``length`` steps, or where no step is possible. No further walk starts once all properties are
    violated. The same seed gives the same walks. ``on_progress(walks, states)`` is called before each walk.
    """
    started = time.perf_counter()
    result = Wandering()
    explorer = Explorer(config)
    choice = random.Random(seed).choice
    unbroken, of_steps = dict(invariants), dict(action_properties or {})
    seen: set[Code] = set()
    while result.walks < walks and (unbroken or of_steps):
        if on_progress is not None:
            on_progress(result.walks, len(seen))
        walk = [explorer.start]
        while True:
            if walk[-1] not in seen:
                seen.add(walk[-1])
                for name, onward in explorer.find_violated(walk[-1], unbroken, of_steps).items():
                    result.violations[name] = Violation(name, explorer.run([*walk, *onward]))
            targets = [target for _, target in explorer.successors(walk[-1])]
            if not targets or len(walk) > length:
                break
            walk.append(choice(targets))
        result.walks += 1
        result.steps += len(walk) - 1
        result.longest = max(result.longest, len(walk) - 1)
    result.states = len(seen)
    result.seconds = time.perf_counter() - started
    return result


def paced_walk(explorer: Explorer, rng: random.Random) -> Iterator[tuple[Code, bool]]:
    """Yield the states of a random walk that visits none twice, each with whether the system is at rest there.

    The system is at rest if only a step that uses the budget leads on. The walk draws for each action how readily it is
    taken, so that one walk has a long last call, and another one early crashes. Half of the walks use no budget before
    the first rest. In half of them, some nodes start only when the others are at rest.
    """
    free: dict[str, float] = defaultdict(lambda: rng.choice((1.0, 1.0, 1.0, 0.1, 0.01)))
    paid: dict[str, float] = defaultdict(lambda: 10 ** -rng.uniform(0.5, 3.5))
    is_calm = rng.random() < 0.5
    nodes = explorer.config.workers
    late = rng.sample(range(nodes), rng.choice((0, rng.randint(1, (nodes + 1) // 2))))
    actors = [actor for actor in range(nodes + 1) if actor not in late]
    code, visited = explorer.start, {explorer.start}

    def offers() -> Iterator[tuple[str, Code, bool]]:
        """Yield the steps to new states. That is slow, so it asks the next actor only when it must."""
        rng.shuffle(actors)
        for actor in actors:
            steps = [step for step in explorer.successors_by(code, actor) if step[1] not in visited]
            yield from rng.sample(steps, len(steps))

    while True:
        declined: dict[bool, dict[str, Code]] = {False: {}, True: {}}
        for action, target, is_paid in offers():
            if not (is_paid and is_calm) and rng.random() < (paid if is_paid else free)[action]:
                yield code, False
                break
            declined[is_paid].setdefault(action, target)
        else:
            is_at_rest = not declined[False]
            if is_at_rest and late:
                actors += [late.pop() for _ in range(rng.randint(1, len(late)))]
                continue
            yield code, is_at_rest
            if not (targets := declined[is_at_rest]):
                return
            weights = None if is_at_rest else [free[action] for action in targets]
            [target] = rng.choices(list(targets.values()), weights)
            is_calm = is_calm and not is_at_rest
        code = target
        visited.add(code)


def label(step: Any) -> str:
    """Return a name that tells a step from the others of its state: its action, and its node's slot or its key."""
    subject = step.key if step.slot is None else step.slot
    return step.action if subject is None else f"{step.action} {subject}"


def follow(config: Any, labels: Iterable[str]) -> tuple[Any, ...]:
    """Take the steps with these labels from the initial state. Raises ValueError if one of them is not possible."""
    steps = relation(config).steps
    taken: list[Any] = []
    state = relation(config).initial(config)
    for number, name in enumerate(labels, start=1):
        possible = {label(step): step for step in steps(config, state)}
        if name not in possible:
            raise ValueError(f"step {number} cannot be {name!r}: there are {', '.join(possible)}")
        taken.append(possible[name])
        state = taken[-1].state
    return tuple(taken)


class Transition(NamedTuple):
    """A labelled transition between two states of one graph."""

    source: Code
    action: str
    target: Code


class Graph:
    """The labelled state graph of a configuration. Raises ValueError if it has more than ``max_states`` states."""

    def __init__(self, config: Any, max_states: int = 100_000) -> None:
        self.explorer = Explorer(config)
        self.start = self.explorer.start
        self.transitions: dict[Code, list[Transition]] = {}
        found = self.explorer.explore(max_states=max_states, on_edge=self._note)
        if not found.complete:
            raise ValueError(f"more than {max_states} states")

    def _note(self, source: Code, action: str, target: Code) -> None:
        self.transitions.setdefault(source, []).append(Transition(source, action, target))

    def __len__(self) -> int:
        """Return the number of transitions."""
        return sum(map(len, self.transitions.values()))

    def reachable(self, avoid: Collection[str] = ()) -> dict[Code, Transition | None]:
        """Map each state that is reachable without the actions in ``avoid`` to the last step of a shortest path."""
        return dict(self.around(self.start, avoid))

    def around(self, start: Code, avoid: Collection[str]) -> Iterator[tuple[Code, Transition | None]]:
        """Yield each state that is reachable from ``start``, nearest first, with the last step of a shortest path."""
        yield start, None
        queue = [start]
        seen = {start}
        for code in queue:
            for step in self.transitions.get(code, ()):
                if step.action not in avoid and step.target not in seen:
                    seen.add(step.target)
                    queue.append(step.target)
                    yield step.target, step


def covering(graph: Graph, *, avoid: Collection[str] = (), seed: int = 0) -> Iterator[tuple[Transition, ...]]:
    """Yield walks from the initial state that together take every transition that is reachable without ``avoid``.

    Each walk takes a shortest path to a transition that is not covered yet, and goes on for as long as it can reach
    another. The first walks therefore cover the most. The same seed gives the same walks.
    """
    rng = random.Random(seed)
    last_steps = graph.reachable(avoid)
    uncovered = {
        code: [step for step in graph.transitions.get(code, ()) if step.action not in avoid] for code in last_steps
    }
    uncovered = {code: steps for code, steps in uncovered.items() if steps}
    for steps in uncovered.values():
        rng.shuffle(steps)
    goals = list(uncovered)
    rng.shuffle(goals)
    for goal in reversed(goals):
        while goal in uncovered:
            walk = []
            onward = [*_path_to(goal, last_steps), uncovered[goal][-1]]
            while onward:
                for step in onward:
                    _mark_covered(uncovered, step)
                walk += onward
                onward = _path_to_uncovered(graph.around(walk[-1].target, avoid), uncovered)
            yield tuple(walk)


def _mark_covered(uncovered: dict[Code, list[Transition]], step: Transition) -> None:
    """Remove a transition from those that are not covered yet."""
    left = uncovered.get(step.source, [])
    if step in left:
        left.remove(step)
        if not left:
            del uncovered[step.source]


def _path_to(code: Code, last_steps: Mapping[Code, Transition | None]) -> list[Transition]:
    """Return the path to a state, given the last step of the path to each state."""
    path: list[Transition] = []
    while (step := last_steps[code]) is not None:
        path.append(step)
        code = step.source
    return path[::-1]


def _path_to_uncovered(
    near: Iterable[tuple[Code, Transition | None]], uncovered: Mapping[Code, list[Transition]]
) -> list[Transition]:
    """Return the shortest path that ends with a transition that is not covered yet. It is empty if there is none."""
    last_steps = {}
    for code, last in near:
        last_steps[code] = last
        if code in uncovered:
            return [*_path_to(code, last_steps), uncovered[code][-1]]
    return []
