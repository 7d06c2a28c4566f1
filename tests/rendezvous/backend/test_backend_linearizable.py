"""EtcdRendezvousBackend under concurrent clients and a bad network: every history is one that a register can have."""

from __future__ import annotations

import random
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import etcd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.distributed.elastic.rendezvous.api import RendezvousConnectionError

from rallypoint.impl import etcd_rendezvous_backend
from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.register import operation
from rallypoint.testing.linearizability import Call, Result, is_linearizable
from rallypoint.testing.mutants.faults import _written_without_token
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_any, is_write

CALLS = 8  # per client
TIMEOUT = 1  # seconds for one call of the backend
LATE = 1.3  # seconds: a request or reply that is this late arrives after its call has timed out
PATIENCE = 60.0  # seconds until a history must be done

FAULTS = st.lists(
    st.tuples(
        st.sampled_from(
            [
                *[ProxyFault.DROP_REPLY] * 4,
                *[ProxyFault.DROP_REQUEST] * 2,
                ProxyFault.DELAY_REPLY,
                ProxyFault.DELAY_REQUEST,
            ]
        ),
        st.sampled_from([is_write, is_write, is_any]),
        st.integers(1, 12),
    ),
    max_size=5,
)
SEEDS = st.integers(0, 1 << 30)


class Player:
    """A client that reads, writes with its latest token, an older one or none, and records each result."""

    def __init__(self, backend: EtcdRendezvousBackend, number: int, seed: int) -> None:
        self._backend = backend
        self._number = number
        self._draw = random.Random(f"{seed} {number}")
        self._tokens: list[int | None] = [None]
        self.history: list[Call] = []
        self.thread = threading.Thread(target=self._play, name=f"player {number}")

    def close(self) -> None:
        self._backend._http.close()  # thousands of histories, and select() knows 1024 descriptors

    def _play(self) -> None:
        for turn in range(CALLS):
            if self._draw.random() < 0.3:
                self._note(Call("get", 0.0, None, None), self._backend.get_state)
                continue
            state = f"{self._number}.{turn}".encode()
            token = self._draw.choice([*self._tokens[-1:] * 5, *self._tokens[-3:]])
            self._note(Call("set", 0.0, None, None, state, token), partial(self._backend.set_state, state, token))

    def _note(self, call: Call, perform: Callable[[], Result]) -> None:
        start = time.monotonic()
        try:
            result = perform()
        except RendezvousConnectionError:
            self.history.append(replace(call, start=start))
            return
        self.history.append(replace(call, start=start, end=time.monotonic(), result=result))
        self._tokens.append(None if result is None else result[1])


def played(server: EtcdServer, clients: int, seed: int, faults: list[tuple], cuts: int) -> list[Call]:  # type: ignore[type-arg]
    """Run several clients at once on a register and a network of their own, and return all their calls."""
    run_id = uuid.uuid4().hex
    with FaultProxy(("127.0.0.1", server.get_port())) as proxy:
        for fault, when, nth in faults:
            proxy.order(fault, when, nth=nth, seconds=LATE)
        players = []
        for number in range(clients):
            client = etcd.Client(host=proxy.host, port=proxy.port, read_timeout=TIMEOUT)
            players.append(Player(EtcdRendezvousBackend(client, run_id, "/linearizable"), number, seed))
        for player in players:
            player.thread.start()
        for cut in range(1, cuts + 1):
            proxy.await_seen(lambda exchange, after=8 * cut: exchange.number >= after)  # type: ignore[misc]
            proxy.cut()
        deadline = time.monotonic() + PATIENCE
        for player in players:
            player.thread.join(max(0.0, deadline - time.monotonic()))
            assert not player.thread.is_alive()
            player.close()
    return [call for player in players for call in player.history]


@pytest.mark.ci
@pytest.mark.timeout(3600)
def test_concurrent_calls_on_a_bad_network_are_linearizable(etcd_server: EtcdServer) -> None:
    seen: list[Call] = []

    @settings(max_examples=max(10, settings().max_examples // 5))
    @given(clients=st.integers(2, 4), seed=SEEDS, faults=FAULTS, cuts=st.integers(0, 2))
    def every_history(clients: int, seed: int, faults: list[tuple], cuts: int) -> None:  # type: ignore[type-arg]
        history = played(etcd_server, clients, seed, faults, cuts)
        seen.extend(history)
        assert len(history) == clients * CALLS
        assert is_linearizable(history), sorted(history, key=lambda call: call.start)
        assert all(call.result[1] > (call.token or 0) for call in history if call.result and call.result[-1] is True)

    every_history()
    results = [call.result for call in seen if call.kind == "set" and call.end is not None]
    assert sum(result is not None and result[-1] is True for result in results) >= 20
    assert sum(result is not None and result[-1] is False for result in results) >= 20
    assert any(call.end is None for call in seen)


@pytest.mark.parametrize(
    "planted",
    [
        (operation, "HARDENED", operation.Rules(read_back=False, settle_first=False)),
        (etcd_rendezvous_backend.EtcdRendezvousBackend, "_write", _written_without_token),
    ],
    ids=["believes the refusal", "writes anyway"],
)
def test_a_wrong_backend_is_noticed(
    planted: tuple[object, str, object], etcd_server: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*planted)
    faults = [(ProxyFault.DROP_REPLY, is_write, nth) for nth in (1, 3, 5)]
    assert not all(is_linearizable(played(etcd_server, 3, seed, faults, 0)) for seed in range(30))
