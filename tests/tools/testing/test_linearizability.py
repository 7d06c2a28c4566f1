"""The checker accepts the histories of a register, and no others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rallypoint.testing.linearizability import MAX_CALLS, RegisterCall, Result, is_linearizable


def gets(start: float, end: float, result: Result) -> RegisterCall:
    return RegisterCall("get", start, end, result)


def sets(start: float, end: float | None, state: bytes, token: int | None, result: Result) -> RegisterCall:
    return RegisterCall("set", start, end, result, state, token)


CREATED = sets(0, 1, b"a", None, (b"a", 5, True))
REPLACED = sets(2, 3, b"b", 5, (b"b", 6, True))
LOST = sets(2, None, b"b", 5, None)

GOOD: dict[str, list[RegisterCall]] = {
    "nothing": [],
    "absent": [gets(0, 1, None), sets(2, 3, b"a", 4, None)],
    "one after the other": [CREATED, gets(1, 2, (b"a", 5)), REPLACED, gets(4, 5, (b"b", 6))],
    "a stale token": [CREATED, REPLACED, sets(4, 5, b"c", 5, (b"b", 6, False))],
    "created twice": [CREATED, sets(2, 3, b"b", None, (b"a", 5, False))],
    "overlapping reads see old and new": [CREATED, REPLACED, gets(2, 2.5, (b"b", 6)), gets(2, 3, (b"a", 5))],
    "opaque tokens": [sets(0, 1, b"a", None, (b"a", ["y"], True)), sets(2, 3, b"b", ["y"], (b"b", ["x"], True))],
    "a race": [CREATED, REPLACED, sets(2, 3, b"c", 5, (b"b", 6, False))],
    "failed, without effect": [CREATED, LOST, gets(4, 5, (b"a", 5))],
    "failed, with a late effect": [CREATED, LOST, gets(4, 5, (b"a", 5)), gets(6, 7, (b"b", 6))],
    "failed, then built upon": [CREATED, LOST, gets(4, 5, (b"b", 6)), sets(6, 7, b"c", 6, (b"c", 7, True))],
}
BAD: dict[str, list[RegisterCall]] = {
    "lost update": [CREATED, REPLACED, sets(2, 3, b"c", 5, (b"c", 7, True))],
    "stale read": [CREATED, REPLACED, gets(4, 5, (b"a", 5))],
    "reads go backwards": [CREATED, REPLACED, gets(2, 2.3, (b"b", 6)), gets(2.4, 2.9, (b"a", 5))],
    "double apply": [CREATED, gets(2, 3, (b"a", 5)), gets(4, 5, (b"a", 9))],
    "double apply after another": [CREATED, REPLACED, gets(4, 5, (b"b", 6)), gets(6, 7, (b"a", 9))],
    "own write denied": [CREATED, sets(2, 3, b"b", 5, (b"b", 6, False))],
    "denied without a reason": [CREATED, sets(2, 3, b"b", 5, (b"a", 5, False))],
    "a token created": [sets(0, 1, b"a", 4, (b"a", 5, True))],
    "never written": [CREATED, gets(2, 3, (b"z", 6))],
    "read before it was written": [gets(0, 1, (b"a", 5)), sets(2, 3, b"a", None, (b"a", 5, True))],
    "vanished": [CREATED, gets(2, 3, None)],
    "failed, and effect undone": [CREATED, LOST, gets(4, 5, (b"b", 6)), gets(6, 7, (b"a", 5))],
    "failed, though its token was stale": [CREATED, REPLACED, sets(4, None, b"c", 5, None), gets(6, 7, (b"c", 7))],
    "another state than was set": [sets(0, 1, b"a", None, (b"b", 5, True))],
    "a token that is used again": [CREATED, REPLACED, sets(4, 5, b"c", 6, (b"c", 5, True))],
}


@pytest.mark.parametrize("history", GOOD.values(), ids=GOOD)
def test_histories_of_a_register(history: list[RegisterCall]) -> None:
    assert is_linearizable(history)


@pytest.mark.parametrize("history", BAD.values(), ids=BAD)
def test_planted_violations(history: list[RegisterCall]) -> None:
    assert not is_linearizable(history)


def test_the_bounds_of_the_checker() -> None:
    with pytest.raises(ValueError, match="at most"):
        is_linearizable([gets(0, 1, None)] * (MAX_CALLS + 1))
    with pytest.raises(ValueError, match="same state"):
        is_linearizable([CREATED, replace(CREATED, start=2, end=3)])
