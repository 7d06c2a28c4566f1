"""Decides whether a history of calls is linearizable, by the search of Wing and Gong.

A history is linearizable if its calls can be put in an order that respects real time and in which a sequential
specification would have given the same results. A call that failed may have taken effect at any later time, or never.

``find_unexplained`` takes any specification. ``is_linearizable`` has that of a ``RendezvousBackend``: a register with
compare-and-set, whose tokens are only compared for equality.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from typing import Any, Literal, TypeAlias

MAX_CALLS = 200

Result: TypeAlias = "tuple[bytes, Any] | tuple[bytes, Any, bool] | None"
"""What ``get_state`` and ``set_state`` return."""


@dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """Something that takes effect at one instant between ``start`` and ``end``."""

    start: float
    end: float | None
    """None if it may take effect at any later time, or never."""
    apply: Callable[[Any], Iterable[Hashable]]
    """Returns the states that can follow a state. There are none if that state contradicts the operation's result."""
    after: Operation | None = None
    """An earlier part of the same call, which takes effect first."""
    is_read: bool = False
    """Whether it changes no state at all. Saying so only makes the search faster."""
    text: str = ""
    key: Hashable = None
    """The only part of the state that it concerns, or None if it is a read of several parts."""


class SearchTooLongError(Exception):
    """The operations on each key are linearizable, but there are too many ways to put all of them together."""


def find_unexplained(history: Sequence[Operation], initial: Hashable, max_states: float = math.inf) -> Operation | None:
    """Return None if the history is linearizable, or else the first operation that no order explains.

    Each key is searched on its own first, which is much faster. ``max_states`` limits the search of the whole history.
    """
    for key in dict.fromkeys(operation.key for operation in history if operation.key is not None):
        if unexplained := _search([operation for operation in history if operation.key == key], initial, math.inf):
            return unexplained
    return _search(history, initial, max_states)


def _search(history: Sequence[Operation], initial: Hashable, max_states: float) -> Operation | None:
    operations = sorted(history, key=lambda operation: operation.start)
    starts = [operation.start for operation in operations]
    ends = [math.inf if operation.end is None else operation.end for operation in operations]
    by_end = sorted((index for index, end in enumerate(ends) if end < math.inf), key=ends.__getitem__)
    bits = {operation: 1 << index for index, operation in enumerate(operations)}
    needs = {operation: bits.get(operation.after, 0) if operation.after else 0 for operation in operations}
    stack: list[tuple[int, Hashable, int]] = [(0, initial, 0)]
    visited: set[tuple[int, Hashable]] = set()
    furthest = 0
    while stack:
        done, state, explained = stack.pop()
        while explained < len(by_end) and done >> by_end[explained] & 1:
            explained += 1
        if explained == len(by_end):
            return None
        if len(visited) > max_states:
            raise SearchTooLongError
        furthest = max(furthest, explained)
        ready = [it for it in operations[: bisect_right(starts, ends[by_end[explained]])] if not done & bits[it]]
        for operation, new_state in _find_next_steps([it for it in ready if done & needs[it] == needs[it]], state):
            if (successor := (done | bits[operation], new_state)) not in visited:
                visited.add(successor)
                stack.append((*successor, explained))
    return operations[by_end[furthest]]


def _find_next_steps(ready: Sequence[Operation], state: Hashable) -> list[tuple[Operation, Hashable]]:
    """Return the operations that can come next, each with the state after it. The most urgent one is the last."""
    for operation in ready:
        if operation.is_read and any(True for _ in operation.apply(state)):
            return [(operation, state)]  # No order gains by putting off a read that fits.
    writes = sorted((it for it in ready if not it.is_read), key=lambda it: -math.inf if it.end is None else -it.end)
    return [(operation, new_state) for operation in writes for new_state in operation.apply(state)]


@dataclass(frozen=True, slots=True)
class RegisterCall:
    """One call of ``get_state`` or ``set_state``."""

    kind: Literal["get", "set"]
    start: float
    """In monotonic seconds."""
    end: float | None
    """None if the call has failed, so that nobody knows whether it took effect."""
    result: Result
    state: bytes = b""
    token: Any = None
    client: str = ""

    def __str__(self) -> str:
        call = "get_state()" if self.kind == "get" else f"set_state({self.state!r}, {self.token!r})"
        if self.end is None:
            return f"{call} failed"
        return f"{call} -> {self.result!r}"


def is_linearizable(history: Sequence[RegisterCall]) -> bool:
    """Check a history that begins without a state.

    Raises ValueError if two calls set the same state, or if there are more than ``MAX_CALLS``.
    """
    if len(history) > MAX_CALLS:
        raise ValueError(f"{len(history)} calls, at most {MAX_CALLS} are searched")
    written = [call.state for call in history if call.kind == "set"]
    if len(written) != len(set(written)):
        raise ValueError("two calls set the same state")
    results = [call.result for call in history if call.result is not None]
    if any((first[0] == second[0]) != (first[1] == second[1]) for first, second in combinations(results, 2)):
        return False  # Each state was written once, so it has one token, which no other state has.
    return _has_order(history, {result[0]: result[1] for result in results})


def shrink_history(history: Sequence[RegisterCall]) -> list[RegisterCall]:
    """Drop the calls that a violation does not need. Those stay that explain another call's state or token."""
    for index in reversed(range(len(history))):
        rest = [*history[:index], *history[index + 1 :]]
        is_explained = all(_find_origins(call, rest) == _find_origins(call, history) for call in rest)
        if is_explained and not is_linearizable(rest):
            return shrink_history(rest)
    return list(history)


def _find_origins(call: RegisterCall, history: Sequence[RegisterCall]) -> tuple[bool, bool]:
    """Return whether the history writes the state that the call has returned, and whether it gives out its token."""
    is_written = call.result is not None and any(other.state == call.result[0] for other in history)
    return is_written, any(other.result is not None and other.result[1] == call.token for other in history)


def _has_order(history: Sequence[RegisterCall], tokens: dict[bytes, Any]) -> bool:
    # A failed write whose state nobody has seen can be taken to have had no effect.
    relevant = [call for call in history if call.end is not None or call.state in tokens]
    operations = [Operation(call.start, call.end, partial(_apply, call, tokens=tokens)) for call in relevant]
    return find_unexplained(operations, None) is None


def _apply(call: RegisterCall, stored: bytes | None, tokens: dict[bytes, Any]) -> list[bytes | None]:
    """Return the register's state after the call, or an empty list if the call would have had another result."""
    current = None if stored is None else (stored, tokens[stored])
    if call.kind == "get":
        return [stored] if call.result == current else []
    current_token = None if current is None else current[1]
    if call.token != current_token:
        refusal = None if current is None else (*current, False)
        return [stored] if call.end is not None and call.result == refusal else []
    if call.end is None or call.result == (call.state, tokens.get(call.state), True):
        return [call.state]
    return []
