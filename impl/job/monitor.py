"""Drives ``model/job/node.py`` for one member in one round: observes, performs the decided action, and keeps time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import DEFAULTS
from rallypoint.impl.core.outage import OutageTolerance
from rallypoint.impl.job.exchange import Assignment
from rallypoint.impl.job.lifetime import WorkerLifetime
from rallypoint.impl.job.liveness import LivenessWatcher
from rallypoint.impl.job.record import JobStore
from rallypoint.impl.job.story import list_nodes
from rallypoint.model.job import FAILED, SUCCEEDED, MembershipStatus
from rallypoint.model.job import node as model
from rallypoint.model.job.events import Decided
from rallypoint.model.job.evidence import Evidence, Failure, needs_more_evidence
from rallypoint.model.job.record import ACTIVE, FINISHING, PRESENT, RUNNING, SUSPECTED, Member, Record, RollCall
from rallypoint.model.job.rules import Rules

GRACE_S = 60.0  # Healthy workers keep running for this long without a node that nobody could replace.
STORE_GRACE_S = 10.0  # A node that is ready to exit waits this long for an unreachable store.
PROBE_TIMEOUT_S = 0.2  # Beyond one poll, a node whose socket is gone has this long to show that it lives.
FINISHING_PROBE_TIMEOUT_S = 5.0
FINISHING_PROBES = 2  # They are spread over the grace period, so that no short outage hits them all.
SIGNAL_SETTLE_S = 0.5  # Whoever has killed a worker may be about to kill its agent, which then must not have answered.
EVIDENCE_WAIT_S = 2.0  # Workers that wait for a failed or hanging peer get this long to fail, too.
PROBE_POLL_INTERVAL_S = 0.01
MIN_POLL_INTERVAL_S = 0.1
MAX_POLL_INTERVAL_S = 1.0
POLLS_PER_SECOND = 200  # The whole job reads its record this often, within the bounds above.
IDLE_POLL_INTERVAL_S = 10.0  # Where a bell tells of changes, this finds those whose ring was lost.
MIN_ROLL_CALL_INTERVAL_S = 0.005
MAX_FALSE_ALARMS = 2  # After so many in a row, the bell is ignored. A broken connection would ring it endlessly.


class RoundMonitor:
    """Follows one round. ``record`` is the job record as it was last seen in this round."""

    def __init__(
        self,
        handler: AnyHandler,
        job: JobStore,
        rules: Rules,
        member: Member,
        assignment: Assignment,
        barrier_timeout: float,
        was_worker_killed: Callable[[], bool],
        evidence: Callable[[], Evidence],
        lifetime: WorkerLifetime,
    ) -> None:
        assert assignment.ranks is not None
        assert assignment.neighbour is not None
        rank, size = assignment.ranks.group_rank, assignment.ranks.group_world_size
        self._handler = handler
        self._rendezvous = handler.rendezvous
        self._job = job
        self._rules = rules
        self._member = member
        self._barrier_timeout = barrier_timeout
        self._was_worker_killed = was_worker_killed
        self._evidence = evidence
        self._lifetime = lifetime
        self.record = assignment.record
        self.was_broken = False
        self.is_cut_off = False
        """Whether the workers have to stop because their lifetime is over."""
        self.later_record: Record | None = None
        """The record of another round, if this node has read one."""
        serves = self._rendezvous.hosts_store or (rank == 0 and handler.use_agent_store)
        self.node = model.Node(member.node, self.record.round_id, rank, serves)
        self.poll_interval = min(MAX_POLL_INTERVAL_S, max(MIN_POLL_INTERVAL_S, size / POLLS_PER_SECOND))
        # A roll call reads a key of every node. Low ranks take it first, so that the others seldom have to.
        self._roll_call_delay = self.poll_interval * min(rank**2, 2 + size / 20)
        self._outage = OutageTolerance(self._rendezvous.timeout, self._rendezvous.where)
        self._neighbour = assignment.neighbour
        self._watcher = LivenessWatcher(self._neighbour.host, self._neighbour.port, self._neighbour.member.node)
        self.neighbour_lost_at: float | None = None
        """When the socket of the neighbour went away, if this node has evicted it."""
        self._failed_probes = 0
        self._idle_until = 0.0
        self._false_alarms = 0
        self._changed_at = time.monotonic()
        self._since: dict[str, float] = {}

    def step(self, workers: str, *, leaving: bool = False) -> str:
        """Act until the node has to wait or its round is over, and return the kind of that action.

        Raises RendezvousConnectionError if the store stays unreachable.
        """
        was_running = self.node.workers == RUNNING
        if workers == FAILED and was_running and self._lifetime.has_expired():
            return self._cut_off()  # The guard has killed them.
        self.node = self.node._replace(workers=workers, leaving=leaving)
        if workers == FAILED and was_running:
            self.node = self.node._replace(failure=self._evidence().failure or Failure())
        barrier_over = self._duration("barrier", workers == SUCCEEDED) > self._barrier_timeout
        restarts_left = self._member.max_restarts - self.record.restarts
        limit = None
        if model.gives_up_without_store(self.node, restarts_left, barrier_over):
            is_needed = self.node.serves and workers == SUCCEEDED
            limit = 0.0 if leaving and not is_needed else STORE_GRACE_S
        elif workers == RUNNING and self._lifetime.outage_timeout != DEFAULTS.outage_timeout:
            # A short join_timeout overrides only the default, for the jobs that use it to give up early.
            limit = self._lifetime.outage_timeout + self._rendezvous.timeout
        try:
            action = self._outage.ask(lambda: self._act_and_renew(barrier_over), model.WAIT, limit)
        except RendezvousConnectionError as error:
            if not model.succeeds_without_store(self.node, self.record):
                raise
            tell(f"the workers of this node have succeeded, but the job's outcome is unknown: {error}", logging.WARNING)
            return model.DEPART
        if action in (model.WAIT, model.REGROUP) and workers == RUNNING and self._lifetime.remaining <= 0:
            return self._cut_off()
        return action

    def alarms(self) -> list[int]:
        """Return descriptors that become readable when the next ``step`` is due before its time."""
        descriptors = [self._watcher.descriptor()]
        if self._false_alarms <= MAX_FALSE_ALARMS and self.record.phase in ACTIVE:
            descriptors.append(self._job.change_descriptor())
        return [descriptor for descriptor in descriptors if descriptor is not None]

    def time_to_next_step(self) -> float:
        """The answers to a roll call raise no alarm, so the node that has started it looks often at first."""
        if not self._is_suspect:
            return self.poll_interval
        return min(self.poll_interval, max(MIN_ROLL_CALL_INTERVAL_S, (time.monotonic() - self._changed_at) / 2))

    def close(self) -> None:
        self._watcher.close()

    @property
    def _is_suspect(self) -> bool:
        return self.record.phase == SUSPECTED and self.record.suspect == self.node.name

    @property
    def _has_evicted(self) -> bool:
        return self.neighbour_lost_at is not None

    def _cut_off(self) -> str:
        self.is_cut_off = True
        tell(
            f"no contact with {self._rendezvous.where} for {self._lifetime.outage_timeout:g} s (outage_timeout), "
            "so the job may go on elsewhere: the workers of this node stop, and it joins again when the store is back",
            logging.WARNING,
        )
        return model.RESTART

    def _act_and_renew(self, barrier_over: bool) -> str:
        """On a slow store, the requests of one step can outlast a short ``outage_timeout``. That is no outage."""
        action = self._act(barrier_over)
        if action == model.WAIT and self._lifetime.remaining <= 0:
            self._lifetime.read_record(self._job, self.node.round_id)
        return action

    def _act(self, barrier_over: bool) -> str:
        self._false_alarms += 1
        if self._watcher.refused.is_set():
            self._evict_neighbour()
        if not self._job.may_have_changed():
            self._false_alarms = 0
            if self._is_still_idle():
                return model.WAIT
        self._idle_until = 0.0
        while True:
            self._job.watch_record()
            seen = self._observe(barrier_over)
            action = self._decide(seen)
            if action.kind == model.WAIT:
                self._idle_until = time.monotonic() + min(IDLE_POLL_INTERVAL_S, self._lifetime.outage_timeout / 10)
            if action.kind == model.CALL_ROLL:
                if not self._is_roll_call_due() or (call := self._call_roll()) is None:
                    return model.DEPART if self.node.leaving else model.WAIT
                action = self._decide_by(seen, call)
            if action.kind == model.WRITE:
                self._job.replace_record(action.record)
            elif action.kind == model.REPORT:
                if action.report == PRESENT and self._awaits_evidence(seen):
                    return model.WAIT
                self._report(action.report)
            else:
                return action.kind

    def _decide(self, seen: model.Observation) -> model.Action:
        action = model.decide(self._rules, self.node, seen)
        if action.kind != model.CALL_ROLL:
            self._job.trace(Decided(self.node, seen, action))
        return action

    def _is_still_idle(self) -> bool:
        """Return whether this node would go on waiting, as far as that shows without a look at the record."""
        if time.monotonic() >= self._idle_until or self._has_evicted:
            return False
        action = model.decide(self._rules, self.node, model.Observation(self.record))
        return action.kind == model.WAIT and not self._handler.membership_status().waiting

    def _observe(self, barrier_over: bool) -> model.Observation:
        record, status = self._lifetime.read_record(self._job, self.node.round_id), MembershipStatus(0, False, "")
        self.later_record = record if record.round_id != self.node.round_id else None
        if self.later_record is None:
            if record != self.record:
                self.record, self._changed_at, self._false_alarms = record, time.monotonic(), 0
            if record.phase in ACTIVE:
                status = self._handler.membership_status()
        broken = status.stale or self._has_evicted
        self.was_broken |= broken
        return model.Observation(
            record,
            broken,
            newcomers=bool(status.waiting) and not broken,
            barrier_over=barrier_over,
            settling=self._rendezvous.had_outage_recently() and not self._has_evicted,
        )

    def _awaits_evidence(self, seen: model.Observation) -> bool:
        """Return whether this node puts off its answer to the roll call, to see whether its own workers fail, too."""
        if self.node.workers != RUNNING or seen.broken:
            return False
        if not needs_more_evidence(seen.record.root_cause, seen.record.streak) or self._evidence() != Evidence():
            return False
        return self._duration("evidence", True) < EVIDENCE_WAIT_S

    def _report(self, report: str) -> None:
        if report == PRESENT and self._was_worker_killed():
            time.sleep(SIGNAL_SETTLE_S)
        if report == PRESENT:
            evidence = self._evidence()
            failure = evidence.failure or self.node.failure
            self._job.write_evidence(self._member.ticket, evidence._replace(failure=failure))
        self._job.write_report(self._member.ticket, report)
        self.node = self.node._replace(report=report)

    def _is_roll_call_due(self) -> bool:
        is_urgent = self._is_suspect or self._has_evicted or self.node.leaving
        return is_urgent or self._duration("roll call", True) >= self._roll_call_delay

    def _call_roll(self) -> RollCall | None:
        self._duration("roll call", False)
        roster = self._job.read_roster(self.node.round_id)
        if self._rendezvous.is_member:
            return self._job.call_roll(roster, self._rendezvous.living_nodes())
        # The run was closed from outside. Its members may finish, but send no more heartbeats.
        return self._job.call_roll(roster, {member.rendezvous_id for member in roster.members})

    def _decide_by(self, seen: model.Observation, call: RollCall) -> model.Action:
        is_suspected, is_news = seen.record.phase == SUSPECTED, "missing" not in self._since
        suspected_for = self._duration("suspected", is_suspected)
        missing_for = self._duration("missing", bool(call.missing))
        is_probe_due = missing_for > GRACE_S * (self._failed_probes + 1) / FINISHING_PROBES
        if seen.record.phase == FINISHING and is_probe_due and self._failed_probes < FINISHING_PROBES:
            self._probe_missing(call)
            return model.Action(model.WAIT)
        grace_over = missing_for > GRACE_S
        if is_suspected:
            # A silent node may be one that was told to leave, and that waits for its workers to stop.
            stop_timeout = max((call.members[rank].stop_timeout for rank in call.silent), default=0.0)
            grace_over = suspected_for > max(GRACE_S, stop_timeout + GRACE_S / 2)
            if self._rules.is_worker_failure(call):
                call = call._replace(evidence=self._job.read_evidence(call.members))
        action = self._decide(seen._replace(call=call, grace_over=grace_over))
        if (
            action.kind == model.WAIT
            and call.missing
            and is_news
            and not is_suspected
            and self.node.rank not in call.missing
            and not self._rules.can_form_round(call)
        ):
            missing = list_nodes([call.members[rank] for rank in call.missing])
            tell(f"lost {missing}, and too few nodes remain for a new round; the workers go on for {GRACE_S:g} s")
        return action

    def _probe_missing(self, call: RollCall) -> None:
        """Renew the grace period if all missing nodes answer: a round with finished nodes cannot regroup."""
        for rank in call.missing:
            if rank != self.node.rank and not (answered := self.probe(rank, FINISHING_PROBE_TIMEOUT_S)):
                if answered is False:
                    self._failed_probes += 1
                return
        self._since["missing"], self._failed_probes = time.monotonic(), 0

    def _evict_neighbour(self) -> None:
        """Let the neighbour's heartbeat expire now, unless it answers through the store.

        Failed workers are a second sign of its end. They end the wait, because the round is then over in any case.
        """

        def have_workers_failed(record: Record) -> bool:
            return record.phase == SUSPECTED or self.node.workers == FAILED or self._evidence().failure is not None

        began, timeout = time.monotonic(), self.poll_interval + PROBE_TIMEOUT_S + self._rendezvous.slack
        if self.probe(self._neighbour.rank, timeout, have_workers_failed) is False:
            self._job.mark_dead(self._neighbour.member.ticket, is_proved=self._rules.proves_stop(self._watcher.sign))
            self._rendezvous.expire(self._neighbour.member.rendezvous_id)
            self.neighbour_lost_at = began
        self._watcher.refused.clear()

    def probe(
        self, rank: int, timeout: float, gives_up: Callable[[Record], bool] = lambda record: False
    ) -> bool | None:
        """Ask a member for a sign of life. Return whether it answers in time, or None if that cannot be told."""

        def is_current(record: Record) -> bool:
            return record.round_id == self.node.round_id and record.phase in ACTIVE

        record = self._job.update_record(lambda now: now._replace(probed=rank) if is_current(now) else now)
        deadline = time.monotonic() + timeout
        while is_current(record) and record.probed == rank:
            if time.monotonic() >= deadline or gives_up(record):
                return False
            time.sleep(PROBE_POLL_INTERVAL_S)
            record = self._lifetime.read_record(self._job, self.node.round_id)
        return True if is_current(record) and record.probed is None else None

    def _duration(self, condition: str, holds: bool) -> float:
        """Return for how many seconds a condition has held, by the calls of this method."""
        if not holds:
            self._since.pop(condition, None)
            return 0.0
        now = time.monotonic()
        return now - self._since.setdefault(condition, now)
