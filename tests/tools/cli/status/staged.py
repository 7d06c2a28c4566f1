"""What the tests of the operator's commands share: documents to store, and waiting for a condition."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeAlias

from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.model.etcd.store import Create, Store, apply
from rallypoint.model.etcd.worker import Rules, active_version_key, version_counter_key, version_directory

Make: TypeAlias = Callable[..., EtcdRendezvousHandler]
Status: TypeAlias = Callable[..., tuple[int, dict[str, Any], str]]

ELASTIC, FIXED = Rules(1, 2), Rules(2, 2)
FINAL = (
    '{"status":"final","version":"1","participants":[0,1],"keep_alives":["/v_1/a","/v_1/b"],"num_workers_waiting":0}'
)


def stored(text: str, *more: str, ttl: bool = False, count: str = "1", rules: Rules = FIXED) -> Store:
    store = Store()
    for key in (version_directory(rules, 1) + "/x", *more):
        store, _ = apply(store, Create(key, "", 1))
    store, _ = apply(store, Create(version_counter_key(rules), count))
    store, _ = apply(store, Create(active_version_key(rules), text, 1 if ttl else None))
    return store


def becomes(condition: Callable[[], bool], seconds: float = 300) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
