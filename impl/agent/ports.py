"""Chooses the port of the workers' store, so that no worker of an earlier round can connect to it.

The job's store lists the ports that workers were given. Rank 0 adds its port before it publishes it, and drops the
ports whose workers have all stopped. ``model/job/fencing.py`` decides which those are.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from rallypoint.impl.agent import story
from rallypoint.impl.agent.exchange import Assignment
from rallypoint.impl.agent.record import JobStore
from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.model.job.fencing import CLOCK_RATE_MARGIN, GivenPort, find_ports_in_use

POLL_INTERVAL_S = 0.5
LOOKUP_TIMEOUT_S = 2.0


class PortKeeper:
    """Remembers since when this node has known each port that workers were given, also if the store loses the list."""

    def __init__(self, job: JobStore) -> None:
        self._job = job
        self._own: GivenPort | None = None
        self._known_since: dict[GivenPort, float] = {}

    def open_store(
        self,
        store: WorkerStore,
        host: str,
        opened: int | None,
        assignment: Assignment,
        keep_waiting: Callable[[], None],
    ) -> int:
        """Serve the store of the assigned round and return its port. ``opened`` is the port that it already has.

        If every port may still be in use, this waits, and calls ``keep_waiting``, which raises once the round is over.
        """
        has_warned = False
        while True:
            in_use = self._find_ports_in_use(assignment)
            if (port := self._open(store, host, opened, in_use)) is not None:
                record = assignment.record
                lifetime = CLOCK_RATE_MARGIN * assignment.lifetime
                given = GivenPort(record.round, record.round_id, host, port, lifetime)
                if self._job.replace_ports((*in_use, given)):
                    self._own = given
                    return port
                opened = port
                continue
            if not has_warned:
                has_warned = True
                story.tell(
                    "a worker of an earlier round may still connect to each of the allowed ports: waiting up to "
                    f"{max(port.lifetime for port in in_use):.0f} s until it has stopped. "
                    "To avoid this wait, allow more ports with --rdzv-conf=ports=FIRST-LAST",
                    logging.WARNING,
                )
            opened = None
            store.close()
            keep_waiting()
            time.sleep(POLL_INTERVAL_S)

    def _find_ports_in_use(self, assignment: Assignment) -> tuple[GivenPort, ...]:
        listed, now = self._job.read_ports(), time.monotonic()
        if not listed and self._own is not None:  # The store has lost the list.
            listed = (*self._known_since, self._own)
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
