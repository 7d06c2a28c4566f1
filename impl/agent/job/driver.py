"""Runs the machine of ``model/agent/job/machine`` for one node: it performs the actions, and reports their results."""

from __future__ import annotations

import logging
import os
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from rallypoint.impl.agent.job.announcer import Announcer
from rallypoint.impl.agent.job.connections import Connections
from rallypoint.impl.agent.job.history import History
from rallypoint.impl.agent.job.problems import EXPECTED_ERRORS, Problems
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.job.requests import perform_on_keys, perform_on_run
from rallypoint.impl.agent.job.size import check_job_size
from rallypoint.impl.agent.job.trace import JobTrace
from rallypoint.impl.core import outage
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.open_files import reserve_open_files
from rallypoint.impl.core.options import MAX_DURATION_S, is_drawn_id
from rallypoint.impl.core.policy import Watchdog
from rallypoint.impl.core.version import RELEASE
from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.holders import Holding
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.limits import compute_limits
from rallypoint.model.agent.job.machine import life
from rallypoint.model.agent.job.machine.actions import (
    Action,
    AnnounceSignal,
    AwaitGuards,
    AwaitNews,
    AwaitWallTime,
    BestEffort,
    ExchangeAction,
    Handover,
    JoinAction,
    KeyAction,
    Log,
    LogOutage,
    Reply,
    Retried,
    RetriedOnce,
    RunAction,
    SocketAction,
    Trace,
    WorkerAction,
    unwrap,
)
from rallypoint.model.agent.job.machine.arriving import check_for_second_job
from rallypoint.model.agent.job.machine.background import (
    Heartbeat,
    KeyWait,
    decide_on_heartbeat,
    feeds_watchdog,
    starts_workers_in_advance,
    step_key_wait,
)
from rallypoint.model.agent.job.machine.events import Asked, Done, Event, Failed, News, RoundRead, Woken
from rallypoint.model.agent.job.machine.obeying import respond_while_waiting
from rallypoint.model.agent.job.machine.phases import Phase
from rallypoint.model.agent.job.machine.state import Ready, Setup
from rallypoint.model.agent.job.machine.values import Link, Occupation, Problem, Topic
from rallypoint.model.agent.job.record import Record
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import STOPPED
from rallypoint.model.core.waiting import LastCall


class NodeSpec(NamedTuple):
    """What PyTorch's agent knows about its node."""

    launch: Launch
    workers: int
    max_restarts: int
    barrier_timeout: float
    stop_timeout: float
    monitor_interval: float
    log_dir: str


class Agent(Protocol):
    """The side of a node that has the processes."""

    def perform_on_workers(self, action: WorkerAction) -> Event | None:
        """Return the answer, or None for Done."""

    def wait_for_workers(self, seconds: float, alarms: Sequence[int], *, is_job_ending: bool) -> str:
        """Wait until a worker ends or a descriptor is readable, and return RUNNING, SUCCEEDED or FAILED."""

    def start_workers_in_advance(self) -> None:
        """Do so if the node keeps its workers, and has had none yet. The standby's thread calls this."""

    def parked_holding(self) -> Holding:
        """Return what the workers hold that wait for a round. The standby's thread calls this."""

    def has_guard_struck(self) -> bool: ...

    def find_occupation(self) -> Occupation: ...

    def is_interruptible(self) -> bool: ...

    def interrupt(self) -> None:
        """Raise SignalException in the agent's own thread."""

    def find_fatal_exit(self) -> Failure | None:
        """Return the failure of a worker that has exited with one of ``fatal_exit_codes``."""


class Driver:
    """Runs the machine of one node.

    It is also the ``JoinPolicy`` of its rendezvous, whose questions become events. Raises ValueError.
    """

    def __init__(self, handler: AnyHandler, spec: NodeSpec, agent: Agent) -> None:
        self._handler = handler
        self._rendezvous = rendezvous = handler.rendezvous
        self._agent = agent
        rules = Rules(*rendezvous.bounds, handler.options.node_unit)
        check_job_size(rendezvous, handler.local_addr or socket.gethostname())
        reserve_open_files(rules.max_nodes, spec.workers, hosts_store=rendezvous.hosts_store)
        self.name = secrets.token_hex(6)
        self.connections = Connections(handler, rules, self.name)
        self.problems = Problems()
        notifier = rendezvous.job_notifier()
        setup = self._describe_setup(rules, spec, is_notified=notifier is not None)
        rendezvous.node_name = setup.label
        self._trace = JobTrace(setup)
        self._job = JobStore(rendezvous.job_store(), notifier, self._trace)
        self._announcer = Announcer(self._job)
        self.history = History(setup, spec.log_dir)
        self._ready = life.begin(setup)
        self._key_wait = KeyWait()
        self._record_while_waiting = Record()
        self.ordered_exit: Problem | None = None
        """Why this driver has interrupted its agent, if it has."""
        self.connections.standby.on_record = self._obey_while_waiting
        self.connections.standby.on_round = self._check_for_second_job
        self.watchdog = Watchdog(setup.limits.blocked_s, self._must_stop_heartbeat)
        handler.attach_agent(self)

    def run(self, event: Event) -> Handover:
        """Tell the machine of the event, and go on until it has an action for the caller."""
        is_inside_join = isinstance(event, Asked)
        while True:
            last, link, now = self._ready, self._read_link(), time.monotonic()
            self._ready = ready = life.advance(last, event, link, now)
            self._trace.record_step(last, event, now, ready)
            self.history.follow_step(last, event, ready, now)
            if feeds_watchdog(ready.phase, is_inside_join=is_inside_join):
                self.watchdog.feed()
            if isinstance(result := self._carry_out(ready, now), Handover):
                return result
            event = result

    @property
    def is_end_final(self) -> bool:
        return self._ready.node.is_end_final

    @property
    def phase(self) -> Phase:
        return self._ready.phase

    def close(self) -> None:
        try:
            self._rendezvous.close()
        finally:
            self.connections.close()

    def _carry_out(self, ready: Ready, now: float) -> Event | Handover:
        answer: Event = Woken()
        for action in ready.actions:
            if isinstance(action, Handover):
                return action
            try:
                answer = self._perform_action(ready.phase, action) or Done(unwrap(action))
            except EXPECTED_ERRORS as error:
                return Failed(self.problems.from_error(error), unwrap(action), now)
        if ready.wake_at is not None:
            time.sleep(max(0.0, ready.wake_at - time.monotonic()))
            return Woken()
        return ready.event or answer

    def _perform_action(self, phase: Phase, action: Action) -> Event | None:
        """Perform one action, and return the event that answers it, if any.

        The simulation aims its faults by the two arguments of this method.
        """
        match action:
            case AwaitNews():
                return self._await_news(action)
            case RunAction():
                return perform_on_run(action, self._handler)
            case AwaitWallTime(moment, limit_s):
                time.sleep(max(0.0, min(limit_s, moment - time.time())))
            case AnnounceSignal():
                return self._announcer.announce(action)
            case KeyAction():
                self._announcer.finish()
                return perform_on_keys(action, self._job, self._rendezvous)
            case JoinAction():
                return self.connections.join(action)
            case ExchangeAction():
                return self.connections.perform_exchange(action)
            case SocketAction():
                if isinstance(action, AwaitGuards):
                    self.watchdog.feed(action.limit_s)
                return self.connections.perform_on_sockets(action)
            case WorkerAction():
                return self._agent.perform_on_workers(action)
            case Trace(decision):
                self._trace.record(decision)
            case Log(line, level):
                tell(line, getattr(logging, level))
            case LogOutage(line):
                outage.logger.warning("%s", line)
            case BestEffort(inner):
                with suppress(*EXPECTED_ERRORS):
                    return self._perform_action(phase, inner)
            case Retried(inner, seconds):
                request = partial(self._perform_action, phase, inner)
                return outage.retry_during_outage(request, seconds, self._rendezvous.where)
            case RetriedOnce(inner, until):
                return outage.retry_once(partial(self._perform_action, phase, inner), until)
        return None

    def _await_news(self, wait: AwaitNews) -> News:
        neighbour, workers = self.connections.neighbour, STOPPED
        if wait.has_workers:
            descriptors = neighbour.descriptor(), self._job.change_descriptor() if wait.heeds_notifications else None
            alarms = [descriptor for descriptor in descriptors if descriptor is not None]
            workers = self._agent.wait_for_workers(wait.seconds, alarms, is_job_ending=wait.is_job_ending)
        elif wait.seconds:
            time.sleep(wait.seconds)
        sign = neighbour.sign if neighbour.refused.is_set() else None
        has_guard_struck = workers == FAILED and self._agent.has_guard_struck()
        fatal_exit = self._agent.find_fatal_exit() if workers == FAILED else None
        occupation = self._agent.find_occupation()
        return News(workers, has_guard_struck, sign, self._job.may_have_changed(), fatal_exit, occupation)

    def _obey_while_waiting(self, record: Record, job: JobStore) -> None:
        """Act on a record while this node waits: start workers in advance, answer an inquiry, or leave.

        This runs in the standby's thread, because the machine is blocked in its rendezvous.
        """
        if self.ordered_exit is not None:
            return
        last, self._record_while_waiting = self._record_while_waiting, record
        node = self._ready.node._replace(link=self._read_link())
        if starts_workers_in_advance(record):
            self._agent.start_workers_in_advance()
        answer, problem = respond_while_waiting(
            node, last, record, is_interruptible=self._agent.is_interruptible(), holding=self._agent.parked_holding()
        )
        if answer is not None:
            with suppress(*EXPECTED_ERRORS):
                outage.retry_once(partial(perform_on_keys, answer, job, self._rendezvous))
        if problem is not None:
            self.ordered_exit = problem
            self._agent.interrupt()

    def _check_for_second_job(self, found: RoundRead) -> None:
        log, problem = check_for_second_job(self._ready.node, found)
        if log is not None:
            tell(log.line, getattr(logging, log.level))
        if problem is not None and self.ordered_exit is None and self._agent.is_interruptible():
            self.ordered_exit = problem
            self._agent.interrupt()

    def _read_link(self) -> Link:
        rendezvous, facts = self._rendezvous, self._rendezvous.facts
        return Link(
            rendezvous.node_id,
            rendezvous.is_member,
            rendezvous.hosts_store,
            self._handler.has_joined,
            rendezvous.slack,
            facts.had_outage,
            facts.has_outlived_store,
            facts.standby_until,
            self.connections.standby.witness,
            facts.is_stranger,
            facts.lists_every_node,
            facts.former_members,
            self.history.tally,
        )

    def _describe_setup(self, rules: Rules, spec: NodeSpec, *, is_notified: bool) -> Setup:
        handler, rendezvous, options = self._handler, self._rendezvous, self._handler.options
        is_alone = (rules.max_nodes == 1 and is_drawn_id(handler.run_id)) or options.has_private_store
        limits = compute_limits(
            join_s=rendezvous.timeout,
            last_call_s=options.last_call_timeout,
            heartbeat_s=rendezvous.heartbeat_timeout,
            health_check_s=options.health_timeout if options.health_command else 0.0,
            stop_s=spec.stop_timeout,
            barrier_s=spec.barrier_timeout,
            outage_s=MAX_DURATION_S if is_alone else options.outage_timeout,
            is_outage_timeout_set=is_alone or options.is_outage_timeout_set,
        )
        return Setup(
            rules=rules,
            limits=limits,
            name=self.name,
            label=handler.local_addr or socket.gethostname(),
            launch=spec.launch,
            workers=spec.workers,
            max_restarts=spec.max_restarts,
            node_rank=options.node_rank,
            run_id=handler.run_id,
            store_name=rendezvous.where,
            store_outlives_job=rendezvous.facts.store_outlives_job,
            serves_worker_store=handler.use_agent_store,
            monitor_interval_s=spec.monitor_interval,
            pid=os.getpid(),
            liveness_port=self.connections.liveness.port,
            started_at=time.monotonic(),
            wall_time=time.time(),
            is_notified=is_notified,
            release=RELEASE,
            is_alone=is_alone,
            has_hang_timeout=options.hang_timeout is not None,
        )

    def _must_stop_heartbeat(self, overdue_s: float) -> bool:
        is_member, has_guard_struck = self._rendezvous.is_member, self._agent.has_guard_struck()
        decision = decide_on_heartbeat(overdue_s, is_member=is_member, has_guard_struck=has_guard_struck)
        return decision is Heartbeat.STOPS or self._rendezvous.membership_status().stale

    def judge_last_call(self, joined: frozenset[str]) -> LastCall:
        return LastCall(self._ask(Asked(Topic.LAST_CALL, len(joined), joined)))

    def wait_for_turn(self) -> None:
        self._ask(Asked(Topic.TURN))

    def must_give_way(self) -> bool:
        return bool(self._ask(Asked(Topic.GIVING_WAY)))

    def must_abort_wait(self, *, is_stale: bool) -> bool:
        phase, link, stop_time = self._ready.phase, self._read_link(), self._ready.node.stop_time
        now = time.monotonic()
        self._key_wait = step_key_wait(self._key_wait, phase, link, now, is_stale=is_stale, stop_time=stop_time)
        return self._key_wait.must_abort

    def _ask(self, question: Asked) -> LastCall | bool | None:
        reply = self.run(question)
        assert isinstance(reply, Reply)
        if isinstance(reply.answer, Problem):
            raise self.problems.to_error(reply.answer)
        return reply.answer
