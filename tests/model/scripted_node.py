"""Runs the state machine of one node. A script stands in for the store, the other nodes and the workers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from rallypoint.model.agent.job.assignments import Address, Assignment, Neighbour
from rallypoint.model.agent.job.evidence import Evidence
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.agent.job.limits import compute_limits
from rallypoint.model.agent.job.machine import actions as do
from rallypoint.model.agent.job.machine import events, life, phases
from rallypoint.model.agent.job.machine.actions import Action
from rallypoint.model.agent.job.machine.events import Event
from rallypoint.model.agent.job.machine.phases import Phase, Round, Running
from rallypoint.model.agent.job.machine.state import NodeState, Place, Ready, Setup
from rallypoint.model.agent.job.machine.values import Link, Meeting, Problem, SaveStatus, Trouble
from rallypoint.model.agent.job.node import Node
from rallypoint.model.agent.job.planning import START
from rallypoint.model.agent.job.ranks import Ranks
from rallypoint.model.agent.job.record import INTERRUPTED, RUNNING, Member, Record, roll_call
from rallypoint.model.agent.job.roster import Roster, RoundSummary
from rallypoint.model.agent.job.rules import Rules

ActionT = TypeVar("ActionT", bound=Action)

START_TIME = 1000.0
MAX_STEPS = 5000
OVERSLEEP = 1 / 16
"""A wait lasts at least this share of the time that has passed, so that a long limit takes few steps."""
LIMITS = replace(
    compute_limits(
        join_s=100.0,
        last_call_s=6.0,
        heartbeat_s=9.0,
        health_check_s=0.0,
        stop_s=8.0,
        barrier_s=30.0,
        outage_s=50.0,
        is_outage_timeout_set=True,
    ),
    grace_s=20.0,
)
"""These limits differ from each other, so that a test notices if the wrong one applies."""
MEMBERS = tuple(
    Member(name, f"ticket-{name}", f"id-{name}", 1, f"host-{name}", LIMITS.stop_s, LIMITS.lifetime_s, name, 7000 + rank)
    for rank, name in enumerate("abc")
)
MEMBER_IDS = frozenset(member.rendezvous_id for member in MEMBERS)
RECORD = Record("job", "round", 2, RUNNING)
ROSTER = Roster(MEMBERS, history=(RoundSummary(round=2),))
ADDRESS = Address("a", 29500)
FULL = RECORD._replace(phase=INTERRUPTED, expected=3, admitted=())
"""The record between two rounds when all places are reserved for the members."""
OUTAGE = Problem(Trouble.UNREACHABLE, "no route")
BLOCKING = (do.JoinAction, do.Reply, do.ReturnResult, do.RaiseError, do.Exit, do.AwaitAssignment, do.ReadLastRound)
"""A run of the node ends at these actions, unless the script has an answer."""


def make_node(name: str = "x", *, link: Mapping[str, Any] | None = None, **setup: Any) -> NodeState:
    """Return a node that has not been in any round."""
    usual = Setup(Rules(2, 3), LIMITS, name, f"host-{name}", max_restarts=1, started_at=START_TIME)
    return NodeState(usual._replace(**setup), Link(f"id-{name}")._replace(**link or {}))


def make_member(rank: int = 0, *, link: Mapping[str, Any] | None = None, **setup: Any) -> NodeState:
    """Return a member of the round of ``RECORD`` whose lifetime has just been renewed."""
    member = MEMBERS[rank]
    node = make_node(member.node, link={"is_member": True, "has_joined": True, **(link or {})}, **setup)
    return node._replace(
        place=Place("round", rank),
        job_id="job",
        tickets=(member.ticket,),
        member_ticket=member.ticket,
        renewed_at=START_TIME,
    )


def with_limits(node: NodeState, **limits: float) -> NodeState:
    return node._replace(setup=node.setup._replace(limits=replace(node.limits, **limits)))


def make_round(rank: int = 0, record: Record = RECORD, **me: Any) -> Round:
    following = (rank + 1) % len(MEMBERS)
    other = MEMBERS[following]
    neighbour = Neighbour(following, other, other.host, other.liveness_port)
    return Round(Node(MEMBERS[rank].node, "round", rank)._replace(**me), len(MEMBERS), neighbour, record)


def make_assignment(rank: int = 0, size: int = 3, **fields: Any) -> Assignment:
    ranks = Ranks(rank, size, rank, size, rank, size)
    return Assignment(START, RECORD, ranks, make_round(rank).neighbour)._replace(**fields)


@dataclass
class Script:
    """The answers that a node gets. Its writes take effect, and a test may change a field while the node is halted."""

    record: Record = RECORD
    roster: Roster = ROSTER
    living: frozenset[str] = MEMBER_IDS
    reports: dict[str, str] = field(default_factory=dict)
    evidence: dict[str, Evidence] = field(default_factory=dict)
    saves: dict[str, SaveStatus] = field(default_factory=dict)
    stopped: tuple[int, ...] = ()
    marked: frozenset[str] = frozenset()
    ports: tuple[GivenPort, ...] = ()
    allowed_ports: tuple[int, ...] = (ADDRESS.port, ADDRESS.port + 1)
    addresses: frozenset[str] = frozenset()
    free_ports: frozenset[int] = frozenset()
    news: events.News = field(default_factory=lambda: events.News(RUNNING))
    is_closed: bool = False
    is_reachable: bool = True
    answers: dict[type[Action], Event] = field(default_factory=dict)
    """These answers take precedence over all others."""

    def answer(self, action: Action, now: float) -> Event:
        if (answer := self.answers.get(type(action))) is not None:
            return replace(answer, action=action) if isinstance(answer, events.Failed) else answer
        if isinstance(action, do.KeyAction | do.RunAction):
            if not self.is_reachable:
                return events.Failed(OUTAGE, action, now)
            return self._read(action, now) or self._write(action) or events.Done(action)
        return self._act_locally(action) or events.Done(action)

    def _read(self, action: Action, now: float) -> Event | None:
        match action:
            case do.ReadRecord():
                return events.RecordRead(self.record, now)
            case do.ReadMembership():
                return events.MembershipRead(not self.living >= MEMBER_IDS, bool(self.living - MEMBER_IDS))
            case do.ReadRound(record, living, stopped, marked, fates):
                return events.RoundRead(
                    record,
                    self.roster,
                    self.living if living else frozenset(),
                    self.stopped if stopped else (),
                    self.marked if marked else frozenset(),
                    Fates(dead=self.marked if fates else frozenset()),
                )
            case do.CallRoll(members, living):
                return events.RollCalled(roll_call(members, living, self.reports), living)
            case do.ReadLiving():
                return events.LivingRead(self.living)
            case do.ReadClosed():
                return events.ClosedRead(self.is_closed)
            case do.ReadEvidence(call):
                evidence = tuple(self.evidence.get(member.ticket) for member in call.members)
                return events.RollCalled(call._replace(evidence=evidence))
            case do.ReadSaveStatuses(call):
                statuses = tuple(self.saves.get(member.ticket, SaveStatus.UNKNOWN) for member in call.members)
                return events.SaveStatusesRead(call, statuses)
            case do.ReadMarks(tickets):
                return events.MarksRead(tuple(ticket for ticket in tickets if ticket not in self.marked))
            case do.ReadPorts():
                return events.PortsRead(self.ports)
        return None

    def _write(self, action: Action) -> Event | None:
        match action:
            case do.ReplaceRecord(before, after):
                is_written = before == self.record
                self.record = after if is_written else self.record
                return events.RecordReplaced(is_written)
            case do.UpdateRecord(change):
                self.record = change(self.record)
                return events.RecordUpdated(self.record)
            case do.ReplacePorts(ports):
                self.ports = ports
                return events.PortsReplaced(ports, is_written=True)
            case do.WriteReport(ticket, report):
                self.reports.setdefault(ticket, report)
            case do.WriteEvidence(ticket, evidence):
                self.evidence[ticket] = evidence
            case do.WriteSaveStatus(ticket, status):
                self.saves[ticket] = status
            case do.Expire(rendezvous_id):
                self.living -= {rendezvous_id}
            case do.CloseRun():
                self.is_closed = True
        return None

    def _act_locally(self, action: Action) -> Event | None:
        match action:
            case do.AwaitNews():
                return self.news
            case do.DismissSign():
                self.news = replace(self.news, sign=None)
            case do.ExamineWorkers():
                return events.WorkersExamined(Evidence(), was_killed=False)
            case do.DetectSave():
                return events.SaveDetected(is_saving=False)
            case do.StopWorkers() | do.RestartWorkers():
                return events.WorkersStopped(had_failed=False)
            case do.CheckDevices():
                return events.DevicesChecked("")
            case do.CountRefusals(members):
                return events.RefusalsCounted(sum(member.liveness_port in self.free_ports for member in members))
            case do.AwaitGuards():
                return events.GuardsAwaited()
            case do.InspectMachine(members):
                return events.MachineInspected(members, self.addresses, self.free_ports)
            case do.OpenWorkerStore(in_use=in_use):
                free = (port for port in self.allowed_ports if all(given.port != port for given in in_use))
                return events.WorkerStoreOpened(next((Address(ADDRESS.host, port) for port in free), None))
            case do.AwaitAddress() | do.PublishAddress():
                return events.AddressKnown(getattr(action, "address", ADDRESS), self.ports)
        return None


class Play:
    """A node that has just entered a phase. Every step must follow the table of phases, and none may spin."""

    def __init__(self, phase: Phase, node: NodeState, **script: Any) -> None:
        self.script = Script(**script)
        self.phase, self.node = phase, node
        self.elapsed_s = 0.0
        self.performed: list[tuple[float, Action]] = []
        self._event: Event = events.Entered()
        self._longest_wait_s = 0.0

    def run(self, *goals: type[Phase | Action], until_s: float = 3 * LIMITS.join_s, event: Event | None = None) -> Play:
        """Go on until the node enters or performs one of the ``goals``, until it blocks, or until the time is up."""
        self._event = event or self._event
        for _ in range(MAX_STEPS):
            ready = life.step(self.phase, self._event, self.node, START_TIME + self.elapsed_s)
            assert life.may_follow(self.phase, ready.phase)
            self.phase, self.node = ready.phase, ready.node
            self._event = self._perform(ready)
            actions = [do.unwrap(action) for action in ready.actions]
            is_blocked = any(isinstance(it, BLOCKING) and type(it) not in self.script.answers for it in actions)
            if is_blocked or self.elapsed_s >= until_s or any(isinstance(it, goals) for it in (self.phase, *actions)):
                return self
        raise AssertionError(f"the node spins in the phase {type(self.phase).__name__}")

    def _perform(self, ready: Ready) -> Event:
        answer = None
        for wrapped in ready.actions:
            action = do.unwrap(wrapped)
            self.performed.append((self.elapsed_s, action))
            if isinstance(action, do.AwaitNews | do.AwaitNotification):
                self.wait(action.seconds)
            answer = self.script.answer(action, START_TIME + self.elapsed_s)
            if isinstance(answer, events.Failed):
                retried = wrapped.action if isinstance(wrapped, do.BestEffort) else wrapped
                self.elapsed_s += max(0.0, retried.seconds) if isinstance(retried, do.Retried) else 0.0
                if not isinstance(wrapped, do.BestEffort):
                    return answer
                answer = events.Done(action)
        if ready.event is None and ready.wake_at is not None:
            self.wait(ready.wake_at - (START_TIME + self.elapsed_s))
            return events.Woken()
        following = ready.event or answer
        assert following is not None, "the node waits for nothing"
        return following

    def wait(self, seconds: float) -> None:
        assert 0 <= seconds < math.inf
        self._longest_wait_s = max(self._longest_wait_s, seconds)
        self.elapsed_s += max(seconds, OVERSLEEP * self.elapsed_s) if seconds else 0.0

    def has_waited(self, seconds: float) -> bool:
        """Return whether this time has passed, and no more than about two polls beyond it."""
        leeway_s = 2 * min(self._longest_wait_s, 0.5) + 2.2 * OVERSLEEP * seconds if seconds else 0.0
        return seconds - 1e-6 <= self.elapsed_s <= seconds + leeway_s + 1e-6

    def all(self, kind: type[ActionT]) -> list[ActionT]:
        return [action for _, action in self.performed if isinstance(action, kind)]

    def one(self, kind: type[ActionT]) -> ActionT:
        found = self.all(kind)
        assert len(found) == 1, f"{kind.__name__} was performed {len(found)} times"
        return found[0]

    def did(self, *kinds: type[Action]) -> bool:
        return any(isinstance(action, kinds) for _, action in self.performed)

    def times_of(self, kind: type[Action]) -> list[float]:
        return [time for time, action in self.performed if isinstance(action, kind)]

    def count_lines(self, text: str = "") -> int:
        """Return how many lines of the log contain this text: a name, an option, or words that the manual quotes."""
        return sum(text in action.line for _, action in self.performed if isinstance(action, do.Log | do.LogOutage))

    @property
    def trouble(self) -> Trouble | None:
        """The kind of the error with which the node exits, if it does."""
        return next((action.problem.kind for action in self.all(do.RaiseError)), None)


def play_member(rank: int = 0, node: NodeState | None = None, *, serves: bool = False, **script: Any) -> Play:
    """Return a scripted member whose workers have just started."""
    return Play(Running(make_round(rank, serves=serves), START_TIME), node or make_member(rank), **script)


RANKS = Ranks(1, 3, 1, 3, 1, 3)


EXCHANGE: dict[type[do.Action], events.Event] = {
    do.OpenExchange: events.ExchangeOpened("new ticket", "a"),
    do.ExchangeAsPyTorch: events.RanksExchanged(RANKS),
    do.CheckOffers: events.OffersChecked(are_present=True),
}


def make_meeting(rank: int) -> Meeting:
    return Meeting(7, rank, 3, ADDRESS)


def enter(node: NodeState, rank: int = 1, **script: Any) -> Play:
    return Play(phases.Entering(phases.Joining(), make_meeting(rank)), node, answers=dict(EXCHANGE), **script)


def start(node: NodeState, assignment: Assignment, meeting_rank: int = 1, **script: Any) -> Play:
    assert assignment.ranks is not None
    round = make_round(assignment.ranks.group_rank, assignment.record)
    entering = phases.Entering(phases.Joining(), make_meeting(meeting_rank))
    return Play(phases.Starting(round, entering, assignment), node, record=assignment.record, **script)


def start_regrouping(node: NodeState, **script: object) -> Play:
    return Play(phases.Regrouping(RUNNING), node._replace(known=RECORD, last_rank=0), **script).run()
