"""Records the requests of simulated nodes as RALLYPOINT_TRACE does, but in memory."""

from __future__ import annotations

import json
from typing import Any

from rallypoint.impl.core.trace import Trace, TraceFormat
from rallypoint.testing.simulation.kernel import Process
from rallypoint.testing.simulation.threads import Local


class MemoryTrace(Trace):
    """A trace in memory. It uses no simulated lock or clock, so a job plays the same with it as without."""

    _meets: Any

    def __init__(self, process: Process, lines: list[str], rules: Any, form: TraceFormat, root: str) -> None:
        self._process = process
        self._lines = lines
        super().__init__("", rules, form, root)
        self._meets = Local()

    def _open(self) -> None:
        self.line("open", format=self._form.number, host=self._process.name, pid=self._process.pid, rules=self._rules)

    def line(self, event: str, **fields: Any) -> int:
        number, now = len(self._lines), float(self._process.world.now)
        if not self._process.is_dead:  # The threads of a killed process still unwind.
            self._lines.append(json.dumps({"event": event, "number": number, "monotonic": now, "wall": now, **fields}))
        return number
