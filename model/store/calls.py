"""What each call of the store does to one key, and what it returns. ``tla/AtomicStore.tla`` says the same.

A value of None means that the key is absent. A call for several keys is one call for each of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple, TypeAlias

INT64 = 1 << 63

Name: TypeAlias = Literal[
    "get", "wait", "check", "set", "add", "append", "compare_set", "delete_key", "discard_many", "update"
]


class Call(NamedTuple):
    """A call with its arguments."""

    name: Name
    argument: bytes = b""
    """The value to write or to append, or the decimal number to add."""
    expected: bytes = b""
    """The value that ``compare_set`` replaces. An absent key matches the empty value."""
    change: Callable[[bytes | None], bytes | None] | None = None
    """For ``update``, on which the queues are built: returns the new value, or None to leave the key as it is."""


def is_blocked(call: Call, value: bytes | None) -> bool:
    """Does the call have to wait while the key holds this value?"""
    return call.name in ("get", "wait") and value is None


def is_deletion(call: Call, value: bytes | None) -> bool:
    """Does the call delete a key that holds this value?"""
    return call.name in ("delete_key", "discard_many") and value is not None


def value_to_write(call: Call, value: bytes | None) -> bytes | None:
    """Return what the call writes over this value, or None if it writes nothing.

    Raises ValueError if ``add`` finds a value that is not a number.
    """
    if call.name == "set":
        return call.argument
    if call.name == "add":
        total = int(value or b"0") + int(call.argument)
        return b"%d" % ((total + INT64) % (2 * INT64) - INT64)
    if call.name == "append":
        return (value or b"") + call.argument
    if call.name == "compare_set" and (value or b"") == call.expected:
        return call.argument
    return None if call.change is None else call.change(value)


def returned(call: Call, value: bytes | None, written: bytes | None) -> bytes | bool | None:
    """Return the result of a call that has found this value, and has written that one or nothing."""
    if call.name in ("check", "delete_key"):
        return value is not None
    if call.name in ("wait", "set", "append", "discard_many"):
        return None
    held = value if written is None else written
    return call.expected if held is None and call.name == "compare_set" else held
