"""Scenarios for ``EtcdStore``."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from typing import Any

from rallypoint.defects.record import Observation, of_store
from rallypoint.defects.stage import Attempt, Stage, parameters, tried


def store_of(stage: Stage, prefix: str = "/store", seconds: float = 20, **client: Any) -> Any:
    limit = datetime.timedelta(seconds=seconds)
    return stage.side.module("etcd_store").EtcdStore(stage.client(**client), prefix, limit)


def _set_and_get(store: Any, key: str | bytes) -> Attempt:
    return tried(lambda: store.set(key, b"v") or store.get(key), 10)


@of_store("S-A", "if the prefix has no leading slash, written keys are not found", "documented examples run", 1)
def plain_prefix(stage: Stage) -> Observation:
    """The store's prefix has no leading slash."""
    store = store_of(stage, "jobs/store")
    store.set("k", "v")
    there = store.check(["k"])
    return Observation(there, f"set, then check: {there}")


@of_store("S-F", "keys whose base64 holds a slash are lost, or cannot be set", "every key can be set and read", 2)
def slash_in_base64(stage: Stage) -> Observation:
    """The base64 encoding of a key contains a slash."""
    store = store_of(stage, seconds=3)
    got = {key: _set_and_get(store, key).result for key in (b"ab?", b"\xff\xff\xff")}
    seen = ", ".join(f"{key!r}: {result}" for key, result in got.items())
    return Observation(set(got.values()) == {b"v"}, f"set and get of {seen}")


@of_store("S-I", "each get reads the whole directory", "a get reads only its key", 3, reports=("R26", "R27"))
def cost_of_get(stage: Stage) -> Observation:
    """One key is read from a store with 300 keys of 1 kB each."""
    writer = store_of(stage, seconds=30)
    for number in range(300):
        writer.set(f"k{number}", b"x" * 1000)
    reader = store_of(stage, endpoint=stage.proxy.endpoint)
    before = len(stage.proxy.seen())
    assert len(reader.get("k7")) == 1000
    reads = [one.key for one in stage.proxy.seen()[before:] if one.key]
    size = sum(len(stage.raw("GET", key)) for key in reads)
    return Observation(size < 10_000, f"one get of 1 kB among 300 keys reads {size:,} bytes")


@of_store("S-J", "PrefixStore(..., EtcdStore(...)) fails an internal assertion", "works under PrefixStore", 1)
def prefix_store(stage: Stage) -> Observation:
    """Only a PrefixStore holds a reference to an EtcdStore."""
    from torch.distributed.distributed_c10d import PrefixStore

    attempt = _set_and_get(PrefixStore("p", store_of(stage)), "k")
    return Observation(attempt.value == b"v", f"set and get through PrefixStore: {attempt.told()}")


@of_store("S-L", "a hung etcd: the store's timeout is not kept", "no call outlasts its timeout", 3, reports=("R82",))
def hung_server(stage: Stage) -> Observation:
    """etcd is stopped (SIGSTOP) while a store with a timeout of 1 s uses it."""
    import torch.distributed as dist

    store = store_of(stage, seconds=1, read_timeout=2)
    store_of(stage).set("k", "v")
    stage.server.pause()
    attempt = Attempt(lambda: store.get("k"))
    assert attempt.ended(20)
    ok = attempt.seconds < 4 and isinstance(attempt.error, dist.DistStoreError)
    return Observation(ok, f"timeout 1 s: {type(attempt.error).__name__} after {attempt.seconds:.1f} s")


@of_store("S-M", "half of Store's methods are missing", "all methods of Store work", 1)
def whole_interface(stage: Stage) -> Observation:
    """A program calls the methods that PyTorch's other stores have."""
    store = store_of(stage)
    store.set("a", "1")
    calls: dict[str, Callable[[], Any]] = {
        "compare_set": lambda: store.compare_set("a", "1", "2"),
        "append": lambda: store.append("a", "3"),
        "num_keys": store.num_keys,
        "clone": store.clone,
        "delete_key": lambda: store.delete_key("a"),
        "queue_push": lambda: store.queue_push("q", "1"),
    }
    missing = [name for name, call in calls.items() if not Attempt(call).returned(5)]
    return Observation(not missing, f"missing: {', '.join(missing)}" if missing else "all of them work")


@of_store(
    "S-N",
    "bytearray and classes derived from str or bytes are refused",
    "the store accepts the types that TCPStore accepts",
    1,
)
def kinds_of_text(stage: Stage) -> Observation:
    """Keys and values are a bytearray, or instances of subclasses of str and bytes."""

    class Name(str):
        __slots__ = ()

    class Data(bytes):
        __slots__ = ()

    store, refused = store_of(stage), []
    for text in (Name("a"), Data(b"b"), bytearray(b"c")):
        try:
            store.set(text, text)
            assert store.get(text) == (text.encode() if isinstance(text, str) else text)
        except (TypeError, ValueError):
            refused.append(type(text).__name__)
    seen = f"refused, unlike in TCPStore: {', '.join(refused)}" if refused else "all are taken, as in TCPStore"
    return Observation(not refused, seen)


@of_store(
    "S-C", "a new run reads the address of an earlier run", "runs never read each other's keys", 1, reports=("R31",)
)
def old_run(stage: Stage) -> Observation:
    """The state of a run has expired, and the next run with the same id starts at round 0."""
    from torch.distributed.distributed_c10d import PrefixStore

    asked = parameters("etcd-v2", stage.direct, read_timeout=10)
    backend, whole = stage.side.module("etcd_rendezvous_backend").create_backend(asked)
    backend.set_state(b"round 0 of the first run")
    PrefixStore("torch.rendezvous.job.0", whole).set("MASTER_ADDR", "192.0.2.1")
    stage.raw("DELETE", "/torch/elastic/rendezvous/job")
    time.sleep(0.05)
    backend, again = stage.side.module("etcd_rendezvous_backend").create_backend(asked)
    backend.set_state(b"round 0 of the second run")
    stale = PrefixStore("torch.rendezvous.job.0", again).check(["MASTER_ADDR"])
    return Observation(not stale, f"the second run finds the first one's MASTER_ADDR: {stale}")
