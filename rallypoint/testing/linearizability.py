"""Decides whether a history of calls to a ``RendezvousBackend`` is linearizable, by the search of Wing and Gong.

A history is linearizable if its calls can be put in an order that respects real time and in which a register with
compare-and-set would have given the same results. A call that failed may have taken effect at any later time, or
never. Tokens are opaque: they are only compared for equality.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any, Literal, TypeAlias

MAX_CALLS = 200

Result: TypeAlias = "tuple[bytes, Any] | tuple[bytes, Any, bool] | None"
"""What ``get_state`` and ``set_state`` return."""


@dataclass(frozen=True, slots=True)
class Call:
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


def is_linearizable(history: Sequence[Call]) -> bool:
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


def shrink_history(history: Sequence[Call]) -> list[Call]:
    """Drop the calls that a violation does not need. Those stay that explain another call's state or token."""
    for index in reversed(range(len(history))):
        rest = [*history[:index], *history[index + 1 :]]
        is_explained = all(_find_origins(call, rest) == _find_origins(call, history) for call in rest)
        if is_explained and not is_linearizable(rest):
            return shrink_history(rest)
    return list(history)


def _find_origins(call: Call, history: Sequence[Call]) -> tuple[bool, bool]:
    """Return whether the history writes the state that the call has returned, and whether it gives out its token."""
    is_written = call.result is not None and any(other.state == call.result[0] for other in history)
    return is_written, any(other.result is not None and other.result[1] == call.token for other in history)


def _has_order(history: Sequence[Call], tokens: dict[bytes, Any]) -> bool:
    ends = {index: call.end for index, call in enumerate(history) if call.end is not None}
    # A failed write whose state nobody has seen can be taken to have had no effect.
    relevant = frozenset(index for index, call in enumerate(history) if index in ends or call.state in tokens)
    stack: list[tuple[frozenset[int], bytes | None]] = [(relevant, None)]
    visited = set(stack)
    while stack:
        pending, stored = stack.pop()
        first_end = min((ends[index] for index in pending & ends.keys()), default=None)
        if first_end is None:
            return True
        for index in pending:
            if history[index].start > first_end:
                continue
            for new_state in _apply(history[index], stored, tokens):
                if (successor := (pending - {index}, new_state)) not in visited:
                    visited.add(successor)
                    stack.append(successor)
    return False


def _apply(call: Call, stored: bytes | None, tokens: dict[bytes, Any]) -> list[bytes | None]:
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
