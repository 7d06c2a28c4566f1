"""The transport makes one attempt at each request of the model on a real etcd, and reports an unknown outcome."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from quiet_etcd import quiet_etcd

from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd_server import EtcdServer, find_etcd
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.etcd import store as model
from rallypoint.model.etcd.store import (
    NOT_A_FILE,
    Await,
    Cad,
    Cas,
    CasIndex,
    Create,
    Delete,
    Done,
    Failed,
    Get,
    List,
    Mkdir,
    Put,
    Refresh,
    Request,
    Snapshot,
    Store,
)
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault


def soon(seconds: float = 60.0) -> float:
    return time.monotonic() + seconds


@pytest.fixture(scope="module")
def etcd_server() -> Iterator[EtcdServer]:
    """This module has its own etcd, because the expiry of another test's key would move the index."""
    with quiet_etcd() as server:
        yield server


@pytest.fixture
def v2(http: EtcdHttp, prefix: str) -> EtcdV2:
    http.attempt_timeout = 60  # A watch that misses its event lasts longer than a test waits for it.
    return EtcdV2(http, prefix)


@pytest.fixture
def through(proxy: FaultProxy, prefix: str) -> Iterator[EtcdV2]:
    """A transport with the same root that goes through the proxy."""
    http = EtcdHttp(Access(((proxy.host, proxy.port),)), attempt_timeout=60)
    yield EtcdV2(http, prefix)
    http.close()


# Each request does what the model says


KEYS = ("/a", "/b", "/d", "/d/x", "/d/y", "/d/x/z")
TEXTS = ("", "1", "2", 'é {"a b": "%&=+"}')


def draw_request(dice: random.Random) -> Request:
    # Etcd refuses an empty prevValue (error 201): a comparison with "" cannot be asked for.
    key, value, other = dice.choice(KEYS), dice.choice(TEXTS), dice.choice(TEXTS[1:])
    ttl = dice.choice((None, 1000.0))
    choices: tuple[Request, ...] = (
        Get(key),
        Create(key, value, ttl),
        Put(key, value, ttl),
        Cas(key, other, value, ttl),
        Cad(key, other),
        Delete(key),
        Mkdir(key),
        Refresh(key, 1000.0),
        List(key),
        Await(key, other, tuple(dice.sample(KEYS, dice.randrange(3)))),
    )
    return dice.choice(choices)


@pytest.mark.parametrize("seed", range(6))
def test_etcd_replies_as_the_model_does(v2: EtcdV2, seed: int) -> None:
    dice, store = random.Random(seed), Store()
    v2.perform(Mkdir("/root-exists"), soon())
    start, done = v2.last_index, 0
    for _ in range(150):
        request = draw_request(dice)
        node = store.get(request.key)
        renews_directory = isinstance(request, Refresh) and node is not None and node.is_dir  # see the test below
        if model.enabled(store, request) and not renews_directory:
            before = store
            store, expected = model.apply(store, request)
            if expected == Failed(model.NOT_FOUND) and model._blocked(before, request.key):
                expected = Failed(model.NOT_A_DIRECTORY)
            assert v2.perform(request, soon()) == expected, (seed, request, before)
            if store.index != before.index:
                assert v2.last_index - start == store.index, (seed, request)
            done += 1
    assert done >= 100
    assert store.index >= 5


@pytest.mark.covers("L-A")
def test_a_read_returns_the_index_at_which_the_key_was_created(v2: EtcdV2) -> None:
    v2.perform(Create("/counter", "0"), soon())
    made = v2.last_index
    v2.perform(Cas("/counter", "0", "1"), soon())
    reply = v2.perform(Get("/counter"), soon())
    assert isinstance(reply, Done)
    assert reply.index == made > 0


@pytest.mark.covers("L-A")
def test_whether_a_directory_can_be_renewed_depends_on_the_version_of_etcd(v2: EtcdV2) -> None:
    """etcd 3.4 renews a directory and 3.5 refuses, so neither the model nor the rendezvous relies on it."""
    v2.perform(Mkdir("/d"), soon())
    reply = v2.perform(Refresh("/d", 100), soon())
    assert reply == (Done(None) if find_etcd().version.startswith("3.4") else Failed(model.NOT_A_FILE))


def test_keys_lie_below_the_root(http: EtcdHttp, etcd_server: EtcdServer, prefix: str) -> None:
    v2 = EtcdV2(http, f"{prefix[1:]}//run/")
    v2.perform(Put("/v_1/rank_0", "x"), soon())
    assert etcd_server.get_client().read(f"{prefix}/run/v_1/rank_0").value == "x"
    assert v2.perform(List("/v_1"), soon()) == model.Listing(("/v_1/rank_0",))


def test_a_ttl_is_rounded_up_and_ends(v2: EtcdV2, through: EtcdV2, proxy: FaultProxy, etcd_server: EtcdServer) -> None:
    through.perform(Create("/k", "v", 0.1), soon())
    assert [one.form["ttl"] for one in proxy.seen()] == ["1"]
    assert v2.perform(Await("/k", "v"), soon()) == Snapshot(None, ())
    v2.perform(Put("/k", "v", 1000), soon())
    v2.perform(Cas("/k", "v", "w"), soon())
    assert etcd_server.get_client().read(f"{v2.root}/k").ttl is None
    with pytest.raises(ValueError, match="positive"):
        v2.perform(Put("/k", "v", 0), soon())


def test_the_observer_sees_each_reply_with_its_index(http: EtcdHttp, prefix: str) -> None:
    seen: list[tuple[Request, model.Reply, int]] = []
    v2 = EtcdV2(http, prefix, observer=lambda *what: seen.append(what))
    requests = (Put("/k", "1"), Cas("/k", "0", "2"), Get("/k"), Delete("/k"), Await("/k", "1"))
    for request in requests:
        v2.perform(request, soon())
    assert [what[0] for what in seen] == list(requests)
    assert [what[1] for what in seen] == [Done("1"), Failed(101), Done("1"), Done(None), Snapshot(None, ())]
    first = seen[0][2]
    assert [what[2] - first for what in seen] == [0, 0, 0, 1, 1]
    assert v2.last_index == first + 1


# Waiting


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (Put("/k", "2"), Snapshot("2", ())),
        (Delete("/k"), Snapshot(None, ())),
        (Delete("/v_1/rank_1"), Snapshot("1", ("/v_1/rank_1",))),
        (Put("/v_1/rank_1", "x", 1), Snapshot("1", ("/v_1/rank_1",))),
        (Put("/v_1/address", "x"), Snapshot("1", (), True)),
    ],
    ids=["changed", "deleted", "alive-deleted", "alive-expired", "until-there"],
)
def test_await_wakes_up_for_each_cause(v2: EtcdV2, cause: Request, expected: Snapshot) -> None:
    for request in (Put("/k", "1"), Put("/v_1/rank_0", "x"), Put("/v_1/rank_1", "x")):
        v2.perform(request, soon())
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(v2.perform, Await("/k", "1", ("/v_1/rank_0", "/v_1/rank_1"), "/v_1/address"), soon())
        v2.perform(Put("/v_1/kv/noise", "x"), soon())
        v2.perform(cause, soon())
        assert wait.result(30) == expected


def test_await_wakes_up_when_the_directory_goes(v2: EtcdV2, etcd_server: EtcdServer) -> None:
    for request in (Put("/k", "1"), Put("/v_1/rank_0", "x")):
        v2.perform(request, soon())
    client = etcd_server.get_client()
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(v2.perform, Await("/k", "1", ("/v_1/rank_0",)), soon())
        client.delete(f"{v2.root}/v_1", recursive=True)
        assert wait.result(30) == Snapshot("1", ("/v_1/rank_0",))
        wait = pool.submit(v2.perform, Await("/k", "1"), soon())
        client.delete(v2.root, recursive=True)
        assert wait.result(30) == Snapshot(None, ())


def test_await_ends_at_its_deadline_with_no_reply(v2: EtcdV2) -> None:
    v2.perform(Put("/k", "1"), soon())
    before = time.monotonic()
    assert v2.perform(Await("/k", "1"), before + 0.3) is None
    assert time.monotonic() >= before + 0.3
    assert v2.perform(Await("/k", "1"), time.monotonic() - 1) is None


@pytest.mark.covers("S-G")
def test_an_event_between_the_read_and_the_watch_is_not_lost(through: EtcdV2, v2: EtcdV2, proxy: FaultProxy) -> None:
    v2.perform(Put("/k", "1"), soon())
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: "wait" in one.form)
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1"), soon())
        proxy.await_seen(lambda one: "wait" in one.form)
        v2.perform(Put("/k", "2"), soon())
        v2.perform(Put("/k", "1"), soon())
        v2.perform(Put("/k", "3"), soon())
        gate.set()
        assert wait.result(30) == Snapshot("2", ())  # the first change, by the watch alone


@pytest.mark.covers("R81")
def test_the_key_is_read_again_when_etcd_has_cleared_its_history(
    through: EtcdV2, v2: EtcdV2, proxy: FaultProxy
) -> None:
    v2.perform(Put("/k", "1"), soon())
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: "wait" in one.form)
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1"), soon())
        proxy.await_seen(lambda one: "wait" in one.form)
        v2.perform(Put("/k", "2"), soon())
        list(pool.map(lambda number: v2.perform(Put("/noise", str(number)), soon()), range(1005)))
        gate.set()
        assert wait.result(30) == Snapshot("2", ())


def test_other_keys_do_not_make_a_waiter_read(
    through: EtcdV2, v2: EtcdV2, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rallypoint.impl.etcd.client.FIRST", 60)  # The lease is read again after this time.
    for request in (Put("/k", "1"), Put("/v_1/rank_0", "x")):
        v2.perform(request, soon())
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1", ("/v_1/rank_0",)), soon())
        proxy.await_seen(lambda one: "wait" in one.form)
        for number in range(10):
            v2.perform(Put(f"/v_1/kv/{number}", "x"), soon())
        v2.perform(Put("/k", "2"), soon())
        assert wait.result(30) == Snapshot("2", ())
    reads = [one for one in proxy.seen() if "wait" not in one.form]
    assert len(reads) == 2  # the key and the lease before; the change is told by the watch


@pytest.mark.covers("R82")
def test_a_watch_that_is_cut_is_followed_by_a_read(through: EtcdV2, v2: EtcdV2, proxy: FaultProxy) -> None:
    v2.perform(Put("/k", "1"), soon())
    proxy.order(ProxyFault.DROP_REQUEST, lambda one: "wait" in one.form)
    with pytest.raises(EtcdUnavailable):
        through.perform(Await("/k", "1"), soon())
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1"), soon())
        v2.perform(Put("/k", "2"), soon())
        assert wait.result(30) == Snapshot("2", ())


@pytest.mark.parametrize("alive", [(), pytest.param(("/v_1/rank_0",), marks=pytest.mark.ci)])
def test_an_event_is_delivered_however_slow_the_replies_are(
    through: EtcdV2, v2: EtcdV2, proxy: FaultProxy, alive: tuple[str, ...]
) -> None:
    v2.perform(Put("/v_1/rank_0", ""), soon())
    through.perform(Create("/k", "1"), soon())
    proxy.order(ProxyFault.DELAY_REPLY, lambda one: one.method == "GET", times=1_000, seconds=1.2)
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1", alive), soon())
        proxy.await_seen(lambda one: "wait" in one.form)
        v2.perform(Put("/k", "2"), soon())
        assert wait.result() == Snapshot("2", ())


@pytest.mark.covers("R82")
def test_a_quiet_watch_is_renewed_within_the_timeout_of_an_attempt(
    through: EtcdV2, v2: EtcdV2, proxy: FaultProxy
) -> None:
    through.perform(Create("/k", "1"), soon())
    through.http.attempt_timeout = 0.2
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(through.perform, Await("/k", "1"), soon())
        proxy.await_seen(lambda one: one.number == 3, 9)  # With the default bound, the third would come after 10 s.
        assert all("wait" in one.form for one in proxy.seen()[1:])
        v2.perform(Put("/k", "2"), soon())
        assert wait.result(30) == Snapshot("2", ())


@pytest.mark.covers("R80")
def test_a_renewal_keeps_the_value(v2: EtcdV2) -> None:
    v2.perform(Put("/k", "v", 100), soon())
    assert v2.perform(Refresh("/k", 200), soon()) == Done("v")
    assert v2.perform(Get("/k"), soon()) == Done("v")
    found = v2.http.call("GET", f"{v2.root}/k", {}, soon())
    assert isinstance(found, Answer)
    assert 100 < (found.node.ttl or 0) <= 200


@pytest.mark.covers("R14", "R18")
def test_no_request_gives_a_directory_a_ttl(v2: EtcdV2, through: EtcdV2, proxy: FaultProxy) -> None:
    """etcd 3.5 does not renew the TTL of a directory, and no version compares its index."""
    v2.perform(Mkdir("/dir"), soon())
    index = v2.last_index
    on_directories: tuple[Request, ...] = (Refresh("/dir", 100), CasIndex("/dir", index, "v"))
    for request in on_directories:
        reply = v2.perform(request, soon())
        assert isinstance(reply, Failed)
        assert reply.code == NOT_A_FILE
    for request in WRITES:
        through.perform(request, soon())
    directories = [one.form for one in proxy.seen() if "dir" in one.form]
    assert directories
    assert not any("ttl" in form for form in directories)


# One attempt, and nothing behind the caller's back


WRITES: tuple[Request, ...] = (
    Create("/new", "v"),
    Put("/k", "v"),
    Cas("/k", "1", "2"),
    Cad("/k", "1"),
    Delete("/k"),
    Mkdir("/dir"),
    Refresh("/k", 100),
)


@pytest.mark.covers("S-B")
@pytest.mark.parametrize("request_", [*WRITES, Get("/k"), List("/")], ids=lambda one: type(one).__name__)
@pytest.mark.parametrize("fault", [ProxyFault.DROP_REPLY, ProxyFault.DROP_REQUEST], ids=lambda one: one.name)
def test_a_lost_reply_is_reported_and_the_request_is_not_repeated(
    through: EtcdV2, v2: EtcdV2, proxy: FaultProxy, request_: Request, fault: ProxyFault
) -> None:
    v2.perform(Put("/k", "1"), soon())
    before = v2.last_index
    proxy.order(fault, lambda one: True)
    with pytest.raises(EtcdUnavailable) as caught:
        through.perform(request_, soon())
    assert caught.value.maybe_applied
    assert len(proxy.seen()) == 1
    v2.perform(Get("/k"), soon())
    applied = fault is ProxyFault.DROP_REPLY and isinstance(request_, WRITES_OF_MODEL)
    assert v2.last_index - before == int(applied)


WRITES_OF_MODEL = tuple(type(one) for one in WRITES)


def test_a_refused_connection_is_known_not_to_have_been_carried_out(through: EtcdV2, proxy: FaultProxy) -> None:
    proxy.refuse()
    with pytest.raises(EtcdUnavailable, match="cannot be reached") as caught:
        through.perform(Put("/k", "v"), soon())
    assert not caught.value.maybe_applied
    proxy.admit()
    assert through.perform(Put("/k", "v"), soon()) == Done("v")


@pytest.mark.ci
@pytest.mark.covers("D-I")
@pytest.mark.parametrize("request_", [Get("/k"), Put("/k", "v"), Await("/k", "v")], ids=lambda one: type(one).__name__)
def test_a_hung_etcd_costs_one_attempt(own_etcd: EtcdServer, request_: Request) -> None:
    v2 = EtcdV2(EtcdHttp.of_client(own_etcd.get_client(), attempt_timeout=0.5), "/r")
    own_etcd.pause()
    with pytest.raises(EtcdUnavailable) as caught:
        v2.perform(request_, soon())
    assert v2.http.turn == 1, "the number of failed attempts"
    assert caught.value.maybe_applied
    patient = EtcdV2(EtcdHttp.of_client(own_etcd.get_client(), attempt_timeout=3600), "/r")
    if isinstance(request_, Await):
        assert patient.perform(request_, soon(0.2)) is None
    else:
        with pytest.raises(EtcdUnavailable):
            patient.perform(request_, soon(0.2))


def test_after_the_deadline_nothing_is_sent(through: EtcdV2, proxy: FaultProxy) -> None:
    with pytest.raises(EtcdUnavailable, match="deadline") as caught:
        through.perform(Put("/k", "v"), time.monotonic() - 1)
    assert not caught.value.maybe_applied
    assert proxy.seen() == []


def test_a_refusal_that_does_not_quote_the_value_is_true_at_its_index(v2, monkeypatch):
    def delete_after_refusal(method, key, *rest, call=v2.http.call):
        reply = call(method, key, *rest)
        if method != "PUT":
            return reply
        call("DELETE", key, {}, soon())
        return replace(reply, cause="")

    v2.perform(Create("/key", "a"), soon())
    monkeypatch.setattr(v2.http, "call", delete_after_refusal)
    assert v2.perform(Cas("/key", "b", "c"), soon()) == Failed(model.NOT_FOUND)
