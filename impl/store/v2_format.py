"""The names and texts that the store has in etcd's v2 API.

The wire is upstream's EtcdStore: ``PREFIX/base64(key)`` holds ``base64(value)``.

Names. Where base64(key) holds a slash, upstream's name is a path of several segments, without empty ones: the key
``ab?`` (``YWI/``) is at ``PREFIX/YWI``. That name is used unless it cannot be: because two keys would share it
(``////`` would be the directory itself), because it is too deep, or because there is a file where a directory is
needed. The key is then at ``PREFIX/~`` followed by its base64 with ``-_`` for ``+/`` (no base64 starts with ``~``).
Queues, which upstream does not have, are at ``PREFIX/~q~...``.

Texts. A write other than ``set`` appends its mark, as 16 characters outside the base64 alphabet, which readers of
base64 skip, upstream's among them. A tombstone is the word ``deleted`` with a mark. That is no base64, so upstream's
store raises an error for it.

A stored mark can have a 17th character. If that is the first of ``MARKS``, and ``PREFIX/~c~MARK`` is older than the
value, the value's creation was cancelled, and the key is absent.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode, urlsafe_b64encode

MARKS = ".,:;!~^*()[]{}<>"  # one for each hexadecimal digit; none is of the base64 alphabet
MARK_LENGTH = 16
TOMBSTONE = "deleted"
MAX_DEPTH = 400  # Python cannot parse a listing with many more nested directories.
_TO_MARKS = str.maketrans("0123456789abcdef", MARKS)
_FROM_MARKS = str.maketrans(MARKS, "0123456789abcdef")


def key_names(key: bytes) -> tuple[str, ...]:
    """Return the possible names of a key below the prefix. The first one is always possible."""
    text = b64encode(key).decode()
    if text and "/" not in text:
        return (text,)
    escaped = "~" + urlsafe_b64encode(key).decode()
    path = "/".join(segment for segment in text.split("/") if segment)
    return (escaped, path) if path and _padded(path) == text and path.count("/") <= MAX_DEPTH else (escaped,)


def can_be_in_the_way(name: str) -> bool:
    """Could a longer key of UTF-8 text need a directory of this name?

    The tombstone of such a name must not expire, or two calls could create the longer key under its two names.
    """
    return not name.startswith("~") and _padded(name) != name


def queue_name(key: bytes) -> str:
    return f"~q~{urlsafe_b64encode(key).decode()}"


def _padded(path: str) -> str:
    """Return the only base64 text that gives this path, by restoring the slashes that were lost at its end."""
    return path + "/" * (-len(path) % 4)


def key_of(name: str) -> bytes | None:
    """Return the key that a name stands for, or None for a queue or a name of no store."""
    text = name[1:].replace("-", "+").replace("_", "/") if name.startswith("~") else _padded(name)
    try:
        return b64decode(text, validate=True)
    except binascii.Error:
        return None


def encode(value: bytes | None, mark: int) -> str:
    """Return the text of a value, or of a tombstone for None. A mark of 0 is left out."""
    text = TOMBSTONE if value is None else b64encode(value).decode()
    return text + f"{mark:016x}".translate(_TO_MARKS) if mark else text


def decode(text: str, *, needs_value: bool = True) -> tuple[bytes | None, int, str]:
    """Return the value, its mark, and the name of the record that may cancel it, or "". Raises ValueError.

    A value that is not needed is returned as the empty one.
    """
    body = text.rstrip(MARKS)
    digits = text[len(body) :].translate(_FROM_MARKS)
    mark, record = digits[:MARK_LENGTH], f"~c~{digits[:MARK_LENGTH]}" if digits[MARK_LENGTH:] == "0" else ""
    value = None if body == TOMBSTONE and mark else b64decode(body, validate=True) if needs_value else b""
    return value, int(mark or "0", 16), record
