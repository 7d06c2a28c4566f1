"""Keeps the history files of simulated agents in memory, as if every job had a ``--log-dir``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rallypoint.agent.history.files import AgentFile, Line
from rallypoint.model.agent.job.history import find_alive_interval_s
from rallypoint.testing.agent.simulation.training import Agent, current_agent
from rallypoint.testing.simulation.kernel import EPOCH


class HistoryFile:
    """The class of this name in ``impl/agent/job/history_file.py``. It adds the lines ``alive`` without a thread."""

    def __init__(self, log_dir: str, run_id: str, host: str, name: str) -> None:
        self._agent = agent = current_agent()
        self._file = AgentFile(name, run_id, host)
        self._began = self._written_at = agent.world.now
        self._progress_s: float | None = None
        self._is_open = True
        agent.history_file = self
        agent.on_death.append(self.close)

    def append(self, event: str, moment: float, fields: Mapping[str, object]) -> None:
        if self._is_open:
            self._add_signs_of_life()
            self._add(event, moment - self._agent.clock_offset, fields)
            self._written_at = self._agent.world.now

    def note_progress(self, moment: float | None) -> None:
        self._add_signs_of_life()
        self._progress_s = None if moment is None else moment - self._agent.clock_offset - self._began

    def close(self) -> None:
        self._add_signs_of_life()
        self._is_open = False

    def read(self) -> AgentFile:
        self._add_signs_of_life()
        return self._file

    def _add_signs_of_life(self) -> None:
        now = self._agent.world.now
        while self._is_open and (due := self._written_at + find_alive_interval_s(self._written_at - self._began)) < now:
            self._add("alive", due, {})
            self._written_at = due

    def _add(self, event: str, time: float, fields: Mapping[str, object]) -> None:
        line = Line(event, time - self._began, EPOCH + time, {**fields, "progress_s": self._progress_s})
        self._file.lines.append(line)


def read_history_files(agents: Iterable[Agent]) -> dict[str, AgentFile]:
    """Return the files by the names of their nodes."""
    files = {agent.name: agent.history_file.read() for agent in agents if agent.history_file is not None}
    return {name: file for name, file in files.items() if file.lines}


STAND_INS: Mapping[str, Mapping[str, object]] = {
    "rallypoint.impl.agent.job.history_file": {"HistoryFile": HistoryFile, "is_users_log_dir": lambda log_dir: True}
}
