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
    """The nodes on the way into the next round. They are named by their processes."""

    joined: Set[str]
    living: Set[str]
    """The nodes that have a lease or a heartbeat."""
    returning: Set[str]
    """The members of the last round that are to come back."""
    shortfall: int
    """By how many nodes the round is smaller than the record expects. The record counts newcomers, and names none."""
    waited_s: float
    """For how long the last call has been watched."""
    quiet_s: float
    """For how long the living nodes have been the same."""


class Patience(NamedTuple):
    """For how long a last call waits for each kind of node that has not joined."""

    living_member_s: float
    silent_member_s: float
    living_newcomer_s: float
    silent_newcomer_s: float
    can_tell_losses: bool
    """Whether a node that stays silent for so long is lost. Otherwise, it gets the rest of ``last_call_timeout``."""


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


def is_between_rounds(record: Record) -> bool:
    """Are the members of the recorded round on their way into the next one?"""
    return record.phase in (INTERRUPTED, REGROUPING)


def find_returning(record: Record, members: Sequence[Member]) -> list[Member]:
    """Return the members that, by the record, are neither lost nor asked to give up their place."""
    replaced = record.suspect if record.replace_suspect else None
    return [member for rank, member in enumerate(members) if rank not in record.missing and member.node != replaced]


def find_place_owners(record: Record, members: Sequence[Member]) -> frozenset[str]:
    """Return the processes for which the record reserves places."""
    returning = (member.rendezvous_id for member in find_returning(record, members))
    return frozenset(map(process_of, (*returning, *(record.admitted or ()))))


def count_expected(record: Record) -> int:
    """A suspect that is to be replaced is not counted by the record, but it joins again if there is room for it."""
    return record.expected + 1 if record.replace_suspect and record.admitted is None else record.expected


def judge_last_call(arrivals: Arrivals, patience: Patience) -> LastCall:
    """Wait for each absent node for as long as its kind deserves. No node can stand in for a member."""
    members = arrivals.returning - arrivals.joined
    living = arrivals.living - arrivals.joined
    absences = (
        (members & living, arrivals.waited_s < patience.living_member_s),
        (members - living, arrivals.quiet_s < patience.silent_member_s),
        (living - members, arrivals.waited_s < patience.living_newcomer_s),
        (arrivals.shortfall > 0, arrivals.quiet_s < patience.silent_newcomer_s),
    )
    if any(is_absent and has_time for is_absent, has_time in absences):
        return LastCall.EXTEND
    has_silent_nodes = bool(members) or arrivals.shortfall > 0
    return LastCall.AS_CONFIGURED if living or (has_silent_nodes and not patience.can_tell_losses) else LastCall.END


def awaits_former_members(joined: Set[str], former: Set[str], store_host: str = "") -> bool:
    """Must the last call run its full time, because a new store cannot name the ``former`` members that still come?

    A new node stands in only for the ``store_host``, which was lost with the store. If that is unknown, it may be any.
    """
    awaited = former - {store_host} if store_host in former else frozenset()
    return len(joined) < len(former) or not awaited <= joined


def extend_join_timeout(standby_until: float, join_s: float, now: float) -> float | None:
    """Return the new deadline of a node whose attempt to join has timed out, or None if it gives up.

    The time as a standby does not count. ``standby_until`` is 0 if the node has never been one.
    """
    return standby_until + join_s if standby_until and now < standby_until + join_s else None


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
