"""Writes a received signal into the job's record from a thread, so that a silent store cannot hold up the workers."""

from __future__ import annotations

import threading
import time

from rallypoint.impl.agent.job.problems import EXPECTED_ERRORS
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.model.agent.job.machine.actions import AnnounceSignal
from rallypoint.model.agent.job.machine.events import SignalAnnounced
from rallypoint.model.agent.job.machine.updates import ScheduleSignal


class Announcer:
    """After ``announce``, nobody else may send a request on ``job`` before calling ``finish``."""

    def __init__(self, job: JobStore) -> None:
        self._job = job
        self._thread: threading.Thread | None = None
        self._moment = 0.0
        self._error: Exception | None = None

    def announce(self, action: AnnounceSignal) -> SignalAnnounced:
        change = ScheduleSignal(action.round_id, action.number, time.time() + action.lead_s)
        self._thread = threading.Thread(target=self._write, args=(change,), name="rallypoint-announcer")
        self._thread.start()
        self._thread.join(action.limit_s)
        return SignalAnnounced(self._moment)

    def finish(self) -> None:
        """Wait for a write that is still under way, and raise its error, so that no second request has to time out."""
        if self._thread is not None and self._thread.is_alive():
            self._thread.join()  # Each request has its own timeout.
            if self._error is not None:
                raise self._error

    def _write(self, change: ScheduleSignal) -> None:
        try:
            self._moment = self._job.update_record(change).signal_time
        except EXPECTED_ERRORS as error:
            self._error = error
