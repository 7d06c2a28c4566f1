"""Between a node's assignment and the start of its workers: the port of their store, and whether it can be reached.

The job's store lists the ports that workers were given. Rank 0 adds its port before it publishes it, and drops the
ports whose workers have all stopped. Every member gets a copy of the list with the address, because the store may be
lost together with rank 0.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job.assignments import Address
from rallypoint.model.agent.job.events import Started
from rallypoint.model.agent.job.fencing import (
    CLOCK_RATE_MARGIN,
    GivenPort,
    are_users_back,
    find_ports_in_use,
    renews_lifetime,
)
from rallypoint.model.agent.job.machine.actions import (
    AwaitAddress,
    CallRoll,
    CheckDevices,
    CloseWorkerStore,
    CollectOffers,
    Connect,
    DismissGuard,
    ForgetEarlierRounds,
    Log,
    OpenWorkerStore,
    PublishAddress,
    ReadLiving,
    ReadMembership,
    ReadPorts,
    ReadRecord,
    ReadRound,
    ReplacePorts,
    StartWorkers,
    Trace,
    UpdateRecord,
)
from rallypoint.model.agent.job.machine.common import (
    RETRY_PAUSE_S,
    fail_as_ended,
    forget_earlier_rounds,
    remember_round,
    renew_lifetime,
)
from rallypoint.model.agent.job.machine.events import (
    AddressKnown,
    Confirmed,
    ConnectionFailed,
    DevicesChecked,
    Done,
    Entered,
    Event,
    Failed,
    LivingRead,
    MembershipRead,
    OffersCollected,
    PortsRead,
    PortsReplaced,
    ProbeEnded,
    RecordRead,
    RecordUpdated,
    Returned,
    RollCalled,
    RoundRead,
    Woken,
    WorkerStoreOpened,
)
from rallypoint.model.agent.job.machine.phases import (
    AwaitingDevices,
    CheckingAddress,
    ChoosingPort,
    Confirming,
    Probing,
    Running,
    Starting,
    Withdrawing,
)
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, fail, finish, perform, sleep
from rallypoint.model.agent.job.machine.updates import NoteWrongAddress
from rallypoint.model.agent.job.machine.values import Problem, SignOfLife, Trouble, WorkerStart
from rallypoint.model.agent.job.record import ENDED, FINISHING, RUNNING, RollCall

PORT_POLL_INTERVAL_S = 0.5
DEVICE_POLL_INTERVAL_S = 0.25
REMEMBERED_ROUNDS = 8
ENDED_BEFORE_START = "the round ended before this node could start its workers"
ADDRESS_ADVICE = (
    "give the node with rank 0 a --local-addr that this node can reach, "
    "or name the ports that your firewall allows with --rdzv-conf=ports=FIRST-LAST"
)


def step_starting(phase: Starting, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            stopped_rounds = (*node.ports.stopped_rounds, phase.assignment.stopped_round)[-REMEMBERED_ROUNDS:]
            node = node._replace(ports=node.ports._replace(stopped_rounds=stopped_rounds))
            if phase.round.me.rank != 0:
                return perform(phase, node, AwaitAddress(phase.round.me.round_id))
            meeting = phase.entering.meeting
            return enter(
                ChoosingPort(phase, meeting.address.port if meeting.rank == 0 else None), node, "it has rank 0"
            )
        case AddressKnown(address, ports):
            phase = replace(phase, address=address)
            node = node._replace(ports=node.ports._replace(in_use=ports, learned_at=now))
            if node.setup.serves_worker_store:
                return enter(CheckingAddress(phase, address, since=now), node, "an agent serves the workers' store")
            return forget_earlier_rounds(perform(phase, node))
        case Returned():
            return forget_earlier_rounds(perform(phase, node))
        case Done(ForgetEarlierRounds()):
            return enter(AwaitingDevices(phase), node, "it has the address")
        case DevicesChecked() if node.stop_time - now < node.limits.outage_s / 2:
            return enter(Confirming(phase, phase.round.me.round_id), node, "half of the lifetime has passed")
        case DevicesChecked():
            return perform(phase, node, ReadMembership())
        case MembershipRead(is_stale=True):
            return fail(phase, node, Trouble.INTERRUPTED, ENDED_BEFORE_START)
        case MembershipRead() | Confirmed() if not node.link.is_member:
            return perform(phase, node, ReadRound(phase.round.record), reason="a closed run tells of no losses")
        case RoundRead(roster=roster):
            return perform(phase, node, CallRoll(roster.members, frozenset()))
        case RollCalled(RollCall() as call) if call.withdrawn:
            return fail(phase, node, Trouble.INTERRUPTED, ENDED_BEFORE_START)
        case MembershipRead() | Confirmed() | RollCalled():
            return _start_workers(phase, node)
        case Done(StartWorkers()):
            ready = enter(Running(phase.round, changed_at=now), node, "its workers have started")
            return ready.after(DismissGuard()) if node.setup.is_alone else ready
        case Failed(Problem(Trouble.UNREACHABLE | Trouble.INTERRUPTED) as problem):
            node = remember_round(node, phase.round)
            return enter(Withdrawing(phase.entering.joining, problem), node, "the round has broken")
    return None


def _start_workers(phase: Starting, node: NodeState) -> Ready:
    assignment, record = phase.assignment, phase.assignment.record
    assert assignment.ranks is not None
    assert phase.address is not None
    node = node._replace(
        restarts=record.restarts,
        down_since=None,
        save_wait=None,
        dismissed_witness=node.link.witness,
        has_had_workers=True,
    )
    return perform(
        phase,
        node,
        Trace(Started(node.setup.name, record.round_id, assignment.ranks)),
        Log(f"{assignment.summary}; this node has rank {assignment.ranks.group_rank}"),
        StartWorkers(
            WorkerStart(
                record.round, assignment.ranks, phase.address, assignment.attempt, record.restarts, node.kill_time
            )
        ),
    )


def step_awaiting_devices(phase: AwaitingDevices, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Woken() if isinstance(phase.caller, Starting):
            return enter(Confirming(phase, phase.caller.round.me.round_id), node, "it has to wait for its devices")
        case Entered() | Woken() | Confirmed():
            return perform(phase, node, CheckDevices())
        case DevicesChecked(""):
            return finish(phase, node, event)
        case DevicesChecked(why_busy):
            ready = sleep(replace(phase, has_told=True), node, now + DEVICE_POLL_INTERVAL_S, "its devices are busy")
            return ready if phase.has_told else ready.after(Log(why_busy))
    return None


def step_confirming(phase: Confirming, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if record.phase in ENDED:
            return fail_as_ended(phase, node, record)
        case RecordRead(record) if renews_lifetime(record, phase.round_id) and record.phase in (RUNNING, FINISHING):
            node, renewal = renew_lifetime(node, event, phase.round_id)
            return perform(phase, node, *renewal, ReadMembership())
        case MembershipRead(is_stale=False):
            return finish(phase, node, Confirmed())
        case RecordRead() | MembershipRead():
            return fail(phase, node, Trouble.INTERRUPTED, ENDED_BEFORE_START)
    return None


def step_choosing_port(phase: ChoosingPort, event: Event, node: NodeState, now: float) -> Ready | None:
    round = phase.caller.round
    match event:
        case Entered() | Woken() | PortsReplaced(is_written=False):
            return perform(phase, node, ReadPorts())
        case PortsRead(()) if round.record.round > 1 and not phase.applications:
            return perform(phase, node, CollectOffers(), reason="the store has lost the list of ports")
        case WorkerStoreOpened(None) if not phase.applications:
            return perform(replace(phase, opened=None), node, CollectOffers(), reason="the offers may free a port")
        case OffersCollected(applications):
            return perform(replace(phase, applications=applications), node, ReadPorts())
        case PortsRead(listed):
            return _open_store(phase, node, now, listed)
        case WorkerStoreOpened(None):
            return _look_for_freed_port(replace(phase, opened=None), node)
        case WorkerStoreOpened(Address(host, port)):
            lifetime = CLOCK_RATE_MARGIN * phase.caller.assignment.lifetime
            given = GivenPort(round.record.round, round.record.round_id, host, port, lifetime, round.size)
            return perform(replace(phase, opened=port), node, ReplacePorts((*phase.in_use, given)))
        case PortsReplaced(ports):
            node = node._replace(ports=node.ports._replace(in_use=ports, learned_at=now))
            address = Address(ports[-1].host, ports[-1].port)
            return perform(phase.caller, node, PublishAddress(address, ports, round.record.round_id))
        case Confirmed():
            return sleep(phase, node, now + PORT_POLL_INTERVAL_S, "every port may still be in use")
    return None


def _open_store(phase: ChoosingPort, node: NodeState, now: float, listed: tuple[GivenPort, ...]) -> Ready:
    round, known = phase.caller.round, dict(node.ports.known_since)
    listed = listed or tuple(port for application in phase.applications for port in application.ports)
    since = {port: known.get(port, now) for port in listed if port.round_id not in node.ports.stopped_rounds}
    in_use = find_ports_in_use(since, round.record.round, phase.caller.assignment.stopped_round, now)
    node = node._replace(ports=node.ports._replace(known_since=tuple(since.items())))
    return perform(replace(phase, in_use=in_use), node, OpenWorkerStore(round.neighbour.host, phase.opened, in_use))


def _look_for_freed_port(phase: ChoosingPort, node: NodeState) -> Ready:
    """A coordinator names no stopped round if it has lost the roster."""
    round, offers = phase.caller.round, [application.offer for application in phase.applications]
    is_served = node.setup.serves_worker_store
    in_use = tuple(port for port in phase.in_use if not are_users_back(port, offers, agent_store=is_served))
    if in_use != phase.in_use:
        return perform(replace(phase, in_use=in_use), node, OpenWorkerStore(round.neighbour.host, None, in_use))
    confirming = Confirming(replace(phase, has_warned=True), round.me.round_id)
    ready = enter(confirming, node, "it has to wait for a port").after(CloseWorkerStore())
    line = (
        "a worker of an earlier round may still connect to each of the allowed ports: waiting up to "
        f"{max(port.lifetime for port in in_use):.0f} s until it has stopped. "
        "To avoid this wait, allow more ports with --rdzv-conf=ports=FIRST-LAST"
    )
    return ready if phase.has_warned else ready.after(Log(line, "WARNING"))


def step_checking_address(phase: CheckingAddress, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() | Woken():
            return perform(phase, node, Connect(phase.address, node.limits.connect_s))
        case Done():
            return finish(phase, node)
        case ConnectionFailed(error):
            host, port = phase.address
            phase = replace(phase, error=f"cannot reach the workers' store at {host}:{port} ({error})")
            if phase.has_warned or now - phase.since <= node.limits.connect_s:
                return _suspect_address(phase, node, now)
            line = f"{phase.error}; trying again. If this lasts, {ADDRESS_ADVICE}"
            return _suspect_address(replace(phase, has_warned=True), node, now).after(Log(line, "WARNING"))
        case ProbeEnded(SignOfLife.GIVEN):
            return perform(phase, node, ReadLiving(), reason="rank 0 lives, so its address is wrong")
        case ProbeEnded():
            return _try_again(phase, node, now)
        case Confirmed():
            return sleep(phase, node, now + RETRY_PAUSE_S, "the address may become reachable")
        case LivingRead(living):
            return perform(phase, node, UpdateRecord(NoteWrongAddress(node.rules, len(living) - 1)))
        case RecordUpdated():
            return fail(phase, node, Trouble.INVALID, f"{phase.error}: {ADDRESS_ADVICE}")
    return None


def _suspect_address(phase: CheckingAddress, node: NodeState, now: float) -> Ready:
    """Decide whether a node that cannot reach ``MASTER_ADDR`` tries again, or takes the address for wrong.

    A node that has never had workers gives up after ``Limits.partition_s``, because the address is probably wrong or
    blocked. A node that has trained before keeps trying for ``join_timeout``. With
    ``TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`` no agent serves that store, so the address is not checked.
    """
    me = phase.caller.round.me
    patience = node.limits.partition_s if me.rank else node.limits.own_address_s
    if not node.rules.blames_address(has_had_workers=node.has_had_workers, has_waited=now - phase.since > patience):
        return _try_again(phase, node, now)
    if me.rank == 0:
        return perform(phase, node, ReadLiving(), reason="its own address is wrong")
    return enter(Probing(phase, me.round_id, (0,), node.limits.connect_s), node, "rank 0 may be lost")


def _try_again(phase: CheckingAddress, node: NodeState, now: float) -> Ready:
    if now - phase.since > node.limits.join_s:
        return fail(phase, node, Trouble.INTERRUPTED, phase.error)
    return enter(Confirming(phase, phase.caller.round.me.round_id), node, "it has to wait for the address")
