"""Who enters the next round, and when its last call ends.

A rendezvous admits whoever comes first, and ends its last call by a timer. That is wrong between the rounds of a job:
members that still stop their workers come late, and standbys come early. Two functions over named nodes correct it.
``judge_last_call`` makes the round wait for the members, and ``may_enter`` keeps other nodes out of their places.

These decisions only delay steps of the protocols, which allow any delay. So none of them bears on safety.

After the first round, the last call ends as soon as all expected nodes are there. A member can still become a standby:
if it has counted as lost, if several newcomers arrive for one vacant place, or if a round breaks while it starts. After
an outage, members whose workers still run keep their places if they return within ``Limits.return_s`` of the first one.

If a member dies during the restart, the round starts a few seconds after its heartbeat has expired. A slow or silent
standby can delay it further. If MIN is 1 and each reply of etcd takes the only member about a second, that member can
miss a newcomer's round again and again. It then restarts alone each time, and the newcomer keeps waiting.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import NamedTuple

from rallypoint.model.agent.job.record import ENDED, INTERRUPTED, REGROUPING, Member, Record
from rallypoint.model.core.node_ids import processes_of
from rallypoint.model.core.waiting import LastCall


class Claims(NamedTuple):
    """The claims to a place in the next round. Nodes are named by their processes."""

    owners: frozenset[str]
    """The members that are to return, and the standbys that the record admits."""
    members: frozenset[str]
    """All members of the last round, including those that were lost or asked to give up their place."""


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


def is_between_rounds(record: Record) -> bool:
    """Are the members of the recorded round on their way into the next one?"""
    return record.phase in (INTERRUPTED, REGROUPING)


def find_returning(record: Record, members: Sequence[Member]) -> list[Member]:
    """Return the members that, by the record, are neither lost nor asked to give up their place."""
    replaced = record.suspect if record.replace_suspect else None
    return [member for rank, member in enumerate(members) if rank not in record.missing and member.node != replaced]


def find_claims(record: Record, members: Sequence[Member]) -> Claims:
    returning = (member.rendezvous_id for member in find_returning(record, members))
    owners = processes_of((*returning, *(record.admitted or ())))
    return Claims(owners, processes_of(member.rendezvous_id for member in members))


def may_enter(node: str, claims: Claims, rivals: Set[str] | None, max_nodes: int) -> bool:
    """Is a place left for this node, when all ``rivals`` that come before it have taken theirs?

    The rivals are the nodes that may still want a place. If they are not known, only an owner enters. Every node
    orders them alike: owners, other nodes by name, and last the members that have lost their place. A node that is
    not among the rivals follows those of its kind, because they cannot see it.
    """
    if node in claims.owners or rivals is None:
        return node in claims.owners

    def precedence(name: str) -> tuple[bool, bool, bool, str]:
        return name not in claims.owners, name in claims.members, name not in rivals, name

    return sum(precedence(rival) < precedence(node) for rival in rivals) < max_nodes


def count_expected(record: Record) -> int:
    """Return how many nodes are expected to join the next round.

    A suspect that is to be replaced is not counted by the record, but it joins again if there is room for it.
    """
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


def has_job_ended(record: Record, known_job_id: str, predecessor: str) -> bool:
    """Has the job ended that this node has seen running? Then the node need not wait for the run to be closed.

    The end of its ``predecessor``, which had died out when the node started, is not the end of its own job.
    """
    return record.phase in ENDED and record.job_id == known_job_id != predecessor
