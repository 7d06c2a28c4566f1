"""A breadth-first search of a system's states, which checks invariants and finds the shortest run that breaks one.

The search works for any model that has the interface of ``relation.py``. To be fast, it encodes each state as one
integer, so that taking a step is an addition. Every store, budget, history and node that it encounters gets a number,
and a state consists of these numbers in fields of fixed width.

A node's steps depend only on that node and on its *world*: the store, the budget and the history. So they are computed
once for each pair of a node and a world, and cached as the numbers to add. The steps of the environment depend on the
world and on the keys that the nodes keep alive, and are cached in the same way.

``relation.steps`` defines the same transitions without any of this, and a test compares the two.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from rallypoint.model.relation import Step, pay, relation, steps

Check: TypeAlias = Callable[[Any, Any], bool]
"""Takes a configuration and a state, and returns whether a property holds there."""


@dataclass(frozen=True, slots=True)
class ActionProperty:
    """A property of steps: ``allows`` must hold for each step from a state in which ``applies`` holds.

    ``allows`` takes the configuration, the state before the step, the action's name, and the state after the step.
    """

    allows: Callable[[Any, Any, str, Any], bool]
    applies: Check = lambda config, state: True

    def holds(self, config: Any, before: Any, action: str, after: Any) -> bool:
        """Return whether one step satisfies the property. A step that changes nothing always does."""
        return not self.applies(config, before) or before == after or self.allows(config, before, action, after)


Code: TypeAlias = int
"""An encoded state. It has fields of ``WIDTH`` bits: the number of the world in the lowest, then one field per node.

A node's field has the number of the node's state and, from bit ``HELD_AT`` on, that of the keys which it keeps alive.
"""

WIDTH = 37
"""Python hashes an integer modulo 2**61 - 1. That folds fields of 37 bits next to each other instead of on top of each
other, so that states rarely share a hash."""
HELD_AT = 24

FIELD = (1 << WIDTH) - 1  # The mask of one field.
WORKER = (1 << HELD_AT) - 1  # The mask of a node's state within its field.
HELD = FIELD >> HELD_AT  # The mask of a node's keys, once they are shifted down.

PROGRESS_EVERY = 4096  # Progress is reported after this many visited states.

T = TypeVar("T")


@contextmanager
def collector_off() -> Iterator[None]:
    """Pause the garbage collector. A search creates no cycles, and the collector would scan all states repeatedly."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class Interner(Generic[T]):
    """Gives numbers to values, in the order in which they first appear. Equal values get the same number."""

    def __init__(self, highest: int = FIELD) -> None:
        self.values: list[T] = []
        self._numbers: dict[T, int] = {}
        self._highest = highest

    def number(self, value: T) -> int:
        """Return the value's number. Raises MemoryError if there are more values than fit into their field."""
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
    """A property that does not hold, and a run that shows it."""

    invariant: str
    run: tuple[Step, ...]
    """The steps from the initial state on."""


@dataclass
class Exploration:
    """The result of a search."""

    states: int = 0
    """The number of distinct states that were found."""
    edges: int = 0
    """The number of transitions from the visited states."""
    depth: int = 0
    """The number of levels of the search. The initial state is level 1."""
    levels: list[int] = field(default_factory=list)
    """The number of states that were visited on each level."""
    complete: bool = False
    """Whether every reachable state was visited."""
    seconds: float = 0.0
    violations: dict[str, Violation] = field(default_factory=dict)
    """A shortest run for each violated invariant, by name."""
    actions: dict[str, int] = field(default_factory=dict)
    """The number of transitions of each action."""


_World: TypeAlias = tuple[int, int, int]
"""The part of a state that is not a node: the numbers of its store, its budget and its history."""

_Effect: TypeAlias = tuple[str, "str | None", int, int]
"""What one step does, whether or not the budget allows it: its action, its cost, and the number of the store and the
node's field after it. That field is 0 for a step of the environment."""


@dataclass(slots=True)
class _Moves:
    """The steps that one node, or the environment, can take in one world."""

    actions: tuple[str, ...]
    deltas: tuple[int, ...]
    """For each step, the number to add to a state."""
    taken: int = 0
    """In how many visited states these steps were possible."""


class _Part(NamedTuple):
    """One node or the environment, with the cache of its steps."""

    mask: int
    """The bits of a state on which its steps depend."""
    shift: int
    """The bit at which the node's field starts, or 0 for the environment."""
    known: dict[int, _Moves]
    """The steps that have been computed, by the value of those bits."""


class Explorer:
    """Searches the state space of one configuration.

    Args:
        config: The ``Config`` of any model.
    """

    def __init__(self, config: Any) -> None:
        self.config = config
        self._system = relation(config)
        self._stores: Interner[Any] = Interner()
        self._budgets: Interner[Any] = Interner()
        self._histories: Interner[Any] = Interner()
        self._worlds: Interner[_World] = Interner()
        self._workers: Interner[Any] = Interner(WORKER)
        self._held: Interner[tuple[str, ...]] = Interner(HELD)
        # Cached methods would refer back to the explorer, so that only the garbage collector could free it.
        self._fields: dict[Any, int] = {}
        self._paid: dict[tuple[int, str], int] = {}
        self._remembered: dict[tuple[int, int, int], int] = {}
        self._worker_effects: dict[tuple[int, int], list[_Effect]] = {}
        self._event_effects: dict[tuple[int, frozenset[str]], list[_Effect]] = {}
        self._shifts = tuple(WIDTH * (slot + 1) for slot in range(config.workers))
        held = sum(HELD << (shift + HELD_AT) for shift in self._shifts)
        self._parts = (
            *(_Part(FIELD | (FIELD << shift), shift, {}) for shift in self._shifts),
            _Part(FIELD | held, 0, {}),
        )
        self.start = self.encode(self._system.initial(config))

    # --- states ---------------------------------------------------------------------------------------------------

    def encode(self, state: Any) -> Code:
        """Return the integer that stands for a state."""
        world = (
            self._stores.number(state.store),
            self._budgets.number(state.left),
            self._histories.number(state.history),
        )
        workers = zip(self._shifts, state.workers, strict=True)
        return self._worlds.number(world) + sum(self._field(worker) << shift for shift, worker in workers)

    def decode(self, code: Code) -> Any:
        """Return the state that an integer stands for."""
        store, budget, history = self._worlds.values[code & FIELD]
        return self._system.State(
            self._stores.values[store],
            tuple([self._workers.values[(code >> shift) & WORKER] for shift in self._shifts]),
            self._budgets.values[budget],
            self._histories.values[history],
        )

    def _field(self, worker: Any) -> int:
        found = self._fields.get(worker)
        if found is None:
            held = self._held.number(self._system.leased(self.config, worker))
            found = self._fields[worker] = (held << HELD_AT) | self._workers.number(worker)
        return found

    # --- steps ----------------------------------------------------------------------------------------------------

    def _moves(self, part: _Part, code: Code) -> _Moves:
        """Return the steps of a node or the environment, as the numbers to add for those that the budget allows."""
        mask, shift, known = part
        moves = known.get(code & mask)
        if moves is not None:
            return moves
        world = code & FIELD
        before, _, _ = self._worlds.values[world]
        worker = (code >> shift) & FIELD if shift else 0
        effects = self._effects_of_worker(before, worker & WORKER) if shift else self._effects_of_events(before, code)
        actions = []
        deltas = []
        for action, cost, store, worker_after in effects:
            world_after = world if store == before and cost is None else self._next_world(world, store, cost)
            if world_after >= 0:
                actions.append(action)
                deltas.append((world_after - world) + ((worker_after - worker) << shift))
        moves = known[code & mask] = _Moves(tuple(actions), tuple(deltas))
        return moves

    def _effects_of_worker(self, store: int, worker: int) -> list[_Effect]:
        effects = self._worker_effects.get((store, worker))
        if effects is None:
            before, effects = self._stores.values[store], []
            for move in self._system.moves(self.config, before, self._workers.values[worker]):
                after = store if move.store is before else self._stores.number(move.store)  # Hashing a store is slow.
                effects.append((move.action, move.cost, after, self._field(move.worker)))
            self._worker_effects[store, worker] = effects
        return effects

    def _effects_of_events(self, store: int, code: Code) -> list[_Effect]:
        held = frozenset().union(*[self._held.values[(code >> (shift + HELD_AT)) & HELD] for shift in self._shifts])
        effects = self._event_effects.get((store, held))
        if effects is None:
            events = self._system.environment(self.config.rules, self._stores.values[store], held)
            effects = [(event.action, event.cost, self._stores.number(event.store), 0) for event in events]
            self._event_effects[store, held] = effects
        return effects

    def _next_world(self, world: int, store: int, cost: str | None) -> int:
        """Return the number of the world after a step, or -1 if the budget does not allow the step."""
        before, budget, history = self._worlds.values[world]
        if cost is not None:
            budget = self._pay(budget, cost)
            if budget < 0:
                return -1
        if store != before:
            history = self._remember(history, before, store)
        return self._worlds.number((store, budget, history))

    def _pay(self, budget: int, cost: str) -> int:
        """Return the number of the budget after a step with this cost, or -1 if it is used up."""
        after = self._paid.get((budget, cost))
        if after is None:
            left = pay(self._budgets.values[budget], cost)
            after = self._paid[budget, cost] = -1 if left is None else self._budgets.number(left)
        return after

    def _remember(self, history: int, old: int, new: int) -> int:
        """Return the number of the history after a step between these stores."""
        after = self._remembered.get((history, old, new))
        if after is None:
            past, stores = self._histories.values[history], self._stores.values
            present = self._system.remember(self.config.rules, past, stores[old], stores[new])
            after = history if present is past else self._histories.number(present)
            self._remembered[history, old, new] = after
        return after

    def successors(self, code: Code) -> Iterator[tuple[str, Code]]:
        """Yield the action and the next state of every transition, in the order of ``relation.steps``."""
        for part in self._parts:
            moves = self._moves(part, code)
            for action, delta in zip(moves.actions, moves.deltas, strict=True):
                yield action, code + delta

    def successors_by(self, code: Code, actor: int) -> Iterator[tuple[str, Code, bool]]:
        """Yield the action, the next state, and whether it uses the budget, for each transition of one actor.

        An actor is a node's slot, or the number of nodes for the environment.
        """
        moves, worlds = self._moves(self._parts[actor], code), self._worlds.values
        _, budget, _ = worlds[code & FIELD]
        for action, delta in zip(moves.actions, moves.deltas, strict=True):
            _, budget_after, _ = worlds[(code + delta) & FIELD]
            yield action, code + delta, budget_after != budget

    def action_between(self, code: Code, target: Code) -> str:
        """Return the action of a step between these states. If a node changes, only that node's steps are computed."""
        changed = (slot for slot, shift in enumerate(self._shifts) if ((code ^ target) >> shift) & FIELD)
        actors = [*changed] or range(len(self._parts) - 1, -1, -1)
        possible = (step for actor in actors for step in self.successors_by(code, actor))
        return next(action for action, after, _ in possible if after == target)

    # --- search ---------------------------------------------------------------------------------------------------

    @collector_off()
    def explore(
        self,
        invariants: Mapping[str, Check] | None = None,
        *,
        action_properties: Mapping[str, ActionProperty] | None = None,
        stop_at_first: bool = False,
        max_states: int = 5_000_000,
        on_edge: Callable[[Code, str, Code], None] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> Exploration:
        """Visit every reachable state, breadth first, and check the invariants in each.

        Args:
            invariants: Functions by name, which take the configuration and a state, and return False for a bad state.
            action_properties: The properties by name that each step must satisfy.
            stop_at_first: Whether the first violation ends the search.
            max_states: The number of states above which the search ends.
            on_edge: A function that gets the source, the action and the target of every transition.
            on_progress: A function that gets the number of states from time to time.

        Returns:
            The counts and the violations. ``complete`` is False if the search has exceeded ``max_states`` or the
                memory.
        """
        started = time.perf_counter()
        result = Exploration(complete=True)
        unbroken, of_steps = dict(invariants or {}), dict(action_properties or {})
        for moves in self._known_moves():
            moves.taken = 0
        parents: dict[Code, Code | None] = {self.start: None}
        try:
            for visited, (depth, code) in enumerate(self._breadth_first(parents)):
                if len(parents) > max_states:
                    result.complete = False
                    break
                if depth > result.depth:
                    result.depth = depth
                    result.levels.append(0)
                result.levels[-1] += 1
                if unbroken or of_steps:
                    broken = self.find_violated(code, unbroken, of_steps)
                    for name, onward in broken.items():
                        result.violations[name] = Violation(name, self.run([*_path(code, parents), *onward]))
                    if broken and stop_at_first:
                        result.complete = False
                        break
                if on_edge is not None:
                    for action, target in self.successors(code):
                        on_edge(code, action, target)
                if on_progress is not None and visited % PROGRESS_EVERY == 0:
                    on_progress(len(parents))
        except MemoryError:
            result.complete = False
        result.states = len(parents)
        for moves in self._known_moves():
            result.edges += moves.taken * len(moves.deltas)
            for action in moves.actions if moves.taken else ():
                result.actions[action] = result.actions.get(action, 0) + moves.taken
        result.seconds = time.perf_counter() - started
        return result

    def find_violated(
        self, code: Code, invariants: dict[str, Check], action_properties: dict[str, ActionProperty]
    ) -> dict[str, tuple[Code, ...]]:
        """Return the properties that a state or one of its steps violates, and remove them from their mappings.

        An action property comes with the state to which that step leads, and an invariant with none.
        """
        config, state = self.config, self.decode(code)
        violated: dict[str, tuple[Code, ...]] = {
            name: () for name, holds in invariants.items() if not holds(config, state)
        }
        if applying := [(name, it.allows) for name, it in action_properties.items() if it.applies(config, state)]:
            for action, target in self.successors(code):
                after = self.decode(target)
                for name, allows in applying:
                    if target != code and not allows(config, state, action, after):
                        violated.setdefault(name, (target,))
        for name in violated:
            del (invariants if name in invariants else action_properties)[name]
        return violated

    def _breadth_first(self, parents: dict[Code, Code | None]) -> Iterator[tuple[int, Code]]:
        """Yield every state that is reachable from those in ``parents`` with its level, and record its parent there."""
        depth = 1
        level = list(parents)
        while level:
            next_level: list[Code] = []
            for code in level:
                yield depth, code
                for part in self._parts:  # This is the inner loop, so it looks into the cache itself.
                    moves = part.known.get(code & part.mask) or self._moves(part, code)
                    moves.taken += 1
                    for delta in moves.deltas:
                        target = code + delta
                        if target not in parents:
                            parents[target] = code
                            next_level.append(target)
            depth += 1
            level = next_level

    def _known_moves(self) -> Iterator[_Moves]:
        return (moves for part in self._parts for moves in part.known.values())

    def run(self, path: Sequence[Code]) -> tuple[Step, ...]:
        """Return the steps along a path of states, with their requests and replies."""
        states = map(self.decode, path)
        return tuple(
            next(step for step in steps(self.config, before) if step.state == after)
            for before, after in pairwise(states)
        )


def _path(code: Code, parents: Mapping[Code, Code | None]) -> list[Code]:
    """Return the states from the initial one to this one."""
    path = []
    here: Code | None = code
    while here is not None:
        path.append(here)
        here = parents[here]
    return path[::-1]
