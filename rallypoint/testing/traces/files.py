"""Reads trace files (``spec/TRACE_FORMAT.md``), and groups them into runs. It does not validate the runs.

Blank lines are ignored. Any other unknown input is an error, and is never skipped.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from rallypoint.impl.core.trace import ASK, LEASE, MEET
from rallypoint.model.errors import UnusableError
from rallypoint.parsing import check_choice, structure, typed_dict
from rallypoint.testing.traces.messages import built, decoded
from rallypoint.testing.traces.protocol import Protocol
from rallypoint.testing.traces.protocols import PROTOCOLS, of
from rallypoint.testing.traces.record import Attempt, History, Killed, MachinePosition, Met, Moved, Record, Waited

HEAD: Mapping[str, Any] = {"event": str, "number": int, "monotonic": float, "wall": float}
FIELDS: Mapping[str, Mapping[str, Any]] = {
    "open": {"format": int, "host": str, "pid": int, "rules": dict},
    "attempt": {"worker": dict},
    "request": {"kind": str, "by": str, "action": str, "request": dict},
    "reply": {"to": int, "reply": dict | None, "index": int, "reason": str},
    "step": {"by": str, "before": str, "after": str, "version": int | None, "rank": int | None},
    "left": {"by": str, "at": str},
    "met": {"version": int, "rank": int, "world": int, "address": str},
}
"""The fields that each kind of event has in addition to those of ``HEAD``, with their types."""
_EVENTS = {name: typed_dict({**HEAD, **own}) for name, own in FIELDS.items()}
LONGEST = 1 << 20  # The longest line, in bytes. The document of a thousand nodes takes a tenth of it.
MAX_FILE_BYTES = 256 << 20
ADVICE = "name the folder of RALLYPOINT_TRACE, or .jsonl files in it (spec/TRACE_FORMAT.md)"
ASSUMED_RULES = frozenset({"closed_named", "members_decide"})
"""The traces that lack these two switches have always been validated with these rules. This never grows."""


@dataclass(slots=True)
class Source:
    """One trace file, which one handler has written."""

    path: Path
    root: str
    """The run's directory in etcd, or its id."""
    rules: Any
    """The rules with which the node was started."""
    history: History = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    """For each item of the history, the number of the line that it comes from."""
    cut: bool = False
    """Whether the last line was cut off, and has been left out."""
    unanswered: int = 0
    """How many requests had no reply yet when the file ended."""
    span: tuple[float, float] = (0.0, 0.0)
    """The wall-clock times of the first and the last event."""

    @property
    def indexes(self) -> list[int]:
        """The store's indices in the replies that have one."""
        return [item.index for item in self.history if isinstance(item, Record) and item.index]


@dataclass(slots=True)
class Run:
    """The files of one run, which all have the same root."""

    rules: Any
    sources: list[Source]

    @property
    def root(self) -> str:
        return self.sources[0].root

    @property
    def histories(self) -> list[History]:
        return [source.history for source in self.sources]

    def judged_by(self, whose: str) -> Run:
        """Return the run under the rules in its files ("recorded"), ours ("hardened"), or PyTorch's ("upstream")."""
        judged_by = of(self.rules).judged_by
        sources = [replace(source, rules=judged_by(source.rules, whose)) for source in self.sources]
        return Run(judged_by(self.rules, whose), sources)

    @property
    def others(self) -> list[Any]:
        """The rules with which the node of each history was started."""
        return [source.rules for source in self.sources]

    @property
    def other_etcd(self) -> Source | None:
        """A file that starts below an index that an earlier file has reached: etcd was replaced, or lost its data."""
        for later in self.sources:
            earlier = (source for source in self.sources if source.span[1] < later.span[0])
            reached = [index for source in earlier for index in source.indexes]
            if reached and later.indexes and min(later.indexes) < max(reached):
                return later
        return None


def read_runs(paths: Iterable[Path]) -> list[Run]:
    """Return the runs in these files and folders. Raises UnusableError with the file and line of a fault."""
    by_root: dict[str, list[Source]] = {}
    for source in map(read, _files(paths)):
        by_root.setdefault(source.root, []).append(source)
    return [_form_run(sources) for sources in by_root.values()]


def _form_run(sources: list[Source]) -> Run:
    """Group the files of one run. Each node keeps its rules, and the run has those that all nodes share."""
    first, protocol = sources[0], of(sources[0].rules)
    for source in sources:
        if differences := _list_conflicts(first.rules, source.rules):
            where = f"{source.path} and {first.path} differ in {', '.join(differences)}: {source.root}"
            todo = "give all nodes of a run the same options, and each run a folder or an id of its own"
            raise UnusableError("one run with two sets of rules", where, todo)
    shared = {name: all(getattr(source.rules, name) for source in sources) for name in protocol.own_switches}
    return Run(replace(first.rules, **shared), sources)


def _list_conflicts(one: Any, other: Any) -> list[str]:
    """Name what differs between the rules of two nodes, but must be equal within a run."""
    protocol = of(one)
    if of(other) is not protocol:
        return ["the backend"]
    common = () if protocol.others else (it.name for it in fields(one) if it.name not in protocol.own_switches)
    return [name for name in common if getattr(one, name) != getattr(other, name)]


def _files(paths: Iterable[Path]) -> list[Path]:
    """Replace each folder by its trace files, and drop duplicates."""
    found: dict[str, Path] = {}
    for path in paths:
        inside = sorted(path.glob("*.jsonl")) if path.is_dir() else [path]
        if not inside:
            raise UnusableError("no traces", str(path), "name a folder with .jsonl files, or the files")
        for file in inside:
            found.setdefault(os.path.realpath(file), file)
    return list(found.values())


def read(path: Path) -> Source:
    """Read one file. Raises UnusableError."""
    try:
        with path.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise UnusableError("cannot read the trace", f"{path}: {error.strerror}", ADVICE) from error
    if len(data) > MAX_FILE_BYTES:
        raise UnusableError("cannot read the trace", f"{path}: more than {MAX_FILE_BYTES >> 20} MiB", ADVICE)
    return parse(path, data)


def parse(path: Path, data: bytes) -> Source:
    """Parse the contents of one file. Raises UnusableError."""
    lines, is_cut = _complete_lines(data)
    line_number = 1
    try:
        if not lines:
            raise ValueError("its only line is cut off" if is_cut else "the file is empty")
        line_number, line = lines[0]
        event = first = _checked(0, line)
        root, rules = _opened(first)
        reading = _Reading(Source(path, root, rules, cut=is_cut))
        for event_number, (line_number, line) in enumerate(lines[1:], 1):
            event = _checked(event_number, line)
            reading.take(line_number, event)
    except (ValueError, TypeError) as error:
        raise UnusableError("not a trace", f"{path}, line {line_number}: {error}", ADVICE) from error
    for line_number, request in reading.asked.values():
        reading.record(line_number, request, reply=None, index=0)
    return replace(reading.source, unanswered=len(reading.asked), span=(first["wall"], event["wall"]))


def _complete_lines(data: bytes) -> tuple[list[tuple[int, bytes]], bool]:
    """Return the lines that are not blank, with their numbers from 1, and whether a last one was cut off."""
    *lines, rest = data.split(b"\n")
    with suppress(ValueError, RecursionError):
        json.loads(rest)
        lines.append(rest)  # Only the last line end is missing.
        rest = b""
    return [(number, line) for number, line in enumerate(lines, 1) if line.strip()], bool(rest.strip())


class _Reading:
    """Turns the events of one file into the items of its history."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.asked: dict[int, tuple[int, dict[str, Any]]] = {}  # The requests that await a reply, with their lines.
        self._protocol = of(source.rules)
        self._attempts: dict[str, Any] = {}
        self._answered: dict[str, int] = {}  # By attempt: the position of the record that still lacks its step.
        self._records = 0
        self._has_left = False

    def take(self, line: int, event: dict[str, Any]) -> None:
        """Add the event in this line of the file. Raises ValueError if it does not fit the events before it."""
        if "by" in event and event["by"] not in (self._attempts if event.get("kind", MEET) == MEET else ("",)):
            raise ValueError(f"by {event['by']!r:.60}, which is no attempt that has begun")
        match event["event"]:
            case "attempt":
                worker = self._worker(event["worker"])
                self._attempts[worker.id] = worker
                self._add(line, Attempt(self._records, worker, self._has_left))
                if worker.pc not in self._protocol.closing:
                    self._has_left = False
            case "request":
                event["request"] = decoded(self._protocol.request, event["request"], "request")
                self.asked[event["number"]] = line, {**event, "items before": len(self.source.history)}
            case "reply":
                if event["to"] not in self.asked:
                    raise ValueError(f"a reply to request {event['to']}, which does not wait for one")
                _, asked = self.asked.pop(event["to"])
                event["reply"] = decoded(self._protocol.reply | None, event["reply"], "reply")
                if event["reply"] is None and not event["reason"]:
                    if asked["kind"] == MEET:
                        self._add(line, Waited(self._records, asked["request"], asked["by"]))
                    return
                if event["reply"] is not None:
                    self._answered[asked["by"]] = len(self.source.history)
                self.record(line, asked, event["reply"], event["index"])
            case "step":
                after = MachinePosition(event["after"], event["version"], event["rank"])
                position = self._answered.pop(event["by"], None)
                if position is None:
                    self._add(line, Moved(self._records, event["before"], after, event["by"]))
                else:
                    answered = self.source.history[position]
                    assert isinstance(answered, Record)
                    self.source.history[position] = replace(answered, after=after)
            case "met":
                met = Met(self._records, event["version"], event["rank"], event["world"], event["address"])
                self._add(line, met)
            case "left" if event["at"] in self._protocol.machine.ENDED:
                self._has_left = True
            case "left":  # To the other nodes this is a crash, because the attempt never continues.
                for number in [number for number, (_, asked) in self.asked.items() if asked["by"] == event["by"]]:
                    self.record(*self.asked.pop(number), reply=None, index=0)  # A signal has kept its reply out.
                if self._attempts[event["by"]].pc not in self._protocol.closing:
                    self._has_left = True
                    self._add(line, Killed(self._records))
            case "open":
                raise ValueError("a second opening line")

    def _worker(self, data: dict[str, Any]) -> Any:
        worker = _built(self._protocol, self._protocol.worker, data, "worker")
        if worker.pc not in (*self._protocol.table, *self._protocol.machine.ENDED):
            raise ValueError(f"not the state of a node: {str(data)[:80]}")
        if not worker.id or "/" in worker.id:
            raise ValueError(f"not the id of a node: {worker.id!r:.60}")
        return worker

    def record(self, line: int, asked: dict[str, Any], reply: Any, index: int) -> None:
        """Add a request with its reply, which is None if none came."""
        record = Record(
            self._records, asked["kind"], asked["request"], reply, index, None, asked["by"], asked["action"]
        )
        self._add(line, replace(record, overlap=len(self.source.history) - asked["items before"]))
        self._records += 1

    def _add(self, line: int, item: Any) -> None:
        self.source.history.append(item)
        self.source.lines.append(line)


def _checked(number: int, line: bytes) -> dict[str, Any]:
    """Parse the event with this sequence number. Raises ValueError unless it has exactly the fields of its kind."""
    try:
        event = json.loads(line) if len(line) <= LONGEST else None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"no JSON ({error})") from error
    if not isinstance(event, dict) or event.get("event") not in tuple(FIELDS):  # The value may be unhashable.
        raise ValueError(f"no event, but {line[:60]!r}")
    structure(event, _EVENTS[event["event"]])
    if event["number"] != number:
        raise ValueError(f"number {event['number']} where {number} is due: lines are missing")
    if event["event"] == "request":
        check_choice(event["kind"], (MEET, ASK, LEASE), "kind")
    return event


def _built(protocol: Protocol, kind: Any, data: dict[str, Any], path: str) -> Any:
    """Create a protocol's rules or node. A field that is not among ``first_fields`` may be missing.

    A release that did not write the switch of a rule did not have that rule, so its runs are validated without it.
    """
    later = {it.name for it in fields(kind)} - set(protocol.first_fields.split())
    lacking = [it.name for it in fields(kind) if it.default is True and it.name in later - ASSUMED_RULES]
    return built(kind, dict.fromkeys(lacking, False) | data, later, path)


def _opened(event: dict[str, Any]) -> tuple[str, Any]:
    """Return the root and the rules of the run from the first event of a file."""
    if event["event"] != "open":
        raise ValueError(f"the first line is {event['event']!r}, not 'open'")
    known = {protocol.format: protocol for protocol in PROTOCOLS}
    if event["format"] not in known:
        raise ValueError(f"format {event['format']}, known is {' and '.join(map(str, known))}")
    protocol, given = known[event["format"]], event["rules"]
    kind = protocol.rules
    own = {name: value for name, value in given.items() if name != "root" or hasattr(kind, name)}
    rules = _built(protocol, kind, own, "rules")
    return structure(given.get("root"), str, "rules.root"), rules
