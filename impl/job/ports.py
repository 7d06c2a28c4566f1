"""Chooses the port of the workers' store, so that no worker of an earlier round can connect to it.

The job's store lists the ports that workers were given. Rank 0 adds its port before it publishes it, and drops the
ports whose workers have all stopped. ``model/job/fencing.py`` decides which those are. Every member gets a copy of the
list with the address, because the store may be lost together with rank 0.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import cache

from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.impl.job.exchange import Application, Assignment
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job.fencing import CLOCK_RATE_MARGIN, GivenPort, are_users_back, find_ports_in_use

POLL_INTERVAL_S = 0.5
LOOKUP_TIMEOUT_S = 2.0
REMEMBERED_ROUNDS = 8


class PortKeeper:
    """Remembers since when this node has known each port that workers were given.

    ``in_use`` is the list as of this node's last round. ``agent_store`` says whether agents serve the workers' store.
    """

    def __init__(self, job: JobStore, *, agent_store: bool) -> None:
        self._job = job
        self._agent_store = agent_store
        self.in_use: tuple[GivenPort, ...] = ()
        self._known_since: dict[GivenPort, float] = {}
        self._stopped_rounds: deque[str] = deque(maxlen=REMEMBERED_ROUNDS)

    def note_stopped(self, round_id: str) -> None:
        """Remember a round whose members have all stopped. The next one may break before it has updated the list."""
        self._stopped_rounds.append(round_id)

    def open_store(
        self,
        store: WorkerStore,
        host: str,
        opened: int | None,
        assignment: Assignment,
        collect_offers: Callable[[], Sequence[Application]],
        keep_waiting: Callable[[], None],
    ) -> int:
        """Serve the store of the assigned round and return its port. ``opened`` is the port that it already has.

        If every port may still be in use, this waits, and calls ``keep_waiting``, which raises once the round is over.
        """
        assert assignment.ranks is not None
        record, nodes = assignment.record, assignment.ranks.group_world_size
        applications, has_warned = cache(collect_offers), False  # They are read only if they are needed.
        while True:
            in_use = self._find_ports_in_use(assignment, applications)
            if (port := self._open(store, host, opened, in_use)) is None:
                # A coordinator names no stopped round if it has lost the roster, or if it is of an earlier release.
                offers = [application.offer for application in applications()]
                in_use = tuple(old for old in in_use if not are_users_back(old, offers, agent_store=self._agent_store))
                port = self._open(store, host, None, in_use)
            if port is not None:
                lifetime = CLOCK_RATE_MARGIN * assignment.lifetime
                listed = (*in_use, GivenPort(record.round, record.round_id, host, port, lifetime, nodes))
                if self._job.replace_ports(listed):
                    self.in_use = listed
                    return port
                opened = port
                continue
            if not has_warned:
                has_warned = True
                tell(
                    "a worker of an earlier round may still connect to each of the allowed ports: waiting up to "
                    f"{max(port.lifetime for port in in_use):.0f} s until it has stopped. "
                    "To avoid this wait, allow more ports with --rdzv-conf=ports=FIRST-LAST",
                    logging.WARNING,
                )
            opened = None
            store.close()
            keep_waiting()
            time.sleep(POLL_INTERVAL_S)

    def _find_ports_in_use(
        self, assignment: Assignment, applications: Callable[[], Sequence[Application]]
    ) -> tuple[GivenPort, ...]:
        listed, now = self._job.read_ports(), time.monotonic()
        if not listed and assignment.record.round > 1:  # The store has lost the list.
            listed = tuple(port for application in applications() for port in application.ports)
        listed = tuple(port for port in listed if port.round_id not in self._stopped_rounds)
        self._known_since = {port: self._known_since.get(port, now) for port in listed}
        return find_ports_in_use(self._known_since, assignment.record.round, assignment.stopped_round, now)

    def _open(self, store: WorkerStore, host: str, opened: int | None, in_use: tuple[GivenPort, ...]) -> int | None:
        """Return the port that the store has got, or None if all that it could get may be in use."""
        anywhere = {given.port for given in in_use}
        if opened is not None and opened not in anywhere:
            return opened
        if (port := store.open_avoiding(anywhere)) is not None:
            return port
        here = {given.port for given in in_use if given.host == host or is_this_host(given.host, LOOKUP_TIMEOUT_S)}
        return store.open_avoiding(here)
