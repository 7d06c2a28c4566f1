"""How nodes take over from a round of which no member can be found. ``model/job/fencing.py`` has the rules.

Those members may be dead, or only cut off from the store and still training. So the other nodes look for evidence that
one of them has stopped, and otherwise wait until all their workers must have ended.
"""

from __future__ import annotations

import logging
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice

from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousError

from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.outage import OutageTolerance
from rallypoint.impl.core.policy import Watchdog
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.impl.job.liveness import LivenessWatcher, is_port_free
from rallypoint.impl.job.predecessor import Predecessor
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job.fencing import CLOCK_RATE_MARGIN, Sign
from rallypoint.model.job.identity import host_of
from rallypoint.model.job.record import ACTIVE, ENDED, Member, Record
from rallypoint.model.job.rules import Rules

POLL_INTERVAL_S = 0.25
WATCH_INTERVAL_S = 1.0
MAX_LOCAL_MEMBERS = 8  # So many earlier agents on this machine are looked for.


class Takeover:
    """The part of the node called ``name`` in a takeover. ``lifetime`` is assumed for members that state none.

    ``witnessed_round`` is the id of a round that this node has seen running, and does not know to have stopped.
    """

    def __init__(
        self,
        rendezvous: AnyRendezvous,
        job: JobStore,
        rules: Rules,
        name: str,
        lifetime: float,
        predecessor: Predecessor,
    ) -> None:
        self._rules = rules
        self._predecessor = predecessor
        self._rendezvous = rendezvous
        self._job = job
        self._name = name
        self._default_lifetime = lifetime
        self._witnessed_members: tuple[Member, ...] = ()
        self._store_lost_at: float | None = None
        self._has_left = False
        self._unreported: tuple[str, int] | None = None
        """The arguments of a ``report_local_losses`` that could not reach the store."""
        self.witnessed_round = ""

    def report_local_losses(self, label: str, own_liveness_port: int) -> None:
        """Record which members of the last round ran on this machine and have ended, with their guards."""

        def is_local(member: Member) -> bool:
            """The address alone says nothing, because containers on different machines can have the same one."""
            is_loopback = member.host.startswith("127.") and label.startswith("127.")  # Both were given --local-addr.
            return is_loopback or (host_of(member.label) == label and is_this_host(member.host))

        self._unreported = None
        try:
            record = self._job.read_record()
            if not record.round_id or record.phase in ENDED:
                return
            members = (member for member in self._job.read_roster(record.round_id).members if member.node != self._name)
            local = (member for member in members if member.liveness_port and is_local(member))
            for member in islice(local, MAX_LOCAL_MEMBERS):
                if member.liveness_port == own_liveness_port or is_port_free(member.liveness_port):
                    self._job.mark_dead(member.ticket, is_proved=self._rules.proves_stop(Sign.PORT_FREE))
        except RendezvousConnectionError:
            self._unreported = label, own_liveness_port

    @contextmanager
    def watching_members(self) -> Iterator[None]:
        """While this node waits as a standby, watch the process of one member, as its neighbour in the round does."""
        done = threading.Event()
        thread = threading.Thread(target=self._watch, args=(done,), name="rallypoint-standby", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()  # The thread ends at once, or after the request that is under way.

    def wait(self, watchdog: Watchdog) -> bool:
        """Stay out of the rendezvous while the last round is in doubt. Return whether that was so.

        Raises RendezvousConnectionError if the store stays unreachable.
        """
        try:
            record = self._job.read_record()
        except RendezvousConnectionError:
            return False
        if not record.round_id:
            self._forget_lost_round()
        if not record.doubt or record.phase in ENDED:
            return False
        doubted_at, outage = time.monotonic(), OutageTolerance(self._rendezvous.timeout, self._rendezvous.where)
        self._has_left = False
        while not outage.ask(lambda: self._settle(record, doubted_at), False):
            watchdog.feed()
            time.sleep(POLL_INTERVAL_S)
        return True

    def _settle(self, doubted: Record, doubted_at: float) -> bool:
        """End the doubt if that is possible now, and return whether it has ended."""
        asked_at = time.monotonic()
        record = self._job.read_record()
        if record.doubt != doubted.doubt or record.phase in ENDED:
            if record.job_id == self._predecessor.job_id and self._has_member_answered(record):
                self._predecessor.forget()
            return True
        if self._unreported is not None:
            self.report_local_losses(*self._unreported)
        roster = self._job.read_roster(doubted.round_id)
        lifetime = self._longest_lifetime(roster.members)
        is_over = asked_at - doubted_at > lifetime and self._rules.proves_stop(Sign.LIFETIME_OVER)
        for member in roster.members:
            if member.node == self._name or is_over:
                self._job.mark_stopped(member.ticket)
        if not roster.members or self._job.find_stopped(doubted, roster):
            self._job.update_record(lambda now: now._replace(doubt="") if now.doubt == doubted.doubt else now)
            return True
        if not self._has_left:
            self._has_left = True
            self._rendezvous.leave()
            tell(
                f"no node of round {doubted.round} answers, but its workers may still be running: waiting up to "
                f"{lifetime:.0f} s until they have stopped (outage_timeout and --shutdown-timeout)",
                logging.WARNING,
            )
        return False

    def _has_member_answered(self, record: Record) -> bool:
        """Other nodes end a doubt only if a member has stopped."""
        roster = self._job.read_roster(record.round_id)
        return bool(roster.members) and not self._job.find_stopped(record, roster)

    def _forget_lost_round(self) -> None:
        """The store has lost its data. The members of the witnessed round cannot renew their lifetime since then."""
        if self.witnessed_round:
            self._store_lost_at = self._store_lost_at or time.monotonic()
            if time.monotonic() - self._store_lost_at > self._longest_lifetime(self._witnessed_members):
                self.witnessed_round = ""

    def _longest_lifetime(self, members: tuple[Member, ...]) -> float:
        lifetimes = (member.lifetime or self._default_lifetime for member in members)
        return CLOCK_RATE_MARGIN * max(lifetimes, default=0.0)

    def _watch(self, done: threading.Event) -> None:
        job, watcher, ticket, round_id = None, LivenessWatcher("", 0, ""), "", ""
        while not done.wait(WATCH_INTERVAL_S):
            with suppress(RendezvousError):
                job = job or JobStore(self._rendezvous.job_store())
                if watcher.refused.is_set() and self._rules.proves_stop(watcher.sign):
                    self.witnessed_round = ""
                    job.mark_dead(ticket, is_proved=True)
                    watcher.refused.clear()
                record = job.read_record()
                if record.phase not in ACTIVE or record.round_id == round_id:
                    continue
                round_id, members = record.round_id, job.read_roster(record.round_id).members
                if members and all(member.node != self._name for member in members):
                    self.witnessed_round, self._witnessed_members, self._store_lost_at = round_id, members, None
                    watched = members[zlib.crc32(self._name.encode()) % len(members)]
                    watcher.close()
                    watcher = LivenessWatcher(watched.host, watched.liveness_port, watched.node)
                    ticket = watched.ticket
        watcher.close()
