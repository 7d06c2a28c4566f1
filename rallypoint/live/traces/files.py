"""Trace files read back (``spec/TRACE_FORMAT.md``): unknown input is an error, never skipped.

May live here: the format, and which files are one run. Must not live here: judgement.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rallypoint.impl.core.trace import ASK, LEASE, MEET
from rallypoint.live.traces.protocols import PROTOCOLS, of
from rallypoint.live.traces.record import (
    Attempt,
    History,
    Killed,
    MachinePosition,
    Met,
    Moved,
    Record,
    Waited,
    built,
    decoded,
)
from rallypoint.model.errors import UnusableError

HEAD: Mapping[str, Any] = {"event": str, "number": int, "monotonic": float, "wall": float}
FIELDS: Mapping[str, Mapping[str, Any]] = {
    "open": {"format": int, "host": str, "pid": int, "rules": dict},
    "attempt": {"worker": dict},
    "request": {"kind": str, "by": str, "action": str, "request": dict},
    "reply": {"to": int, "reply": (dict, type(None)), "index": int, "reason": str},
    "step": {"by": str, "before": str, "after": str, "version": (int, type(None)), "rank": (int, type(None))},
    "left": {"by": str, "at": str},
    "met": {"version": int, "rank": int, "world": int, "address": str},
}
"""The fields of each event, beside those of ``HEAD``, and their types."""
LONGEST = 1 << 20  # bytes of a line; a document of a thousand workers has a tenth
MOST = 256 << 20  # bytes of a file
LATER = frozenset({"closed_named", "members_decide", "outcome"})
"""Fields of rules and workers that some releases did not write. For their workers the defaults are right."""


@dataclass(slots=True)
class Source:
    """One file: its ``history``, and ``lines``: the number of the line that each item of it comes from.

    ``cut``: its last line was cut off, and left out. ``unanswered``: requests without a reply. ``span``: the wall
    clock's time of its first and of its last line.
    """

    path: Path
    root: str
    rules: Any
    history: History = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    cut: bool = False
    unanswered: int = 0
    span: tuple[float, float] = (0.0, 0.0)

    @property
    def indexes(self) -> list[int]:
        """Etcd's, as far as it was told them."""
        return [item.index for item in self.history if isinstance(item, Record) and item.index]


@dataclass(slots=True)
class Run:
    """The files of one run: those with the same root, which is its directory in etcd or its id."""

    rules: Any
    sources: list[Source]

    @property
    def root(self) -> str:
        return self.sources[0].root

    @property
    def histories(self) -> list[History]:
        return [source.history for source in self.sources]

    def judged_by(self, whose: str) -> Run:
        """The run under the rules in its files ("recorded"), ours ("hardened"), or those of PyTorch ("upstream")."""
        judged_by = of(self.rules).judged_by
        sources = [replace(source, rules=judged_by(source.rules, whose)) for source in self.sources]
        return Run(sources[0].rules, sources)

    @property
    def others(self) -> list[Any]:
        """By history, the rules that its worker was started with."""
        return [source.rules for source in self.sources]

    @property
    def other_etcd(self) -> Source | None:
        """A file that was begun at a lower index than one before it had: etcd had lost its data, or was another one."""
        for later in self.sources:
            before = [index for one in self.sources if one.span[1] < later.span[0] for index in one.indexes]
            if before and later.indexes and min(later.indexes) < max(before):
                return later
        return None


def read_runs(paths: Iterable[Path]) -> list[Run]:
    """The runs in these files and folders. Raises UnusableError: one line that names file, line and what is wrong."""
    runs: dict[str, Run] = {}
    for path in _files(paths):
        source = read(path)
        run = runs.setdefault(source.root, Run(source.rules, []))
        if type(run.rules) is not type(source.rules) or (run.rules != source.rules and not of(run.rules).others):
            where = f"{path} and {run.sources[0].path}: {source.root}"
            raise UnusableError(
                "one run with two sets of rules", where, "validate the traces of nodes with other rules separately"
            )
        run.sources.append(source)
    return list(runs.values())


def _files(paths: Iterable[Path]) -> list[Path]:
    found: list[Path] = []
    for path in paths:
        inside = sorted(path.glob("*.jsonl")) if path.is_dir() else [path]
        if not inside:
            raise UnusableError("no traces", str(path), "name a folder with .jsonl files, or the files")
        found.extend(inside)
    return list(dict.fromkeys(found))


def read(path: Path) -> Source:
    """One file. Raises UnusableError."""
    todo = "name files that RALLYPOINT_TRACE made (spec/TRACE_FORMAT.md)"
    try:
        with path.open("rb") as stream:
            data = stream.read(MOST + 1)
    except OSError as error:
        raise UnusableError("cannot read the trace", f"{path}: {error.strerror}", todo) from error
    if len(data) > MOST:
        raise UnusableError("cannot read the trace", f"{path}: more than {MOST >> 20} MiB", todo)
    *whole, rest = data.split(b"\n")
    with suppress(ValueError, RecursionError):
        json.loads(rest)
        whole, rest = [*whole, rest], b""  # Only the last line end is missing.
    while whole and not whole[-1].strip():
        whole.pop()
    number = 0
    try:
        if not whole:
            raise ValueError("its only line is cut off" if rest else "the file is empty")
        event = first = _checked(0, whole[0])
        reading = _Reading(Source(path, *_opened(first), cut=bool(rest.strip())))
        for number, line in enumerate(whole[1:], 1):
            event = _checked(number, line)
            reading.take(number + 1, event)
    except (ValueError, TypeError) as error:
        raise UnusableError("not a trace", f"{path}, line {number + 1}: {error}", todo) from error
    for number, asked in reading.asked.values():
        reading.record(number, asked, None, 0)
    return replace(reading.source, unanswered=len(reading.asked), span=(first["wall"], event["wall"]))


class _Reading:
    """Events to the items of ``source``. ``asked``: the requests that wait for a reply, each after its line."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.asked: dict[int, tuple[int, dict[str, Any]]] = {}
        self._protocol = of(source.rules)
        self._attempts: dict[str, Any] = {}
        self._answered: dict[str, int] = {}  # by attempt, the place of the record whose step is still to come
        self._records = 0

    def take(self, line: int, event: dict[str, Any]) -> None:
        if "by" in event and event["by"] not in (self._attempts if event.get("kind", MEET) == MEET else ("",)):
            raise ValueError(f"by {event['by']!r:.60}, which is no attempt that has begun")
        match event["event"]:
            case "attempt":
                worker = self._worker(event["worker"])
                self._attempts[worker.id] = worker
                self._add(line, Attempt(self._records, worker))
            case "request":
                event["request"] = self._decoded(self._protocol.request, event["request"])
                self.asked[event["number"]] = line, {**event, "items before": len(self.source.history)}
            case "reply":
                if event["to"] not in self.asked:
                    raise ValueError(f"a reply to request {event['to']}, which does not wait for one")
                _, asked = self.asked.pop(event["to"])
                event["reply"] = self._decoded(self._protocol.reply | None, event["reply"])
                if event["reply"] is None and not event["reason"]:
                    if asked["kind"] == MEET:
                        self._add(line, Waited(self._records, asked["request"], asked["by"]))
                    return
                if event["reply"] is not None:
                    self._answered[asked["by"]] = len(self.source.history)
                self.record(line, asked, event["reply"], event["index"])
            case "step":
                stand = MachinePosition(event["after"], event["version"], event["rank"])
                place = self._answered.pop(event["by"], None)
                if place is None:
                    self._add(line, Moved(self._records, event["before"], stand, event["by"]))
                else:
                    answered = self.source.history[place]
                    assert isinstance(answered, Record)
                    self.source.history[place] = replace(answered, after=stand)
            case "met":
                met = Met(self._records, event["version"], event["rank"], event["world"], event["address"])
                self._add(line, met)
            case "left":  # for the others, as a crash: nobody goes on with this attempt
                if self._attempts[event["by"]].pc not in self._protocol.closing:
                    self._add(line, Killed(self._records))
            case "open":
                raise ValueError("a second opening line")

    def _decoded(self, kind: Any, data: Any) -> Any:
        try:
            return decoded(kind, data)
        except ValueError as error:
            raise ValueError(
                f"not a request or reply, {error}" if str(error) else f"not a request or reply: {data}"[:120]
            ) from error

    def _worker(self, data: dict[str, Any]) -> Any:
        try:
            worker = built(self._protocol.worker, data, LATER)
        except ValueError as error:
            raise ValueError(f"not the state of a node, {error}") from error
        if worker.pc not in (*self._protocol.table, *self._protocol.machine.ENDED):
            raise ValueError(f"not the state of a node: {str(data)[:80]}")
        if not worker.id or "/" in worker.id:
            raise ValueError(f"not the id of a node: {worker.id!r:.60}")
        return worker

    def record(self, line: int, asked: dict[str, Any], reply: Any, index: int) -> None:
        record = Record(
            self._records, asked["kind"], asked["request"], reply, index, None, asked["by"], asked["action"]
        )
        self._add(line, replace(record, overlap=len(self.source.history) - asked["items before"]))
        self._records += 1

    def _add(self, line: int, item: Any) -> None:
        self.source.history.append(item)
        self.source.lines.append(line)


def _checked(number: int, line: bytes) -> dict[str, Any]:
    """The event of a line, with exactly the fields of its kind."""
    try:
        event = json.loads(line) if len(line) <= LONGEST else None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"no JSON ({error})") from error
    if not isinstance(event, dict) or event.get("event") not in tuple(FIELDS):  # it may be a list
        raise ValueError(f"no event, but {line[:60]!r}")
    expected = {**HEAD, **FIELDS[event["event"]]}
    if set(event) != set(expected):
        odd = sorted(set(event) ^ set(expected))
        raise ValueError(f"missing or unknown fields: {', '.join(odd)}")
    for name, kind in expected.items():
        if not isinstance(event[name], kind) or isinstance(event[name], bool):
            raise ValueError(f"{name} is {str(event[name])[:40]!r}")
    if event["number"] != number:
        raise ValueError(f"number {event['number']} where {number} is due: lines are missing")
    if event["event"] == "request" and event["kind"] not in (MEET, ASK, LEASE):
        raise ValueError(f"kind is {event['kind']!r:.40}")
    return event


def _opened(event: dict[str, Any]) -> tuple[str, Any]:
    """The root of the run, and its rules."""
    if event["event"] != "open":
        raise ValueError(f"the first line is {event['event']!r}, not 'open'")
    known = {protocol.format: protocol for protocol in PROTOCOLS}
    if event["format"] not in known:
        raise ValueError(f"format {event['format']}, known is {' and '.join(map(str, known))}")
    kind, given = known[event["format"]].rules, event["rules"]
    rules = built(kind, {name: it for name, it in given.items() if name != "root" or hasattr(kind, name)}, LATER)
    if not isinstance(given.get("root"), str):
        raise ValueError("its rules have no root")
    return given["root"], rules
