"""A rendezvous copes with keys that vanish, nodes that die or are interrupted, and nodes with other options."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest
from timing import Clock
from torch.distributed.elastic.rendezvous import RendezvousStateError

from rallypoint.defects.stage import Attempt
from rallypoint.impl.etcd.rendezvous import EtcdRendezvous
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp, Refusal
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.worker import Worker
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_any

Make = Callable[..., EtcdRendezvousHandler]


def delete(http: EtcdHttp, prefix: str) -> None:
    http.call("DELETE", joined_key(prefix, "run_job"), {"recursive": "true"}, time.monotonic() + 5)


def expire_document(http: EtcdHttp, prefix: str) -> None:
    http.call("DELETE", joined_key(prefix, "run_job/rdzv/active_version"), {}, time.monotonic() + 5)


def put(http: EtcdHttp, prefix: str, name: str, value: str) -> None:
    http.call("PUT", joined_key(prefix, f"run_job/rdzv/{name}"), {"value": value}, time.monotonic() + 5)


def test_members_need_nothing_of_etcd_once_the_version_is_final(
    make: Make, http: EtcdHttp, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = make(timeout=3600)  # A wait for the timeout would hang.
    monkeypatch.setattr(handler._rdzv_impl, "record_members", lambda _: delete(http, prefix))
    assert handler.next_rendezvous().rank == 0
    assert handler.num_nodes_waiting() > 0


@pytest.mark.ci
def test_a_job_that_was_killed_can_start_again_with_other_bounds(make: Make) -> None:
    killed = make(1, 1, keep_alive_ttl=2)
    first = killed.next_rendezvous()
    killed._rdzv_impl._driver.release()  # as after a SIGKILL: its lease ends with its TTL
    again = Attempt(make(1, 2).next_rendezvous)
    assert again.returned(20), again.told()
    assert (again.value.rank, again.value.world_size) == (first.rank, 1)


@pytest.mark.ci
def test_other_bounds_beside_living_members_are_an_error_after_one_ttl(make: Make) -> None:
    make(1, 1).next_rendezvous()
    with pytest.raises(RendezvousStateError, match="is for --nnodes=1:1, and this node has --nnodes=1:2"):
        make(1, 2, keep_alive_ttl=2).next_rendezvous()


def test_an_empty_version_with_other_bounds_is_named_in_the_time_out(
    make: Make, http: EtcdHttp, prefix: str, clock: Clock
) -> None:
    put(http, prefix, "active_version", docs.render(docs.publish(7, (1, 1))))
    handler = make(1, 2, timeout=60)
    clock.time_out(handler, "is for --nnodes=1:1")
    waiting = Attempt(handler.next_rendezvous)
    assert waiting.ended(20)
    assert "is for --nnodes=1:1, and this node has --nnodes=1:2" in str(waiting.error)


def test_an_interrupted_node_does_not_hold_up_the_next_round(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    alone = make(2, 2)
    note = EtcdRendezvous._on_step

    def interrupt(self: EtcdRendezvous, worker: Worker) -> None:
        note(self, worker)
        if worker.pc == "peers":
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(EtcdRendezvous, "_on_step", interrupt)
        with pytest.raises(KeyboardInterrupt):
            alone.next_rendezvous()
    others = [Attempt(make(2, 2).next_rendezvous) for _ in range(2)]
    assert all(other.returned(20) for other in others), [other.told() for other in others]


@pytest.mark.parametrize("own", ["alive_", "waiter_"], ids=["place", "queue"])
def test_an_interrupted_node_gives_up_the_lease_that_it_was_getting(
    make: Make, http: EtcdHttp, prefix: str, own: str
) -> None:
    """etcd has created the key, but the node does not know that yet."""
    late = make(1, 1)
    if own == "waiter_":
        make(1, 1).next_rendezvous()
    made: list[str] = []

    def interrupt(request: etcd.Request, reply: etcd.Reply, index: int) -> None:
        if isinstance(request, etcd.Create | etcd.Put) and own in request.key:
            made.append(request.key)
            raise KeyboardInterrupt

    late._rdzv_impl._driver.client._observer = interrupt
    with pytest.raises(KeyboardInterrupt):
        late.next_rendezvous()
    assert isinstance(http.call("GET", made[0], {}, time.monotonic() + 5), Refusal)


def test_a_late_write_opens_no_round_with_an_old_number(
    make: Make, http: EtcdHttp, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write that opens a round hangs, and is repeated. It arrives when its sender has reserved the next round."""
    handler = make(1, 1)
    client = handler._rdzv_impl._driver.client
    perform, hanging, opened = client.perform, [], []

    def deliver(request: etcd.Request, deadline: float) -> etcd.Reply | None:
        reply = perform(request, deadline)
        if isinstance(reply, etcd.Done) and "setup" in getattr(request, "prev", "") and request.prev != request.value:
            opened.append(docs.parse(request.value).version)
        return reply

    def send(request: etcd.Request, deadline: float) -> etcd.Reply | None:
        written = getattr(request, "value", "")
        if "frozen" in written and not hanging:
            hanging.append(request)
            raise EtcdUnavailable("no reply", maybe_applied=True)
        if "final" in written and len(opened) == 1:
            expire_document(http, prefix)
        reply = deliver(request, deadline)
        if "setup" in written and opened:
            deliver(hanging[0], deadline)
        return reply

    monkeypatch.setattr(client, "perform", send)
    assert handler.next_rendezvous().rank == 0
    first, second = opened
    assert first < second


def test_another_thread_does_not_load_extra_data_that_was_overwritten(make: Make) -> None:
    rendezvous = make(1, 1)._rdzv_impl
    for value in ("old", "new"):
        rendezvous.store_extra_data(1, "key", value)
    loading = Attempt(lambda: rendezvous.load_extra_data(1, "key"))
    assert loading.returned(20), loading.told()
    assert loading.value == "new"


def test_the_node_that_closed_a_run_does_not_restart_when_the_marker_expires(
    make: Make, http: EtcdHttp, prefix: str
) -> None:
    handler = make(1, 1)
    handler.next_rendezvous()
    handler.set_closed()
    expire_document(http, prefix)
    assert not handler.is_closed()
    assert handler.num_nodes_waiting() == 0


def test_a_member_that_has_seen_the_run_closed_does_not_restart_when_the_marker_expires(
    make: Make, http: EtcdHttp, prefix: str
) -> None:
    member = make(1, 1)
    member.next_rendezvous()
    make(1, 1).set_closed()
    assert member.is_closed()
    expire_document(http, prefix)
    assert not member.is_closed()
    assert member.num_nodes_waiting() == 0


@pytest.mark.ci
def test_a_round_forms_although_an_attempt_takes_longer_than_the_ttls_of_the_document(
    make: Make, proxy: FaultProxy
) -> None:
    proxy.order(ProxyFault.DELAY_REPLY, is_any, times=1_000_000, seconds=0.3)
    short = {"setup_ttl": 1, "joinable_ttl": 1, "frozen_ttl": 1, "keep_alive_ttl": 5}
    handlers = [make(3, 3, endpoint=proxy.endpoint, timeout=120, **short) for _ in range(3)]
    attempts = [Attempt(handler._rdzv_impl.rendezvous_barrier) for handler in handlers]
    assert all(attempt.returned(120) for attempt in attempts), attempts[0].told()
    assert sorted(attempt.value[1:] for attempt in attempts) == [(0, 3), (1, 3), (2, 3)]


def test_each_round_has_a_higher_number(make: Make) -> None:
    """That includes the third round, whose counter is above the index at which it was created."""
    handler = make(1, 1)
    numbers = [int(handler._rdzv_impl.rendezvous_barrier()[0]) for _ in range(4)]
    assert numbers == sorted(set(numbers))


def test_a_member_is_stale_if_its_round_number_is_reused() -> None:
    rules = Rules(1, 1)
    theirs = docs.confirm(docs.join(docs.publish(5, (1, 1)), "theirs", 1), "k", once=True)
    keys, text = ("k",), docs.render(theirs)
    assert (
        machine.membership_status(
            rules, Worker("theirs", machine.MEMBER, version=5, rank=0, world=1), text, keys
        ).waiting
        == 0
    )
    mine = machine.membership_status(rules, Worker("mine", machine.MEMBER, version=5, rank=0, world=1), text, keys)
    assert mine.stale
    assert "version 5" in mine.reason


@pytest.mark.parametrize("bound", [1.0, "1", True, None])
def test_bounds_are_whole_numbers(etcd_server: EtcdServer, prefix: str, bound: Any) -> None:
    with pytest.raises(ValueError, match=r"min_workers=.*must be a whole number"):
        EtcdRendezvous(etcd_server.get_client(), prefix, "job", bound, 2, 5, 1)


@pytest.mark.parametrize("counter", ["007", "9" * 18, "many"])
def test_a_counter_that_nobody_wrote_is_a_state_error(make: Make, http: EtcdHttp, prefix: str, counter: str) -> None:
    put(http, prefix, "version_counter", counter)
    with pytest.raises(RendezvousStateError, match="version counter"):
        make().next_rendezvous()


def test_a_key_in_place_of_a_directory_is_a_state_error(make: Make, http: EtcdHttp, prefix: str) -> None:
    handler = make()
    http.call("PUT", joined_key(prefix, "run_job/rdzv"), {"value": "x"}, time.monotonic() + 5)
    with pytest.raises(RendezvousStateError, match="in the place of a directory"):
        handler.next_rendezvous()
    assert make().shutdown() is False, "who has not tried to meet closes the run"
