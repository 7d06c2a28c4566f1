"""What a coordinator makes of its plan: the roster of the next round, and one assignment for every node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rallypoint.model.agent.job import messages
from rallypoint.model.agent.job.fates import Fate, Fates, add_up_failures, find_failures, group_by_fate
from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.agent.job.identity import Launch, merge_launches
from rallypoint.model.agent.job.losses import charge_returning_nodes, keeps_being_lost, update_losses
from rallypoint.model.agent.job.planning import REFUSE, START, Plan, find_release_conflict, find_unit_conflict
from rallypoint.model.agent.job.ranks import Offer, Ranks, find_rank_conflict
from rallypoint.model.agent.job.record import ACTIVE, WORKER_FAILURE, Member, Record, RollCall
from rallypoint.model.agent.job.roster import MAX_FAILED_HOSTS, MAX_HISTORY_ROUNDS, Roster, RoundSummary
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.time_lost import TimeLost, choose_total
from rallypoint.model.core.node_ids import process_of
from rallypoint.model.core.release import Release, describe_conflict


class Application(NamedTuple):
    """A node's offer, with the facts that the plan does not depend on.

    ``down_s`` is how long it has had no workers, and ``joining_s`` how long it has known that its last round is over.
    ``ports`` are those that were in use in that round, and it has learned them ``ports_age_s`` ago.
    ``total_lost`` is the time that the job has lost so far, as this node has measured it.
    """

    offer: Offer
    pid: int
    host: str
    liveness_port: int
    down_s: float
    joining_s: float = 0.0
    ports: tuple[GivenPort, ...] = ()
    ports_age_s: float = 0.0
    total_lost: TimeLost = TimeLost(is_complete=False)


class Address(NamedTuple):
    """The workers' MASTER_ADDR and MASTER_PORT."""

    host: str
    port: int


class Neighbour(NamedTuple):
    """The member whose process a node watches."""

    rank: int
    member: Member
    host: str
    port: int


class Assignment(NamedTuple):
    """One node's part of the plan. ``ranks`` is set for START and RESUME, and ``refusal`` for REFUSE."""

    action: str
    record: Record
    ranks: Ranks | None = None
    neighbour: Neighbour | None = None
    summary: RoundSummary = RoundSummary()
    refusal: str = ""
    launches: tuple[Launch, ...] = ()
    attempt: int = 0
    """How often the job's workers were restarted."""
    lifetime: float = 0.0
    """The longest ``lifetime`` of the round's members."""
    stopped_round: str = ""
    """The id of the last round, if all its members are known to have stopped their workers."""
    ticket: str = ""
    """The ticket of the offer that this answers."""
    runs_other_command: bool = False
    """Whether that is the reason for the refusal."""
    store_host: str = ""
    """The rendezvous id of the node that hosts the store. A roster that named it would be lost with the store."""
    release: Release = Release()
    """That of the coordinator."""


class LastRound(NamedTuple):
    """What a coordinator has read about the recorded round."""

    record: Record
    roster: Roster
    living: frozenset[str]
    call: RollCall | None
    """The roll call, if that round is still active."""
    stopped: tuple[int, ...]
    """The ranks of the members that are known to have stopped their workers."""
    fates: Fates
    """What has become of the members that have made no offer."""


def needs_roll_call(record: Record) -> bool:
    """Return whether the next plan needs a roll call.

    A plan depends on where the members are only while nobody has ended their round.
    """
    return record.phase in ACTIVE


def find_absent(roster: Roster, offers: Sequence[Offer]) -> list[Member]:
    """Return the members whose agent has made no offer. One that is back has a new ticket, but the same name."""
    present = {offer.member.node for offer in offers}
    return [member for member in roster.members if member.node not in present]


def find_unaccounted(last: LastRound, offers: Sequence[Offer]) -> tuple[Member, ...]:
    """Return the members whose guard may be finishing a stop. One whose liveness port was closed has no guard left."""
    ended = last.fates.dead | {it.ticket for rank, it in enumerate(last.roster.members) if rank in last.stopped}
    return tuple(it for it in find_absent(last.roster, offers) if it.liveness_port and it.ticket not in ended)


def with_distinct_labels(applications: Sequence[Application]) -> tuple[Application, ...]:
    """Add the process id to the labels of nodes that share a host."""
    counts = Counter(application.offer.member.label for application in applications)
    labelled = []
    for application in applications:
        member = application.offer.member
        if counts[member.label] > 1:
            member = member.with_pid(application.pid)
        labelled.append(application._replace(offer=application.offer._replace(member=member)))
    return tuple(labelled)


def _is_of_lost_store(known: Record, record: Record, roster: Roster) -> bool:
    """Return whether the ``known`` record is of a round that the store has lost.

    Only a round's id tells. A new store can continue the same job, and give the numbers of lost rounds again.
    """
    return known.round_id not in (record.round_id, *(summary.round_id for summary in roster.history))


def find_lost_ports(record: Record, roster: Roster, applications: Sequence[Application]) -> tuple[GivenPort, ...]:
    """Return the ports that these nodes know from rounds which this store does not remember.

    Their lifetimes have been running out at least since the recorded round began.
    """
    ages_s = (it.ports_age_s for it in applications if it.ports and it.ports[-1].round_id == record.round_id)
    passed_s = max(ages_s, default=0.0)
    survivors = (it for it in applications if _is_of_lost_store(it.offer.known, record, roster))
    by_round = {port.round_id: port for survivor in survivors for port in survivor.ports}
    return tuple(
        port._replace(round=min(port.round, record.round), lifetime=port.lifetime - passed_s)
        for port in by_round.values()
        if port.lifetime > passed_s
    )


def complete_plan(
    rules: Rules, last: LastRound, plan: Plan, applications: Sequence[Application], heartbeat_s: float, wall_time: float
) -> tuple[Plan, Roster]:
    """Charge the hosts that keep being lost, and return the plan with the roster of its round."""
    if plan.action != START:
        arrived = {application.offer.member.rendezvous_id for application in applications}
        latecomers = tuple(it for it in last.roster.latecomers if it not in arrived)
        return plan, last.roster._replace(members=tuple(offer.member for offer in plan.nodes), latecomers=latecomers)
    before = last.roster if plan.record.job_id == last.record.job_id else Roster()
    present = {application.offer.member.node for application in applications}
    lost = [member for member in before.members if member.node not in present and member.ticket not in last.fates.left]
    losses = update_losses(before.losses, lost, present, wall_time)
    restarts_before_charge = plan.record.restarts
    plan = charge_returning_nodes(rules, last.record, plan, losses, wall_time)
    members = tuple(offer.member for offer in plan.nodes)
    staying = {member.node for member in members}
    absent = [member for member in before.members if member.node not in staying]
    by_fate = group_by_fate(last.record, absent, last.fates, present, last.living)
    changes = messages.describe_changes(last.record, before, members, by_fate)
    if plan.record.restarts > restarts_before_charge:
        changes += (f"that uses up a restart, because the same host keeps being lost (restart {plan.record.restarts})",)
    survivors = [it for it in applications if it.offer.known.round == plan.record.round - 1]
    survivors = [it for it in survivors if it.offer.known.round_id == last.record.round_id] or survivors
    down_s = max((survivor.down_s for survivor in survivors), default=0.0)
    if survivors and Fate.SILENT in by_fate:  # A silent node had stopped the training before anybody noticed it.
        unnoticed_s = 0.0 if last.record.cause == WORKER_FAILURE else heartbeat_s
        down_s = max(down_s, unnoticed_s + max(survivor.joining_s for survivor in survivors))
    # If the last round broke before its workers started, the total already holds the time before it.
    uncounted_s = min([down_s, *(wall_time - it.started for it in before.history[-1:] if it.started < wall_time)])
    total_lost = choose_total((it.total_lost for it in survivors), before.time_lost.seconds + uncounted_s)
    summary = RoundSummary(
        round=plan.record.round,
        started=wall_time,
        nodes=len(members),
        previous_nodes=len(before.members),
        restarts=plan.record.restarts,
        changes=changes,
        down_s=down_s,
        failures=find_failures(last.record, by_fate) if before.members else (),
        total_lost=TimeLost() if plan.record.round == plan.record.first_round else total_lost,
        round_id=plan.record.round_id,
    )
    late = {process_of(member.rendezvous_id) for member in by_fate.get(Fate.LATE, ())}
    return plan, Roster(
        members,
        merge_launches(application.offer.launch for application in applications),
        (*before.history, summary)[-MAX_HISTORY_ROUNDS:],
        max(before.largest_size, len(members)),
        before.total_down_s + uncounted_s,
        losses=losses,
        min_nodes=rules.min_nodes,
        max_nodes=rules.max_nodes,
        node_unit=rules.node_unit,
        latecomers=tuple(sorted(it for it in last.living if process_of(it) in late)),
        failures=add_up_failures((*summary.failures, *before.failures))[:MAX_FAILED_HOSTS],
        release=applications[0].offer.release,
    )


def _explain_refusal(plan: Plan, roster: Roster, offers: Sequence[Offer], wall_time: float) -> str | None:
    """Return None if only their command speaks against the refused nodes."""
    if (conflict := find_release_conflict(offers)) is not None:
        first, other = conflict
        return describe_conflict(first.member.label, first.release, other.member.label, other.release)
    if (conflict := find_rank_conflict(offers)) is not None:
        names = " and ".join(offer.member.label for offer in conflict)
        return f"{names} both have --node-rank={conflict[0].node_rank}: give every node its own rank"
    if (conflict := find_unit_conflict(offers)) is not None:
        units = " and ".join(f"{offer.member.label} has node_unit={offer.node_unit}" for offer in conflict)
        return f"{units}: give all nodes the same value"
    for offer in plan.nodes:
        if keeps_being_lost(offer.member.hostname, roster.losses, wall_time):
            return messages.describe_rejected_host(offer.member.hostname)
    return None


def assign(
    rules: Rules, last: LastRound, plan: Plan, roster: Roster, applications: Sequence[Application], wall_time: float
) -> tuple[Assignment, ...]:
    """Return one assignment for each application."""
    has_stopped = bool(last.roster.members) and rules.frees_port(last.stopped, len(last.roster.members))
    by_node = {application.offer.member.node: application for application in applications}
    offers = [application.offer for application in applications]
    refusal = _explain_refusal(plan, roster, offers, wall_time) if plan.action == REFUSE else ""
    text = messages.OTHER_COMMAND if refusal is None else refusal
    outsider = Assignment("", plan.record, refusal=text, runs_other_command=refusal is None)
    lifetime = max((offer.member.lifetime for offer in plan.nodes), default=0.0)
    store_host = next((offer.member.rendezvous_id for offer in offers if offer.hosts_store), "")
    assignments = {}
    for offer, ranks in zip(plan.nodes, plan.ranks, strict=False):
        rank = (ranks.group_rank + 1) % ranks.group_world_size
        other = by_node[plan.nodes[rank].member.node]
        neighbour = Neighbour(rank, other.offer.member, other.host, other.liveness_port if len(plan.nodes) > 1 else 0)
        assignments[offer.member.node] = Assignment(
            action=plan.action,
            record=plan.record,
            ranks=ranks,
            neighbour=neighbour,
            summary=roster.history[-1],
            launches=roster.launches,
            attempt=plan.record.round - plan.record.first_round,
            lifetime=lifetime,
            stopped_round=last.record.round_id if has_stopped else "",
            store_host=store_host,
        )
    for offer in offers:
        assignments.setdefault(offer.member.node, outsider._replace(action=plan.action_of(offer)))
    release = offers[0].release
    return tuple(assignments[it.member.node]._replace(ticket=it.member.ticket, release=release) for it in offers)


def is_of_other_exchange(found: str, expected: str, is_round_over: Callable[[], bool]) -> bool:
    """Return whether a value belongs to another rank exchange than this node's.

    A node that was held up can read the keys of a later exchange, if the store has been lost meanwhile. ``found`` is
    the ticket or round that the value names. If it names none, the store is asked.
    """
    return found != expected and (bool(found) or is_round_over())
