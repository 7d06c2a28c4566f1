"""Reads the history files that agents have written under ``--log-dir``. No line is trusted to be whole or valid."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.model.agent.job.history import FOLDER
from rallypoint.model.errors import UnusableError

MAX_NUMBER = 1e10
_SECONDS = (int, float)
_MAYBE_SECONDS = (int, float, type(None))
_FAILURES = [{"host": str, "node": str, "kind": str}]
_LOST = {"noticing_s": _MAYBE_SECONDS, "regrouping_s": _SECONDS, "starting_s": _MAYBE_SECONDS, "silence_s": _SECONDS}
_EVERY_LINE = {"time": str, "event": str, "run_id": str, "host": str, "agent": str, "uptime_s": _SECONDS}
_FIELDS: Mapping[str, Mapping[str, Any]] = {
    "start": {"pid": int},
    "round": {
        "job": str,
        "round_id": str,
        "round": int,
        "nodes": int,
        "rank": int,
        "restarts": int,
        "causes": [str],
        "failures": _FAILURES,
        "members": ([{"host": str, "node": str, "agent": str}], type(None)),
    },
    "training": {"is_seen": bool, "lost": (_LOST, type(None))},
    "stall": {"is_seen": bool},
    "end": {"job": str, "outcome": str, "summary": str, "is_member": bool, "failures": _FAILURES},
    "exit": {"error": (str, type(None))},
}


class Line(NamedTuple):
    event: str
    uptime_s: float
    wall_time: float
    """The Unix time by the clock of the agent's host."""
    fields: Mapping[str, Any]

    @property
    def progress_s(self) -> float | None:
        """The uptime of the last progress, if the line has it."""
        seconds = self.fields.get("progress_s")
        return seconds if _fits(seconds, _SECONDS) else None


@dataclass
class AgentFile:
    """The lines of one start of an agent, in the order in which it has written them."""

    agent: str
    run_id: str
    host: str
    lines: list[Line] = field(default_factory=list)


def read_files(folders: Iterable[Path]) -> tuple[list[AgentFile], list[str]]:
    """Return the agents that have a file in these folders or up to two levels below, and what could not be read."""
    agents: dict[str, AgentFile] = {}
    known: set[tuple[str, str, float]] = set()
    problems = []
    for path in _find_files(folders):
        skipped = 0
        try:
            with path.open("rb") as file:
                for line in map(_parse, filter(bytes.strip, file)):
                    if line is None:
                        skipped += 1
                    elif (key := (line.fields["agent"], line.event, line.uptime_s)) not in known:
                        known.add(key)  # An agent repeats a line after an error, and a folder may have been copied.
                        _add_line(agents, line)
        except OSError as error:
            problems.append(f"cannot read {path}: {error.strerror}")
        if skipped:
            problems.append(f"skipped {skipped} incomplete or invalid line{'s' * (skipped > 1)} of {path}")
    return list(agents.values()), problems


def _add_line(agents: dict[str, AgentFile], line: Line) -> None:
    name = line.fields["agent"]
    lines = agents.setdefault(name, AgentFile(name, line.fields["run_id"], line.fields["host"])).lines
    if line.event == "alive" and lines and lines[-1].event == "alive" and lines[-1].uptime_s < line.uptime_s:
        lines.pop()
    lines.append(line)


def _find_files(folders: Iterable[Path]) -> Iterator[Path]:
    for folder in folders:
        places = [f"{'*/' * depth}{FOLDER}/*.jsonl" for depth in range(3)]
        patterns = ["*.jsonl"] if folder.resolve().name == FOLDER else places
        paths = sorted(path for pattern in patterns for path in folder.glob(pattern) if path.is_file())
        if not paths:
            todo = "give the --log-dir of a job that has run with a backend of rallypoint, or a store as --endpoint"
            what = f"has no files {FOLDER}/*.jsonl that can be read" if os.path.isdir(folder) else "is no folder"
            raise UnusableError("no history", f"{folder} {what}", todo)
        yield from paths


def _parse(text: bytes) -> Line | None:
    """Parse a line, or return None if it is invalid. Unknown events and fields are accepted."""
    try:
        fields = json.loads(text)
        if _fits(fields, _EVERY_LINE) and _fits(fields, _FIELDS.get(fields["event"], {})):
            wall_time = datetime.fromisoformat(fields["time"]).timestamp()
            return Line(fields["event"], fields["uptime_s"], wall_time, fields) if _fits(wall_time, float) else None
    except (ValueError, OverflowError, RecursionError):
        pass
    return None


def _fits(value: Any, shape: Any) -> bool:
    """Return whether a JSON value has this shape.

    A shape is a type, a tuple of alternatives, a list with the shape of each item, or a mapping of fields.
    """
    if isinstance(shape, tuple):
        return any(_fits(value, alternative) for alternative in shape)
    if isinstance(shape, list):
        return isinstance(value, list) and all(_fits(item, shape[0]) for item in value)
    if isinstance(shape, Mapping):
        return isinstance(value, dict) and all(name in value and _fits(value[name], it) for name, it in shape.items())
    return type(value) is shape and (shape not in _SECONDS or 0 <= value < MAX_NUMBER)
