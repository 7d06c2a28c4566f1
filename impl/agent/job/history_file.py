"""Appends an agent's events to its file under ``--log-dir``. spec/agent/HISTORY_FORMAT.md describes the format.

Only a thread of its own touches the disk, so a full or hanging one costs the job nothing but its history.
If the disk is full, the agent warns once and tries again later. If it hangs, the exit waits ``CLOSE_TIMEOUT_S`` for it.
"""

from __future__ import annotations

import json
import logging
import os
import queue
import re
import tempfile
import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from rallypoint.impl.core.log import tell
from rallypoint.model.agent.job.history import FOLDER, find_alive_interval_s

CLOSE_TIMEOUT_S = 1.0
MAX_UNWRITTEN_LINES = 1000


def is_users_log_dir(log_dir: str) -> bool:
    """Return whether the user has chosen this folder for logs.

    Without ``--log-dir``, PyTorch makes a temporary folder, in which nobody would look for a history.
    """
    path = Path(log_dir)
    if log_dir in ("", os.devnull):
        return False
    return not (path.name.startswith("torchelastic_") and path.parent == Path(tempfile.gettempdir()))


class HistoryFile:
    """Writes one agent's history.

    Every agent has a file of its own, because appends from several hosts are not atomic on NFS.
    """

    def __init__(self, log_dir: str, run_id: str, host: str, agent: str) -> None:
        self.path = Path(log_dir, FOLDER, f"{re.sub(r'[^A-Za-z0-9.-]', '_', host)[:100]}-{agent}.jsonl").absolute()
        self._source = {"run_id": run_id, "host": host, "agent": agent}
        self._began = time.monotonic()
        self._lines: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._is_failing = False
        self._progress_s: float | None = None
        self._thread = threading.Thread(target=self._write_until_closed, name="rallypoint-history", daemon=True)
        self._thread.start()

    def append(self, event: str, moment: float, fields: Mapping[str, object]) -> None:
        """Queue a line, or drop it if the queue is full, so this never waits. ``moment`` is on the monotonic clock."""
        if self._lines.qsize() < MAX_UNWRITTEN_LINES:
            self._lines.put(self._encode(event, moment, fields))

    def note_progress(self, moment: float | None) -> None:
        """Set the time of the last progress, which every further line carries."""
        self._progress_s = None if moment is None else round(moment - self._began, 3)

    def close(self) -> None:
        self._lines.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            tell(f"the disk does not answer, so {self.path} may lack the end of the job's history", logging.WARNING)

    def _encode(self, event: str, moment: float, fields: Mapping[str, object]) -> bytes:
        time_of_day = datetime.fromtimestamp(time.time() - (time.monotonic() - moment)).astimezone()
        line = {"time": time_of_day.isoformat(timespec="milliseconds"), "event": event, **fields, **self._source}
        line |= {"uptime_s": round(moment - self._began, 3), "progress_s": self._progress_s}
        return json.dumps(line).encode() + b"\n"

    def _write_until_closed(self) -> None:
        unwritten: deque[bytes] = deque(maxlen=MAX_UNWRITTEN_LINES)
        while True:
            try:
                line = self._lines.get(timeout=find_alive_interval_s(time.monotonic() - self._began))
            except queue.Empty:
                line = b"" if unwritten else self._encode("alive", time.monotonic(), {})
            if line:
                unwritten.append(line)
            self._try_to_write(unwritten)
            if line is None:
                return

    def _try_to_write(self, unwritten: deque[bytes]) -> None:
        """Append the lines to the file, and keep those that cannot be written.

        After an error, the file may end in half a line. The next attempt ends that line, and repeats it.
        """
        try:
            while unwritten:
                with suppress(FileExistsError):
                    self.path.parent.mkdir(mode=0o700)  # It is as private as torchrun's own folder beside it.
                with self.path.open("ab") as file:  # On NFS, other hosts see a line once the file is closed.
                    file.write(b"\n" * self._is_failing + unwritten[0])
                unwritten.popleft()
                self._is_failing = False
        except OSError as error:
            if not self._is_failing:
                tell(
                    f"cannot write the job's history to {self.path}: {error.strerror}. The job goes on", logging.WARNING
                )
            self._is_failing = True
