"""TCPStore and EtcdStore give the same results for the same calls."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, TypeAlias

import etcd
import numpy
import pytest
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import TCPStore
from torch.distributed import DistStoreError
from torch.distributed.distributed_c10d import PrefixStore

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.testing.processes.child import fork

Store: TypeAlias = Any  # EtcdStore or TCPStore; torch's stubs know a part of the interface only
SHORT = timedelta(milliseconds=300)
LONG = timedelta(seconds=20)


@pytest.fixture(scope="session")
def tcp_stores() -> list[TCPStore]:
    """A server and its clients. Where names resolve slowly, each constructor can take seconds: they are kept."""
    return [TCPStore("127.0.0.1", 0, None, True, timeout=timedelta(seconds=20), wait_for_workers=False)]


def tcp_store(stores: list[TCPStore], number: int) -> TCPStore:
    while len(stores) <= number:
        stores.append(TCPStore("127.0.0.1", stores[0].port, None, False, wait_for_workers=False))
    stores[number].set_timeout(timedelta(seconds=20))
    return stores[number]


@pytest.fixture(params=["TCPStore", "EtcdStore", pytest.param("EtcdStore over v3", marks=pytest.mark.v3)])
def make(
    request: pytest.FixtureRequest, server: EtcdServer, prefix: str, tcp_stores: list[TCPStore]
) -> Iterator[Callable[[], Store]]:
    """Stores on the same, empty key space, each with a connection of its own."""
    if request.param == "EtcdStore":
        yield lambda: EtcdStore(server.get_client(), prefix, timedelta(seconds=20))
    elif request.param == "EtcdStore over v3":
        access = Access((("127.0.0.1", server.get_port()),))
        yield lambda: EtcdStore(Etcd3Http(access), prefix, timedelta(seconds=20))
    else:
        numbers = count()
        yield lambda: tcp_store(tcp_stores, next(numbers))
        for key in tcp_stores[0].list_keys():
            tcp_stores[0].delete_key(key)


@pytest.fixture
def store(make: Callable[[], Store]) -> Store:
    return make()


@pytest.mark.parametrize("key", ["k", "", "ab?", "ab?cd?", "é", "a b", "new\nline", "a/b", "../x", "x" * 500])
@pytest.mark.parametrize("value", ["", "v", b"\x00\xff", "\n", b"\xff" * 5000])
def test_get_returns_what_was_set(store: Store, key: str, value: str | bytes) -> None:
    store.set(key, value)
    assert store.get(key) == (value.encode() if isinstance(value, str) else value)
    assert store.check([key])


@pytest.mark.parametrize("key", [b"\xff\xff\xff", b"\xff\x00", bytearray(b"k")])
def test_a_key_may_be_bytes(store: Store, key: bytes) -> None:
    store.set(key, bytearray(b"v"))
    assert store.get(key) == b"v"
    assert store.delete_key(key)


class Name(str):
    __slots__ = ()


class Data(bytes):
    __slots__ = ()


@pytest.mark.covers("S-N")
@pytest.mark.parametrize("text", [Name("k"), Data(b"k"), bytearray(b"k")], ids=lambda text: type(text).__name__)
def test_subclasses_of_str_and_bytes_work_as_keys_and_values(store: Store, text: Any) -> None:
    store.set(text, text)
    assert store.get(text) == b"k"
    store.append(text, text)
    assert store.compare_set(text, Data(b"kk"), text) == b"k"
    assert store.check([text])
    assert store.delete_key(text)


@pytest.mark.covers("S-F")
def test_keys_with_slashes_in_their_base64_do_not_collide(store: Store) -> None:
    keys: list[str | bytes] = [
        "ab?",
        "ab?cd?",
        "ab?\x00",
        b"\xff\xff\xff",
        b"\xff\xff\xff\xff\xff\xff",
        b"\x00\x0f\xff",
        b"\xfc",
        "",
    ]
    keys += [b"\xff\xff\xff" + b"ab?", b"ab?" + b"\xff\xff\xff", b"\xff\xff\xffab?\xff\xff\xff", b"ab?\xff\xff\xffcd?"]
    for turn in range(2):
        for number, key in enumerate(keys if turn else reversed(keys)):
            store.set(key, str(number))
    assert [store.get(key) for key in keys] == [str(number).encode() for number in range(len(keys))]
    assert store.delete_key("ab?")
    assert store.get("ab?cd?") == b"1"
    assert not store.check(["ab?"])
    store.set("ab?", "again")
    assert store.get("ab?") == b"again"
    assert store.get("ab?cd?") == b"1"
    assert all(store.delete_key(key) for key in keys)


def test_add_returns_the_sum_and_stores_it_as_text(store: Store) -> None:
    assert [store.add("n", 5), store.add("n", -7), store.add("n", 0)] == [5, -2, -2]
    assert store.get("n") == b"-2"
    store.set("m", "40")
    assert store.add("m", 2) == 42
    assert store.add("zero", 0) == 0
    assert store.check(["zero"])
    assert [store.add("kinds", kind) for kind in (True, numpy.int64(2), torch.tensor(3))] == [1, 3, 6]
    store.set("big", str(2**62))
    assert store.add("big", 2**62) == -(2**63)


def test_append_extends_a_value_or_creates_it(store: Store) -> None:
    store.append("a", "x")
    store.append("a", b"\x00y")
    assert store.get("a") == b"x\x00y"
    store.append("empty", "")
    assert store.check(["empty"])


def test_compare_set_writes_only_if_the_expected_value_matches(store: Store) -> None:
    assert store.compare_set("k", "x", "y") == b"x"
    assert not store.check(["k"])
    assert store.compare_set("k", "", "a") == b"a"
    assert store.compare_set("k", "", "b") == b"a"
    assert store.compare_set("k", "wrong", "b") == b"a"
    assert store.compare_set("k", "a", "b") == b"b"
    assert store.get("k") == b"b"
    assert store.compare_set("e", "", "") == b""
    assert store.check(["e"])
    assert store.compare_set("e", "", "v") == b"v"


def test_delete_key_num_keys_and_list_keys_agree(store: Store) -> None:
    before = store.num_keys()
    for key in ("a", "b", "ab?", "é"):
        store.set(key, "1")
    store.queue_push("queue", "1")
    assert store.num_keys() - before == 4
    assert sorted(store.list_keys()) == ["a", "ab?", "b", "é"]
    assert [store.delete_key("a"), store.delete_key("a")] == [True, False]
    assert not store.check(["a"])
    assert store.num_keys() - before == 3
    store.set("a", "2")
    assert store.get("a") == b"2"
    assert store.queue_pop("queue") == b"1"


def test_multi_get_returns_what_multi_set_has_written(store: Store) -> None:
    store.multi_set(["a", "b"], ["1", b"2"])
    assert store.multi_get(["b", "a"]) == [b"2", b"1"]
    assert store.multi_get([]) == []
    assert store.multi_get(("a", "b")) == store.multi_get(key for key in "ab") == [b"1", b"2"]
    store.multi_set([], [])
    with pytest.raises(DistStoreError):
        store.multi_set(["a"], ["1", "2"])


def test_a_queue_returns_its_items_in_order(store: Store) -> None:
    for item in ("1", b"\x00,\xff", "", "4"):
        store.queue_push("q", item)
    assert store.queue_len("q") == 4
    assert [store.queue_pop("q") for _ in range(4)] == [b"1", b"\x00,\xff", b"", b"4"]
    assert [store.queue_len("q"), store.queue_len("never")] == [0, 0]
    for queue in ("q", "never"):
        with pytest.raises(dist.QueueEmptyError):
            store.queue_pop(queue, False)
    store.set("q", "a key")
    store.queue_push("q", "an item")
    assert store.get("q") == b"a key"
    assert store.queue_pop("q", False) == b"an item"


def test_a_pop_waits_for_a_push(make: Callable[[], Store]) -> None:
    with ThreadPoolExecutor() as pool:
        popped = pool.submit(make().queue_pop, "q")
        make().queue_push("q", "x")
        assert popped.result(10) == b"x"


def test_wait_and_check_succeed_once_all_keys_are_set(store: Store) -> None:
    assert not store.check(["a"])
    assert store.check([])
    store.wait([])
    store.set("a", "1")
    assert store.check(["a"])
    assert not store.check(["a", "b"])
    store.wait(["a"])
    store.wait(["a"], LONG)


@pytest.mark.ci
@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.wait(["a", "nope"], SHORT),
        lambda store: store.get("nope"),
        lambda store: store.wait(["nope"]),
        lambda store: store.multi_get(["a", "nope"]),
        lambda store: store.queue_pop("nope"),
    ],
    ids=["wait-timeout", "get", "wait", "multi_get", "queue_pop"],
)
def test_a_wait_in_vain_ends_in_time(
    store: Store, call: Callable[[Store], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rallypoint.impl.etcd_store.MIN_REQUEST_TIMEOUT_S", 20)  # A slow read is another error.
    store.set("a", "1")
    store.set_timeout(SHORT)
    before = time.monotonic()
    with pytest.raises(DistStoreError, match=r"(?i)wait timeout after 300ms"):
        call(store)
    assert time.monotonic() - before >= 0.3


def test_get_waits_for_set(make: Callable[[], Store]) -> None:
    with ThreadPoolExecutor() as pool:
        results: list[Future[Any]] = [
            pool.submit(make().get, "k"),
            pool.submit(make().wait, ["j", "k"]),
            pool.submit(make().get, "ab?"),
        ]
        store = make()
        for key in ("k", "j", "ab?"):
            store.set(key, "v")
        assert [one.result(10) for one in results] == [b"v", None, b"v"]


def test_add_by_many_is_exact(make: Callable[[], Store]) -> None:
    with ThreadPoolExecutor(8) as pool:
        sums = list(pool.map(lambda _: make().add("n", 1), range(8)))
        sums += list(pool.map(lambda store: store.add("n", 1), [make()] * 8))
    assert sorted(sums) == list(range(1, 17))


def test_append_by_many_loses_nothing(make: Callable[[], Store]) -> None:
    def append(number: int) -> None:
        store = make()
        store.append("a", f"<{number}>")
        assert store.check(["a"])  # A TCPStore does not wait for its append to arrive.

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(append, range(8)))
    assert sorted(make().get("a").decode()[1:-1].split("><")) == sorted(str(number) for number in range(8))


def test_barrier_releases_the_last_of_n(make: Callable[[], Store]) -> None:
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(make().barrier, "b", 3) for _ in range(2)]
        assert not any(one.done() for one in waiting)
        make().barrier("b", 3)
        assert [one.result(10) for one in waiting] == [None, None]
    with pytest.raises(DistStoreError):
        make().barrier("c", 2, SHORT)


def test_a_clone_shares_the_keys_and_has_its_own_timeout(store: Store) -> None:
    store.set("k", "v")
    twin = store.clone()
    assert twin.get("k") == b"v"
    assert twin.timeout == store.timeout == timedelta(seconds=20)
    twin.set_timeout(SHORT)
    assert (twin.timeout, store.timeout) == (SHORT, timedelta(seconds=20))
    assert store.has_extended_api() is True


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.set(5, "v"),
        lambda store: store.set("k", 5),
        lambda store: store.set("k", None),
        lambda store: store.set("k", memoryview(b"v")),
        lambda store: store.add("k", 1.5),
        lambda store: store.add("k", "1"),
        lambda store: store.add("k", 2**63),
        lambda store: store.wait("k"),
        lambda store: store.check("k"),
        lambda store: store.multi_get("k"),
        lambda store: store.get(None),
        lambda store: store.set("\ud800", "v"),
        lambda store: store.wait([5]),
        lambda store: store.wait([], 3),
        lambda store: store.set_timeout(3),
    ],
)
def test_an_argument_of_the_wrong_type_is_a_type_error(store: Store, call: Callable[[Store], object]) -> None:
    with pytest.raises(TypeError):
        call(store)


def test_the_store_works_under_a_prefix_store(make: Callable[[], Store]) -> None:
    inner = make()
    store: Store = PrefixStore("p", PrefixStore("q", inner))
    store.set("k", "v")
    assert store.get("k") == inner.get("q/p/k") == b"v"
    assert store.add("n", 3) == 3
    store.append("k", "w")
    assert store.compare_set("k", "vw", "x") == b"x"
    store.multi_set(["a", "b"], ["1", "2"])
    assert store.multi_get(["a", "b"]) == [b"1", b"2"]
    assert store.check(["a", "b"])
    store.wait(["a"], LONG)
    assert [store.delete_key("a"), store.delete_key("a")] == [True, False]
    assert store.num_keys() >= 3
    assert store.has_extended_api() is True
    store.barrier("bar", 1)
    assert store.clone().get("b") == b"2"
    with pytest.raises(DistStoreError):
        store.wait(["nope"], SHORT)


@pytest.mark.covers("S-M")
def test_pytorchs_prefix_store_does_not_forward_queues_or_list_keys(etcd_server: EtcdServer, prefix: str) -> None:
    """That holds for stores that are written in Python. If it changes, the documentation of our class must say so."""
    store: Store = PrefixStore("p", EtcdStore(etcd_server.get_client(), prefix))
    for call in (lambda: store.queue_push("q", "v"), lambda: store.queue_len("q"), store.list_keys):
        with pytest.raises(NotImplementedError):
            call()


@pytest.mark.covers("S-M")
def test_gloo_runs_collectives_on_the_store(make: Callable[[], Store]) -> None:
    def rank(number: int) -> tuple[float, float]:
        gloo: Any = dist.distributed_c10d.ProcessGroupGloo
        options = gloo._Options()
        options._devices = [gloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=30)
        group = gloo(PrefixStore("group", make()), number, 2, options)
        tensor = torch.tensor([float(number + 1)])
        group.allreduce([tensor]).wait()
        group.monitored_barrier()
        return float(tensor), group.size()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(rank, range(2))) == [(3.0, 2), (3.0, 2)]


@pytest.mark.ci
@pytest.mark.covers("S-M")
def test_init_process_group_works_with_the_store(etcd_server: EtcdServer, prefix: str) -> None:
    """init_process_group, new_group and monitored_barrier have global state, so each rank is a process."""

    def run_rank(rank: int, _: object) -> list[int | None]:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        store = EtcdStore(etcd.Client("127.0.0.1", etcd_server.get_port()), prefix)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=timedelta(seconds=30))
        group = dist.new_group([0, 1])
        dist.monitored_barrier(group)
        seen: list[int | None] = [None, None]
        dist.all_gather_object(seen, rank, group)
        dist.destroy_process_group()
        return seen

    with closing(fork(partial(run_rank, 0))) as first, closing(fork(partial(run_rank, 1))) as second:
        assert first.receive(60) == second.receive(60) == [0, 1]
