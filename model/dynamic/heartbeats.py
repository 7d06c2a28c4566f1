"""Heartbeats on a TCPStore, arranged so that an idle run costs each node the same at any size.

Every node writes its heartbeat into a key of its own, once per *tick*. One node, the *leader*, reads them all, and the
others read only the leader's lease. The leader also copies the heartbeats into the shared state. That is where *legacy*
nodes look for them, which are those of PyTorch.

Safety does not depend on any of this. Two leaders, or none, only change which nodes are lost in whose view, and the
model explores every such choice (``store.views``).

This module has no keys and no clock. Times are arguments, in seconds or in ticks.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rallypoint.model.dynamic.document import Document

TICKS_PER_TTL = 6
TICKS_PER_COPY = 2
LEASE_TICKS = 1.75  # A follower takes over after two reads without a renewal, which may come slightly early.
READ_PAUSE_S_PER_NODE = 0.001
READ_PAUSE_FACTOR = 4
OPERATIONS_PER_TTL = 4
LARGE_STATE_NODES = 17  # A smaller shared state fits into a packet or two.


class LeaderLease(NamedTuple):
    """The value of the key that says which node is the leader."""

    holder: str = ""
    """The leader's name, or an empty text if there is none."""
    renewals: int = 0
    """Changes with every tick of the leader."""
    digest: int = 0
    """A checksum of the shared state as the leader knows it."""
    silent: tuple[str, ...] = ()
    """The nodes that the leader has found lost and has not removed. It removes none while it stays out of a round."""


class Heard(NamedTuple):
    """The latest heartbeat of one node that the leader has read."""

    value: bytes
    """The heartbeat as its node has written it."""
    at: float
    """When it was written, by the leader's monotonic clock."""


def follows_leader(node: str, document: Document, legacy: Collection[str]) -> bool:
    """Return whether this node can leave the heartbeats in the shared state to the leader, and wait to be notified.

    It cannot beside a ``legacy`` node, which notifies nobody of its writes. Nor can it before the shared state lists
    it, because the run may have no leader yet.
    """
    return not legacy and node in document.beating


def should_lead(node: str, document: Document, lease: LeaderLease, unchanged_ticks: float, *, is_current: bool) -> bool:
    """Return whether this node should renew the lease, or try to take it. A compare-and-set picks one of all who try.

    The lease is free if its holder has left, or has not renewed it for ``unchanged_ticks``. A holder that the document
    does not list has left only if the document ``is_current``. Otherwise it may have joined since.
    """
    has_left = is_current and lease.holder not in document.beating
    is_free = not lease.holder or has_left or unchanged_ticks > LEASE_TICKS
    return node in document.beating and (lease.holder == node or is_free)


def is_copy_due(ticks_since_copy: float, *, follows: bool) -> bool:
    """Return whether the leader must copy the heartbeats into the shared state. Legacy nodes need that in each tick."""
    interval = TICKS_PER_COPY if follows else 1
    return ticks_since_copy > interval - 0.5  # A tick may come slightly early.


def has_missed_change(digest: int, before: LeaderLease, lease: LeaderLease) -> bool:
    """Return whether a follower whose shared state has this digest must read it, because the leader's has changed."""
    return lease.digest not in (digest, before.digest)


def is_large(nodes: int) -> bool:
    """Return whether it is worth an effort not to read the same shared state twice."""
    return nodes >= LARGE_STATE_NODES


def may_lag(since_change: float, ttl: float) -> bool:
    """Return whether the lease may still have the digest from before a change. It then tells a follower nothing.

    The leader reads the change after its ``read_pause``, and renews the lease in its next tick.
    """
    return since_change < ttl / 3 + ttl / TICKS_PER_TTL


def may_ask_bell(since_contact: float, ttl: float) -> bool:
    """Return whether a follower may ask the store if anyone has rung, instead of reading the shared state again.

    A legacy node that has just come does not ring, and the leader rings for it within a few ticks. It can remove only
    a node that has been out of contact, so such a node reads.
    """
    return not was_out_of_contact(since_contact, ttl)


def reported_losses(node: str, digest: int, lease: LeaderLease) -> frozenset[str]:
    """Return the nodes that are lost for a follower whose shared state has this digest.

    A report that names the follower itself is out of date, and the other nodes in it may be back, too.
    """
    return frozenset(lease.silent if lease.digest == digest and node not in lease.silent else ())


def read_pause(nodes: int, read_duration: float, ttl: float) -> float:
    """Return how many seconds a node waits after reading the shared state before it reads it again.

    All nodes read the state when it changes, so they do so less often in a large run, and when the store is slow.
    """
    return min(ttl / 3, max(READ_PAUSE_S_PER_NODE * nodes, READ_PAUSE_FACTOR * read_duration))


def date_heartbeat(before: Heard | None, value: bytes, age: float, now: float, earliest: float) -> Heard:
    """Date a heartbeat that the leader has just read. One that has not changed keeps its date.

    ``age`` comes from the wall clocks of two machines, which may differ. So the date is never before ``earliest``.
    """
    if before is not None and before.value == value:
        return before
    return Heard(value, at=max(earliest, now - max(0.0, age)))


def slowdown(operation_duration: float, ttl: float) -> float:
    """Return by what factor a node is more patient with the others, because the store answers slowly.

    A tick of the leader is one operation, and another may come between two ticks. If both did not fit into half a TTL,
    every tick would look like the end of an outage, and no dead node would ever be lost.

    With the slack of ``impl/transport/latency.py``, the heartbeat timeout on a slow store is the time of 24 replies, up
    to 80 s. While the store's host hangs, nobody counts as lost. If every reply takes a second or more, a restart takes
    minutes. With more than three nodes or a single port, it may wait until the store is faster.
    """
    return max(1.0, OPERATIONS_PER_TTL * operation_duration / ttl)


def tick_pause(tick_duration: float, operation_duration: float, ttl: float) -> float:
    """Return how many seconds the leader waits after a tick, so that a slow store leaves time for its other requests.

    Perhaps only its own link is slow, so the next heartbeat must still come well within the usual TTL.
    """
    return max(0.0, min(tick_duration, operation_duration, 2 * ttl / 3 - tick_duration))


def was_out_of_contact(gap: float, ttl: float) -> bool:
    """Return whether so long a gap between two requests may hide an outage, in which nobody could send a heartbeat."""
    return gap >= ttl / 2


def must_renew_now(age: float, interval: float, ttl: float, load: float) -> bool:
    """Return whether a heartbeat in the shared state cannot wait for the next renewal, which is ``interval`` from now.

    Half a TTL must then be left for a short outage. ``load`` is how long one heartbeat of every node takes. If that
    does not fit into an interval, the node sends fewer. But the others may not find the store slow, and wait one TTL.

    This concerns ``rallypoint-etcd-v2``, where a heartbeat can also lose a race with the other nodes. So an
    interruption of somewhat less than two thirds of the TTL can be enough to lose a node there. After a heartbeat that
    has taken seconds, the node sends the next one later. Until it does, an interruption of a third of the TTL can be
    enough.
    """
    return age + (0 if load > interval else interval) >= ttl / 2


def earliest_unseen(now: float, in_contact_since: float, ttl: float) -> float:
    """Return the ``earliest`` time for a heartbeat that a new leader reads for the first time.

    Nodes that died together with the previous leader then cost no second TTL. But every node gets half a TTL to show
    that it is alive, and a whole one after an outage of the store.
    """
    return max(in_contact_since, now - ttl / 2)


def is_overdue(silence: float, ttl: float) -> bool:
    """Return whether a node has been silent for so long that it may share the outage of one whose TTL ends now."""
    return silence >= ttl - 2 * ttl / TICKS_PER_TTL


def allowed_silence(heard: dict[str, Heard], now: float, ttl: float, last_return: float) -> float:
    """Return how long a node may be silent. ``last_return`` is when an overdue node was last heard again.

    Nodes that are cut off together fall silent, and come back, at slightly different times. If they were lost one by
    one, the job would give up its round for the first, and only then find that too few nodes remain for another.
    They therefore count as lost together, up to half a TTL later.
    """
    is_next_near = any(is_overdue(now - beat.at, ttl) and now - beat.at < ttl for beat in heard.values())
    return 1.5 * ttl if is_next_near or now - last_return < ttl / 3 else ttl


def silent_nodes(heard: dict[str, Heard], now: float, ttl: float) -> frozenset[str]:
    """Return the nodes that are lost. All the heartbeats must have been read after ``now``."""
    return frozenset(node for node, beat in heard.items() if now - beat.at >= ttl)
