"""Breadth-first search over a system: counts, invariants, shortest counterexamples, the labelled graph.

May live here: searching. Must not live here: what a step is (``system.py``) or what must hold (``spec/``).

A state is held as one integer, and a step is the addition of another. What a worker can do depends on itself and on
the world around it (store, budget, history), so it is computed once for each such pair, as numbers to add; likewise
for the environment, which depends on the world and on the keys that are held. The plain relation ``steps`` is
the definition; a test compares both.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import pairwise
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from rallypoint.model.relation import Step, pay, relation, steps

Check: TypeAlias = Callable[[Any, Any], bool]
"""Judges a state of a configuration, of whichever protocol."""

Code: TypeAlias = int
"""A state: fields of ``WIDTH`` bits, the number of the world lowest, then one field for each worker.

A worker's field holds the number of its value and, from ``HELD_AT`` on, the number of the tuple of keys it holds.
"""

WIDTH = 37
"""Python hashes an integer modulo 2**61 - 1. Fields at multiples of 37 bits come to lie side by side there, so that
states with small numbers hardly ever share a hash."""
HELD_AT = 24

FIELD = (1 << WIDTH) - 1
WORKER = (1 << HELD_AT) - 1
HELD = FIELD >> HELD_AT

PROGRESS_EVERY = 4096  # visited states

T = TypeVar("T")


@contextmanager
def collector_off() -> Iterator[None]:
    """A search makes no reference cycles, and the collector would walk through all states again and again."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class Interner(Generic[T]):
    """Numbers for values: equal values get the same number, in the order of their first appearance."""

    def __init__(self, highest: int = FIELD) -> None:
        self.values: list[T] = []
        self._numbers: dict[T, int] = {}
        self._highest = highest

    def number(self, value: T) -> int:
        """The value's number. MemoryError if it does not fit into its field."""
        found = self._numbers.get(value)
        if found is None:
            found = len(self.values)
            if found > self._highest:
                raise MemoryError(f"more than {self._highest} different {type(value).__name__} values")
            self._numbers[value] = found
            self.values.append(value)
        return found


@dataclass(frozen=True)
class Violation:
    """An invariant that does not hold, and a run that shows it: the steps after the initial state."""

    invariant: str
    run: tuple[Step, ...]


@dataclass
class Exploration:
    """What a search found. ``depth``: levels of the breadth-first search, the initial state being level 1;
    ``levels``: the states visited on each.

    ``violations``: per violated invariant, the shortest run. ``complete``: every reachable state was visited.
    """

    states: int = 0
    edges: int = 0
    depth: int = 0
    levels: list[int] = field(default_factory=list)
    complete: bool = False
    seconds: float = 0.0
    violations: dict[str, Violation] = field(default_factory=dict)
    actions: dict[str, int] = field(default_factory=dict)


class _World(NamedTuple):
    """What surrounds the workers, as the numbers of interned values."""

    store: int
    budget: int
    history: int


class _Effect(NamedTuple):
    """What one step does, whatever the budget: its name, its cost, the store and the worker's field after it."""

    action: str
    cost: str | None
    store: int
    worker: int = 0


@dataclass(slots=True)
class _Moves:
    """The steps of one worker, or of the environment, in one world: their names, and the numbers to add.

    ``taken``: how many visited states have them.
    """

    actions: tuple[str, ...]
    deltas: tuple[int, ...]
    taken: int = 0


class _Part(NamedTuple):
    """A worker or the environment: the bits of a state on which its steps depend, and the steps by these bits."""

    mask: int
    compute: Callable[[Code], _Moves]
    known: dict[int, _Moves]

    def moves(self, code: Code) -> _Moves:
        found = self.known.get(code & self.mask)
        if found is None:
            found = self.known[code & self.mask] = self.compute(code)
        return found


class Explorer:
    """The state space of one configuration, of whichever protocol."""

    def __init__(self, config: Any) -> None:
        self.config = config
        self._system = relation(config)
        self._stores: Interner[Any] = Interner()
        self._budgets: Interner[Any] = Interner()
        self._histories: Interner[Any] = Interner()
        self._worlds: Interner[_World] = Interner()
        self._workers: Interner[Any] = Interner(WORKER)
        self._held: Interner[tuple[str, ...]] = Interner(HELD)
        self._field = cache(self._field_of)
        self._world_after = cache(self._next_world)
        self._worker_effects = cache(self._effects_of_worker)
        self._event_effects = cache(self._effects_of_events)
        self._shifts = tuple(WIDTH * (slot + 1) for slot in range(config.workers))
        held = sum(HELD << shift + HELD_AT for shift in self._shifts)
        self._parts = (
            *(_Part(FIELD | FIELD << shift, partial(self._moves, shift), {}) for shift in self._shifts),
            _Part(FIELD | held, self._events, {}),
        )
        self.start = self.encode(self._system.initial(config))

    # --- states ---------------------------------------------------------------------------------------------------

    def encode(self, state: Any) -> Code:
        world = _World(
            self._stores.number(state.store),
            self._budgets.number(state.left),
            self._histories.number(state.history),
        )
        workers = zip(self._shifts, state.workers, strict=True)
        return self._worlds.number(world) + sum(self._field(worker) << shift for shift, worker in workers)

    def decode(self, code: Code) -> Any:
        world = self._worlds.values[code & FIELD]
        return self._system.State(
            self._stores.values[world.store],
            tuple([self._workers.values[code >> shift & WORKER] for shift in self._shifts]),
            self._budgets.values[world.budget],
            self._histories.values[world.history],
        )

    def _field_of(self, worker: Any) -> int:
        return self._held.number(self._system.leased(self.config, worker)) << HELD_AT | self._workers.number(worker)

    # --- steps ----------------------------------------------------------------------------------------------------

    def _moves(self, shift: int, code: Code) -> _Moves:
        """The steps of the worker whose field is at ``shift``."""
        world, worker = code & FIELD, code >> shift & FIELD
        effects = self._worker_effects(self._worlds.values[world].store, worker & WORKER)
        return self._payable(world, effects, worker, shift)

    def _events(self, code: Code) -> _Moves:
        """The steps of the environment."""
        world = code & FIELD
        held = (self._held.values[code >> shift + HELD_AT & HELD] for shift in self._shifts)
        effects = self._event_effects(self._worlds.values[world].store, frozenset().union(*held))
        return self._payable(world, effects)

    def _payable(self, world: int, effects: Sequence[_Effect], worker: int = 0, shift: int = 0) -> _Moves:
        """Those steps for which the budget of this world is enough; ``worker``: the field before them, at ``shift``."""
        actions, deltas = [], []
        for action, cost, store, field_after in effects:
            after = self._world_after(world, store, cost)
            if after >= 0:
                actions.append(action)
                deltas.append(after - world + (field_after - worker << shift))
        return _Moves(tuple(actions), tuple(deltas))

    def _effects_of_worker(self, store: int, worker: int) -> tuple[_Effect, ...]:
        before, effects = self._stores.values[store], []
        for move in self._system.moves(self.config, before, self._workers.values[worker]):
            after = store if move.store is before else self._stores.number(move.store)  # a store's hash takes long
            effects.append(_Effect(move.action, move.cost, after, self._field(move.worker)))
        return tuple(effects)

    def _effects_of_events(self, store: int, held: frozenset[str]) -> tuple[_Effect, ...]:
        events = self._system.environment(self.config.rules, self._stores.values[store], held)
        return tuple(_Effect(event.action, event.cost, self._stores.number(event.store)) for event in events)

    def _next_world(self, world: int, store: int, cost: str | None) -> int:
        """The number of the world after a step, -1 if the budget for it is used up."""
        before, budget, history = self._worlds.values[world]
        left = pay(self._budgets.values[budget], cost)
        if left is None:
            return -1
        if store != before:
            past, old, new = self._histories.values[history], self._stores.values[before], self._stores.values[store]
            history = self._histories.number(self._system.remember(self.config.rules, past, old, new))
        return self._worlds.number(_World(store, self._budgets.number(left), history))

    def successors(self, code: Code) -> Iterator[tuple[str, Code]]:
        """(action, state) for every transition, in the order of ``steps``."""
        for part in self._parts:
            moves = part.moves(code)
            for action, delta in zip(moves.actions, moves.deltas, strict=True):
                yield action, code + delta

    # --- search ---------------------------------------------------------------------------------------------------

    @collector_off()
    def explore(
        self,
        invariants: Mapping[str, Check] | None = None,
        *,
        stop_at_first: bool = False,
        max_states: int = 5_000_000,
        on_edge: Callable[[Code, str, Code], None] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> Exploration:
        """Visit every reachable state, breadth first.

        ``on_edge(source, action, target)`` sees every transition; ``on_progress(states)`` is called now and then.
        More than ``max_states`` states, or more than fit into memory, end the search with ``complete`` False.
        """
        started = time.perf_counter()
        found = Exploration(complete=True)
        unbroken = dict(invariants or {})
        for moves in self._known_moves():
            moves.taken = 0
        parents: dict[Code, Code | None] = {self.start: None}
        try:
            for visited, (depth, code) in enumerate(self._breadth_first(parents)):
                if len(parents) > max_states:
                    found.complete = False
                    break
                if depth > found.depth:
                    found.depth = depth
                    found.levels.append(0)
                found.levels[-1] += 1
                if unbroken:
                    broken = broken_by(self.config, self.decode(code), unbroken)
                    for name in broken:
                        found.violations[name] = Violation(name, self.run(_path(code, parents)))
                    if broken and stop_at_first:
                        found.complete = False
                        break
                if on_edge is not None:
                    for action, target in self.successors(code):
                        on_edge(code, action, target)
                if on_progress is not None and visited % PROGRESS_EVERY == 0:
                    on_progress(len(parents))
        except MemoryError:
            found.complete = False
        found.states = len(parents)
        for moves in self._known_moves():
            found.edges += moves.taken * len(moves.deltas)
            for action in moves.actions if moves.taken else ():
                found.actions[action] = found.actions.get(action, 0) + moves.taken
        found.seconds = time.perf_counter() - started
        return found

    def _breadth_first(self, parents: dict[Code, Code | None]) -> Iterator[tuple[int, Code]]:
        """Every state that can be reached from those in ``parents``, with its level; its steps are taken after it."""
        depth, level = 1, list(parents)
        while level:
            below: list[Code] = []
            for code in level:
                yield depth, code
                for mask, compute, known in self._parts:  # part.moves(code), written out: this is the inner loop
                    moves = known.get(code & mask)
                    if moves is None:
                        moves = known[code & mask] = compute(code)
                    moves.taken += 1
                    for delta in moves.deltas:
                        target = code + delta
                        if target not in parents:
                            parents[target] = code
                            below.append(target)
            depth, level = depth + 1, below

    def _known_moves(self) -> Iterator[_Moves]:
        return (moves for part in self._parts for moves in part.known.values())

    def run(self, path: Sequence[Code]) -> tuple[Step, ...]:
        """The steps along a path of states, with their requests and replies."""
        states = map(self.decode, path)
        return tuple(
            next(step for step in steps(self.config, before) if step.state == after)
            for before, after in pairwise(states)
        )


def broken_by(config: Any, state: Any, unbroken: dict[str, Check]) -> list[str]:
    """The invariants that do not hold in this state; they are removed from ``unbroken``."""
    broken = [name for name, check in unbroken.items() if not check(config, state)]
    for name in broken:
        del unbroken[name]
    return broken


def _path(code: Code, parents: Mapping[Code, Code | None]) -> list[Code]:
    path = []
    here: Code | None = code
    while here is not None:
        path.append(here)
        here = parents[here]
    return path[::-1]
