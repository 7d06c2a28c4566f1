"""What a node concludes from the heartbeats in the shared state: who is lost, and when its own heartbeat is due.

Clocks of different machines need not agree. So a node, the ``Observer``, notes by its own clock when each heartbeat has
changed, and counts a node as lost once its heartbeat has stood still for the heartbeat timeout. Only silence that the
observer has watched counts, because an outage keeps the others from writing, too.

This module has no clock. Times are arguments, in monotonic seconds. ``slack`` is how long one operation of the store
may take, going by its latest replies. On a TCPStore, most nodes leave all this to the leader (``leader.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import NamedTuple, Protocol

from rallypoint.model.dynamic.document import Document, is_pytorch_node

SCALING_NODES = 24  # Up to this many nodes, the times of heartbeats are as given.
OPERATIONS_PER_TTL = 4


class Snapshot(Protocol):
    """One value of the shared state."""

    @property
    def document(self) -> Document: ...

    @property
    def names(self) -> frozenset[str]:
        """The nodes that have a heartbeat."""

    @property
    def pytorch_nodes(self) -> frozenset[str]:
        """The nodes that run PyTorch's handler, and so know of no leader."""

    @property
    def heartbeats(self) -> Mapping[str, datetime]:
        """Each node's heartbeat. This costs the parsing of a pickle, so it is asked for only when it is needed."""


class Heartbeat(NamedTuple):
    """The latest heartbeat of one node in the shared state."""

    written: datetime
    seen_at: float
    """When the observer has first read it."""
    has_changed: bool = False
    """Whether the observer has read another one before it, which shows that the node was alive."""
    slow_timeout: float = 0.0
    """The silence that its node is allowed, if the store has been slow since. It stays when the store recovers."""


class Observer(NamedTuple):
    """What one node has seen of the heartbeats."""

    node: str
    ttl: float
    """The heartbeat timeout, in a small run on a fast store."""
    pytorch_ttl: float
    """The same for a node that runs PyTorch's handler."""
    has_leader: bool = False
    beats: Mapping[str, Heartbeat] = {}
    expired: Mapping[str, datetime] = {}
    """The nodes that are known to be dead, each with its last heartbeat."""
    asked_at: float = 0.0
    """When the last read of the shared state began."""
    read_at: float = 0.0
    """When that read was answered."""
    in_contact_since: float = 0.0
    """The end of the last long gap between two reads."""
    write_duration: float = 0.0
    """How long this node's last heartbeat took."""


def was_out_of_contact(gap: float, ttl: float) -> bool:
    """Return whether so long a gap between two requests may hide an outage, in which nobody could send a heartbeat."""
    return gap >= ttl / 2


def slowdown(slack: float, ttl: float) -> float:
    """Return by what factor a node of a run with a leader is more patient, because the store answers slowly.

    A tick of the leader is one operation, and another may come between two ticks. If both did not fit into half a TTL,
    every tick would look like the end of an outage, and no dead node would ever be lost.

    With the slack of ``impl/transport/latency.py``, the heartbeat timeout on a slow store is the time of 24 replies, up
    to 80 s. While the store's host hangs, nobody counts as lost. If every reply takes a second or more, a restart takes
    minutes. With more than three nodes or a single port, it may wait until the store is faster.
    """
    return max(1.0, OPERATIONS_PER_TTL * slack / ttl)


def scale(observer: Observer, slack: float) -> float:
    """Return by what factor heartbeats slow down. They all go into one value, so many nodes need longer.

    On a slow store, every node gets the time for one operation within a heartbeat timeout.
    """
    nodes, least = len(observer.beats), slowdown(slack, observer.ttl) if observer.has_leader else 1.0
    return max(least, nodes / SCALING_NODES, nodes * slack / observer.ttl)


def timeout_of(observer: Observer, node: str, slack: float) -> float:
    """Return after how many seconds of watched silence this node is lost."""
    return (observer.pytorch_ttl if is_pytorch_node(node) else observer.ttl) * scale(observer, slack)


def note_read(
    observer: Observer, state: Snapshot, asked_at: float, now: float, slack: float, *, follows: bool = False
) -> Observer:
    """Take over a shared state that the store has just returned. A node that ``follows`` a leader dates no heartbeat.

    After a long gap between two reads, all other nodes get a new timeout. But on a slow store every gap is long, and
    nobody would ever be lost. So if one slow operation explains the gap, a node's silence also goes on counting. The
    gap may still hide an outage, which must cost no more than one that is too short to be noticed.
    """
    known, gap = observer.beats, now - observer.read_at
    if was_out_of_contact(gap, observer.ttl):
        excess = gap - observer.ttl / 2
        known = {
            name: beat._replace(slow_timeout=max(beat.slow_timeout, timeout_of(observer, name, slack) + excess))
            for name, beat in known.items()
            if gap < slack or name == observer.node  # The others may have gone on watching this node's heartbeat.
        }
        observer = observer._replace(in_contact_since=now)
    beats = {}
    for name, written in () if follows else state.heartbeats.items():
        before = known.get(name)
        beats[name] = before if before and before.written == written else Heartbeat(written, now, before is not None)
    expired = {name: written for name, written in observer.expired.items() if state.heartbeats.get(name) == written}
    return observer._replace(beats=beats, expired=expired, asked_at=asked_at, read_at=now)


def expire(observer: Observer, state: Snapshot, node: str) -> Observer:
    """Count this node as lost, until it is removed or the state has another heartbeat of it."""
    if node not in state.names:
        return observer
    return observer._replace(expired={**observer.expired, node: state.heartbeats[node]})


def is_lost(observer: Observer, node: str, now: float, slack: float) -> bool:
    """Return whether the heartbeat of this other node has stood still for too long."""
    beat, timeout = observer.beats[node], timeout_of(observer, node, slack)
    is_watched = now - observer.in_contact_since > timeout
    return node != observer.node and now - beat.seen_at > (timeout if is_watched else max(timeout, beat.slow_timeout))


def lost_nodes(observer: Observer, now: float, slack: float) -> set[str]:
    """Return the nodes that are lost or have expired."""
    recently = now - min(observer.ttl, observer.pytorch_ttl)  # This test is cheap, and agents ask often.
    old = (name for name, beat in observer.beats.items() if beat.seen_at < recently)
    return {*observer.expired, *(name for name in old if is_lost(observer, name, now, slack))}


def may_name_dead_nodes(observer: Observer, wall_time: datetime, now: float, slack: float) -> bool:
    """Return whether a heartbeat is old by this node's wall clock, and has neither changed nor timed out yet.

    Then its node is dead, or the clocks are apart. So a node whose clock is ahead by more than the heartbeat timeout
    waits for a heartbeat of each other node before it joins, and can miss a short last call.
    """
    return any(
        (wall_time - beat.written).total_seconds() > observer.ttl and not is_lost(observer, name, now, slack)
        for name, beat in observer.beats.items()
        if not beat.has_changed and name != observer.node
    )


def is_heartbeat_due(observer: Observer, now: float, slack: float) -> bool:
    """Return whether this node should write its heartbeat instead of only reading the shared state."""
    own = observer.beats.get(observer.node)
    return own is not None and now - own.seen_at >= observer.ttl / 3 * min(2, scale(observer, slack))


def must_renew_now(observer: Observer, interval: float, now: float) -> bool:
    """Return whether this node's heartbeat cannot wait for the next renewal, which is ``interval`` from now.

    Half a TTL must then be left for a short outage. If one heartbeat of every node does not fit into an interval, the
    node sends fewer. But the others may not find the store slow, and wait one TTL.

    This concerns ``rallypoint-etcd-v2``, where a heartbeat can also lose a race with the other nodes. So an
    interruption of somewhat less than two thirds of the TTL can be enough to lose a node there. After a heartbeat that
    has taken seconds, the node sends the next one later. Until it does, an interruption of a third of the TTL can be
    enough.
    """
    if (own := observer.beats.get(observer.node)) is None:
        return False
    is_overloaded = len(observer.beats) * observer.write_duration > interval
    return now - own.seen_at + (0 if is_overloaded else interval) >= observer.ttl * scale(observer, slack=0) / 2


def note_heartbeat_sent(observer: Observer, began: float, slack: float) -> Observer:
    """Note how long this node's heartbeat has taken. An outage is no sign of a slow store."""
    return observer._replace(write_duration=min(observer.read_at - began, slack))
