"""Records an agent's decisions and writes, in the folder ``jobs`` of the directory that RALLYPOINT_TRACE names."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Callable

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.model.job.codec import encode
from rallypoint.model.job.events import FORMAT, Event, Opened
from rallypoint.model.job.rules import Rules

logger = logging.getLogger(__name__)


def encode_event(event: Event) -> bytes:
    return type(event).__name__.encode() + b" " + encode(event) + b"\n"


def open_trace_file() -> Callable[[Event], None] | None:
    """Return a function that appends to a new file, or None if tracing is off. That function raises OSError."""
    if not (directory := os.environ.get(TRACE_VARIABLE)):
        return None
    path = os.path.join(directory, "jobs", f"agent-{secrets.token_hex(6)}.trace")

    def append(event: Event) -> None:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "ab", buffering=0) as file:
            file.write(encode_event(event))

    return append


class JobTrace:
    """The trace of one agent. If it cannot be written, it ends with a warning, and the job goes on."""

    def __init__(self, run_id: str, rules: Rules) -> None:
        self._append = open_trace_file()
        self._last: Event | None = None
        self.record(Opened(FORMAT, run_id, rules.min_nodes, rules.max_nodes, rules.node_unit))

    def record(self, event: Event) -> None:
        """Append the event, unless it only repeats the last one."""
        if self._append is None or (type(event) is type(self._last) and event == self._last):
            return
        self._last = event
        try:
            self._append(event)
        except OSError as error:
            logger.warning("the job's trace ends here: %s", error)
            self._append = None
