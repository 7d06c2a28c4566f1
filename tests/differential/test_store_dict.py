"""EtcdStore behaves like a dictionary for several clients at once, while replies are lost."""

from __future__ import annotations

import random
import threading
import time
import uuid
from collections.abc import Callable
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.live.proxies.proxy import Fault, FaultProxy, is_any, is_write
from rallypoint.model.store import operation

TIMEOUT = timedelta(seconds=20)
TURNS = 5  # per client and kind of call
JOIN_TIMEOUT_S = 60.0


def new_store(proxy: FaultProxy) -> EtcdStore:
    return EtcdStore(EtcdHttp(Access(((proxy.host, proxy.port),))), f"/stores/{uuid.uuid4().hex}", TIMEOUT)


class Client:
    """One of several clients of the same keys. It adds, appends and swaps in an order of its own."""

    def __init__(self, store: EtcdStore, number: int, seed: int) -> None:
        self._store = store
        self._number = number
        self.sums: list[int] = []
        self.swaps: list[tuple[bytes, bytes]] = []
        calls: list[Callable[[int], None]] = [*[self._add] * TURNS, *[self._append] * TURNS, *[self._swap] * TURNS]
        random.Random(f"{seed} {number}").shuffle(calls)
        self._calls = calls
        self.thread = threading.Thread(target=self._work, name=f"client {number}")

    def _work(self) -> None:
        self._store.wait(["start"])
        for turn, call in enumerate(self._calls):
            call(turn)

    def _add(self, turn: int) -> None:
        self.sums.append(self._store.add("sum", 1))

    def _append(self, turn: int) -> None:
        self._store.append("log", f"{self._number}.{turn} ")

    def _swap(self, turn: int) -> None:
        old = self._store.get("baton")
        new = f"{self._number}.{turn}".encode()
        if self._store.compare_set("baton", old, new) == new:
            self.swaps.append((old, new))


def run_clients(server: EtcdServer, count: int, seed: int, faults: list[int]) -> tuple[EtcdStore, list[Client]]:
    """Run clients at once on a network that loses the replies to these writes. Return the store and the clients."""
    with FaultProxy(("127.0.0.1", server.get_port())) as proxy:
        store = new_store(proxy)
        store.set("baton", "nobody")
        clients = [Client(store.clone(), number, seed) for number in range(count)]
        for client in clients:
            client.thread.start()
        for nth in faults:
            proxy.order(Fault.DROP_REPLY, is_write, nth=nth)
        proxy.order(Fault.DROP_REQUEST, is_any, nth=17)
        store.set("start", "")
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        for client in clients:
            client.thread.join(max(0.0, deadline - time.monotonic()))
            assert not client.thread.is_alive()
        store.client.close()
    direct = EtcdHttp.of_client(server.get_client())
    return EtcdStore(direct, store.prefix, TIMEOUT), clients


def check_effects(store: EtcdStore, clients: list[Client]) -> None:
    """Check that every call has taken effect once, and atomically."""
    sums = sorted(total for client in clients for total in client.sums)
    assert sums == list(range(1, TURNS * len(clients) + 1))
    assert store.get("sum") == str(len(sums)).encode()
    log = store.get("log").decode().split()
    assert len(log) == len(set(log)) == len(sums)
    for number in range(len(clients)):
        turns = [int(entry.split(".")[1]) for entry in log if entry.startswith(f"{number}.")]
        assert turns == sorted(turns)
    after = dict(swap for client in clients for swap in client.swaps)
    assert len(after) == sum(len(client.swaps) for client in clients)  # nobody replaced what another had replaced
    baton, passed = b"nobody", 0
    while baton in after:
        baton, passed = after[baton], passed + 1
    assert (store.get("baton"), passed) == (baton, len(after))


@pytest.mark.ci
@pytest.mark.timeout(3600)
def test_each_call_of_concurrent_clients_takes_effect_once(etcd_server: EtcdServer) -> None:
    @settings(max_examples=max(8, settings().max_examples // 5))
    @given(st.integers(2, 4), st.integers(0, 1 << 30), st.lists(st.integers(1, 10), max_size=8))
    def every_interleaving(count: int, seed: int, faults: list[int]) -> None:
        store, clients = run_clients(etcd_server, count, seed, faults)
        check_effects(store, clients)
        store.client.close()

    every_interleaving()


def _believes_the_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant defect S-B: a write counts as failed if its repetition is refused."""
    monkeypatch.setattr(operation, "lost", lambda rules, client: client)


def _writes_anyway(monkeypatch: pytest.MonkeyPatch) -> None:
    call = EtcdHttp.call

    def unconditionally(http: EtcdHttp, method: str, key: str, params: dict[str, str], deadline: float) -> object:
        return call(http, method, key, {name: it for name, it in params.items() if "prev" not in name}, deadline)

    monkeypatch.setattr(EtcdHttp, "call", unconditionally)


@pytest.mark.parametrize("plant", [_believes_the_refusal, _writes_anyway])
def test_a_wrong_store_is_noticed(
    plant: Callable[[pytest.MonkeyPatch], None], etcd_server: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)

    def is_noticed(seed: int) -> bool:
        """Not every interleaving shows the fault: a lost reply may belong to a write that was refused anyway."""
        store, clients = run_clients(etcd_server, 3, seed, [2, 4, 6])
        try:
            check_effects(store, clients)
        except AssertionError:
            return True
        return False

    assert any(map(is_noticed, range(1, 31)))
