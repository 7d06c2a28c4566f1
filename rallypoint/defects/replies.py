"""Scenarios with lost or late replies: etcd has carried out a request, and its sender does not know that."""

from __future__ import annotations

from urllib.parse import urlencode

from rallypoint.defects.backends import backend_of
from rallypoint.defects.record import Observation, of_etcd_v2, of_legacy, of_store
from rallypoint.defects.stage import ACTIVE, Attempt, Stage, wait_until, writes
from rallypoint.defects.stores import store_of
from rallypoint.model.etcd.participant import READY
from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, Predicate, ProxyFault

SETTLING = 2.0  # The seconds within which a request is repeated after its reply was lost.
_confirms = writes("active_version", '"keep_alives": ["')


def _was_reply_dropped(stage: Stage) -> bool:
    return any(one.fault is not None and one.status is not None for one in stage.proxy.seen())


@of_legacy("L-J", "after a lost reply, one node joins twice", "a join takes effect once", 4)
def lost_join(stage: Stage) -> Observation:
    """The first node of a run for two joins, and does not get the reply."""
    handler = stage.handler(2, 2, endpoint=stage.proxy.endpoint)
    stage.proxy.order(ProxyFault.DROP_REPLY, writes("active_version", '"participants": [0]'))
    Attempt(handler._rdzv_impl.rendezvous_barrier)
    assert wait_until(lambda: _was_reply_dropped(stage), 10)
    wait_until(lambda: len(stage.document().get("participants", ())) > 1, SETTLING)
    document = stage.document()
    ranks = document.get("participants", [])
    return Observation(ranks == [0], f"one node, {document.get('status')}, participants {ranks}")


def _is_ready(exchange: Exchange) -> bool:
    """Our nodes confirm by their keep-alive key, and the first node enters them all in the document."""
    return exchange.method == "PUT" and exchange.form.get("value") == READY


@of_legacy(
    "L-K",
    "after a lost reply, a round completes without a member's confirmation",
    "a round completes when each participant has confirmed it",
    4,
)
def lost_confirmation(stage: Stage) -> Observation:
    """One node's confirmation takes effect but gets no reply. The other's is delayed by 1.5 s."""
    stage.proxy.order(ProxyFault.DROP_REPLY, _confirms)
    with FaultProxy(("127.0.0.1", stage.server.get_port())) as slow:
        slow.order(ProxyFault.DELAY_REQUEST, lambda one: _confirms(one) or _is_ready(one), seconds=1.5)
        handlers = [stage.handler(2, 2, endpoint=one) for one in (stage.proxy.endpoint, slow.endpoint)]
        attempts = [Attempt(handlers[0]._rdzv_impl.rendezvous_barrier)]
        assert wait_until(lambda: stage.document().get("participants") == [0], 10)
        attempts.append(Attempt(handlers[1]._rdzv_impl.rendezvous_barrier))
        assert wait_until(lambda: _was_reply_dropped(stage), 10)
        wait_until(lambda: stage.document().get("status") == "final", 10)
        document = stage.document()
        confirmed, members = document.get("keep_alives", []), document.get("participants", [])
        both = all(attempt.returned(6) for attempt in attempts)
        seen = f"final with {len(set(confirmed))} of {len(members)} confirmed; the others: {attempts[1].told()}"
        if len(set(confirmed)) == len(members) and both:
            seen = f"final when {len(set(confirmed))} of {len(members)} had confirmed, both returned"
        return Observation(len(set(confirmed)) == len(members) and both, seen)


@of_legacy(
    "L-L",
    "a node fails if the reply from the round counter is lost",
    "no node fails because of a race or a lost reply",
    2,
)
def lost_counter(stage: Stage) -> Observation:
    """The reply to the write that increments the round counter is lost."""
    handler = stage.handler(1, 1, endpoint=stage.proxy.endpoint)
    stage.proxy.order(ProxyFault.DROP_REPLY, writes("version_counter"))
    attempt = Attempt(handler._rdzv_impl.rendezvous_barrier)
    return Observation(attempt.returned(10) and _was_reply_dropped(stage), attempt.told())


def _waiters_after(stage: Stage, fault: ProxyFault, matches: Predicate, times: int) -> int:
    """Inject faults into a waiting node's requests, and return how many waiting nodes a member then counts."""
    member, waiter = stage.member(1, 2), stage.handler(1, 2, endpoint=stage.proxy.endpoint)
    stage.proxy.order(fault, matches, times=times)
    Attempt(waiter._rdzv_impl.rendezvous_barrier)
    assert wait_until(lambda: sum(one.fault is not None for one in stage.proxy.seen()) == times, 15)
    wait_until(lambda: bool(member.num_nodes_waiting() > 1), SETTLING)
    return int(member.num_nodes_waiting())


@of_legacy("L-M", "after a lost reply, a waiting node is counted twice", "a waiting node is counted once", 4)
def lost_announcement(stage: Stage) -> Observation:
    """A waiting node announces itself, and does not get the reply."""
    count = _waiters_after(stage, ProxyFault.DROP_REPLY, writes("active_version", '"num_workers_waiting": 1'), 1)
    assert _was_reply_dropped(stage)
    return Observation(count == 1, f"one waiter, num_nodes_waiting = {count}")


@of_legacy("L-C", "a waiting node whose connection is cut is counted again", "a waiting node is counted once", 5)
def cut_waiter(stage: Stage) -> Observation:
    """The watch of a waiting node is cut more often than its HTTP client retries by itself."""
    count = _waiters_after(stage, ProxyFault.DROP_REQUEST, lambda one: one.form.get("wait") == "true", 8)
    return Observation(count == 1, f"one waiter, 8 cut connections, num_nodes_waiting = {count}")


@of_legacy(
    "L-O",
    "a node that takes longer than 5 s to open a round fails",
    "no node fails because of a race or a lost reply",
    6,
)
def late_counter(stage: Stage) -> Observation:
    """The write that increments the round counter is delayed, and another node opens the round meanwhile."""
    slow = stage.handler(2, 2, endpoint=stage.proxy.endpoint, setup_ttl=1)
    quick = stage.handler(2, 2, setup_ttl=1)
    stage.proxy.order(ProxyFault.DELAY_REQUEST, writes("version_counter"), seconds=3.5)
    attempt = Attempt(slow._rdzv_impl.rendezvous_barrier)
    stage.proxy.await_seen(lambda one: one.fault is not None)
    other = Attempt(quick._rdzv_impl.rendezvous_barrier)
    return Observation(attempt.returned(12) and other.returned(5), f"the slow one: {attempt.told()}")


def _opens_round(exchange: Exchange) -> bool:
    """Does this write replace the placeholder with the document of a new round?"""
    return "setup" in exchange.form.get("prevValue", "") and "setup" not in exchange.form.get("value", "setup")


@of_legacy(
    "L-AC",
    "if the write that opens a round arrives late, that round forms a second time",
    "each round gets a higher number than all earlier ones",
    2,
)
def late_opening(stage: Stage) -> Observation:
    """The write that opens a round hangs, and is repeated. It arrives just before the node opens its next round."""
    rendezvous = stage.handler(1, 1, endpoint=stage.proxy.endpoint, setup_ttl=3, keep_alive_ttl=2)._rdzv_impl
    stage.proxy.order(ProxyFault.DROP_REQUEST, _opens_round)
    first = rendezvous.rendezvous_barrier()
    late = stage.proxy.await_seen(lambda one: one.fault is ProxyFault.DROP_REQUEST)
    gate = stage.proxy.order(ProxyFault.DELAY_REQUEST, _opens_round)
    again = Attempt(rendezvous.rendezvous_barrier)
    stage.proxy.await_seen(lambda one: one.fault is ProxyFault.DELAY_REQUEST, timeout=20)
    stage.raw("PUT", ACTIVE, urlencode(late.form))
    gate.set()
    is_new = again.returned(10) and int(again.value[0]) > int(first[0])
    return Observation(is_new, f"the first round: {first}; the next one: {again.told()}")


@of_store("S-B", "a lost reply makes add() count twice", "an addition takes effect once", 1, reports=("R28",))
def lost_addition(stage: Stage) -> Observation:
    """The replies to two additions are lost, the first of which creates the key."""
    store = store_of(stage, seconds=300, endpoint=stage.proxy.endpoint)
    stage.proxy.order(ProxyFault.DROP_REPLY, times=1)
    first = store.add("n", 1)
    stage.proxy.order(ProxyFault.DROP_REPLY, times=1)
    second = store.add("n", 1)
    return Observation((first, second) == (1, 2), f"add(1) twice from nothing: {first}, {second}")


@of_etcd_v2(
    "B-A",
    "after a lost reply, set_state reports its own write as failed",
    "a write that took effect is reported as a success",
    1,
)
def lost_state(stage: Stage) -> Observation:
    """The reply to a write of the state is lost."""
    backend = backend_of(stage, endpoint=stage.proxy.endpoint)
    _, token, _ = backend.set_state(b"one")
    stage.proxy.order(ProxyFault.DROP_REPLY)
    state, _, was_set = backend.set_state(b"two", token)
    return Observation((state, was_set) == (b"two", True), f"etcd holds {state!r}, set_state says set = {was_set}")


@of_store(
    "S-G",
    "a key that is set between a read and a watch is missed",
    "no wake-up is lost, in any order of set and wait",
    3,
    reports=("R15", "R82"),
)
def late_key(stage: Stage) -> Observation:
    """The first key of a store is set between a reader's read and its watch."""
    reader, writer = store_of(stage, seconds=6, endpoint=stage.proxy.endpoint), store_of(stage)
    seen = len(stage.proxy.seen())
    stage.proxy.order(ProxyFault.DELAY_REPLY, lambda one: one.method == "GET" and bool(one.key), seconds=0.7)
    attempt = Attempt(lambda: reader.get("k"))
    stage.proxy.await_seen(lambda one: one.number >= seen and one.fault is not None and one.status is not None)
    writer.set("k", "v")
    return Observation(attempt.returned(10), f"get of a key that is there: {attempt.told()}")
