"""Replies and documents of v3 with wrong types, missing fields or wrong bytes are either read or refused."""

from __future__ import annotations

import json
from collections.abc import Iterator
from copy import deepcopy
from random import Random
from typing import Any

import pytest

from rallypoint.impl.transport.etcd3_http import Answer, Refusal, parse_reply
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import BrokenDocumentError, UnusableError
from rallypoint.model.etcd3 import document as document3

DRAWS = 4000
WRONG = [None, True, -1, 1.5, 1e400, "", "x", "\ud800", "9" * 5000, [], {}, [None], {"a": 1}]
HEADER = {"cluster_id": "1", "member_id": "2", "revision": "9", "raft_term": "2"}
KEY = {"key": "YQ==", "create_revision": "5", "mod_revision": "7", "version": "2", "value": "YmI=", "lease": "12"}
RANGE = {"header": HEADER, "kvs": [KEY], "count": "1"}
REPLIES = [
    RANGE,
    {"header": HEADER, "succeeded": True, "responses": [{"response_range": RANGE}]},
    {"result": {"header": HEADER, "events": [{"type": "DELETE", "kv": KEY}, {"kv": KEY}]}},
    {"result": {"header": HEADER, "ID": "3", "TTL": "5"}},
    {"error": "not found", "code": 5, "message": "not found"},
    {"error": {"grpc_code": 14, "message": "no leader"}},
]
DOCUMENTS = [
    document3.Document("joinable", "a", 1, 2),
    document3.Document("frozen", "a", 2, 3, ("a", "b")),
    document3.Document("final", "a", 1, 3, ("a", "b"), "host:1", 1),
]


def places(value: Any) -> Iterator[tuple[Any, Any]]:
    """Each (container, key or index) in it."""
    if isinstance(value, dict | list):
        for key, inner in list(value.items() if isinstance(value, dict) else enumerate(value)):
            yield value, key
            yield from places(inner)


def damaged(value: Any, dice: Random) -> bytes:
    value = deepcopy(value)
    container, key = dice.choice(list(places(value)))
    if dice.random() < 0.3:
        del container[key]
    else:
        container[key] = deepcopy(dice.choice(WRONG))
    written = bytearray(json.dumps(value).encode())
    if dice.random() < 0.3:
        at = dice.randrange(len(written))
        written[at : at + dice.choice([1, 9999])] = bytes([dice.randrange(256)])
    return bytes(written)


def test_damaged_replies_are_read_or_refused() -> None:
    dice, taken, refused = Random(1), 0, 0
    for _ in range(DRAWS):
        reply = damaged(dice.choice(REPLIES), dice)
        try:
            assert isinstance(parse_reply(dice.choice([200, 400, 404, 503]), reply, "etcd"), Answer | Refusal)
            taken += 1
        except (EtcdUnavailable, UnusableError):
            refused += 1
    assert min(taken, refused) > DRAWS / 10


def test_damaged_documents_are_read_or_refused() -> None:
    dice, taken, refused = Random(1), 0, 0
    for _ in range(DRAWS):
        text = damaged(json.loads(document3.render(dice.choice(DOCUMENTS))), dice).decode(errors="backslashreplace")
        try:
            document = document3.parse(text)
            assert document3.parse(document3.render(document)) == document
            taken += 1
        except BrokenDocumentError:
            refused += 1
    assert taken > 10
    assert refused > DRAWS / 2


def test_what_is_nested_too_deeply_is_refused() -> None:
    with pytest.raises(EtcdUnavailable, match="not one of etcd"):
        parse_reply(200, b"[" * 100_000, "etcd")
    with pytest.raises(BrokenDocumentError):
        document3.parse("[" * 100_000)
