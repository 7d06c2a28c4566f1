"""Performs what ``model/job/admission.py`` decides: it reads the job record and the leases, and keeps time."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousConnectionError

from rallypoint.impl.core.identity import process_of
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import Options
from rallypoint.impl.core.outage import retry_during_outage
from rallypoint.impl.core.policy import Watchdog
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.impl.job.lifetime import WorkerLifetime
from rallypoint.impl.job.predecessor import Predecessor
from rallypoint.impl.job.record import JobStore
from rallypoint.impl.workers.health import check_health
from rallypoint.model.job import admission, planning
from rallypoint.model.job.admission import Arrivals, LastCall
from rallypoint.model.job.record import ENDED, REGROUPING, Member, Record

POLL_INTERVAL_S = 0.05  # Between two reads of the record, if no bell tells of its changes.
LEASE_POLL_INTERVAL_S = 0.25
DOUBT_TIMEOUT_S = 2.0  # A node that lives shows it within this time, on a fast store.
RETURN_TIMEOUT_S = 15.0  # After an outage, the other members have this long to follow the first one that is back.
STOP_MARGIN_S = 10.0  # For an agent to notice that its round is over, and to kill the workers that have not stopped.
MAX_SHARE_OF_JOIN_TIMEOUT = 0.9


class JobEndedError(RendezvousClosedError):
    """The ``record`` says that the job has ended. Its members may have failed to close the run."""

    def __init__(self, record: Record) -> None:
        super().__init__(f"the job has {record.phase}")
        self.record = record


def _find_place_owners(record: Record, members: Sequence[Member]) -> set[str]:
    """Return the processes for which the record reserves places."""
    returning = (member.rendezvous_id for member in admission.find_returning(record, members))
    return set(map(process_of, (*returning, *(record.admitted or ()))))


class Admission:
    """The ``JoinPolicy`` of an agent. ``round_id`` names the round in which this node has a place to keep.

    ``job_id`` names the last job that this node has seen running.
    ``stop_timeout`` is the time in seconds that this node's workers may take to stop.
    ``wait_for_turn``, ``must_give_way`` and ``yield_to_members`` raise JobEndedError.
    """

    def __init__(
        self,
        rendezvous: AnyRendezvous,
        job: JobStore,
        options: Options,
        stop_timeout: float,
        lifetime: WorkerLifetime,
        predecessor: Predecessor,
    ) -> None:
        self._lifetime = lifetime
        self._rendezvous = rendezvous
        self._job = job
        self._bell = rendezvous.job_bell()
        self._options = options
        self._predecessor = predecessor
        self.round_id = self.job_id = ""
        self.watchdog = Watchdog(stop_timeout + STOP_MARGIN_S, self._is_awaited)
        self._may_have_to_give_way = False
        self._waited_out = "", ""
        """The round and the phase in which this node has stayed out for as long as it had to."""
        self._witnessed_round_id = self._yielded_round_id = ""
        self._was_extended = False
        self._judged_record: Record | None = None
        self._members: tuple[Member, ...] = ()
        self._judging_since = self._changed_at = self._regrouping_until = 0.0
        self._last_call_limit = math.inf
        self._living: frozenset[str] = frozenset()

    def begin_regrouping(self, timeout: float) -> None:
        """Note that this node joins again while its workers run, and that it stops them after ``timeout`` seconds."""
        now = time.monotonic()
        self._last_call_limit = now + max(timeout / 2, timeout - self._doubt_timeout())
        self._regrouping_until = now + RETURN_TIMEOUT_S + self._rendezvous.slack

    def awaits_members(self, joined: int) -> bool:
        if time.monotonic() >= self._regrouping_until:
            return False
        try:
            record = self._job.read_record()
            return admission.awaits_members(record, joined) and not self._is_out_of_time(record, joined)
        except RendezvousConnectionError:
            return True

    def awaits_waiting_nodes(self, joined: int) -> bool:
        try:
            return admission.awaits_waiting_nodes(self._job.read_record(), joined, self._options.node_unit)
        except RendezvousConnectionError:
            return True

    def judge_last_call(self, joined: int) -> LastCall:
        """A last call that was extended stays so while the store does not answer."""
        if self.awaits_members(joined):
            return LastCall.EXTEND
        try:
            record = self._job.read_record()
            verdict = LastCall.AS_CONFIGURED
            if admission.is_between_rounds(record):
                verdict = admission.judge_last_call(record, self._observe_arrivals(record, joined))
        except RendezvousConnectionError:
            return LastCall.EXTEND if self._was_extended else LastCall.AS_CONFIGURED
        self._was_extended = verdict is LastCall.EXTEND
        return verdict

    def wait_for_turn(self, *, is_standby: bool) -> None:
        """Return when this node may join. Raises UnhealthyNodeError if its health command fails."""
        if self._options.health_command and (not is_standby or self._was_round_full()):
            self.watchdog.feed(self._options.health_timeout)
            check_health(self._options.health_command, self._options.health_timeout)
        self._may_have_to_give_way = True
        self._judged_record = None
        if not is_standby:
            self._last_call_limit = math.inf
        with suppress(RendezvousConnectionError):
            patience = self._doubt_timeout() if is_standby else 0.0
            retry_during_outage(lambda: self._wait_outside(is_standby), patience, self._rendezvous.where)

    def must_give_way(self) -> bool:
        if self._may_have_to_give_way:
            with suppress(RendezvousConnectionError):
                record = self._read_running_job()
                self._may_have_to_give_way = self._is_outside_of(record)
                return self.is_kept_out_by(record)
        return False

    def is_kept_out_by(self, record: Record) -> bool:
        """Return whether this record reserves all places for others, and this node has not yet waited for them."""
        has_waited = (record.round_id, record.phase) == self._waited_out
        if has_waited or not admission.must_give_way(record, self.round_id, self._rendezvous.node_id):
            return False
        self._may_have_to_give_way = True
        # A node whose exchange was interrupted is a member without knowing it.
        return not self._owns_place(record)

    def yield_to_members(self) -> bool:
        """Leave the round that has just formed if a member lacks its place there, and return whether this node did."""
        if not self._may_have_to_give_way:
            return False
        try:
            record = self._read_running_job()
            if not planning.is_undecided(record) or record.round_id in (self.round_id, self._yielded_round_id):
                return False
            members = self._job.read_roster(record.round_id).members
            living = set(map(process_of, self._rendezvous.living_nodes()))
        except RendezvousConnectionError:
            return False
        owners, process = _find_place_owners(record, members), process_of(self._rendezvous.node_id)
        if not admission.displaces_member(record, owners, living, process, self._rendezvous.bounds[1]):
            return False
        self._yielded_round_id = record.round_id
        self._rendezvous.leave()
        self._wait_for_change(record, self._doubt_timeout(), members)
        self.wait_for_turn(is_standby=True)
        return True

    def _is_out_of_time(self, record: Record, joined: int) -> bool:
        """A regrouping gives up only on newcomers. Without a member, it would stop the workers in any case."""
        if time.monotonic() < self._last_call_limit:
            return False
        members = self._job.read_roster(record.round_id).members
        if (nodes := self._rendezvous.joined_nodes()) is None:
            return joined >= len(members)
        return {process_of(member.rendezvous_id) for member in members} <= set(map(process_of, nodes))

    def _owns_place(self, record: Record) -> bool:
        owners = _find_place_owners(record, self._job.read_roster(record.round_id).members)
        return process_of(self._rendezvous.node_id) in owners

    def _read_running_job(self) -> Record:
        record = self._job.read_record()
        self._predecessor.reconsider(record)
        if admission.has_job_ended(record, self.job_id, self._predecessor.job_id):
            raise JobEndedError(record)
        if record.phase not in ENDED:
            self.job_id = record.job_id
        return record

    def _wait_outside(self, is_standby: bool) -> None:
        record = self._read_running_job()
        self._may_have_to_give_way = self._is_outside_of(record)
        if is_standby:
            self._witnessed_round_id = record.round_id
            if not record.round_id and self._rendezvous.has_outlived_store:  # All reservations are lost.
                record = self._wait_for_change(record, RETURN_TIMEOUT_S + self._rendezvous.slack) or record
        round_id = record.round_id
        while record.round_id != self.round_id and (changed := self._stay_out(record, is_standby)):
            # A standby also stays out of the next round for a moment, because its exchange may have to be repeated.
            if changed.round_id != round_id and not is_standby:
                break
            record = changed
        self._waited_out = record.round_id, record.phase

    def _is_outside_of(self, record: Record) -> bool:
        return record.round_id not in ("", self.round_id) and record.phase not in ENDED

    def _is_awaited(self) -> bool:
        """Do other nodes wait for this one? Their collectives may do so forever once its guard has struck."""
        return (
            not self._rendezvous.is_member or self._lifetime.has_expired() or self._rendezvous.membership_status().stale
        )

    def _observe_arrivals(self, record: Record, joined: int) -> Arrivals:
        if record != self._judged_record:
            self._members = self._job.read_roster(record.round_id).members
            self._judged_record = record
            self._judging_since = self._changed_at = time.monotonic()
        living = self._rendezvous.living_nodes()
        now = time.monotonic()
        if living != self._living:
            self._living = living
            self._changed_at = now
        processes = set(map(process_of, living))
        returning = admission.find_returning(record, self._members)
        stopping = [member for member in self._members if member.rendezvous_id in living]
        if stopping:
            self._witnessed_round_id = record.round_id
        if (joined_nodes := self._rendezvous.joined_nodes()) is not None:
            # A member that has tried to regroup stops its workers under another lease than the roster names.
            outside = set(map(process_of, living - joined_nodes))
            stopping += [member for member in returning if process_of(member.rendezvous_id) in outside]
        # The record may be that of a job that has died out, and then the nodes of the next one are still starting.
        knows_round = record.round_id in (self.round_id, self._witnessed_round_id)
        is_in_time = now - self._judging_since < self._time_to_return(stopping)
        return Arrivals(
            joined=joined,
            living=len(living),
            stopping=len(set(stopping)) if is_in_time else 0,
            is_settled=now - self._changed_at > self._doubt_timeout(),
            can_tell_losses=knows_round and not self._rendezvous.had_outage_recently(),
            is_owner_expected=admission.is_expected(
                record, len(self._members), self.round_id, self._rendezvous.node_id
            ),
            absent=sum(process_of(member.rendezvous_id) not in processes for member in returning),
            is_out_of_time=self._is_out_of_time(record, joined),
        )

    def _stay_out(self, record: Record, is_standby: bool) -> Record | None:
        """Wait as long as this record keeps the node out. Return the next record, or None if the node may join."""
        if record.phase == REGROUPING and admission.must_give_way(record, self.round_id, self._rendezvous.node_id):
            return self._wait_for_change(record, RETURN_TIMEOUT_S + self._rendezvous.slack)
        if planning.is_place_reserved(record, self._rendezvous.node_id):
            if not is_standby:
                tell("waiting until the next round has formed, because all its places are reserved")
            return self._wait_for_change(record, self._doubt_timeout(), self._job.read_roster(record.round_id).members)
        # The members count only on a standby that they can see, so one without a lease has to get a new one at once.
        if is_standby and planning.is_undecided(record) and self._rendezvous.node_id in self._rendezvous.living_nodes():
            return None if self._owns_place(record) else self._wait_for_change(record, self._doubt_timeout())
        return None

    def _wait_for_change(self, record: Record, timeout: float, members: Sequence[Member] = ()) -> Record | None:
        """Return the next record, or None after the timeout.

        While these ``members`` have time to return, the timeout starts anew whenever all places are seen to be needed.
        """
        started = time.monotonic()
        deadline, limit = started + timeout, started + (self._time_to_return(members) if members else 0)
        owners = _find_place_owners(record, members)
        while time.monotonic() < deadline:
            self.watchdog.feed()
            try:
                if self._bell is not None:
                    self._bell.listen()
                if (current := self._read_running_job()) != record:
                    return current
                living = self._rendezvous.living_nodes()  # In the dynamic protocol, this sends the heartbeat, too.
                if admission.are_places_needed(owners, set(map(process_of, living)), self._rendezvous.bounds[1]):
                    deadline = max(deadline, min(time.monotonic() + timeout, limit))
            except (RendezvousConnectionError, DistError):
                time.sleep(POLL_INTERVAL_S)
                continue
            if self._bell is None:
                time.sleep(POLL_INTERVAL_S)
            else:
                self._bell.has_rung(min(LEASE_POLL_INTERVAL_S, max(0.0, deadline - time.monotonic())))
        return None

    def _doubt_timeout(self) -> float:
        return DOUBT_TIMEOUT_S + self._rendezvous.slack

    def _time_to_return(self, members: Iterable[Member]) -> float:
        """Return how long these members may take to join again, as far as this node can wait for them."""
        seconds = max((member.stop_timeout for member in members), default=0.0) + STOP_MARGIN_S
        if self._options.health_command:
            seconds += self._options.health_timeout
        return min(seconds + self._rendezvous.slack, MAX_SHARE_OF_JOIN_TIMEOUT * self._rendezvous.timeout)

    def _was_round_full(self) -> bool:
        """A round with room admits a node at once. Another slow check would make it miss every last call."""
        with suppress(RendezvousConnectionError):
            return len(self._job.read_roster(self._job.read_record().round_id).members) >= self._rendezvous.bounds[1]
        return True
