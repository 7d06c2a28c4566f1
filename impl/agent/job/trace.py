"""Records an agent's decisions and writes, in the folder ``jobs`` of the directory that RALLYPOINT_TRACE names."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Callable

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.model.agent.job.events import FORMAT, Began, Event, Opened
from rallypoint.model.agent.job.machine import events as machine_events
from rallypoint.model.agent.job.machine import recording
from rallypoint.model.agent.job.machine.state import Ready, Setup
from rallypoint.model.core.codec import encode

logger = logging.getLogger(__name__)


def encode_event(event: Event) -> bytes:
    return type(event).__name__.encode() + b" " + encode(event) + b"\n"


def is_tracing_on() -> bool:
    return bool(os.environ.get(TRACE_VARIABLE))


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

    def __init__(self, setup: Setup) -> None:
        self._append = open_trace_file()
        self._has_steps = is_tracing_on()
        self._last: Event | None = None
        rules = setup.rules
        self.record(Opened(FORMAT, setup.run_id, rules.min_nodes, rules.max_nodes, rules.node_unit))
        if self._has_steps:
            self.record(Began(recording.VERSION, recording.to_json(setup)))

    def record_step(self, last: Ready, event: machine_events.Event, now: float, ready: Ready) -> None:
        """Append a step of the machine, unless it is one of the idle polls, which change nothing."""
        if self._has_steps and not recording.is_idle_poll(last, ready):
            self._write(recording.describe_step(last, event, now, ready))

    def record(self, event: Event) -> None:
        """Append the event, unless it only repeats the last one."""
        if type(event) is not type(self._last) or event != self._last:
            self._last = event
            self._write(event)

    def _write(self, event: Event) -> None:
        if self._append is None:
            return
        try:
            self._append(event)
        except OSError as error:
            logger.warning("the job's trace ends here: %s", error)
            self._append = None
