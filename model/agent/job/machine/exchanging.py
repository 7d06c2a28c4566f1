"""The rank exchange that follows a rendezvous.

1. Every node writes its offer, and then takes part in PyTorch's own exchange, which all kinds of nodes understand.
2. After that, a missing offer means a node of PyTorch. Such a round is *mixed*, and keeps PyTorch's ranks.
   Otherwise the coordinator plans the round and writes an assignment for every node.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rallypoint.model.agent.job import planning
from rallypoint.model.agent.job.assignments import (
    Application,
    Assignment,
    LastRound,
    assign,
    complete_plan,
    find_lost_ports,
    find_unaccounted,
    with_distinct_labels,
)
from rallypoint.model.agent.job.events import Planned
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.losses import find_returning_nodes
from rallypoint.model.agent.job.machine.actions import (
    Action,
    AgreeWhetherMixed,
    AwaitAssignment,
    AwaitGuards,
    BestEffort,
    CheckOffers,
    CloseWorkerStore,
    CollectOffers,
    DeleteRound,
    ExchangeAsPyTorch,
    MarkDead,
    OpenExchange,
    PublishAssignments,
    PublishOffer,
    ReadLastRound,
    ReadPorts,
    ReplacePorts,
    ReplaceRecord,
    RetriedOnce,
    Trace,
    WriteRoster,
)
from rallypoint.model.agent.job.machine.events import (
    Assigned,
    Done,
    Entered,
    Event,
    ExchangeOpened,
    FoundMixed,
    GuardsAwaited,
    LastRoundRead,
    OffersChecked,
    OffersCollected,
    PortsRead,
    PortsReplaced,
    RanksExchanged,
    RecordReplaced,
    Returned,
)
from rallypoint.model.agent.job.machine.phases import Coordinating, Exchanging, Refusing
from rallypoint.model.agent.job.machine.queuing import may_be_kept_out, owns_place
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, fail, finish, perform
from rallypoint.model.agent.job.machine.values import Trouble
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import Member


def step_exchanging(phase: Exchanging, event: Event, node: NodeState, now: float) -> Ready | None:
    keeps_workers = phase.regroup_until is not None
    match event:
        case Entered():
            return perform(phase, node, OpenExchange(node.member_ticket if keeps_workers else ""))
        case ExchangeOpened(ticket, host):
            if not keeps_workers:
                node = node._replace(tickets=(*node.tickets, ticket))
            offer = PublishOffer(_application(node, now, host, keeps_workers))
            return perform(phase, node, _request(phase, offer), _request(phase, ExchangeAsPyTorch()))
        case RanksExchanged(ranks):
            check = CheckOffers(None if phase.is_coordinator else 1, node.limits.offer_s)
            return perform(replace(phase, pytorch_ranks=ranks), node, _request(phase, check))
        case OffersChecked(are_present):
            assert phase.pytorch_ranks is not None
            # A node that finds the coordinator's offer leaves the answer to the coordinator, which looks at all offers.
            proposal = None if are_present and not phase.is_coordinator else not are_present
            return perform(phase, node, _request(phase, AgreeWhetherMixed(phase.pytorch_ranks, proposal)))
        case Done() if phase.is_coordinator:
            return enter(Coordinating(phase), node, "it has rank 0 in the rendezvous")
        case Done() | Returned():
            return perform(phase, node, _request(phase, AwaitAssignment()))
        case FoundMixed() if node.rules.node_unit > 1:
            deadline = phase.regroup_until or now + node.limits.grace_s
            return enter(Refusing(phase, deadline), node, "a node knows nothing of node_unit")
        case FoundMixed() | Assigned():
            return finish(phase, node, event)
    return None


def _request(phase: Exchanging, action: Action) -> Action:
    return action if phase.regroup_until is None else RetriedOnce(action, phase.regroup_until)


def _application(node: NodeState, now: float, host: str, keeps_workers: bool) -> Application:
    setup = node.setup
    member = Member(
        node=setup.name,
        ticket=node.tickets[-1],
        rendezvous_id=node.link.node_id,
        max_restarts=setup.max_restarts,
        label=setup.label,
        stop_timeout=node.limits.stop_s,
        lifetime=node.limits.lifetime_s,
        host=host,
        liveness_port=setup.liveness_port,
    )
    offer = Offer(
        member=member,
        role=setup.launch.role,
        workers=setup.workers,
        hosts_store=node.link.hosts_store,
        node_rank=setup.node_rank,
        known=node.known,
        last_rank=node.last_rank,
        workers_running=keeps_workers,
        predecessor=node.predecessor.job_id,
        launch=setup.launch,
        known_launches=node.known_launches,
        witnessed_round=node.witnessed_round,
        node_unit=node.rules.node_unit,
        release=setup.release,
    )
    application = Application(offer, setup.pid, host, setup.liveness_port, down_s=0.0, ports=node.ports.in_use)
    return _with_current_times(application, node, now)


def _with_current_times(own: Application, node: NodeState, now: float) -> Application:
    down_s = 0.0 if node.down_since is None else now - node.down_since
    ports_age_s = now - node.ports.learned_at if own.ports else 0.0
    own = own._replace(total_lost=node.link.time_lost.read(now))
    return own._replace(down_s=down_s, joining_s=now - node.joining_since, ports_age_s=ports_age_s)


def step_coordinating(phase: Coordinating, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            return perform(phase, node, _request(phase.caller, CollectOffers()))
        case OffersCollected(applications):
            return _read_last_round(replace(phase, applications=with_distinct_labels(applications)), node)
        case LastRoundRead(last):
            if may_be_kept_out(node, last.record):  # The record may be newer than the rendezvous.
                node = node.with_place(may_have_to_give_way=True)
                if not owns_place(node, last.record, last.roster):
                    return fail(phase, node, Trouble.INTERRUPTED, "the members of the last round need their places")
            if any(application.offer.member.rendezvous_id not in last.living for application in phase.applications):
                return fail(phase, node, Trouble.INTERRUPTED, "a node was lost after it had made its offer")
            lost = () if phase.lost_ports else find_lost_ports(last.record, last.roster, phase.applications)
            if lost and node.rules.relists_lost_ports():
                return perform(replace(phase, lost_ports=lost), node, _request(phase.caller, ReadPorts()))
            own, *others = phase.applications  # The exchange itself adds to the down time.
            return _plan(replace(phase, applications=(_with_current_times(own, node, now), *others)), event, node)
        case GuardsAwaited(ended):
            marks = (BestEffort(MarkDead(it.ticket, node.rules.proves_stop(Sign.GUARD_WORD))) for it in ended)
            return _read_last_round(replace(phase, has_awaited_guards=True), node).after(*marks)
        case PortsRead(listed):
            rounds = {port.round_id for port in listed}
            missing = (port for port in phase.lost_ports if port.round_id not in rounds)
            return perform(phase, node, _request(phase.caller, ReplacePorts((*missing, *listed))))
        case PortsReplaced(_, is_written):
            return _read_last_round(phase if is_written else replace(phase, lost_ports=()), node)
        case RecordReplaced(is_written):
            return perform(phase, node, *phase.publication) if is_written else _read_last_round(phase, node)
        case Done():
            return finish(phase, node)
    return None


def _read_last_round(phase: Coordinating, node: NodeState) -> Ready:
    offers = tuple(application.offer for application in phase.applications)
    return perform(phase, node, _request(phase.caller, ReadLastRound(offers)))


def _plan(phase: Coordinating, read: LastRoundRead, node: NodeState) -> Ready:
    last, offers = read.last, tuple(application.offer for application in phase.applications)
    draft = planning.plan_round(node.rules, last.record, last.call, offers, read.new_id, last.roster, last.stopped)
    is_handing_over = draft.action == planning.START or draft.record.doubt == read.new_id
    if is_handing_over and not phase.has_awaited_guards and (members := find_unaccounted(last, offers)):
        wait = AwaitGuards(members, node.limits.guard_answer_s, node.limits.orphaned_stop_s(members))
        return perform(phase, node, wait, reason="the workers of a dead agent may still be stopping")
    plan, roster = complete_plan(node.rules, last, draft, phase.applications, node.limits.heartbeat_s, read.wall_time)
    returning = tuple(offer.member for offer in find_returning_nodes(draft, roster.losses, read.wall_time))
    planned = Planned(last.record, last.roster.members, last.call, last.stopped, offers, plan, returning)
    actions: list[Action] = [Trace(planned)]
    assignments = assign(node.rules, last, plan, roster, phase.applications, read.wall_time)
    publication = tuple(_publication(phase.caller, last, plan, assignments))
    if plan.action in (planning.START, planning.RESUME):
        actions.append(_request(phase.caller, WriteRoster(plan.record.round_id, roster)))
    write = ReplaceRecord(last.record, plan.record)
    if plan.record == last.record:
        actions += publication
    elif plan.action == planning.RESUME:
        # After a lost reply, a second plan would find that the round has resumed, and would stop its workers.
        actions.append(RetriedOnce(write))
    else:
        actions.append(_request(phase.caller, write))
    return perform(replace(phase, publication=publication), node, *actions, reason=f"the plan is to {plan.action}")


def _publication(
    exchange: Exchanging, last: LastRound, plan: planning.Plan, assignments: tuple[Assignment, ...]
) -> Iterator[Action]:
    if plan.action == planning.START and last.record.round_id:
        staying = {offer.member.node for offer in plan.nodes}  # These nodes delete their own keys.
        gone = tuple(member.ticket for member in last.roster.members if member.node not in staying)
        yield BestEffort(DeleteRound(last.record.round_id, gone))
    own = assignments[0].ranks
    if exchange.regroup_until is None and (own is None or own.group_rank != 0):
        yield CloseWorkerStore()  # The node that gets rank 0 may need the same port on the same host.
    yield _request(exchange, PublishAssignments(assignments))
