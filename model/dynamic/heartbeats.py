"""Who watches whose heartbeat on a TCPStore, so that an idle run costs each node the same at any size.

May live here: who leads, who counts as silent, and when a node reads the shared state. Must not live here: keys,
requests and clocks; times are arguments, in seconds.

Every node writes its heartbeat into a key of its own, once per *tick*. The *leader* reads them all, and the others read
only its lease. The leader also copies the heartbeats into the shared state, where *legacy* nodes look for them: those
of PyTorch and of earlier releases. Nothing here bears on safety: two leaders, or none, only change who is ``lost`` in
whose view, and ``store.views`` admits every choice of that.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rallypoint.model.dynamic.document import Document

TICKS_PER_TTL = 6
TICKS_PER_COPY = 2
LEASE_TICKS = 1.75  # Two looks of a follower, which come a little early or late.
READ_PAUSE_S_PER_NODE = 0.001
READ_PAUSE_FACTOR = 4


class LeaderLease(NamedTuple):
    """``renewals`` changes with every tick of the ``holder``. ``digest`` stands for the document that it knows."""

    holder: str = ""
    renewals: int = 0
    digest: int = 0


class Heard(NamedTuple):
    """A heartbeat as its node has written it, and when that was by the leader's monotonic clock."""

    value: bytes
    at: float


def follows_leader(node: str, document: Document, legacy: Collection[str]) -> bool:
    """Can this node leave the heartbeats in the shared state to the leader, and wait to be told of changes?

    A legacy node tells nobody of its writes, and a run may have no leader while the state does not name this node.
    """
    return not legacy and node in document.beating


def should_lead(node: str, document: Document, lease: LeaderLease, unchanged_ticks: float, *, is_current: bool) -> bool:
    """Is this node to renew the lease, or to try to take it? One compare-and-set decides among all who try.

    Unless the document ``is_current``, a holder that it does not name may have joined since.
    """
    has_left = is_current and lease.holder not in document.beating
    is_free = not lease.holder or has_left or unchanged_ticks > LEASE_TICKS
    return node in document.beating and (lease.holder == node or is_free)


def is_copy_due(ticks_since_copy: float, *, follows: bool) -> bool:
    """Is the leader to copy the heartbeats into the shared state? Legacy nodes need them in every tick."""
    return ticks_since_copy > (TICKS_PER_COPY if follows else 1) - 0.5


def has_missed_change(digest: int, before: LeaderLease, lease: LeaderLease) -> bool:
    """Has the leader come to know a document that differs from the one with this digest, or is its lease gone?"""
    return lease.digest not in (digest, before.digest)


def read_pause(nodes: int, read_duration: float, ttl: float) -> float:
    """Return how long a node leaves the state alone after a read.

    All nodes read it when it changes, so they do that less often in a large run, and when the store is slow.
    """
    return min(ttl / 3, max(READ_PAUSE_S_PER_NODE * nodes, READ_PAUSE_FACTOR * read_duration))


def date_heartbeat(before: Heard | None, value: bytes, age: float, now: float, earliest: float) -> Heard:
    """Date a heartbeat by its ``age`` on the wall clocks. Those may be apart, so it is not older than ``earliest``."""
    return before if before is not None and before.value == value else Heard(value, max(earliest, now - max(0.0, age)))


def earliest_unseen(now: float, in_contact_since: float, ttl: float) -> float:
    """Return the ``earliest`` of a heartbeat that the leader reads for the first time.

    Nodes that died together with the last leader thus cost no second TTL. Yet each node gets half a TTL to show that it
    lives, and a whole one after an outage of the store.
    """
    return max(in_contact_since, now - ttl / 2)


def silent_nodes(heard: dict[str, Heard], now: float, ttl: float) -> frozenset[str]:
    """Return the nodes that are lost, by heartbeats that were all read after ``now``."""
    return frozenset(node for node, beat in heard.items() if now - beat.at >= ttl)
