"""While a node waits as a standby, it watches the process of one member, as that member's neighbour does."""

from __future__ import annotations

import threading
import time
from contextlib import suppress

from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.impl.job.liveness import LivenessWatcher
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job.fencing import choose_watched_member
from rallypoint.model.job.machine.values import Witness
from rallypoint.model.job.record import ACTIVE
from rallypoint.model.job.rules import Rules

WATCH_INTERVAL_S = 1.0


class StandbyWatch:
    """It works in a thread, because the node is blocked in its rendezvous. ``witness`` is what it has seen."""

    def __init__(self, rendezvous: AnyRendezvous, rules: Rules, name: str) -> None:
        self._rendezvous = rendezvous
        self._rules = rules
        self._name = name
        self._done = threading.Event()
        self.witness = Witness()

    def start(self) -> None:
        self._done = threading.Event()
        threading.Thread(target=self._watch, args=(self._done,), name="rallypoint-standby", daemon=True).start()

    def stop(self) -> None:
        """The thread ends at once, or after the request that is under way."""
        self._done.set()

    def _watch(self, done: threading.Event) -> None:
        job, watcher, ticket, round_id = None, LivenessWatcher("", 0, ""), "", ""
        while not done.wait(WATCH_INTERVAL_S):
            with suppress(RendezvousError):
                job = job or JobStore(self._rendezvous.job_store())
                if watcher.refused.is_set() and self._rules.proves_stop(watcher.sign):
                    self.witness = Witness()
                    job.mark_dead(ticket, is_proved=True)
                    watcher.refused.clear()
                record = job.read_record()
                if record.phase not in ACTIVE or record.round_id == round_id:
                    continue
                round_id, members = record.round_id, job.read_roster(record.round_id).members
                if (watched := choose_watched_member(self._name, members)) is not None:
                    self.witness = Witness(round_id, members, time.monotonic())
                    watcher.close()
                    watcher, ticket = LivenessWatcher(watched.host, watched.liveness_port, watched.node), watched.ticket
        watcher.close()
