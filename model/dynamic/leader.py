"""Heartbeats on a TCPStore, arranged so that an idle run costs each node the same at any size.

Every node writes its heartbeat into a key of its own, once per *tick*. One node, the *leader*, reads them all, and the
others read only the leader's lease. The leader also copies the heartbeats into the shared state. PyTorch's nodes look
for them there. A node reads the shared state when it is notified of a change.

Each reply in a tick changes the node's ``Role``:

    write the heartbeat, and read the lease     note_lease
    write the lease, if there is a ``claim``    note_claim
    the leader reads all heartbeats             note_heartbeats
    it copies them, if ``is_copy_due``          note_copy
                                                end_tick

Safety does not depend on any of this. Two leaders, or none, only change which nodes are lost in whose view, and the
model explores every such choice (``store.views``). Times and ``slack`` are arguments, as in ``heartbeats.py``.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

from rallypoint.model.dynamic.heartbeats import Snapshot, slowdown, was_out_of_contact

TICKS_PER_TTL = 6
TICKS_PER_COPY = 2
LEASE_TICKS = 1.75  # A follower takes over after two reads without a renewal, which may come slightly early.
READ_PAUSE_S_PER_NODE = 0.001
READ_PAUSE_FACTOR = 4
LARGE_STATE_NODES = 17  # A smaller shared state fits into a packet or two, so it may as well be read twice.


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
    """The heartbeat as its node has written it: the wall clock, in milliseconds."""
    at: float
    """When it was written, by the leader's monotonic clock."""


class Role(NamedTuple):
    """What one node knows as a follower or as the leader."""

    node: str
    ttl: float
    tick: float
    """The seconds between two ticks."""
    must_read: bool = True
    """Whether this node may have missed a notification, because no read or copy has ended since the last one began."""
    is_behind: bool = False
    """Whether the leader knows of a change that this node has missed."""
    paused_until: float = 0.0
    """Before this time, a notification causes no read."""
    digest: int = 0
    """A checksum of the document as this node knows it."""
    replaced_at: Mapping[int, float] = {}
    """By digest, when this node has learned that a document of a large run is no longer the current one."""
    leader_digest: int = 0
    """The last digest in a lease that was none of those."""
    lease: LeaderLease = LeaderLease()
    lease_since: float = 0.0
    tick_began: float = -math.inf
    ticked_at: float = -math.inf
    """When the last tick began that has come to its end."""
    tick_due: float = -math.inf
    earliest_tick: float = 0.0
    in_contact_since: float = -math.inf
    """The end of the last long gap between two ticks."""
    silent: frozenset[str] = frozenset()
    """The nodes that are lost, by the leader's word or by this node's own reading."""
    heard: Mapping[str, Heard] = {}
    """The heartbeats of all nodes. It is empty unless this node leads."""
    departed: frozenset[str] = frozenset()
    """The nodes that have left, and whose keys this node deletes when it leads."""
    copied_at: float = -math.inf
    last_return: float = -math.inf
    """When an overdue node was last heard again."""

    @property
    def next_tick(self) -> float:
        return max(self.tick_due, self.earliest_tick)


# --- reading the shared state -------------------------------------------------------------------------------------


def can_follow(node: str, state: Snapshot) -> bool:
    """Return whether this node can leave the heartbeats in the shared state to the leader, and wait to be notified.

    It cannot beside a node of PyTorch, which notifies nobody of its writes. Nor can it before the shared state lists
    it, because the run may have no leader yet.
    """
    return not state.pytorch_nodes and node in state.names


def should_read(role: Role, state: Snapshot, now: float, *, is_poll_due: bool, is_notified: bool) -> bool:
    """Return whether a node that wants a recent view must read the shared state."""
    if now < role.paused_until:
        return role.must_read or (is_poll_due and bool(state.pytorch_nodes))
    return role.must_read or is_poll_due or is_notified or role.is_behind


def may_skip_read(role: Role, state: Snapshot, since_contact: float) -> bool:
    """Return whether a follower may ask the store for notifications, instead of reading the shared state again.

    A node of PyTorch that has just come notifies nobody, and the leader does so for it within a few ticks. The
    newcomer can remove only a node that has been out of contact, so such a node reads.
    """
    is_in_step = not (role.must_read or role.is_behind or was_out_of_contact(since_contact, role.ttl))
    return is_in_step and len(state.names) >= LARGE_STATE_NODES


def note_read(role: Role, state: Snapshot, began: float, now: float) -> Role:
    """Pause after a read. All nodes read after a change, so they do so less often in a large run or on a slow store."""
    pause = min(role.ttl / 3, max(READ_PAUSE_S_PER_NODE * len(state.names), READ_PAUSE_FACTOR * (now - began)))
    return role._replace(must_read=False, is_behind=False, paused_until=now + pause)


def note_state(role: Role, before: Snapshot, state: Snapshot, now: float) -> Role:
    """Take over another value of the shared state, which this node has read or written."""
    if state.document == before.document:
        return role
    is_large = len(state.names) >= LARGE_STATE_NODES
    return role._replace(
        digest=zlib.crc32(repr(state.document).encode()),
        replaced_at={**role.replaced_at, role.digest: now} if is_large else role.replaced_at,
        departed=role.departed.union(role.heard) - state.names,
        heard={name: beat for name, beat in role.heard.items() if name in state.names},
        # A node may have been removed and have joined again since the last read.
        silent=frozenset(it for it in role.silent & state.names if state.heartbeats[it] == before.heartbeats.get(it)),
    )


# --- a tick -------------------------------------------------------------------------------------------------------


def step_down(role: Role) -> Role:
    """Forget who is alive and who is lost."""
    return role._replace(heard={}, silent=frozenset())


def hurry_tick(role: Role) -> Role:
    """Let the next tick come early, so that it keeps the pace of a caller that comes once per tick."""
    return role._replace(tick_due=min(role.tick_due, role.ticked_at + role.tick / 2))


def note_lease(role: Role, lease: LeaderLease, began: float, now: float, slack: float) -> Role:
    """Begin a tick with the lease that it has read. After an outage, the lease and all nodes get their time anew."""
    if was_out_of_contact(now - role.ticked_at, _timeout(role, slack)):
        role, began = step_down(role)._replace(in_contact_since=now, lease_since=now), now
    if lease != role.lease:
        role = role._replace(lease=lease, lease_since=began)
    # The leader reads a change after its pause, and renews the lease in its next tick. Until then its digest may lag.
    lag = role.ttl / 3 + role.ttl / TICKS_PER_TTL
    replaced_at = {digest: at for digest, at in role.replaced_at.items() if began - at < lag}
    if lease.digest not in replaced_at:
        has_missed_change = lease.digest not in (role.digest, role.leader_digest)
        role = role._replace(is_behind=role.is_behind or has_missed_change, leader_digest=lease.digest)
    return role._replace(tick_began=began, replaced_at=replaced_at)


def claim(role: Role, state: Snapshot, slack: float, *, is_notified: bool) -> LeaderLease | None:
    """Return the lease that this node should write, to renew it or to take it. A compare-and-set picks one claim.

    The lease is free if its holder has left, or has stopped renewing it. A holder that an outdated state does not list
    may have joined since.
    """
    holder, unchanged_ticks = role.lease.holder, (role.tick_began - role.lease_since) / role.tick
    has_left = holder not in state.names and not (is_notified or role.is_behind)
    if holder in (role.node, "") or has_left or unchanged_ticks > LEASE_TICKS * slowdown(slack, role.ttl):
        silent = tuple(sorted(role.silent.intersection(role.heard)))
        return LeaderLease(role.node, role.lease.renewals + 1, role.digest, silent)
    return None


def note_claim(role: Role, state: Snapshot, claimed: LeaderLease, found: LeaderLease, now: float) -> Role:
    """Take over the lease that the store has after this node's claim. The node leads if that is the one it claimed."""
    former = role.lease.holder
    if found == claimed and former and former not in state.names:
        role = role._replace(departed=role.departed | {former})
    if found == claimed and not role.heard:
        # The first leader finds a state that has just been written, and a copy would make all nodes read it again.
        role = role._replace(copied_at=-math.inf if former else role.tick_began)
    return role._replace(lease=found, lease_since=now, leader_digest=found.digest)


def note_heartbeats(
    role: Role, state: Snapshot, values: Mapping[str, bytes], began: float, now: float, wall_time: float, slack: float
) -> Role:
    """Date the heartbeats that the leader has read since ``began``, and find the nodes that are lost.

    The age of a heartbeat comes from the wall clocks of two machines, which may differ. So a changed one is never dated
    before the last tick. A new leader dates one up to half a TTL back, but not into an outage. Nodes that died together
    with the previous leader then cost no second TTL, and every node has time to show that it is alive.
    """
    ttl, heard, last_return = _timeout(role, slack), {}, role.last_return
    for name, value in values.items():
        if (before := role.heard.get(name)) is None:
            age = wall_time - max(_seconds_of(value), state.heartbeats[name].timestamp())
            heard[name] = Heard(value, max(role.in_contact_since, now - ttl / 2, now - max(0.0, age)))
        elif before.value == value:
            heard[name] = before
        else:
            heard[name] = Heard(value, max(role.ticked_at, now - max(0.0, wall_time - _seconds_of(value))))
            last_return = now if _is_overdue(heard[name].at - before.at, ttl) else last_return
    silent = silent_nodes(heard, began, ttl, last_return) - {role.node}
    if was_out_of_contact(began - role.tick_began, ttl):  # The next tick dates all heartbeats anew.
        silent = frozenset()
    return role._replace(heard=heard, silent=silent, last_return=last_return, departed=frozenset())


def silent_nodes(heard: Mapping[str, Heard], now: float, ttl: float, last_return: float) -> frozenset[str]:
    """Return the nodes that are lost. All the heartbeats must have been read after ``now``.

    Nodes that are cut off together fall silent, and come back, at slightly different times. If they were lost one by
    one, the job would give up its round for the first, and only then find that too few nodes remain for another.
    They therefore count as lost together, up to half a TTL later.
    """
    is_next_near = any(_is_overdue(now - beat.at, ttl) and now - beat.at < ttl for beat in heard.values())
    allowed = 1.5 * ttl if is_next_near or now - last_return < ttl / 3 else ttl
    return frozenset(node for node, beat in heard.items() if now - beat.at >= allowed)


def is_copy_due(role: Role, now: float, *, follows: bool) -> bool:
    """Return whether the leader must copy the heartbeats into the shared state.

    PyTorch's nodes need a copy in each tick.
    """
    return (now - role.copied_at) / role.tick > (TICKS_PER_COPY if follows else 1) - 0.5  # A tick may come early.


def heartbeats_to_copy(role: Role, now: float, wall_time: float) -> dict[str, float]:
    """Return the heartbeats that may be new since the last copy, by the wall clock."""
    new = {name: beat for name, beat in role.heard.items() if beat.at > role.copied_at - role.tick}
    return {name: max(beat.at + (wall_time - now), _seconds_of(beat.value)) for name, beat in new.items()}


def note_copy(role: Role, began: float, *, is_written: bool) -> Role:
    """End a copy of the heartbeats that were read since ``began``. Its reply has brought the current state."""
    return role._replace(must_read=False, copied_at=began if is_written else role.copied_at)


def end_tick(role: Role, now: float, slack: float, *, has_led: bool) -> Role:
    """Plan the next tick. It comes early if a node's time runs out.

    The leader pauses, so that a slow store leaves time for its other requests. But perhaps only its own link is slow,
    so the next heartbeat must still come well within the usual TTL.

    A follower believes the losses that the leader has found in the same state. But a report that names the follower
    itself is out of date, and the other nodes in it may be back, too.
    """
    began, lease = role.tick_began, role.lease
    if has_led:
        role = role._replace(earliest_tick=now + max(0.0, min(now - began, slack, 2 * role.ttl / 3 - (now - began))))
    else:
        is_believed = lease.digest == role.digest and role.node not in lease.silent
        role = role._replace(heard={}, silent=frozenset(lease.silent if is_believed else ()))
    oldest = min((beat.at for name, beat in role.heard.items() if name not in role.silent), default=math.inf)
    due = min(began + role.tick, max(began + role.tick / 4, oldest + _timeout(role, slack)))
    return role._replace(ticked_at=began, tick_due=due)


def _timeout(role: Role, slack: float) -> float:
    return role.ttl * slowdown(slack, role.ttl)


def _is_overdue(silence: float, ttl: float) -> bool:
    """Return whether a node has been silent for so long that it may share the outage of one whose TTL ends now."""
    return silence >= ttl - 2 * ttl / TICKS_PER_TTL


def _seconds_of(heartbeat: bytes) -> float:
    return int(heartbeat) / 1000 if heartbeat.isdigit() and len(heartbeat) <= 13 else 0.0
