"""One node's way through a job: into a round, through it, into the next one, and out.

This module performs what ``model/job`` decides. It knows no protocol, and none of PyTorch's private names.
"""

from __future__ import annotations

import itertools
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from torch.distributed import DistError, DistStoreError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
    RendezvousStateError,
    RendezvousTimeoutError,
)

from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.open_files import reserve_open_files
from rallypoint.impl.core.outage import retry_during_outage, retry_once
from rallypoint.impl.core.rendezvous import rendezvous_errors
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.impl.job import story
from rallypoint.impl.job.address_check import find_wrong_address
from rallypoint.impl.job.admission import Admission, JobEndedError
from rallypoint.impl.job.ending import JobEnding
from rallypoint.impl.job.exchange import Address, Application, Assignment, RankExchange, coordinate
from rallypoint.impl.job.lifetime import WorkerLifetime
from rallypoint.impl.job.liveness import LivenessSocket
from rallypoint.impl.job.monitor import GRACE_S, RoundMonitor
from rallypoint.impl.job.ports import PortKeeper
from rallypoint.impl.job.record import JobStore
from rallypoint.impl.job.takeover import Takeover
from rallypoint.impl.job.trace import JobTrace
from rallypoint.impl.job.waiting import join_with_survivors, wait_until_round_is_over
from rallypoint.model.job import FAILED, planning
from rallypoint.model.job import node as model
from rallypoint.model.job.events import Started
from rallypoint.model.job.evidence import Evidence, Failure
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.ranks import Offer, Ranks
from rallypoint.model.job.record import ENDED, FINISHING, RUNNING, WITHDRAWN, Member, Record, has_ended_since
from rallypoint.model.job.rules import Rules
from rallypoint.model.job.state import STOPPED

RETRY_PAUSE_S = 0.2
MAX_RETRY_PAUSE_S = 2.0
ENDED_BEFORE_START = "the round ended before this node could start its workers"


class NodeSpec(NamedTuple):
    """What the agent knows about its node, and what it can do to its workers."""

    launch: Launch
    workers: int
    max_restarts: int
    barrier_timeout: float
    exchange_as_pytorch: Callable[[RendezvousInfo], Ranks]
    """Runs PyTorch's own rank exchange."""
    was_worker_killed: Callable[[], bool]
    stop_timeout: float = 30.0
    """How many seconds the workers get to stop."""
    evidence: Callable[[], Evidence] = Evidence
    """Tells how the workers have failed, and how far they have come."""
    limit_lifetime: Callable[[float | None], None] = lambda seconds: None
    """Has the workers killed in so many seconds, even if the agent no longer acts. A later call replaces the limit."""
    has_lifetime_expired: Callable[[], bool] = lambda: False
    """Tells whether that limit has killed the workers."""


class Round(NamedTuple):
    """Everything that workers are started with."""

    number: int
    ranks: Ranks
    address: Address
    info: RendezvousInfo
    attempt: int = 0
    """How often the job's workers were restarted before, for whatever reason."""
    failures: int = 0
    """How many of these restarts have used up ``--max-restarts``."""
    kill_time: float | None = None
    """When the guard is to kill the workers unless their lifetime is renewed, on the monotonic clock."""

    @property
    def lifetime(self) -> float | None:
        """The first argument for ``NodeSpec.limit_lifetime``."""
        return None if self.kill_time is None else max(0.0, self.kill_time - time.monotonic())


def _liveness_ports(ports: Sequence[int]) -> Sequence[int]:
    """Return the upper half of a range, from its end. The lower half stays free for the workers' stores."""
    return (0,) if 0 in ports else ports[(len(ports) + 1) // 2 :][::-1]


class Supervisor:
    """Call ``join``, then ``step`` until the round is over, and so on. Call ``leave`` at the end in any case.

    ``monitor`` is None between rounds and in a mixed round. ``restarts`` is the job's restart count.
    """

    def __init__(self, handler: AnyHandler, spec: NodeSpec) -> None:
        self._handler = handler
        self._rendezvous = handler.rendezvous
        self._spec = spec
        with story.without_traceback(ValueError):
            self._rules = Rules(*self._rendezvous.bounds, handler.options.node_unit)
        reserve_open_files(self._rules.max_nodes, spec.workers, hosts_store=self._rendezvous.hosts_store)
        trace = JobTrace(handler.run_id, self._rules)
        self._job = JobStore(self._rendezvous.job_store(), self._rendezvous.job_bell(), trace)
        self._label = handler.local_addr or socket.gethostname()
        self.ending = JobEnding(handler, self._job, self._rules, spec.launch, self._label)
        self.monitor: RoundMonitor | None = None
        self.restarts = 0
        self._name = secrets.token_hex(6)
        self._lifetime = WorkerLifetime(
            handler.options.outage_timeout, spec.stop_timeout, spec.limit_lifetime, spec.has_lifetime_expired
        )
        self._admission = Admission(
            self._rendezvous, self._job, handler.options, spec.stop_timeout, self._lifetime, self.ending.predecessor
        )
        self._takeover = Takeover(
            self._rendezvous, self._job, self._rules, self._name, self._lifetime.seconds, self.ending.predecessor
        )
        self._ports = PortKeeper(self._job, agent_store=handler.use_agent_store)
        self._tickets: list[str] = []
        self._member_ticket = ""
        self._known = Record()
        self._known_launches: tuple[Launch, ...] = ()
        self._last_rank: int | None = None
        self._down_since: float | None = None
        self._joining_since = time.monotonic()
        self._stands_down = self._must_withdraw = self._has_had_workers = False
        self._worker_store: WorkerStore | None = None
        self._host = ""
        self._liveness = LivenessSocket(_liveness_ports(handler.options.ports))
        handler.attach_agent(self._admission)

    @property
    def last_word(self) -> tuple[socket.socket | None, str]:
        """Where and how the guard tells the other nodes that this agent is dead and its workers are killed."""
        return self._liveness.listener, self._name

    @property
    def root_cause(self) -> Failure | None:
        """The worker failure that has ended the current round, on whichever node."""
        return None if self.monitor is None else self.monitor.record.root_cause

    @property
    def stop_signal(self) -> int:
        """The signal that a node received which has left the current round, or 0."""
        return 0 if self.monitor is None else self.monitor.record.stop_signal

    @property
    def has_lost_peer(self) -> bool:
        """Whether a node of the current round is lost, so that no collective of that round can complete."""
        if self.monitor is None:
            return self._must_withdraw
        return self.monitor.is_cut_off or self.monitor.later_record is not None or bool(self.monitor.record.missing)

    def join(self) -> Round:
        """Join the next round, once the workers have stopped. Raises RendezvousClosedError if the job is over."""
        last = self.monitor
        self._close_round()
        if last is not None and (later := last.later_record) and has_ended_since(last.record, later):
            self.ending.final_record = later
            raise self._closed(later)
        if self._must_withdraw:
            self._withdraw(time.monotonic() + self._rendezvous.timeout)
            self._must_withdraw = False
        if self._stands_down:
            tell("the workers of this node keep causing failures, so it gives its place to a standby")
            self._confirm_stop()
            self._rendezvous.leave()
            self._stands_down, self._admission.round_id = False, ""
        if not self._tickets:
            self._takeover.report_local_losses(self._label, self._liveness.port)
        self._admission.watchdog.feed()
        try:
            self._admission.wait_for_turn(is_standby=False)
            while (started := self._join_until_assigned()) is None:
                self._wait_on_bench()
        except JobEndedError as ended:
            self.ending.final_record = ended.record
            raise self._closed(ended.record) from None
        self._has_had_workers = True
        return started

    def _join_until_assigned(self) -> Round | None:
        """Return the next round, or None if it has formed and has no place for this node."""
        deadline, attempts = None, itertools.count()
        while True:
            if self._wait_for_takeover():
                deadline = None
            try:
                with story.progress_logged(lambda: self._rendezvous.waiting_for), self._takeover.watching_members():
                    info = self._next_rendezvous()
            except RendezvousTimeoutError:
                if not self._wait_for_takeover():  # During a takeover, the other nodes stay out of the rendezvous.
                    raise
                deadline = None
                continue
            if self._admission.yield_to_members():
                continue
            deadline = deadline or time.monotonic() + self._rendezvous.timeout
            deadline = max(deadline, self._rendezvous.standby_until + self._rendezvous.timeout)
            self._tickets.append(secrets.token_hex(6))
            try:
                return self._start_round(info)
            except (DistError, RendezvousConnectionError) as error:
                self._close_round()
                self._withdraw(deadline)
                if time.monotonic() >= deadline:
                    timeout = self._rendezvous.timeout
                    raise RendezvousTimeoutError(f"the rank exchange timed out after {timeout:g} s: {error}") from error
                tell(f"the rank exchange was interrupted, so this node joins again: {error}", logging.WARNING)
                time.sleep(min(MAX_RETRY_PAUSE_S, RETRY_PAUSE_S * next(attempts)))

    def _wait_for_takeover(self) -> bool:
        """Wait while the last round is in doubt, and return whether it was."""
        if was_in_doubt := self._takeover.wait(self._admission.watchdog):
            self._admission.wait_for_turn(is_standby=True)
        return was_in_doubt

    def _wait_on_bench(self) -> None:
        tell(f"waiting as a standby, because a round takes nodes in steps of {self._rules.node_unit} (node_unit)")
        self._close_round()
        self._admission.round_id, self._down_since = "", None
        with self._takeover.watching_members():
            wait_until_round_is_over(self._handler, self._job, self._admission.watchdog)
        self._admission.wait_for_turn(is_standby=True)

    def step(self, workers: str) -> str:
        """Return WAIT, RESTART, DEPART or EXIT of ``model/job/node.py``, for workers that are in this state."""
        self._admission.watchdog.feed()
        if workers == FAILED:
            self._down_since = self._down_since or time.monotonic()
        if self.monitor is None:
            called_back = self._handler.num_nodes_waiting() > 0
            action = model.decide_in_mixed_round(workers, self._spec.max_restarts - self.restarts, called_back)
            if action == model.RESTART and workers == FAILED:
                self.restarts += 1
        else:
            action = self.monitor.step(workers)
            self._must_withdraw = self.monitor.is_cut_off
            if (lost_at := self.monitor.neighbour_lost_at) is not None and action == model.RESTART:
                self._down_since = min(lost_at, self._down_since or lost_at)
        if action == model.REGROUP and self._regroup(workers):
            return model.WAIT
        if action in (model.REGROUP, model.STAND_DOWN, model.RESTART):
            self._stands_down = action == model.STAND_DOWN
            self._joining_since = time.monotonic()
            self._down_since = self._down_since or self._joining_since
            return model.RESTART
        return action

    def announce_departure(self, signal_number: int = 0) -> None:
        """Tell the others that this node leaves, after its workers have stopped, and which signal it has received.

        A node that has finished, and whose store the others need, stays here until they have finished, too.
        """
        if self.monitor is None:
            return
        workers = STOPPED if self.monitor.node.workers == RUNNING else self.monitor.node.workers
        round_id = self.monitor.node.round_id

        def with_signal(record: Record) -> Record:
            return record._replace(stop_signal=signal_number) if record.round_id == round_id else record

        with suppress(RendezvousError):
            if signal_number and workers == STOPPED:
                self._job.update_record(with_signal)
            for polls in itertools.count():
                self._admission.watchdog.feed()
                if self.monitor.step(workers, leaving=True) != model.WAIT:
                    break
                if not polls:
                    tell("the other nodes still need this node's store; send the signal again to exit now")
                time.sleep(self.monitor.poll_interval)

    def leave(self, *, at_once: bool) -> None:
        """Leave the job, after the workers have stopped. The store's host stays for the others, unless ``at_once``."""
        try:
            self._close_round()
            self._confirm_stop()
            self.ending.leave(at_once=at_once)
        finally:
            self._liveness.drain_backlog(self._name)
            self._liveness.close()

    def _confirm_stop(self) -> None:
        """Record that our workers have stopped. The next round gets no offer from us, and would wait for them."""
        if self._member_ticket:
            with suppress(RendezvousError):
                self._job.mark_stopped(self._member_ticket)

    def _next_rendezvous(self) -> RendezvousInfo:
        if planning.counts_on_next_round(self._rules, self._known, self._spec.max_restarts):
            return join_with_survivors(self._handler, self._job, self._known.round_id, self._spec.stop_timeout)
        return self._handler.next_rendezvous()

    def _start_round(self, info: RendezvousInfo) -> Round | None:
        assert info.bootstrap_store_info is not None
        store = self._worker_store = self._rendezvous.take_worker_store()
        address = Address(info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port)
        exchange = self._open_exchange(info)
        self._lifetime.begin()
        result = self._exchange(exchange, info)
        if isinstance(result, Ranks):
            if self._rules.node_unit > 1:
                raise RendezvousStateError("node_unit needs rallypoint's agent on all nodes: upgrade the others")
            tell(f"{info.world_size} nodes, some of PyTorch or of an earlier release: PyTorch's rules apply")
            self._forget_earlier_rounds()
            self._down_since = None
            return Round(self._rendezvous.round_number, result, address, info, self.restarts, self.restarts)
        self.ending.predecessor.reconsider(result.record)
        if result.action == planning.EXIT:
            raise self._closed(result.record)
        if result.action == planning.REFUSE:
            raise RendezvousStateError(result.refusal)
        if result.action == planning.BENCH:
            self._forget_earlier_rounds()
            return None
        if result.ranks is None or result.neighbour is None:
            raise DistStoreError("the last round is not over yet")
        monitor = self._monitor_round(result)
        self._ports.note_stopped(result.stopped_round)
        if result.ranks.group_rank == 0:
            opened = None if info.rank else address.port  # The rendezvous has opened the store of its own rank 0.
            with rendezvous_errors(f"run {self._handler.run_id!r}"):
                host = store.host(result.neighbour.host)
                assignment = result._replace(lifetime=result.lifetime or self._lifetime.seconds)
                port = self._ports.open_store(
                    store, host, opened, assignment, exchange.collect_offers, self._keep_waiting
                )
            address = Address(host, port)
            exchange.publish_address(address, self._ports.in_use, result.record.round_id)
        else:
            address, self._ports.in_use = exchange.wait_for_address(result.record.round_id)
        if self._handler.use_agent_store:
            self._check_address(address, monitor)
        self._forget_earlier_rounds()
        if self._lifetime.remaining < self._lifetime.outage_timeout / 2:
            self._keep_waiting()
        elif self._handler.membership_status().stale:
            raise DistStoreError(ENDED_BEFORE_START)
        record = result.record
        self.restarts, self._down_since, self._takeover.witnessed_round = record.restarts, None, ""
        self._job.trace(Started(self._name, record.round_id, result.ranks))
        tell(f"{result.summary}; this node has rank {result.ranks.group_rank}")
        return Round(
            number=record.round,
            ranks=result.ranks,
            address=address,
            info=info,
            attempt=record.restarts if result.attempt is None else result.attempt,
            failures=record.restarts,
            kill_time=self._lifetime.kill_time,
        )

    def _closed(self, record: Record) -> RendezvousClosedError:
        """Close the run of a job that has ended, and return the error that says so."""
        self.ending.close_run(record.phase)
        return RendezvousClosedError(f"run {self._handler.run_id!r} is closed")

    def _keep_waiting(self) -> None:
        """Raise DistStoreError if the round that this node is about to start is over. Otherwise renew its lifetime."""
        assert self.monitor is not None
        self._admission.watchdog.feed()
        round_id = self.monitor.node.round_id
        record = self._lifetime.read_record(self._job, round_id)
        if record.phase in ENDED:
            raise self._closed(record)
        goes_on = record.round_id == round_id and record.phase in (RUNNING, FINISHING) and not record.doubt
        if not goes_on or self._handler.membership_status().stale:
            raise DistStoreError(ENDED_BEFORE_START)

    def _forget_earlier_rounds(self) -> None:
        """Delete this node's keys of earlier rounds. What cannot be deleted now does no harm."""
        with suppress(DistError, RendezvousConnectionError):
            while len(self._tickets) > 1:
                self._job.delete_reports(self._tickets[0])
                del self._tickets[0]
            self._rendezvous.forget_earlier_rounds()

    def _open_exchange(self, info: RendezvousInfo) -> RankExchange:
        return RankExchange(info, self._tickets[-1], self._rendezvous.is_round_over)

    def _exchange(self, exchange: RankExchange, info: RendezvousInfo, regroup_until: float = 0.0) -> Assignment | Ranks:
        """Return this node's assignment, or its ranks if the round is mixed.

        While the node regroups, a failed exchange costs its workers. So it repeats a step whose reply was lost.
        """
        assert self._worker_store is not None
        workers_running, perform = bool(regroup_until), partial(retry_once, until=regroup_until)
        self._host = self._worker_store.host()
        self._liveness.drain_backlog()
        perform(partial(exchange.publish_offer, self._application(workers_running=workers_running)))
        ranks = perform(lambda: self._spec.exchange_as_pytorch(info))
        if perform(exchange.is_mixed):
            return ranks
        if info.rank == 0:
            assignments = perform(lambda: self._coordinate(exchange.collect_offers()))
            own = assignments[0].ranks
            if not workers_running and (own is None or own.group_rank != 0):
                self._worker_store.close()  # The node that gets rank 0 may need the same port on the same host.
            perform(lambda: exchange.publish_assignments(assignments))
        return perform(exchange.wait_for_assignment)

    def _coordinate(self, applications: Sequence[Application]) -> list[Assignment]:
        living_nodes, timeout = self._rendezvous.living_nodes, self._rendezvous.heartbeat_timeout
        return coordinate(self._rules, self._job, living_nodes, applications, timeout, self._admission.is_kept_out_by)

    def _application(self, *, workers_running: bool) -> Application:
        spec = self._spec
        offer = Offer(
            member=self._member(),
            role=spec.launch.role,
            workers=spec.workers,
            hosts_store=self._rendezvous.hosts_store,
            node_rank=self._handler.options.node_rank,
            known=self._known,
            last_rank=self._last_rank,
            workers_running=workers_running,
            predecessor=self.ending.predecessor.job_id,
            launch=spec.launch,
            known_launches=self._known_launches,
            witnessed_round=self._takeover.witnessed_round,
            node_unit=self._rules.node_unit,
        )
        now = time.monotonic()
        down_s = 0.0 if self._down_since is None else now - self._down_since
        joining_s = now - self._joining_since
        return Application(offer, os.getpid(), self._host, self._liveness.port, down_s, joining_s, self._ports.in_use)

    def _member(self) -> Member:
        return Member(
            node=self._name,
            ticket=self._tickets[-1],
            rendezvous_id=self._rendezvous.node_id,
            max_restarts=self._spec.max_restarts,
            label=self._label,
            stop_timeout=self._spec.stop_timeout,
            lifetime=self._lifetime.seconds,
            host=self._host,
            liveness_port=self._liveness.port,
        )

    def _monitor_round(self, assignment: Assignment) -> RoundMonitor:
        spec = self._spec
        self._member_ticket = self._tickets[-1]
        self.monitor = RoundMonitor(
            self._handler,
            self._job,
            self._rules,
            self._member(),
            assignment,
            barrier_timeout=spec.barrier_timeout,
            was_worker_killed=spec.was_worker_killed,
            evidence=spec.evidence,
            lifetime=self._lifetime,
        )
        self._admission.round_id, self._known_launches = assignment.record.round_id, assignment.launches
        self._admission.job_id = assignment.record.job_id
        return self.monitor

    def _check_address(self, address: Address, monitor: RoundMonitor) -> None:
        """Raises RendezvousStateError if the address is wrong, and DistError if the round ends before it answers."""
        problem = find_wrong_address(
            self._rules,
            address,
            monitor,
            self._keep_waiting,
            self._rendezvous.timeout,
            has_had_workers=self._has_had_workers,
        )
        if problem:
            others = len(self._rendezvous.living_nodes()) - 1
            self._job.update_record(lambda record: self._rules.address_unreachable(record, others))
            raise RendezvousStateError(problem)

    def _regroup(self, workers: str) -> bool:
        """Join again while the workers run. Return whether all nodes are back, so that the round goes on."""
        self._stop_monitoring()
        timeout = max(RETRY_PAUSE_S, min(GRACE_S, self._rendezvous.timeout, self._lifetime.remaining))
        deadline, result = time.monotonic() + timeout, None
        self._admission.begin_regrouping(timeout)
        with suppress(DistError, RendezvousError):
            while result is None:
                info = self._handler.rejoin(max(RETRY_PAUSE_S, deadline - time.monotonic()))
                try:
                    result = self._exchange(self._open_exchange(info), info, regroup_until=deadline)
                except (DistError, RendezvousConnectionError):
                    if workers != RUNNING or not self._may_regroup_again(deadline):
                        raise
            if isinstance(result, Assignment) and result.action == planning.RESUME:
                self._monitor_round(result)
                tell(f"round {result.record.round} goes on: all its nodes are back")
                return True
        self._must_withdraw = True
        return False

    def _may_regroup_again(self, deadline: float) -> bool:
        """Wait for an unreachable store only while the workers are healthy."""

        def ask() -> bool:
            is_healthy = self._spec.evidence().failure is None
            return is_healthy and planning.may_regroup_again(self._job.read_record(), self._known.round_id)

        timeout = deadline - time.monotonic()
        return timeout > 0 and retry_during_outage(ask, timeout, self._rendezvous.where)

    def _withdraw(self, deadline: float) -> None:
        """Tell those who may count on this node's workers that there are none. The workers must have stopped."""
        timeout, where = deadline - time.monotonic(), self._rendezvous.where
        retry_during_outage(lambda: self._job.write_report(self._tickets[-1], WITHDRAWN), timeout, where)

    def _stop_monitoring(self) -> None:
        if self.monitor is not None:
            self._known, self._last_rank = self.monitor.record, self.monitor.node.rank
            self.monitor.close()
            self.monitor = None

    def _close_round(self) -> None:
        self._stop_monitoring()
        if self._worker_store is not None:
            self._worker_store.close()
