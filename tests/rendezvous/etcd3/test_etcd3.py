"""The rendezvous over etcd's v3 API needs few requests, and copes with compaction, expired tokens and lost leases."""

from __future__ import annotations

import json
import time
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.request import urlopen

import pytest
from timing import Clock
from torch.distributed import DistNetworkError
from torch.distributed.elastic.rendezvous import (
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStateError,
)

from rallypoint.defects.stage import Attempt, wait_until
from rallypoint.impl import etcd_rendezvous
from rallypoint.impl.etcd3 import client as etcd3_client
from rallypoint.impl.etcd3.client import EtcdV3, lease_id
from rallypoint.impl.etcd_rendezvous import Etcd3RendezvousHandler, create_etcd3_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd3_http import Etcd3Http, Refusal, parse_reply
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd3 import store as model
from rallypoint.testing.processes.child import call_in_fork
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_any

Make = Callable[..., Etcd3RendezvousHandler]
pytestmark = pytest.mark.v3


def soon() -> float:
    return time.monotonic() + 20


def meet(*handlers: Etcd3RendezvousHandler) -> list[RendezvousInfo]:
    with ThreadPoolExecutor(len(handlers)) as pool:
        return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


def leave(*handlers: Etcd3RendezvousHandler) -> None:
    """Let the handlers leave while the proxy still runs."""
    for handler in handlers:
        handler._rdzv_impl.leave()


def set_last_call(seconds: float, *handlers: Etcd3RendezvousHandler) -> None:
    for handler in handlers:
        handler._rdzv_impl._last_call_timeout = seconds


def post(server: EtcdServer, path: str, **body: Any) -> Any:
    with urlopen(f"http://{server.get_endpoint()}/v3/{path}", json.dumps(body).encode(), timeout=10) as reply:
        return json.loads(reply.read())


@pytest.fixture
def v3(server: EtcdServer) -> Iterator[EtcdV3]:
    client = EtcdV3(Etcd3Http(Access((("127.0.0.1", server.get_port()),))))
    yield client
    client.close()


# What it costs


@pytest.mark.parametrize("members", [2, 8, 16])
def test_a_round_takes_four_requests_for_each_member_and_polling_takes_none(
    make: Make, proxy: FaultProxy, members: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd3_client, "WATCH_CHECK_INTERVAL_S", 600)
    handlers = [make(members, members, endpoint=proxy.endpoint) for _ in range(members)]
    before = len(proxy.seen())
    infos = meet(*handlers)
    asked = len(proxy.seen()) - before
    assert sorted(info.rank for info in infos) == list(range(members))
    assert asked <= 4 * members + 10
    for _ in range(10):
        assert {handler.num_nodes_waiting() for handler in handlers} == {0}
    assert len(proxy.seen()) - before == asked
    assert not any(handler.is_closed() for handler in handlers)
    assert len(proxy.seen()) - before == asked + members
    leave(*handlers)


def test_is_closed_is_current_although_the_watch_lags(make: Make, proxy: FaultProxy) -> None:
    asker, closer = make(2, 2, endpoint=proxy.endpoint), make(2, 2)
    meet(asker, closer)
    assert (asker.is_closed(), asker.num_nodes_waiting()) == (False, 0)
    proxy.silence()
    closer.end_job("failed")
    assert (asker.is_closed(), asker.num_nodes_waiting()) == (True, 1)
    leave(asker, closer)


def test_a_watch_that_only_delivers_old_events_does_not_keep_a_view_old(
    proxy: FaultProxy, v3: EtcdV3, prefix: str, clock: Clock
) -> None:
    reader, interval = EtcdV3(Etcd3Http(Access(((proxy.host, proxy.port),)))), etcd3_client.WATCH_CHECK_INTERVAL_S
    reader.view(f"{prefix}/", soon())
    clock.skip(interval / 2)
    v3.perform(model.Txn((), (model.Put(f"{prefix}/old", "", None),)), soon())
    assert wait_until(lambda: len(reader.view(f"{prefix}/", soon())) == 1, 10)
    proxy.silence()
    v3.perform(model.Txn((), (model.Put(f"{prefix}/new", "", None),)), soon())
    clock.skip(interval / 2)
    assert len(reader.view(f"{prefix}/", soon())) == 2
    reader.close()


# What can happen to it


@pytest.mark.parametrize("fault", [ProxyFault.DROP_REPLY, ProxyFault.DROP_REQUEST], ids=lambda fault: fault.name)
def test_any_request_or_reply_may_be_lost(make: Make, proxy: FaultProxy, fault: ProxyFault) -> None:
    """Each request of a rendezvous of two nodes is affected in turn."""
    lost = 0
    for nth in range(1, 13):
        handlers = [make(2, 2, f"job{nth}", endpoint=proxy.endpoint) for _ in range(2)]
        proxy.order(fault, is_any, nth=nth)
        infos = meet(*handlers)
        assert sorted(info.rank for info in infos) == [0, 1]
        assert len({str(info.bootstrap_store_info) for info in infos}) == 1
        assert [handler.num_nodes_waiting() for handler in handlers] == [0, 0]
        leave(*handlers)  # uses up the fault, if the rendezvous was shorter
        lost = sum(one.fault is fault for one in proxy.seen())
    assert lost >= 11


def test_a_compaction_does_not_disturb_a_rendezvous(
    make: Make, proxy: FaultProxy, server: EtcdServer, v3: EtcdV3, prefix: str
) -> None:
    """The watch is cut, and etcd has forgotten the missed events when it is set up again."""
    first, second = (make(2, 2, endpoint=proxy.endpoint) for _ in range(2))
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(first.next_rendezvous)
        proxy.await_seen(lambda one: one.path == "/v3/kv/range" and one.status == 200)
        proxy.refuse()
        meeting = pool.submit(second.next_rendezvous)
        for number in range(3):
            v3.perform(model.Txn((), (model.Put(f"{prefix}/noise", str(number), None),)), soon())
        revision = int(post(server, "kv/range", key="AA==")["header"]["revision"])
        post(server, "kv/compaction", revision=str(revision), physical=True)
        proxy.admit()
        assert {waiting.result(20).rank, meeting.result(20).rank} == {0, 1}
    proxy.cut()
    assert [first.num_nodes_waiting(), second.num_nodes_waiting()] == [0, 0]
    leave(first, second)


def test_watches_that_have_gone_silent_are_detected(
    make: Make, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both watches go silent: that of rank 0, which sees the newcomer, and that of the member which rank 0 informs."""
    monkeypatch.setattr(etcd3_client, "WATCH_CHECK_INTERVAL_S", 1.0)
    members = [make(2, 3, endpoint=proxy.endpoint) for _ in range(2)]
    meet(*members)
    set_last_call(60, *members)
    proxy.silence()
    newcomer = Attempt(make(2, 3, last_call_timeout=60).next_rendezvous)
    assert wait_until(lambda: min(member.num_nodes_waiting() for member in members) > 0, 15)
    assert {info.world_size for info in meet(*members)} == {3}
    assert newcomer.returned(20), newcomer.told()
    leave(*members)


def test_a_quiet_watch_costs_the_same_however_many_keys_there_are(
    v3: EtcdV3, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd3_client, "WATCH_CHECK_INTERVAL_S", 0.2)
    keys = tuple(model.Put(f"{prefix}/{number}", "", None) for number in range(100))
    v3.perform(model.Txn((), keys), soon())
    started = time.monotonic()
    seen = v3.view(f"{prefix}/", soon())
    answers: list[Any] = []
    call = v3.http.call

    def noted(*request: Any) -> Any:
        answers.append(call(*request))
        return answers[-1]

    monkeypatch.setattr(v3.http, "call", noted)
    while len(answers) < 3:
        assert time.monotonic() - started < 30
        assert v3.perform(model.Await(f"{prefix}/", seen), soon()) is None
    assert time.monotonic() - started >= 0.2 * len(answers)
    assert {(answer.found, answer.count) for answer in answers} == {((), 100)}
    v3.perform(model.Txn((), (model.Delete(keys[0].key),)), soon())
    assert wait_until(lambda: len(v3.view(f"{prefix}/", soon())) == 99, 10)


@pytest.mark.ci
@pytest.mark.parametrize("fault", [ProxyFault.DELAY_REPLY, ProxyFault.DELAY_REQUEST], ids=lambda fault: fault.name)
def test_a_slow_etcd_is_only_slow(make: Make, proxy: FaultProxy, fault: ProxyFault) -> None:
    """Each request takes a third of a lease's TTL."""
    handlers = [make(2, 2, endpoint=proxy.endpoint, keep_alive_ttl=2, timeout=120) for _ in range(2)]
    proxy.order(fault, is_any, times=10_000, seconds=0.7)
    assert sorted(info.rank for info in meet(*handlers)) == [0, 1]
    leave(*handlers)


@pytest.mark.ci
def test_rank_0_is_lost_and_another_leads(make: Make) -> None:
    handlers = [make(2, 3, last_call_timeout=60, keep_alive_ttl=2) for _ in range(3)]
    infos = meet(*handlers)
    set_last_call(0, *handlers)
    by_rank = [handlers[[info.rank for info in infos].index(rank)] for rank in range(3)]
    by_rank[0]._rdzv_impl._driver.release()  # what a killed process does: it renews no more
    assert wait_until(lambda: all(handler.num_nodes_waiting() for handler in by_rank[1:]), 60)
    again = meet(*by_rank[1:])
    assert sorted(info.rank for info in again) == [0, 1]
    assert {info.world_size for info in again} == {2}


def test_a_member_that_has_lost_its_lease_joins_again(make: Make, v3: EtcdV3) -> None:
    """This happens after a pause that is longer than the TTL."""
    handler = make(1, 1, keep_alive_ttl=2)
    handler.next_rendezvous()
    v3.perform(model.Revoke(handler._rdzv_impl._worker.lease or ""), soon())
    assert wait_until(handler._rdzv_impl._driver.lease_lost, 20)
    again = Attempt(handler.next_rendezvous)
    assert again.returned(20), again.told()
    assert again.value.world_size == 1


def test_the_others_form_a_new_round_although_rank_0_does_not_poll(make: Make) -> None:
    """Its agent may wait for minutes in torch's exit barrier."""
    handlers = [make(2, 3, last_call_timeout=60, keep_alive_ttl=2) for _ in range(3)]
    infos = meet(*handlers)
    set_last_call(0, *handlers)
    _, lost, other = (handlers[[info.rank for info in infos].index(rank)] for rank in range(3))
    leave(lost)
    assert wait_until(lambda: other.num_nodes_waiting() > 0, 20)
    assert {info.world_size for info in meet(other, lost)} == {2}


def test_the_last_call_starts_anew_after_one_that_was_abandoned(make: Make, clock: Clock) -> None:
    """MIN nodes had joined, and one gave up. The time since then does not shorten the last call for later nodes."""
    first, short, third, fourth = (make(2, 3, last_call_timeout=100, timeout=1000) for _ in range(4))
    run, counts = first._rdzv_impl, [0]
    on_step = run._on_step

    def count(worker: Any) -> None:
        on_step(worker)
        if worker.pc == "gather" and (joined := len(run._driver._joined_nodes(worker))) != counts[-1]:
            counts.append(joined)
            if counts == [0, 1, 2, 1]:
                clock.skip(200)

    run._on_step = count
    attempts = [Attempt(first.next_rendezvous)]
    assert wait_until(lambda: counts == [0, 1], 20), counts

    def give_up(worker: Any) -> None:
        if worker.pc == "wait":
            assert wait_until(lambda: counts == [0, 1, 2], 20), counts
            raise KeyboardInterrupt

    short._rdzv_impl._on_step = give_up
    with pytest.raises(KeyboardInterrupt):
        short.next_rendezvous()
    for handler, seen in ((third, [0, 1, 2, 1]), (fourth, [0, 1, 2, 1, 2])):
        assert wait_until(lambda: counts == seen, 20), counts  # noqa: B023  (called at once)
        attempts.append(Attempt(handler.next_rendezvous))
    assert all(attempt.returned(20) for attempt in attempts), [attempt.told() for attempt in attempts]
    assert [attempt.value.world_size for attempt in attempts] == [3, 3, 3]


def test_a_lost_lease_begins_the_attempt_anew(make: Make, v3: EtcdV3) -> None:
    """The leader loses its lease while it waits for other nodes. It registers again, and they find it."""
    first, second = make(2, 2, keep_alive_ttl=2), make(2, 2)
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(first.next_rendezvous)
        while (lease := first._rdzv_impl._worker.lease) is None:
            time.sleep(0.01)
        v3.perform(model.Revoke(lease), soon())
        meeting = pool.submit(second.next_rendezvous)
        assert {waiting.result(15).rank, meeting.result(15).rank} == {0, 1}


def test_tokens_are_renewed(own_etcd: EtcdServer) -> None:
    """Etcd keeps them for five minutes, and forgets some when it starts."""
    post(own_etcd, "auth/user/add", name="root", password="secret")
    post(own_etcd, "auth/role/add", name="root")
    post(own_etcd, "auth/user/grant", user="root", role="root")
    post(own_etcd, "auth/enable")
    options = {"username": "root", "password": "secret", "keep_alive_ttl": 60, "last_call_timeout": 0}
    parameters = RendezvousParameters("x", own_etcd.get_endpoint(), "job", 1, 1, "127.0.0.1", **options)
    member = etcd_rendezvous.create_etcd3_handler(parameters)
    member.next_rendezvous()
    run = member._rdzv_impl
    run._http._token = "forgotten.1"
    run._client.drop_watch()
    assert [member.num_nodes_waiting() for _ in range(3)] == [0, 0, 0]
    assert run._http._token not in ("", "forgotten.1")
    assert member.shutdown()


def test_a_fork_neither_inherits_nor_ends_its_parents_membership(make: Make) -> None:
    member = make(1, 1)
    member.next_rendezvous()

    def child() -> tuple[int, int]:
        waiting = member.num_nodes_waiting()
        member._rdzv_impl.leave()
        return waiting, make(1, 1, "of the child").next_rendezvous().world_size

    assert call_in_fork(child) == (0, 1)
    assert member.num_nodes_waiting() == 0
    [lease] = member._rdzv_impl._driver._tickets
    assert member._rdzv_impl._client.renew(lease, soon())


def test_a_foreign_document_is_a_state_error(make: Make, v3: EtcdV3, prefix: str) -> None:
    handler = make()
    v3.perform(model.Txn((), (model.Put(f"{prefix}/run_job/rdzv3/run/version", "{}", None),)), soon())
    for ask in (handler.num_nodes_waiting, handler.next_rendezvous):
        with pytest.raises(RendezvousStateError, match="not a rendezvous document"):
            ask()


# What etcd says


def test_etcd_replies_as_the_model_does(v3: EtcdV3, prefix: str) -> None:
    """The replies equal those of ``model.etcd3.apply``, except for the numbers of revisions and leases."""
    key, store = f"{prefix}/a", model.Store()
    requests: list[model.Request] = [
        model.Grant(prefix, 10),
        model.Grant(prefix, 10),
        model.Txn((model.Created(key, 0),), (model.Put(key, "1", prefix),), (), f"{prefix}/"),
        model.Txn((model.Created(key, 0),), (), (model.Put(key, "2", prefix),), f"{prefix}/"),
        model.Txn((), (model.Put(key, "3", "no lease"),)),
        model.Await(f"{prefix}/"),
        model.Revoke(prefix),
        model.Revoke(prefix),
        model.Await(f"{prefix}/"),
        model.Txn((), (model.Delete(key),)),
    ]
    for request in requests:
        store, expected = model.apply(store, request)
        reply = v3.perform(request, soon())
        assert _plain(reply) == _plain(expected), request


@pytest.mark.ci
def test_a_node_waits_for_the_lease_of_a_dead_one_as_long_as_etcd_keeps_it() -> None:
    """No lease is shorter than 1.5 election timeouts, so here a dead leader blocks the round for 5 s."""
    with EtcdServer(enable_v2=False, extra_args=["--heartbeat-interval=300", "--election-timeout=3000"]) as server:

        def create(highest: int) -> Etcd3RendezvousHandler:
            options = {"timeout": 60, "last_call_timeout": 0, "keep_alive_ttl": 1}
            endpoint = server.get_endpoint()
            return create_etcd3_handler(
                RendezvousParameters("etcd", endpoint, "job", 1, highest, "127.0.0.1", **options)
            )

        dead, alive = create(1), create(2)
        dead.next_rendezvous()
        dead._rdzv_impl._driver.release()  # nobody renews its lease any more
        assert alive.next_rendezvous().world_size == 1
        leave(dead, alive)


def test_a_wait_never_returns_a_state_that_is_older_than_the_last_reply(
    v3: EtcdV3, server: EtcdServer, prefix: str
) -> None:
    """A watch of more keys than the last read can lag behind it. A former leader that joins again would then spin."""
    everything, some = f"{prefix}/", f"{prefix}/run/"
    v3.perform(model.Await(everything), soon())
    post(server, "kv/put", key=b64encode(f"{some}a".encode()).decode())
    joined = v3.perform(model.Txn((), (), (), some), soon())
    assert isinstance(joined, model.Done)
    assert [node.key for node in joined.view] == [f"{some}a"]
    assert v3.perform(model.Await(some, joined.view), time.monotonic() + 0.3) is None


def _plain(reply: model.Reply | None) -> object:
    if not isinstance(reply, model.Done):
        return reply
    return reply.held, [(node.key, node.value, node.created == node.modified) for node in reply.view]


@pytest.mark.parametrize(
    ("status", "content", "meaning"),
    [
        (404, b"404 page not found\n", "no v3 API.*configuration file.*grpc-proxy"),
        (200, b"<html>", "not one of etcd"),
        (200, b"[1]", "not one of etcd"),
        (400, b'{"error":"etcdserver: user name is empty","code":3}', "refused the user"),
        (403, b'{"error":"etcdserver: permission denied","code":7}', "refused the user"),
        (429, b'{"error":"etcdserver: mvcc: database space exceeded","code":8}', "database is full"),
        (503, b'{"error":"etcdserver: no leader","code":14}', "no leader"),
        (200, b'{"error":{"grpc_code":14,"message":"etcdserver: no leader"}}', "no leader"),
    ],
)
def test_an_unusable_reply_raises_an_error_that_names_the_cause(status: int, content: bytes, meaning: str) -> None:
    with pytest.raises((UnusableError, EtcdUnavailable), match=meaning):
        parse_reply(status, content, "http://etcd:2379")


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ("transport: authentication handshake failed: remote error: tls: bad certificate", UnusableError),
        ("transport: authentication handshake failed: client certificate authentication failed", UnusableError),
        ("error reading server preface: remote error: tls: unknown certificate authority", UnusableError),
        ("write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe", EtcdUnavailable),
        ("tls: use of closed connection", EtcdUnavailable),
    ],
)
def test_a_gateway_that_etcd_refuses_is_explained(message: str, kind: type[Exception]) -> None:
    """These are the words of etcd 3.4, 3.5.1 and 3.5.30. A connection that has merely ended may work the next time."""
    with pytest.raises(kind, match="--cert-file"):
        parse_reply(503, json.dumps({"code": 14, "message": message}).encode(), "https://etcd:2379")


def test_lease_not_found_is_returned_as_a_refusal_and_not_raised() -> None:
    text = b'{"error":"etcdserver: requested lease not found","code":5}'
    assert parse_reply(404, text, "http://etcd:2379") == Refusal(5, "etcdserver: requested lease not found")


def test_a_lease_has_one_number_everywhere() -> None:
    assert lease_id("a") == lease_id("a") != lease_id("b")
    assert 0 < lease_id("a") < 1 << 63


def test_a_store_that_has_lost_its_lease_loses_no_later_write(make: Make, v3: EtcdV3) -> None:
    handler = make(1, 1)
    store = handler.next_rendezvous().store
    store.set("before", "v")
    v3.perform(model.Revoke(handler._rdzv_impl._store_lease.name), soon())
    store.set("after", "v")
    assert (store.check(["before"]), store.check(["after"])) == (False, True)


def test_no_lease_has_most_keys_of_a_large_store(make: Make, v3: EtcdV3) -> None:
    """With users, etcd 3.5.30 and later check every key of a lease for each put."""
    stores = [info.store for info in meet(*(make(3, 3) for _ in range(3)))]
    for number in range(0, 360, 20):
        keys = [f"{number + offset}" for offset in range(20)]
        stores[number // 120].multi_set(keys, keys)
    stores[0].multi_set([f"many/{number}" for number in range(1600)], ["v"] * 1600)
    leases = Counter(node.lease for node in v3.view(stores[0].prefix, soon(), anew=True))
    assert leases.total() > 1960
    assert None not in leases
    assert max(leases.values()) < 300


def store_at(port: int, prefix: str) -> EtcdStore:
    return EtcdStore(Etcd3Http(Access((("127.0.0.1", port),))), prefix)


@pytest.mark.ci
@pytest.mark.parametrize(("count", "size", "requests"), [(127, 10, 1), (300, 10, 3), (6, 500_000, 3)])
def test_many_keys_are_written_and_deleted_with_few_requests(
    proxy: FaultProxy, prefix: str, count: int, size: int, requests: int
) -> None:
    store = store_at(int(proxy.endpoint.rpartition(":")[2]), prefix)
    values = {f"key/{number}": b"%*d" % (size, number) for number in range(count)}
    store.multi_set(values, values.values())
    assert len(proxy.seen()) == requests
    assert store.multi_get(values) == list(values.values())
    before = len(proxy.seen())
    store.discard_many(values)
    assert len(proxy.seen()) - before <= requests
    assert store.num_keys() == 0


def test_of_two_values_for_one_key_the_later_one_stays(server: EtcdServer, prefix: str) -> None:
    store = store_at(server.get_port(), prefix)
    store.multi_set([*"abcde", b"a"], list("123456"))
    assert store.multi_get(["a", "e"]) == [b"6", b"5"]


def test_an_etcd_with_lower_limits_gets_smaller_batches() -> None:
    with EtcdServer(extra_args=["--max-txn-ops=8", "--max-request-bytes=10000"]) as server:
        store, keys = store_at(server.get_port(), "/store"), [f"key/{number}" for number in range(20)]
        for value in (b"small", b"x" * 6000):
            store.multi_set(keys, [value] * len(keys))
            assert store.multi_get(keys) == [value] * len(keys)
        with pytest.raises(DistNetworkError, match="--max-request-bytes"):
            store.multi_set(keys, [b"x" * 20_000] * len(keys))


def test_a_transaction_that_reads_shows_what_the_watch_has_not_delivered_yet(v3: EtcdV3, prefix: str) -> None:
    def put(name: str, value: str) -> model.Put:
        return model.Put(f"{prefix}/{name}", value, None)

    v3.perform(model.Txn((), (put("kept", "1"), put("changed", "1"), put("gone", "1")), read=f"{prefix}/"), soon())
    v3.perform(model.Txn((), (put("changed", "2"), put("new", "2"), model.Delete(f"{prefix}/gone"))), soon())
    reply = v3.perform(model.Txn((), (put("own", "3"),), read=f"{prefix}/"), soon())
    assert [node.value for node in reply.view] == ["2", "1", "2", "3"]
    assert reply == EtcdV3(v3.http).perform(model.Await(f"{prefix}/"), soon())


def test_a_transaction_needs_no_leases_in_the_list_of_keys(
    v3: EtcdV3, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd 3.7 leaves them out of a read with ``keys_only``."""
    call, lease = v3.http.call, model.Grant(f"{prefix}/lease", 600)

    def call_as_etcd_3_7(path: str, fields: Any, deadline: float) -> Any:
        answer = call(path, fields, deadline)
        for operation, part in zip(fields.get("success", ()), answer.parts, strict=True):
            if operation.get("request_range", {}).get("keys_only"):
                part.found = tuple(found._replace(lease=0) for found in part.found)
        return answer

    v3.perform(lease, soon())
    monkeypatch.setattr(v3.http, "call", call_as_etcd_3_7)
    first = v3.perform(model.Txn((), (model.Put(f"{prefix}/key", "1", f"{prefix}/lease"),), read=f"{prefix}/"), soon())
    assert first.view[0].lease is not None
    assert v3.perform(model.Txn((), (), read=f"{prefix}/"), soon()).view == first.view


def test_a_transaction_takes_no_value_from_a_cache_that_is_ahead_of_etcd(v3: EtcdV3, prefix: str) -> None:
    """That is so after etcd was restored from a backup."""
    read, key = model.Txn((), (), read=f"{prefix}/"), f"{prefix}/key"
    v3.perform(model.Txn((), (model.Put(key, "old", None),), read=read.read), soon())
    v3.perform(model.Txn((), (model.Put(key, "new", None),)), soon())
    v3._mirror.revision += 10**6
    with pytest.raises(EtcdUnavailable, match="set back"):
        v3.perform(read, soon())
    assert [node.value for node in v3.perform(read, soon()).view] == ["new"]
