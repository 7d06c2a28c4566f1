"""One node's way through a job: into a round, through it, into the next one, and out.

This module performs what ``model/job`` decides. It knows no protocol, and none of PyTorch's private names.
"""

from __future__ import annotations

import itertools
import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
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

from rallypoint.impl.agent import story
from rallypoint.impl.agent.admission import Admission
from rallypoint.impl.agent.ending import JobEnding
from rallypoint.impl.agent.exchange import Address, Application, Assignment, RankExchange, coordinate
from rallypoint.impl.agent.liveness import LivenessSocket
from rallypoint.impl.agent.monitor import GRACE_S, RoundMonitor
from rallypoint.impl.agent.record import JobStore
from rallypoint.impl.core.addresses import connect
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.rendezvous import rendezvous_errors
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.model.job import FAILED, planning
from rallypoint.model.job import node as model
from rallypoint.model.job.evidence import Evidence, Failure
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.ranks import Offer, Ranks
from rallypoint.model.job.record import WITHDRAWN, Member, Record
from rallypoint.model.job.rules import Rules

ADDRESS_TIMEOUT_S = 3.0
OWN_ADDRESS_TIMEOUT_S = 10.0  # The name in --local-addr may appear a moment after its node.
COUNT_AHEAD_S = 5.0  # The nodes are counted before any of them times out and withdraws.
RETRY_PAUSE_S = 0.2
MAX_RETRY_PAUSE_S = 2.0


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
    lifetime: float | None = None
    """The first argument for ``NodeSpec.limit_lifetime``."""


class Supervisor:
    """Call ``join``, then ``step`` until the round is over, and so on. Call ``leave`` at the end in any case.

    ``monitor`` is None between rounds and in a mixed round. ``restarts`` is the job's restart count.
    """

    def __init__(self, handler: AnyHandler, spec: NodeSpec) -> None:
        self._handler = handler
        self._rendezvous = handler.rendezvous
        self._spec = spec
        self._rules = Rules(*self._rendezvous.bounds)
        self._job = JobStore(self._rendezvous.job_store(), self._rendezvous.job_bell())
        self._admission = Admission(self._rendezvous, self._job, handler.options)
        self._label = handler.local_addr or socket.gethostname()
        self.ending = JobEnding(handler, self._job, self._rules, spec.launch, self._label)
        self.monitor: RoundMonitor | None = None
        self.restarts = 0
        self._name = secrets.token_hex(6)
        self._tickets: list[str] = []
        self._known = Record()
        self._known_launches: tuple[Launch, ...] = ()
        self._last_rank: int | None = None
        self._down_since: float | None = None
        self._stands_down = False
        self._worker_store: WorkerStore | None = None
        ports = handler.options.ports  # The lower half of a range stays free for workers' stores.
        self._liveness = LivenessSocket((0,) if 0 in ports else ports[: (len(ports) - 1) // 2 : -1])
        handler.attach_agent(self._admission)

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
        return False

    def join(self) -> Round:
        """Join the next round, once the workers have stopped. Raises RendezvousClosedError if the job is over."""
        self._close_round()
        if self._stands_down:
            story.tell("the workers of this node keep failing first, so it gives its place to a standby")
            self._rendezvous.leave()
            self._stands_down, self._admission.round_id = False, ""
        self._admission.wait_for_turn(is_standby=False)
        deadline, attempts = None, itertools.count()
        while True:
            with story.progress_logged(lambda: self._rendezvous.waiting_for):
                info = self._next_rendezvous()
            deadline = deadline or time.monotonic() + self._rendezvous.timeout
            self._tickets.append(secrets.token_hex(6))
            try:
                return self._start_round(info)
            except (DistError, RendezvousConnectionError) as error:
                self._close_round()
                self._withdraw(deadline)
                if time.monotonic() >= deadline:
                    timeout = self._rendezvous.timeout
                    raise RendezvousTimeoutError(f"the rank exchange timed out after {timeout:g} s: {error}") from error
                story.tell(f"the rank exchange was interrupted, so this node joins again: {error}", logging.WARNING)
                time.sleep(min(MAX_RETRY_PAUSE_S, RETRY_PAUSE_S * next(attempts)))

    def step(self, workers: str) -> str:
        """Return WAIT, RESTART, DEPART or EXIT of ``model/job/node.py``, for workers that are in this state."""
        if workers == FAILED:
            self._down_since = self._down_since or time.monotonic()
        if self.monitor is None:
            called_back = self._handler.num_nodes_waiting() > 0
            action = model.decide_in_mixed_round(workers, self._spec.max_restarts - self.restarts, called_back)
            self.restarts += action == model.RESTART and workers == FAILED
        else:
            action = self.monitor.step(workers)
        if action == model.REGROUP and self._regroup():
            return model.WAIT
        if action in (model.REGROUP, model.STAND_DOWN, model.RESTART):
            self._stands_down = action == model.STAND_DOWN
            self._down_since = self._down_since or time.monotonic()
            return model.RESTART
        return action

    def announce_departure(self, signal_number: int = 0) -> None:
        """Tell the others that this node leaves, before its workers are stopped and their collectives fail.

        A node that has finished, and whose store the others need, stays here until they have finished, too.
        """
        if self.monitor is None:
            return
        with suppress(RendezvousError):
            for polls in itertools.count():
                if self.monitor.step(self.monitor.node.workers, leaving=True) != model.WAIT:
                    break
                if not polls:
                    story.tell("the other nodes still need this node's store; send the signal again to exit now")
                time.sleep(self.monitor.poll_interval)

    def leave(self, *, at_once: bool) -> None:
        """Leave the job, after the workers have stopped. The store's host stays for the others, unless ``at_once``."""
        try:
            self._close_round()
            self.ending.leave(at_once=at_once)
        finally:
            self._liveness.close()

    def _next_rendezvous(self) -> RendezvousInfo:
        """Join. Of several nodes that are lost together, some still seem alive when their round is given up."""
        options = self._handler.options
        patience = GRACE_S + options.last_call_timeout + options.health_timeout * bool(options.health_command)
        is_urgent = planning.counts_on_next_round(self._rules, self._known, self._spec.max_restarts)
        if is_urgent and patience < self._rendezvous.timeout:
            too_few = threading.Event()
            timer = threading.Timer(patience - COUNT_AHEAD_S, self._note_if_too_few, [too_few])
            timer.start()
            try:
                with suppress(RendezvousTimeoutError, RendezvousConnectionError):
                    return self._handler.next_rendezvous(patience)
            finally:
                timer.cancel()
            if too_few.is_set():
                members = story.list_nodes(self._job.read_roster(self._known.round_id).members)
                problem = f"rendezvous timed out after {patience:g} s: not all of {members} have come back"
                raise RendezvousTimeoutError(f"{problem}; {story.TOO_FEW_NODES}")
        return self._handler.next_rendezvous()

    def _note_if_too_few(self, too_few: threading.Event) -> None:
        with suppress(RendezvousError):
            if len(self._rendezvous.living_nodes()) < self._rules.min_nodes:
                too_few.set()

    def _start_round(self, info: RendezvousInfo) -> Round:
        assert info.bootstrap_store_info is not None
        store = self._worker_store = self._rendezvous.take_worker_store()
        address = Address(info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port)
        exchange = RankExchange(info)
        result = self._exchange(exchange, info, workers_running=False)
        if isinstance(result, Ranks):
            story.tell(f"{info.world_size} nodes, some of PyTorch or of an earlier release: PyTorch's rules apply")
            self._rendezvous.forget_earlier_rounds()
            self._down_since = None
            return Round(self._rendezvous.round_number, result, address, info, self.restarts, self.restarts)
        if result.action == planning.EXIT:
            self.ending.close_run(result.record.phase)
            raise RendezvousClosedError(f"run {self._handler.run_id!r} is closed")
        if result.action == planning.REFUSE:
            raise RendezvousStateError(result.refusal)
        if result.ranks is None or result.neighbour is None:
            raise DistStoreError("the last round is not over yet")
        monitor = self._monitor_round(result)
        if result.ranks.group_rank == 0:
            with rendezvous_errors(f"run {self._handler.run_id!r}"):
                address = Address(store.host(result.neighbour.host), store.open() if info.rank else address.port)
            exchange.publish_address(address)
        else:
            address = exchange.wait_for_address()
        if self._handler.use_agent_store:
            self._check_address(address, monitor)
        while len(self._tickets) > 1:
            self._job.delete_reports(self._tickets.pop(0))
        self._rendezvous.forget_earlier_rounds()
        self.restarts, self._down_since = result.record.restarts, None
        story.tell(f"{result.summary}; this node has rank {result.ranks.group_rank}")
        return Round(result.record.round, result.ranks, address, info, result.record.round - 1, self.restarts)

    def _exchange(self, exchange: RankExchange, info: RendezvousInfo, *, workers_running: bool) -> Assignment | Ranks:
        """Return this node's assignment, or its ranks if the round is mixed."""
        assert self._worker_store is not None
        spec = self._spec
        offer = Offer(
            self._member(),
            spec.launch.role,
            spec.workers,
            self._rendezvous.hosts_store,
            self._handler.options.node_rank,
            self._known,
            self._last_rank,
            workers_running,
            self.ending.predecessor,
            spec.launch,
            self._known_launches,
        )
        down_s = 0.0 if self._down_since is None else time.monotonic() - self._down_since
        self._liveness.drain_backlog()
        host, port = self._worker_store.host(), self._liveness.port
        exchange.publish_offer(Application(offer, os.getpid(), host, port, down_s))
        ranks = spec.exchange_as_pytorch(info)
        if exchange.is_mixed():
            return ranks
        if info.rank == 0:
            assignments = coordinate(self._rules, self._job, self._rendezvous.living_nodes, exchange.collect_offers())
            if (own := assignments[0].ranks) is not None and own.group_rank != 0:
                self._worker_store.close()  # The node that gets rank 0 may need the same port on the same host.
            exchange.publish_assignments(assignments)
        return exchange.wait_for_assignment()

    def _member(self) -> Member:
        return Member(
            node=self._name,
            ticket=self._tickets[-1],
            rendezvous_id=self._rendezvous.node_id,
            max_restarts=self._spec.max_restarts,
            label=self._label,
            stop_timeout=self._spec.stop_timeout,
        )

    def _monitor_round(self, assignment: Assignment) -> RoundMonitor:
        timeout, was_killed = self._spec.barrier_timeout, self._spec.was_worker_killed
        member = self._member()
        self.monitor = RoundMonitor(self._handler, self._job, self._rules, member, assignment, timeout, was_killed)
        self._admission.round_id, self._known_launches = assignment.record.round_id, assignment.launches
        return self.monitor

    def _check_address(self, address: Address, monitor: RoundMonitor) -> None:
        """Raises RendezvousStateError if rank 0 lives and cannot be reached, and DistError if the round ends first."""
        rank_0_lives, started = False, time.monotonic()
        while True:
            try:
                connect(*address, ADDRESS_TIMEOUT_S).close()
                return
            except OSError as error:
                problem = f"cannot reach the workers' store at {address.host}:{address.port} ({error})"
            if monitor.node.rank:
                answered = monitor.probe(0, ADDRESS_TIMEOUT_S)
            else:
                answered = time.monotonic() > started + OWN_ADDRESS_TIMEOUT_S
            if (answered and rank_0_lives) or self._job.read_record().phase == FAILED:
                break
            if self._handler.membership_status().stale or time.monotonic() > started + GRACE_S:
                raise DistStoreError(problem)
            rank_0_lives = bool(answered)
            time.sleep(RETRY_PAUSE_S)
        others = len(self._rendezvous.living_nodes()) - 1
        self._job.update_record(lambda record: self._rules.address_unreachable(record, others))
        raise RendezvousStateError(
            f"{problem}: give the node with rank 0 a --local-addr that this node can reach, "
            "or name the ports that your firewall allows with --rdzv-conf=ports=FIRST-LAST"
        )

    def _regroup(self) -> bool:
        """Join again while the workers run. Return whether all nodes are back, so that the round goes on."""
        self._stop_monitoring()
        with suppress(DistError, RendezvousError):
            info = self._handler.rejoin(min(GRACE_S, self._rendezvous.timeout))
            result = self._exchange(RankExchange(info), info, workers_running=True)
            if isinstance(result, Assignment) and result.action == planning.RESUME:
                self._monitor_round(result)
                story.tell(f"round {result.record.round} goes on: all its nodes are back")
                return True
        self._withdraw(time.monotonic() + self._rendezvous.timeout)
        return False

    def _withdraw(self, deadline: float) -> None:
        """Tell those who may count on this node's workers that there are none. It must not join again before."""
        while True:
            try:
                self._job.write_report(self._tickets[-1], WITHDRAWN)
                return
            except RendezvousConnectionError:
                if time.monotonic() >= deadline:
                    raise
                time.sleep(RETRY_PAUSE_S)

    def _stop_monitoring(self) -> None:
        if self.monitor is not None:
            self._known, self._last_rank = self.monitor.record, self.monitor.node.rank
            self.monitor.close()
            self.monitor = None

    def _close_round(self) -> None:
        self._stop_monitoring()
        if self._worker_store is not None:
            self._worker_store.close()
