"""Scenarios about TTLs: which node renews a key, which notices that it has expired, and how long that takes."""

from __future__ import annotations

import contextlib
import time
from typing import Any

from rallypoint.defects.record import Observation, of_legacy
from rallypoint.defects.stage import ACTIVE, RUN, Attempt, Stage, wait_until


@of_legacy(
    "L-A",
    "the run's directory expires under a running job: a second group forms, with its own rank 0",
    "if two rounds have members, those of the older one are told",
    7,
    reports=("R14", "R18"),
)
def run_directory(stage: Stage) -> Observation:
    """A member runs for longer than the TTL of the run's directory (7200 s, here 2 s). Then a new node arrives."""
    member = stage.handler(1, 2, run_ttl=2, last_call_timeout=0)  # A last call would use up that TTL.
    first = member._rdzv_impl.rendezvous_barrier()
    time.sleep(4.5)  # etcd checks TTLs every 0.5 s, and PyTorch's thread tries four renewals in this time.
    newcomer = stage.meeting(1, 2, run_ttl=60)
    told = wait_until(lambda: bool(member.num_nodes_waiting() > 0), 3)
    newcomer.ended(1)
    if newcomer.value is not None:
        return Observation(False, f"member holds {first}, newcomer is handed {newcomer.value}, member told: {told}")
    return Observation(told, f"the newcomer waits behind {first}, member told: {told}")


@of_legacy(
    "L-A-MIXED",
    "as L-A, with a directory that PyTorch's handler has created",
    "members are told, and the next round gets a higher number",
    10,
)
def foreign_run_directory(stage: Stage) -> Observation:
    """As in L-A, but a node of PyTorch has created the directory, so it expires on both sides."""
    stage.raw("PUT", RUN, "dir=true&ttl=6&prevExist=false")  # This is long enough to join on a busy machine.
    member = stage.handler(1, 2, run_ttl=60)
    first = member._rdzv_impl.rendezvous_barrier()
    assert wait_until(lambda: not stage.node(ACTIVE), 12)
    told = member.num_nodes_waiting() > 0
    again = Attempt(member._rdzv_impl.rendezvous_barrier)
    numbered_above = again.returned(8) and int(again.value[0]) > int(first[0])
    return Observation(told and numbered_above, f"member told: {told}; rejoining: {again.told()}")


@of_legacy(
    "L-B",
    "a killed waiting node is counted forever, so the members restart again and again",
    "the entries of a dead node expire",
    5,
)
def dead_waiter(stage: Stage) -> Observation:
    """A waiting node is killed."""
    waiter = stage.participant()
    member = stage.member(1, 2, keep_alive_ttl=2)
    waiter.order("rendezvous_barrier", stage.direct, 1, 2, keep_alive_ttl=2)
    assert wait_until(lambda: bool(member.num_nodes_waiting() == 1), 10)
    waiter.kill()
    started = time.monotonic()
    forgotten = wait_until(lambda: bool(member.num_nodes_waiting() == 0), 8)
    seconds, count = time.monotonic() - started, member.num_nodes_waiting()
    return Observation(forgotten, f"{seconds:.1f} s after it was killed num_nodes_waiting = {count} (TTL 2 s)")


@of_legacy(
    "R63",
    "a full round restarts for a node that cannot join it",
    "nodes beyond the maximum wait, and disturb nobody",
    3,
    reports=("R63",),
)
def spare(stage: Stage) -> Observation:
    """A node waits behind a full round. The healthy member must not be told to rejoin."""
    member = stage.member(1, 1)
    waiting = stage.meeting(1, 1)
    assert wait_until(lambda: stage.document().get("num_workers_waiting") == 1, 10)
    assert not waiting.returned(0)
    count = member.num_nodes_waiting()
    return Observation(count == 0, f"all places are taken, one node waits: num_nodes_waiting = {count}")


@of_legacy(
    "L-E",
    "a closed run id can never be used again",
    "an id can be used again after a documented time",
    2,
    reports=("R04", "R06"),
)
def closed_mark(stage: Stage) -> Observation:
    """A run is closed. Its document must expire, so that the id can be used again."""
    handler = stage.member(1, 1)
    handler.set_closed()
    ttl = stage.node(ACTIVE).get("ttl")
    return Observation(ttl is not None, f"the closed mark has {'no TTL' if ttl is None else f'a TTL of {ttl} s'}")


@of_legacy(
    "R112",
    "a node that times out closes the run for all nodes",
    "only a decision about the job closes its run",
    5,
    reports=("R112",),
)
def given_up(stage: Stage) -> Observation:
    """A node times out alone, and shuts down as torch's launcher does. Then two other nodes arrive."""
    alone = stage.handler(2, 2, timeout=2)
    with contextlib.suppress(Exception):
        try:
            alone.next_rendezvous()
        finally:
            alone.shutdown()
    attempts = [stage.meeting(2, 2) for _ in range(2)]
    met = all(attempt.returned(20) for attempt in attempts)
    return Observation(met, f"of the two that came later, one had {attempts[0].told()}")


@of_legacy(
    "L-N",
    "a node that died before the minimum was reached keeps its place",
    "the entries of a dead node expire",
    7,
    reports=("R69",),
)
def dead_participant(stage: Stage) -> Observation:
    """A node that has joined is killed before the minimum is reached. Later, two other nodes arrive."""
    ttls: dict[str, Any] = {"keep_alive_ttl": 2, "frozen_ttl": 5}
    early = stage.participant()
    early.order("rendezvous_barrier", stage.direct, 2, 2, **ttls)
    assert wait_until(lambda: stage.document().get("participants") == [0], 10)
    early.kill()
    time.sleep(3.5)
    first = stage.meeting(2, 2, **ttls)
    time.sleep(1)
    ghost = stage.document().get("participants") == [0, 1]
    second = stage.meeting(2, 2, **ttls)
    met = first.returned(15) and second.returned(5)
    seen = f"{'one live worker froze the version with the dead one; ' if ghost else ''}two joined {second.told()}"
    return Observation(met and not ghost and second.seconds < 3, seen)


@of_legacy(
    "L-P",
    "nodes that want to rejoin must wait for a TTL",
    "nobody waits for a TTL if no node is lost",
    3,
    reports=("R03",),
)
def voluntary_restart(stage: Stage) -> Observation:
    """All four members of a round rejoin voluntarily, on an idle etcd."""
    handlers = [stage.handler(4, 4) for _ in range(4)]
    took = []
    for _ in range(2):
        started = time.monotonic()
        attempts = [Attempt(handler._rdzv_impl.rendezvous_barrier) for handler in handlers]
        assert all(attempt.returned(20) for attempt in attempts)
        took.append(time.monotonic() - started)
    return Observation(took[1] < 4, f"4 nodes joined in {took[0]:.2f} s, and again in {took[1]:.2f} s")


@of_legacy(
    "L-V",
    "an outage ends the renewal of the keep-alive permanently",
    "renewal survives every outage that is shorter than the TTL",
    15,
    reports=("R01", "R08"),
)
def outage(stage: Stage) -> Observation:
    """etcd is killed just after a renewal, and is back before the keep-alive (TTL 5 s) expires."""
    # A handler leaves the run when it is garbage-collected, so this reference must stay.
    _member = stage.member(1, 1, endpoint=stage.proxy.endpoint, keep_alive_ttl=5)
    key = stage.document()["keep_alives"][0]
    before = len(stage.proxy.seen())
    stage.proxy.await_seen(
        lambda one: (
            one.number >= before
            and one.form.get("refresh") == "true"
            and one.status == 200
            and one.key.endswith(key.rsplit("/", 1)[1])
        )
    )
    stage.restart(2.8)
    assert stage.node(key)
    lost = wait_until(lambda: not stage.node(key), 7)
    again = f"the keep-alive {'is gone 5 s later' if lost else 'is still renewed 7 s later'}"
    return Observation(not lost, f"outage of 3 s survived by the key; {again}")


@of_legacy(
    "L-W",
    "a member of a superseded round is never told",
    "a member of an old round learns of the new one",
    5,
    reports=("R01",),
)
def superseded(stage: Stage) -> Observation:
    """A member is paused for longer than its TTL, and a new node forms the next round without it."""
    member = stage.participant()
    member.order("rendezvous_barrier", stage.direct, 1, 2, keep_alive_ttl=2)
    first = member.answer(10)
    member.pause()
    newcomer = stage.meeting(1, 2, keep_alive_ttl=2)
    assert newcomer.returned(10)
    member.resume()
    member.order("num_nodes_waiting")
    count = member.answer(15)
    seen = f"member of version {first[0]}, version {newcomer.value[0]} runs: its num_nodes_waiting = {count}"
    return Observation(isinstance(count, int) and count > 0, seen)


@of_legacy(
    "L-S",
    "rank 0 lost before it has published its address: the others wait 300 s, then die",
    "if rank 0 is lost that early, the nodes rejoin",
    6,
    reports=("R62",),
)
def lost_before_bootstrap(stage: Stage) -> Observation:
    """Rank 0 is killed after the round is complete, and before it has published its address."""
    zero = stage.participant()
    zero.order("rendezvous_barrier", stage.direct, 2, 2, keep_alive_ttl=2)
    assert wait_until(lambda: stage.document().get("participants") == [0], 10)
    survivor = Attempt(stage.handler(2, 2, keep_alive_ttl=2).next_rendezvous)
    assert zero.answer(10)[1] == 0
    zero.kill()
    newcomer = Attempt(stage.handler(2, 2, keep_alive_ttl=2).next_rendezvous)
    met = survivor.returned(8) and newcomer.returned(3)
    if met:
        info = survivor.value
        return Observation(True, f"rejoined: rank {info.rank} of {info.world_size} after {survivor.seconds:.1f} s")
    return Observation(False, f"the survivor waits for MASTER_ADDR: {survivor.told()}")


@of_legacy("L-X", "if a watch times out in the last call, a lone node joins twice", "a join takes effect once", 3)
def last_call(stage: Stage) -> Observation:
    """A node is alone during the last call, on an etcd that advertises the same address that the node was given."""
    attempt = stage.meeting(1, 2, endpoint=stage.proxy.endpoint)
    attempt.ended(14)
    ranks = stage.document().get("participants", [])
    seen = f"one node, participants {ranks}: {attempt.told()}"
    return Observation(attempt.returned(0) and attempt.value[1:] == (0, 1) and ranks == [0], seen)


@of_legacy(
    "L-I",
    "after a node has joined twice, a late node destroys a healthy round",
    "if two rounds have members, those of the older one are told",
    6,
)
def late_worker(stage: Stage) -> Observation:
    """With a prefix that has no leading slash, a late node checks whether the members are alive."""
    member = stage.handler(1, 2, etcd_prefix="jobs")
    first = member._rdzv_impl.rendezvous_barrier()
    late = stage.meeting(1, 2, etcd_prefix="jobs")
    late.ended(4)
    if late.value is not None:
        return Observation(False, f"version {first[0]} is healthy, yet version {late.value[0]} formed beside it")
    count = member.num_nodes_waiting()
    return Observation(count == 1, f"the late node waits, num_nodes_waiting = {count}")


@of_legacy(
    "R03",
    "a member that rejoins is counted as one more waiting node",
    "only nodes that are not members count as waiting",
    3,
    reports=("R03",),
)
def returning_member(stage: Stage) -> Observation:
    """One of two members rejoins in order to admit a waiting node."""
    handlers = [stage.handler(2, 3, last_call_timeout=0) for _ in range(2)]
    attempts = [Attempt(handler._rdzv_impl.rendezvous_barrier) for handler in handlers]
    assert all(attempt.returned(10) for attempt in attempts)
    stage.meeting(2, 3, last_call_timeout=0)
    assert wait_until(lambda: bool(handlers[1].num_nodes_waiting() == 1), 10)
    Attempt(handlers[0]._rdzv_impl.rendezvous_barrier)
    more = wait_until(lambda: bool(handlers[1].num_nodes_waiting() > 1), 1.5)
    count = handlers[1].num_nodes_waiting()
    return Observation(not more, f"one node waits, one member rejoins: num_nodes_waiting = {count}")


@of_legacy(
    "R13",
    "the loss of a member is not told to the others",
    "the loss of a member is signalled within its lease",
    4,
    reports=("R13", "R37"),
)
def lost_member(stage: Stage) -> Observation:
    """One of two members is killed, and no other node arrives."""
    lost = stage.participant()
    lost.order("rendezvous_barrier", stage.direct, 2, 2, keep_alive_ttl=2)
    survivor = stage.handler(2, 2, keep_alive_ttl=2)
    attempt = Attempt(survivor._rdzv_impl.rendezvous_barrier)
    assert attempt.returned(10)
    lost.answer(5)
    lost.kill()
    started = time.monotonic()
    told = wait_until(lambda: bool(survivor.num_nodes_waiting() > 0), 7)
    seconds = time.monotonic() - started
    return Observation(told, f"{seconds:.1f} s after the loss (TTL 2 s) the survivor is {'' if told else 'not '}told")
