"""Asks the machine that runs in every agent for selected decisions in the steps of ``system.py``.

Each question goes to a prepared phase, so the explorer does not follow the machine from phase to phase. It does not ask
how the last call ends or how workers are started, and it asks about ports only if the store may be lost.

**The abstraction of time.** ``system.py`` has no clock, so the machine is asked at the extremes of each time limit:

* A limit that only saves requests or gathers evidence has always run out. The step can still come at any later moment.
* The grace period and the exit barrier have either just begun (``Decide``), or have run out (``TimeOut``).
* The wait for a checkpoint has either just begun, or has run out (after ``ReachSaveLimit``).
* A doubt is looked at in the last moment in which the guard may still let workers run, or infinitely late. So a machine
  that waits too briefly, or that trusts a hint, takes over from running workers, and the explorer finds two groups.

The reads of one step all see the same state of the store. The defaults stand for all options, because the relations
between the limits are tested over all their values.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache, lru_cache
from typing import NamedTuple

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.assignments import Address, Application, Assignment, LastRound, Neighbour
from rallypoint.model.agent.job.evidence import Evidence, Failure
from rallypoint.model.agent.job.fates import NO_FATES
from rallypoint.model.agent.job.fencing import GivenPort, Sign
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.model.agent.job.machine import life
from rallypoint.model.agent.job.machine.actions import (
    Action,
    AnnounceSignal,
    CallRoll,
    CloseRun,
    CollectOffers,
    DetectSave,
    ExamineWorkers,
    ForwardSignal,
    Join,
    JoinBriefly,
    MarkDead,
    MarkStopped,
    OpenWorkerStore,
    ReadExitBarrier,
    ReadLiving,
    ReadMembership,
    ReadPorts,
    ReadRecord,
    ReadRound,
    ReadSaveStatuses,
    ReplacePorts,
    ReturnResult,
    UpdateRecord,
    WriteReport,
    WriteSaveStatus,
    unwrap,
)
from rallypoint.model.agent.job.machine.events import (
    Aborted,
    Assigned,
    ClosedRead,
    ConnectionFailed,
    Done,
    Entered,
    Event,
    ExitBarrierRead,
    Failed,
    JoinAbandoned,
    LastRoundRead,
    LivingRead,
    MachineInspected,
    MembershipRead,
    News,
    OffersCollected,
    PortsRead,
    ProbeEnded,
    RecordRead,
    RollCalled,
    RoundRead,
    SaveDetected,
    SaveStatusesRead,
    WorkersExamined,
    WorkersStopped,
)
from rallypoint.model.agent.job.machine.phases import (
    Arriving,
    CheckingAddress,
    ChoosingPort,
    ClosingStore,
    Coordinating,
    Departing,
    Doubting,
    Entering,
    Exchanging,
    Hosting,
    Inspecting,
    Joining,
    Phase,
    Probing,
    Regrouping,
    Reporting,
    Returning,
    Round,
    Running,
    ShutOut,
    Starting,
    Stopping,
    Timers,
)
from rallypoint.model.agent.job.machine.running import FINISHING_PROBES
from rallypoint.model.agent.job.machine.state import NodeState, Ready, SaveWait, Setup
from rallypoint.model.agent.job.machine.updates import ScheduleSignal
from rallypoint.model.agent.job.machine.values import Link, Meeting, Problem, SaveStatus, SignOfLife, Trouble
from rallypoint.model.agent.job.node import Node
from rallypoint.model.agent.job.planning import RESUME, START
from rallypoint.model.agent.job.ranks import Offer, Ranks
from rallypoint.model.agent.job.record import RUNNING, Member, Record, RollCall
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import NO_RECORD

NOW = 0.0
LONG_AGO = -math.inf
_MEMBER = Member("member", "ticket", "lease", lifetime=DEFAULT_LIMITS.lifetime_s)
_NEIGHBOUR = Neighbour(0, _MEMBER, "", 0)
_ROUND = Round(Node("self", "round", 1), 2, _NEIGHBOUR, NO_RECORD)
_RANKS = Ranks(1, 2, 1, 2, 1, 2)
_ADDRESS = Address("host", 1)
_ENTERING = Entering(Joining(), Meeting(1, 1, 2, _ADDRESS))
_SIGNAL, _SIGNAL_TIME = 15, 1.0
_SIGNALLED = Problem(Trouble.ABORTED)


class Agent(NamedTuple):
    """How a node was started, as far as that matters once its store may have been replaced."""

    rules: Rules
    launch: Launch
    is_on_tcp_store: bool
    hosts_store: bool
    came_late: bool


@cache
def _node(rules: Rules) -> NodeState:
    link = Link(is_member=True, has_joined=True)
    return NodeState(
        Setup(rules, DEFAULT_LIMITS, "self"), link, has_inspected_machine=True, tickets=("",), renewed_at=NOW
    )


def _feed(phase: Phase, node: NodeState, *events: Event, now: float = NOW) -> Ready:
    ready = Ready(phase, node)
    for event in events:
        ready = life.step(ready.phase, event, ready.node, now)
    return ready


@cache
def joins(rules: Rules, record: Record) -> bool:
    return _feed(Joining(), _node(rules), RecordRead(record, NOW)).actions == (Join(),)


def gives_up_joining(rules: Rules, record: Record, max_restarts: int, living: int) -> bool:
    """May a member of the recorded round give up before ``join_timeout``, if only so many nodes live?

    The machine also needs signs that too many members have ended. That only makes it give up less often.
    """
    node = _node(rules)._replace(known=record, setup=_node(rules).setup._replace(max_restarts=max_restarts))
    if not isinstance(_feed(Joining(), node, RecordRead(NO_RECORD, NOW)).actions[-1], JoinBriefly):
        return False
    ids = frozenset(map(str, range(living)))
    found = RoundRead(record, Roster((_MEMBER,)), ids, marked=frozenset({_MEMBER.ticket}))
    return _feed(Joining(), node, JoinAbandoned(found)).actions != (Join(),)


@cache
def takes_over(rules: Rules, *, may_still_run: bool) -> bool:
    """Does a doubting node count a member as stopped, of which it has no proof?"""
    doubted = Record("job", "round", 1, RUNNING, doubt="doubt")
    now = DEFAULT_LIMITS.kill_s if may_still_run else math.inf
    events = RecordRead(doubted, now), RoundRead(doubted, Roster((_MEMBER,)))
    return MarkStopped(_MEMBER.ticket) in _feed(Doubting(doubted, since=NOW), _node(rules), *events, now=now).actions


@cache
def counts_as_stopped(rules: Rules, sign: Sign) -> bool:
    """Does the node that finds this sign of a member's end record it as proof?"""
    if sign is Sign.PORT_FREE:
        found = MachineInspected((_MEMBER,), frozenset({_MEMBER.host}), frozenset({_MEMBER.liveness_port}))
        ready = _feed(Inspecting(Arriving()), _node(rules), found)
    else:
        running = Running(_ROUND, NOW)
        ready = _feed(running, _node(rules), News(RUNNING, sign=sign), ProbeEnded(SignOfLife.MISSING))
    return MarkDead(_MEMBER.ticket, is_proved=True) in ready.actions


@cache
def makes_plan(rules: Rules, *, are_all_living: bool) -> bool:
    """Does a coordinator go on to its plan with offers of which some may come from lost nodes?"""
    offer = Offer(_MEMBER, "", 1, node_unit=rules.node_unit)
    phase = Coordinating(
        Exchanging(_ENTERING, is_coordinator=True), (Application(offer, 0, "", 0, 0.0),) * rules.min_nodes
    )
    living = frozenset({_MEMBER.rendezvous_id} if are_all_living else ())
    last = LastRound(NO_RECORD, Roster(), living, None, (), NO_FATES)
    return bool(_feed(phase, _node(rules), LastRoundRead(last, "round", NOW)).actions)


@cache
def follow_assignment(rules: Rules, action: str, *, is_regrouping: bool) -> type[Phase]:
    """Return the phase into which an assignment leads a node."""
    ranks = _RANKS if action in (START, RESUME) else None
    phase = Regrouping(RUNNING) if is_regrouping else _ENTERING
    return type(_settle(_feed(phase, _node(rules), Assigned(Assignment(action, NO_RECORD, ranks, _NEIGHBOUR)))).phase)


@cache
def report_of_broken_exchange(rules: Rules, *, is_regrouping: bool) -> str:
    phase = Regrouping(RUNNING, deadline=LONG_AGO) if is_regrouping else _ENTERING
    return _first_report(_feed(phase, _node(rules), Failed(Problem(Trouble.INTERRUPTED))))


@cache
def report_after_outage(rules: Rules) -> str:
    """Return what a member reports if the store stays away for its workers' whole lifetime, or "" if they go on."""
    failed = Failed(Problem(Trouble.UNREACHABLE))
    return _first_report(_feed(Running(_ROUND, NOW), _node(rules), failed, now=DEFAULT_LIMITS.outage_s))


def _settle(ready: Ready) -> Ready:
    """Let the machine handle its own failure, and stop its workers."""
    while isinstance(ready.event, Failed):
        ready = _feed(ready.phase, ready.node, ready.event)
    return _feed(ready.phase, ready.node, WorkersStopped(False)) if isinstance(ready.phase, Stopping) else ready


def _first_report(ready: Ready) -> str:
    ready = _settle(ready)
    actions = map(unwrap, _feed(ready.phase, ready.node, Entered()).actions)
    return next((action.report for action in actions if isinstance(action, WriteReport)), "")


@cache
def blame_address(rules: Rules, record: Record, others: int, *, has_had_workers: bool) -> Record | None:
    """Return the record if a node gives up on the address of a rank 0 that lives, or None if it tries again."""
    checking = CheckingAddress(Starting(_ROUND, _ENTERING, Assignment(START, record)), _ADDRESS, LONG_AGO)
    node = _node(rules)._replace(has_had_workers=has_had_workers)
    if not isinstance(_feed(checking, node, ConnectionFailed("")).phase, Probing):
        return None
    return _updated(record, _feed(checking, node, LivingRead(frozenset(map(str, range(others + 1))))))


@cache
def probe(rules: Rules, record: Record, round_id: str, rank: int) -> Record:
    return _updated(record, _feed(Probing(Running(_ROUND, NOW), round_id, (rank,), 0.0), _node(rules), Entered()))


@cache
def close_store(rules: Rules, record: Record) -> Record:
    return _updated(record, _feed(ClosingStore(), _node(rules), ClosedRead(is_closed=False)))


def _updated(record: Record, ready: Ready) -> Record:
    action = unwrap(ready.actions[-1])
    return action.change(record) if isinstance(action, UpdateRecord) else record


def abandon_regrouping(rules: Rules, record: Record, round_id: str) -> Record:
    """Return the record after a member of this round has given up its regrouping, and has stopped its workers."""
    node = _node(rules)._replace(known=Record(round_id=round_id))
    action = unwrap(_feed(Returning(withdraws=True), node, Entered()).actions[-1])
    return action.change(record) if isinstance(action, UpdateRecord) else record


def regroups_again(rules: Rules, record: Record, round_id: str, workers: str) -> bool:
    """Does a member of this round keep its workers and join once more, after its exchange has broken off?"""
    node = _node(rules)._replace(known=Record(round_id=round_id))
    ready = _feed(Regrouping(workers, deadline=math.inf), node, Failed(Problem(Trouble.INTERRUPTED)))
    if isinstance(ready.phase, Regrouping):
        ready = _feed(ready.phase, node, WorkersExamined(Evidence(), was_killed=False), RecordRead(record, NOW))
    return isinstance(ready.phase, Regrouping)


def keeps_hosting(rules: Rules, record: Record, living: frozenset[str]) -> bool:
    ready = _feed(Hosting(), _node(rules), RecordRead(record, NOW))
    if isinstance(ready.phase, Hosting):
        ready = _feed(ready.phase, ready.node, RoundRead(record, Roster(), living))
    return isinstance(ready.phase, Hosting)


def is_not_needed(rules: Rules, record: Record, launch: Launch, roster: Roster, *, came_late: bool) -> bool:
    """Does a node that has no place when this job ends exit with 0?"""
    node = _node(rules)._replace(came_late=came_late, setup=_node(rules).setup._replace(launch=launch))
    ready = _feed(ShutOut(Problem(Trouble.CLOSED)), node, RoundRead(record, roster))
    return ready.phase == Reporting(ReturnResult(was_needed=False))


def remembering(agent: Agent, job_id: str, *, has_joined: bool, is_stranger: bool = False) -> NodeState:
    """Return the state of a node without a place that has last seen this job running."""
    setup = _node(agent.rules).setup._replace(launch=agent.launch, store_outlives_job=not agent.is_on_tcp_store)
    link = Link(hosts_store=agent.hosts_store, has_joined=has_joined or None, is_stranger=is_stranger)
    return NodeState(setup, link, came_late=agent.came_late, job_id=job_id)


def closes_run(node: NodeState, problem: Problem) -> bool:
    """Does a node that has heard of the end in this way try to close the run?"""
    return isinstance(unwrap(_feed(ShutOut(problem), node, Entered()).actions[-1]), CloseRun)


def exits_with_zero(node: NodeState, problem: Problem, record: Record, roster: Roster) -> bool:
    """Does a node that has heard of the end in this way exit with 0, if it then finds this record and roster?"""
    ready = _settle(_feed(ShutOut(problem), node, RoundRead(record, roster)))
    if ReadExitBarrier() in map(unwrap, ready.actions):  # No round of the model is mixed.
        ready = _feed(ready.phase, ready.node, ExitBarrierRead(was_reached=False))
    return ready.phase == Reporting(ReturnResult(was_needed=False))


def relist_ports(
    rules: Rules, record: Record, roster: Roster, applications: tuple[Application, ...], listed: tuple[GivenPort, ...]
) -> tuple[GivenPort, ...]:
    """Return the store's list of ports at the time when a coordinator with these offers makes its plan."""
    living = frozenset(application.offer.member.rendezvous_id for application in applications)
    unreserved = Record(record.job_id, record.round_id, record.round)
    read = LastRoundRead(LastRound(unreserved, roster, living, None, (), NO_FATES), "round", NOW)
    ready = _feed(Coordinating(Exchanging(_ENTERING, is_coordinator=True), applications), _node(rules), read)
    assert ready.actions, ready.reason
    if ready.actions != (ReadPorts(),):
        return listed
    [write] = _feed(ready.phase, ready.node, PortsRead(listed)).actions
    assert isinstance(write, ReplacePorts)
    return write.ports


def find_ports_to_avoid(
    rules: Rules, assignment: Assignment, applications: tuple[Application, ...], listed: tuple[GivenPort, ...]
) -> tuple[GivenPort, ...]:
    """Return the ports that rank 0 takes to be in use, while no lifetime has run out."""
    phase = ChoosingPort(Starting(replace(_ROUND, record=assignment.record), _ENTERING, assignment), None)
    ready = _feed(phase, _node(rules), PortsRead(listed))
    if ready.actions == (CollectOffers(),):
        ready = _feed(ready.phase, ready.node, OffersCollected(applications), PortsRead(listed))
    [opening] = ready.actions
    assert isinstance(opening, OpenWorkerStore)
    return opening.in_use


@cache
def announce_signal(rules: Rules, me: Node, record: Record, size: int) -> Record:
    """Return the record after this member has received a signal, and before it stops its workers."""
    running = Running(Round(me, size, _NEIGHBOUR, record), NOW)
    match _feed(running, _node(rules), Aborted(_SIGNAL), Entered()).actions:
        case [AnnounceSignal(round_id, number)]:
            return ScheduleSignal(round_id, number, _SIGNAL_TIME)(record)
    return record


@cache
def forwards_signal(rules: Rules, record: Record) -> bool:
    running = Running(Round(Node("self", record.round_id, 1), 2, _NEIGHBOUR, NO_RECORD), NOW)
    return ForwardSignal(_SIGNAL) in _feed(running, _node(rules), RecordRead(record, NOW)).actions


@lru_cache(maxsize=1 << 16)
def look(
    rules: Rules,
    me: Node,
    record: Record,
    membership: MembershipRead,
    call: RollCall,
    saving: frozenset[str],
    *,
    time_is_up: bool,
    save_overdue: bool,
) -> Action | Phase:
    """Answer a member's reads, and return its first other action, or the phase for which it leaves its round."""
    since = LONG_AGO if time_is_up else NOW
    timers = Timers(
        finished=since, suspected=since, missing=since, roll_call_wanted=LONG_AGO, evidence_awaited=LONG_AGO
    )
    round = Round(me._replace(failure=Failure()), len(call.members), _NEIGHBOUR, record)
    phase = Departing(round, NOW, problem=_SIGNALLED) if me.leaving else Running(round, NOW)
    statuses = tuple(SaveStatus.SAVING if it.node in saving else SaveStatus.NOT_SAVING for it in call.members)
    node = _node(rules)._replace(save_wait=SaveWait(LONG_AGO if save_overdue else NOW - DEFAULT_LIMITS.save_watch_s))
    answers: dict[type[Action], Event] = {
        ReadRecord: RecordRead(record, NOW),
        ReadLiving: LivingRead(frozenset()),
        ReadMembership: membership,
        ReadRound: RoundRead(record, Roster(call.members)),
        CallRoll: RollCalled(call),
        DetectSave: SaveDetected(me.name in saving),
        ReadSaveStatuses: SaveStatusesRead(call, statuses),
        ExamineWorkers: WorkersExamined(Evidence(), was_killed=False),
    }
    ready = _feed(replace(phase, timers=timers, failed_probes=FINISHING_PROBES), node, News(me.workers))
    while isinstance(ready.phase, Running):
        action = ready.actions[-1]
        answer = Done(action) if isinstance(action, WriteSaveStatus) else answers.get(type(action))
        if answer is None:
            return action
        ready = _feed(ready.phase, ready.node, answer)
    if isinstance(ready.phase, Stopping):
        ready = _feed(ready.phase, ready.node, WorkersStopped(me.workers == FAILED, me.fatal_exit))
    return ready.phase
