"""Reads the history files that agents have written under ``--log-dir``. No line is trusted to be whole or valid."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from rallypoint.model.agent.job.history import FOLDER
from rallypoint.model.errors import UnusableError
from rallypoint.parsing import strict_converter, structure, typed_dict

MAX_NUMBER = 1e10
_CONVERTER = strict_converter(forbid_extra_keys=False, largest={int: MAX_NUMBER, float: MAX_NUMBER})
_structure = partial(structure, converter=_CONVERTER)


class _Failure(TypedDict):
    host: str
    node: str
    kind: str


class _Member(TypedDict):
    host: str
    node: str
    agent: str


class _Lost(TypedDict):
    noticing_s: float | None
    regrouping_s: float
    starting_s: float | None
    silence_s: float


_ANY_LINE = typed_dict({"time": str, "event": str, "run_id": str, "host": str, "agent": str, "uptime_s": float})
_FIELDS: Mapping[str, Mapping[str, Any]] = {
    "start": {"pid": int},
    "round": {
        "job": str,
        "round_id": str,
        "round": int,
        "nodes": int,
        "rank": int,
        "restarts": int,
        "causes": list[str],
        "failures": list[_Failure],
        "members": list[_Member] | None,
    },
    "training": {"is_seen": bool, "lost": _Lost | None},
    "stall": {"is_seen": bool},
    "end": {"job": str, "outcome": str, "summary": str, "is_member": bool, "failures": list[_Failure]},
    "exit": {"error": str | None},
}
_EVENTS = {name: typed_dict(fields) for name, fields in _FIELDS.items()}


class Line(NamedTuple):
    event: str
    uptime_s: float
    wall_time: float
    """The Unix time by the clock of the agent's host."""
    fields: Mapping[str, Any]

    @property
    def progress_s(self) -> float | None:
        """The uptime of the last progress, if the line has it."""
        try:
            return float(_structure(self.fields.get("progress_s"), float))
        except ValueError:
            return None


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
        fields = _structure(json.loads(text), _ANY_LINE)
        _structure(fields, _EVENTS.get(fields["event"], dict))
        wall_time = _structure(datetime.fromisoformat(fields["time"]).timestamp(), float)
    except (ValueError, OverflowError, RecursionError):
        return None
    return Line(fields["event"], fields["uptime_s"], wall_time, fields)
