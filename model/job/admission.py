"""Who enters the next round, and when its last call ends.

A rendezvous admits whoever comes first, and ends its last call by a timer. That is wrong between the rounds of a job:
members that still stop their workers come late, and standbys come early. So the node that owns the last call waits for
the members, and other nodes stay out while the members may need their places.

These decisions only delay steps of the protocols, which allow any delay. So none of them bears on safety.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from enum import Enum
from typing import NamedTuple

from rallypoint.model.job import planning
from rallypoint.model.job.limits import Limits
from rallypoint.model.job.node_ids import process_of
from rallypoint.model.job.record import ENDED, INTERRUPTED, REGROUPING, Member, Record


class LastCall(Enum):
    """What becomes of a last call."""

    END = "end"
    """It ends now."""
    EXTEND = "extend"
    """It goes on, even after ``last_call_timeout``."""
    AS_CONFIGURED = "as configured"
    """It ends after ``last_call_timeout``."""


class Arrivals(NamedTuple):
    """What the owner of a last call knows about the nodes that are on their way."""

    joined: int
    """How many nodes are in the new round."""
    living: int
    """How many nodes have a lease. A node has none for a moment when it moves from one round to the next."""
    stopping: int
    """How many members of the last round still have an old lease, and have time left to stop their workers."""
    is_settled: bool
    """Whether the living nodes have been the same for longer than that moment."""
    can_tell_losses: bool
    """Whether a node without a lease is surely lost. After an outage of the store, it may be about to come back."""
    is_owner_expected: bool = True
    """Whether the record has counted the owner. If not, the owner must not stand in for a member that is on its way."""
    absent: int = 0
    """How many members that are to return have neither their old lease nor a new one."""
    is_out_of_time: bool = False
    """Whether all members have regrouped, and would have to stop their workers if they waited any longer."""


class PyTorchArrival(NamedTuple):
    """A waiting node of PyTorch's ``etcd`` has no lease. If it misses a round, it calls the members back again."""

    is_expected: bool = False
    awaited_until: float = 0.0


def await_pytorch_node(
    arrival: PyTorchArrival, last_call_ends_at: float, now: float, *, has_arrived: bool
) -> tuple[PyTorchArrival, bool]:
    """Also return whether the last call stays open for that node."""
    if arrival.is_expected:
        arrival = PyTorchArrival(awaited_until=min(last_call_ends_at, now + Limits.pytorch_arrival_s))
    return arrival, now < arrival.awaited_until and not has_arrived


class Extension(NamedTuple):
    """Until when a round of the dynamic protocol stays open for the nodes that its state names as waiting."""

    round_key: tuple[int, int] | None = None
    """The incarnation of the state, and the number of the round."""
    ends_at: float = 0.0


def extend_round(last: Extension, round_key: tuple[int, int], ttl_s: float, deadline: float, now: float) -> Extension:
    """Each round is extended once: by one heartbeat timeout, or by half the time that is left for joining."""
    return last if last.round_key == round_key else Extension(round_key, now + min(ttl_s, (deadline - now) / 2))


def awaits_former_members(joined: int, former_size: int, *, has_last_call: bool) -> bool:
    """After a loss of the state, no smaller round than the last one is completed before the last call is over.

    A node completes a round at once if the state names nobody who waits, but the new state cannot name them yet.
    """
    return has_last_call and joined < former_size


def is_between_rounds(record: Record) -> bool:
    """Are the members of the recorded round on their way into the next one?"""
    return record.phase in (INTERRUPTED, REGROUPING)


def is_expected(record: Record, member_count: int, own_round_id: str, rendezvous_id: str) -> bool:
    """Has the record counted this node: as a member, as an admitted standby, or as one by which the round grows?"""
    is_admitted = rendezvous_id in (record.admitted or ())
    return record.round_id == own_round_id or is_admitted or record.expected > member_count


def find_returning(record: Record, members: Sequence[Member]) -> list[Member]:
    """Return the members that, by the record, are neither lost nor asked to give up their place."""
    replaced = record.suspect if record.replace_suspect else None
    return [member for rank, member in enumerate(members) if rank not in record.missing and member.node != replaced]


def find_place_owners(record: Record, members: Sequence[Member]) -> frozenset[str]:
    """Return the processes for which the record reserves places."""
    returning = (member.rendezvous_id for member in find_returning(record, members))
    return frozenset(map(process_of, (*returning, *(record.admitted or ()))))


def judge_last_call(record: Record, arrivals: Arrivals) -> LastCall:
    """Wait for every member that lives, and for no node that was lost after the record had counted it."""
    if not is_between_rounds(record):
        return LastCall.AS_CONFIGURED
    if record.phase == REGROUPING and arrivals.is_out_of_time:
        return LastCall.END
    if arrivals.stopping or (arrivals.absent and not arrivals.is_settled):
        return LastCall.EXTEND
    unexpected = 0 if arrivals.is_owner_expected else 1
    if record.replace_suspect and record.admitted is None:  # The suspect is not counted, but there is room for it.
        unexpected = 1
    if planning.is_everyone_here(record, arrivals.joined - unexpected, arrivals.living - unexpected):
        return LastCall.END
    if not arrivals.is_settled:
        return LastCall.EXTEND
    # Members that regroup have lost their leases, so a missing lease says nothing about them.
    if record.phase == INTERRUPTED and arrivals.can_tell_losses and arrivals.joined >= arrivals.living:
        return LastCall.END
    return LastCall.AS_CONFIGURED


def extend_join_timeout(standby_until: float, join_s: float, now: float) -> float | None:
    """Return the new deadline of a node whose attempt to join has timed out, or None if it gives up.

    The time as a standby does not count. ``standby_until`` is 0 if the node has never been one.
    """
    return standby_until + join_s if standby_until and now < standby_until + join_s else None


def awaits_members(record: Record, joined: int) -> bool:
    """Would a round of so many nodes stop healthy workers, only because some members are back sooner than others?"""
    return record.phase == REGROUPING and joined < record.expected


def awaits_waiting_nodes(record: Record, joined: int, node_unit: int) -> bool:
    """Do the counted nodes that still wait complete a unit? A round without them would be stopped for them at once."""
    return record.phase == INTERRUPTED and joined // node_unit < record.expected // node_unit


def must_give_way(record: Record, own_round_id: str, rendezvous_id: str) -> bool:
    """Must a node withdraw from a round in the making, because the members and those they admit need all places?"""
    return record.round_id != own_round_id and planning.is_place_reserved(record, rendezvous_id)


def has_job_ended(record: Record, known_job_id: str, predecessor: str) -> bool:
    """Has the job ended that this node has seen running? Then the node need not wait for the run to be closed.

    The end of its ``predecessor``, which had died out when the node started, is not the end of its own job.
    """
    return record.phase in ENDED and record.job_id == known_job_id != predecessor


def are_places_needed(owners: Set[str], living: Set[str], max_nodes: int) -> bool:
    """Do the nodes for which the places are reserved still seem to be there? No other node can stand in for them."""
    return len(owners & living) >= max_nodes


def find_standbys_ahead(standbys: Set[str], process: str) -> set[str]:
    """Return those of the living ``standbys`` that get a vacant place before this process does.

    A place can become vacant after all were reserved. If every standby came for it, one could displace a member.
    A standby without a lease comes last, because the others cannot see it.
    """
    return {standby for standby in standbys if standby < process or process not in standbys}


def displaces_member(record: Record, owners: Set[str], living: Set[str], process: str, max_nodes: int) -> bool:
    """Has this process got the place of a member, because a round broke before its members could reserve places?"""
    return planning.is_undecided(record) and process not in owners and are_places_needed(owners, living, max_nodes)
