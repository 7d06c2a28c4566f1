"""What the coordinator makes of the offers after a rendezvous. The coordinator is the node with rank 0 there.

It reads all offers and the record, writes the plan's record by compare-and-set, and only then tells the nodes. A node
starts workers only on a plan. One that gives up waiting for it reports that it has withdrawn, and joins again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from rallypoint.model.agent.job import SUCCEEDED
from rallypoint.model.agent.job.fencing import is_lost_round_unsettled
from rallypoint.model.agent.job.ranks import Offer, Ranks, choose_nodes, find_rank_conflict
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ENDED,
    INTERRUPTED,
    MEMBERSHIP_CHANGE,
    REGROUPING,
    RUNNING,
    Record,
    RollCall,
    interrupted,
)
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules

START = "start"  # Start new workers.
RESUME = "resume"  # The running workers go on.
RETRY = "retry"  # Stop any workers and join again.
REFUSE = "refuse"  # The ``nodes`` exit with an error, and the others join again.
BENCH = "bench"  # Wait for the next rendezvous, because the round takes only whole units of nodes.
EXIT = "exit"  # The job has ended.

NO_ROSTER = Roster()


class Plan(NamedTuple):
    """What the nodes are to do, and the record that says so. ``nodes`` and ``ranks`` are in the order of ranks."""

    action: str
    record: Record
    nodes: tuple[Offer, ...] = ()
    ranks: tuple[Ranks, ...] = ()

    def action_of(self, offer: Offer) -> str:
        """Return what the node with this offer is to do."""
        if self.action in (START, RESUME, REFUSE) and offer not in self.nodes:
            return RETRY if self.action == REFUSE else BENCH
        return self.action


def plan_round(
    rules: Rules,
    record: Record,
    call: RollCall | None,
    offers: Sequence[Offer],
    new_id: str,
    roster: Roster = NO_ROSTER,
    stopped: Collection[int] = (),
) -> Plan:
    """Plan the round of the nodes that made these offers.

    ``roster`` is that of the recorded round, and ``call`` its roll call, if it is still active. ``stopped`` holds
    the ranks of its members that are known to have stopped their workers. ``new_id`` has never been used.
    """
    if (conflict := find_release_conflict(offers)) is not None:
        return Plan(REFUSE, record, tuple(it for it in offers if it.release.protocol != conflict[0].release.protocol))
    is_new_job = _is_new_job(record, offers)
    if record.phase in ENDED and not is_new_job:
        return Plan(EXIT, record)
    if record.phase in ACTIVE and call is not None and rules.has_succeeded(call) and not is_new_job:
        return Plan(EXIT, record._replace(phase=SUCCEEDED))
    if record.phase == REGROUPING:
        return _plan_resumption(rules, record, call, offers)
    if any(offer.workers_running for offer in offers) or is_attended(record, call, stopped):
        return Plan(RETRY, record)
    if roster.members and record.phase not in ENDED and not rules.may_follow(stopped):
        return Plan(RETRY, record._replace(doubt=record.doubt or new_id))
    if is_lost_round_unsettled(record, offers):
        return Plan(RETRY, record)
    # If the store has lost the record, the nodes remember it.
    last = max((record, *(offer.known for offer in offers)), key=lambda known: (known.round, known.restarts))
    if (conflict := find_rank_conflict(offers) or find_unit_conflict(offers)) is not None:
        return Plan(REFUSE, record, _refused(conflict, offers, last))
    if is_new_job:
        last = Record(round=last.round, first_round=last.round + 1)
    elif foreign := _find_newcomers_of_other_jobs(rules, record.job_id or last.job_id, roster, offers):
        return Plan(REFUSE, record, foreign)
    return _plan_start(rules, last, _find_ranking_round(record, offers), offers, new_id)


def _find_ranking_round(record: Record, offers: Sequence[Offer]) -> str:
    """Return the id of the round whose ranks these nodes keep.

    The recorded round may have broken before they got their ranks. If it has not, it is the latest one, whatever the
    number of a round that a lost store had recorded.
    """
    if record.round_id and any(offer.known.round_id == record.round_id for offer in offers):
        return record.round_id
    return max((offer.known for offer in offers), key=lambda known: known.round).round_id


def _plan_start(rules: Rules, last: Record, ranked_in: str, offers: Sequence[Offer], new_id: str) -> Plan:
    opened = Record(
        job_id=last.job_id or new_id,
        round_id=new_id,
        round=last.round + 1,
        phase=RUNNING,
        restarts=last.restarts,
        suspect=last.suspect,
        streak=last.streak,
        first_round=last.first_round,
        first_failure=last.first_failure,
    )
    replaced = last.suspect if last.replace_suspect else ""
    chosen = choose_nodes(offers, rules.round_size(len(offers)), ranked_in, replaced)
    ordered = rules.order_nodes(chosen, ranked_in)
    return Plan(START, opened, ordered, rules.assign_ranks(ordered))


def _plan_resumption(rules: Rules, record: Record, call: RollCall | None, offers: Sequence[Offer]) -> Plan:
    """Let the round go on if all its members are back with their workers, and if it cannot grow."""
    back = [offer for offer in offers if offer.workers_running and offer.known.round_id == record.round_id]
    if call is None or not len(back) == len(call.members) == rules.round_size(len(offers)):
        return Plan(RETRY, interrupted(record))
    ordered = tuple(sorted(back, key=lambda offer: offer.last_rank or 0))
    resumed = record._replace(phase=RUNNING, expected=0, admitted=None)
    return Plan(RESUME, resumed, ordered, rules.assign_ranks(ordered))


def is_attended(record: Record, call: RollCall | None, stopped: Collection[int] = ()) -> bool:
    """Is a node still at work in the recorded round? Then it is for that node to end the round."""
    if record.phase not in ACTIVE or call is None:
        return False
    return len({*call.finished, *call.withdrawn, *call.missing, *stopped}) < len(call.members)


def find_release_conflict(offers: Sequence[Offer]) -> tuple[Offer, Offer] | None:
    """Return two nodes with different protocols, if there are any. The first is a member, or else the newer one."""
    first = max(offers, key=lambda offer: (offer.known.round, offer.release.protocol))
    return next(((first, offer) for offer in offers if offer.release.protocol != first.release.protocol), None)


def find_unit_conflict(offers: Sequence[Offer]) -> tuple[Offer, Offer] | None:
    """Return two nodes with different values of ``node_unit``, if there are any. A member is the first."""
    first = max(offers, key=lambda offer: offer.known.round)
    return next(((first, offer) for offer in offers if offer.node_unit != first.node_unit), None)


def may_regroup_again(record: Record, round_id: str) -> bool:
    """May a member of this round keep its workers and join once more, if its regrouping has broken off?"""
    return record.phase in (REGROUPING, RUNNING) and record.round_id == round_id


def counts_on_next_round(rules: Rules, record: Record, max_restarts: int) -> bool:
    """Has the job gone on only because enough nodes seemed to remain? Then it may not wait for replacements."""
    had_enough = record.phase == INTERRUPTED and record.expected >= rules.min_nodes
    return had_enough and record.cause == MEMBERSHIP_CHANGE and record.restarts >= max_restarts


def is_place_reserved(record: Record, rendezvous_id: str) -> bool:
    """Must a node that is no member let the next round form without it?"""
    is_full = record.phase in (INTERRUPTED, REGROUPING) and record.admitted is not None
    return is_full and rendezvous_id not in (record.admitted or ())


def is_undecided(record: Record) -> bool:
    """Have the members yet to say which standbys they need?"""
    return record.phase in ACTIVE


def _is_new_job(record: Record, offers: Sequence[Offer]) -> bool:
    """Of the nodes that follow a job that has died out, only the first can see that: the others see the first."""
    came_after = [offer.predecessor == record.job_id for offer in offers]
    has_died_out = record.phase not in ENDED and all(offer.known.job_id != record.job_id for offer in offers)
    return bool(record.job_id) and (any(came_after) if has_died_out else all(came_after))


def _find_newcomers_of_other_jobs(
    rules: Rules, job_id: str, roster: Roster, offers: Sequence[Offer]
) -> tuple[Offer, ...]:
    """Return the newcomers that run another command. If the store has lost the roster, its host is a relaunch."""
    launches = roster.launches or next((it.known_launches for it in offers if it.known.job_id == job_id), ())
    here = {offer.member.node for offer in offers}
    vacated = {member.hostname for member in roster.members if member.node not in here}

    def is_foreign(offer: Offer) -> bool:
        is_relaunch = offer.member.hostname in vacated if roster.members else offer.hosts_store
        return rules.runs_other_command(offer.launch, launches, is_relaunch=is_relaunch)

    return tuple(offer for offer in offers if offer.known.job_id != job_id and is_foreign(offer))


def _refused(conflict: tuple[Offer, Offer], offers: Sequence[Offer], last: Record) -> tuple[Offer, ...]:
    """A job that has not started yet fails as a whole. A running job only turns the newcomers away."""
    if all(offer.last_rank is None for offer in offers):
        return tuple(offers)
    outsiders = tuple(offer for offer in conflict if offer.known.round_id != last.round_id)
    # A member is among them if the last round broke before it got its ranks.
    return tuple(offer for offer in outsiders if offer.last_rank is None) or outsiders
