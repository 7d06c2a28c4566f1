"""Performs the steps of a waiting standby, which ``model/agent/job/machine/background.py`` decides."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.impl.agent.job.liveness import LivenessWatcher
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.job.requests import perform_on_keys
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.impl.core.version import RELEASE
from rallypoint.model.agent.job.assignments import Neighbour
from rallypoint.model.agent.job.machine.actions import DismissSign, KeyAction, WatchNeighbour
from rallypoint.model.agent.job.machine.background import StandbyState, step_standby
from rallypoint.model.agent.job.machine.events import Event, News, RecordRead, RoundRead
from rallypoint.model.agent.job.machine.values import Witness
from rallypoint.model.agent.job.messages import describe_crowding
from rallypoint.model.agent.job.record import Record
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import STOPPED
from rallypoint.model.text import count_nodes

WATCH_INTERVAL_S = 1.0


class StandbyWatch:
    """Follows the job for a waiting standby.

    It works in a thread, because the node is blocked in its rendezvous. ``witness`` is what it has seen.
    """

    def __init__(self, rendezvous: AnyRendezvous, rules: Rules, name: str, host: str = "") -> None:
        self._rendezvous = rendezvous
        self._host = host
        self._has_told_of_crowding = False
        self._rules = rules
        self._name = name
        self._done = threading.Event()
        self.witness = Witness()
        self.on_record: Callable[[Record, JobStore], None] = lambda record, job: None
        """It is called in the thread, with each record that is read while the node still waits."""
        self.on_round: Callable[[RoundRead], None] = lambda found: None
        """It is called in the same way with the roster of each round that is under way."""

    def start(self) -> None:
        self._done = threading.Event()
        threading.Thread(target=self._watch, args=(self._done,), name="rallypoint-standby", daemon=True).start()

    def stop(self) -> None:
        """Tell the thread to end, which it does at once or after the request that is under way."""
        self._done.set()

    def describe_wait(self) -> str:
        """Say what the joining node waits for. A node for which the running round has room is no standby."""
        size, rules = len(self.witness.members), self._rules
        if self._rendezvous.facts.waits_behind_round and size + rules.node_unit > rules.max_nodes:
            return f"waiting as a standby, because the running round is full with {count_nodes(size)}"
        return self._rendezvous.waiting_for

    def _watch(self, done: threading.Event) -> None:
        job, watcher = None, LivenessWatcher("", 0, "")
        state = StandbyState(self._rules, self._name, self.witness, release=RELEASE)
        while not done.wait(WATCH_INTERVAL_S):
            with suppress(RendezvousError):
                job = job or JobStore(self._rendezvous.job_store())
                event: Event | None = News(STOPPED, sign=watcher.sign if watcher.refused.is_set() else None)
                while event is not None:
                    if isinstance(event, RecordRead) and not done.is_set():
                        self.on_record(event.record, job)
                    elif isinstance(event, RoundRead) and not done.is_set():
                        self.on_round(event)
                    state, actions = step_standby(state._replace(witness=self.witness), event, time.monotonic())
                    self.witness, event = state.witness, None
                    for action in actions:
                        match action:
                            case KeyAction():
                                event = perform_on_keys(action, job, self._rendezvous)
                            case DismissSign():
                                watcher.refused.clear()
                            case WatchNeighbour(Neighbour(_, member, host, port)):
                                watcher.close()
                                watcher = LivenessWatcher(host, port, member.node)
                self._tell_of_crowding()
        watcher.close()

    def _tell_of_crowding(self) -> None:
        line = describe_crowding(self.witness.members, self._host, self._rules.max_nodes)
        if line and not self._has_told_of_crowding:
            self._has_told_of_crowding = True
            tell(line, logging.WARNING)
