"""What of the model has been seen live: a table to which every run adds, and the list of what was never seen.

Two measures. Labelled transitions (state, action, state) of named configurations: exact, and only generated walks can
tell in which state the whole system is. Kinds of steps (an action and where it leads its worker, "Join > read"): any
recorded run adds to them, whatever its size and its faults. May live here: counting. Must not live here: playing.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rallypoint.live.traces.record import MEET, Attempt, History, Record
from rallypoint.live.traces.replay import asking
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import system
from rallypoint.model.etcd.system import Step
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Rules, Worker
from rallypoint.model.walks import Graph


@dataclass(slots=True)
class Row:
    """One configuration. ``behind``: transitions that only follow others that cannot be taken live."""

    transitions: int
    seen: int
    unplayable: dict[str, int] = field(default_factory=dict)
    behind: int = 0


def _kind(step: Step) -> str:
    """A lost reply leaves its worker as it is."""
    if step.slot is None:
        return step.action
    line = step.state.workers[step.slot].pc
    return f"LoseReply of {system.LINES[line].action}" if step.action == "LoseReply" else f"{step.action} > {line}"


@dataclass(slots=True)
class Coverage:
    """``rows``: by configuration; ``kinds``: how often each kind of step was seen; ``possible``: all kinds."""

    rows: dict[str, Row] = field(default_factory=dict)
    kinds: Counter[str] = field(default_factory=Counter)
    possible: set[str] = field(default_factory=set)

    def share(self) -> float:
        """Of the transitions of all configurations, those seen; 0 without any."""
        whole = sum(row.transitions for row in self.rows.values())
        return sum(row.seen for row in self.rows.values()) / whole if whole else 0.0

    def add_steps(self, steps: Iterable[Step]) -> None:
        """Those of a walk."""
        self.kinds.update(map(_kind, steps))

    def add_histories(self, rules: Rules, histories: Iterable[History]) -> None:
        """A recorded run of the live property run, which the replay has accepted."""
        for history in histories:
            self.kinds.update(_kinds_of(rules, history))

    def never(self) -> list[str]:
        """Which of the possible kinds were never seen."""
        return sorted(self.possible - set(self.kinds))

    def moves(self) -> int:
        """How many of the kinds seen are a step of a worker that a reply has ended."""
        return sum(" > " in kind for kind in self.kinds)

    def shortfall(self, transitions: float, kinds: float) -> str | None:
        """What is missing if less than these shares of transitions and of possible kinds was seen."""
        if self.share() < transitions:
            return f"{self.share():.1%} of all transitions were seen, the floor is {transitions:.0%}"
        never = self.never()
        if not self.possible or 1 - len(never) / len(self.possible) < kinds:
            return f"{len(never)} of {len(self.possible)} kinds of steps were never seen, the floor is {kinds:.0%}"
        return None

    def merge(self, other: Coverage) -> None:
        """Add another run's. Of two counts of one configuration the higher one stays."""
        self.kinds.update(other.kinds)
        self.possible |= other.possible
        for name, row in other.rows.items():
            mine = self.rows.get(name)
            if mine is None or (mine.transitions, mine.seen) < (row.transitions, row.seen):
                self.rows[name] = row

    def save(self, path: Path) -> None:
        """As JSON."""
        rows = {name: asdict(row) for name, row in self.rows.items()}
        table = {"rows": rows, "kinds": dict(self.kinds), "possible": sorted(self.possible)}
        path.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n", encoding="utf-8")

    @classmethod
    def load(cls, path: Path) -> Coverage:
        """The table in a file; an empty one if there is none. Raises UnusableError for what is no such table."""
        if not path.exists():
            return cls()
        try:
            table = json.loads(path.read_text(encoding="utf-8"))
            rows = {name: Row(**row) for name, row in table["rows"].items()}
            counts = [*table["kinds"].values()]
            for row in rows.values():
                counts += [row.transitions, row.seen, row.behind, *row.unplayable.values()]
            if any(type(count) is not int for count in counts) or any(row.transitions < 1 for row in rows.values()):
                raise ValueError("its counts are whole numbers")
            if any(type(kind) is not str for kind in table["possible"]):
                raise ValueError("its kinds are texts")
            return cls(rows, Counter(table["kinds"]), set(table["possible"]))
        except (OSError, ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            raise UnusableError(f"not a coverage table ({error})", str(path), "delete it, or name another") from error

    def report(self, reasons: Mapping[str, str]) -> Iterator[str]:
        """Lines: per configuration, in all, and what is left with its reason."""
        left: Counter[str] = Counter()
        for name, row in sorted(self.rows.items()):
            yield f"  {name:24} {row.seen:6} of {row.transitions:6} transitions ({row.seen / row.transitions:6.1%})"
            left.update(row.unplayable)
            left["behind"] += row.behind
        seen = len(self.possible & set(self.kinds))
        if self.rows:
            yield f"  in all {self.share():.1%} of the transitions"
        yield f"  {seen} of {len(self.possible)} kinds of steps"
        if never := self.never():
            yield "  never seen: " + ", ".join(never)
        for action, reason in reasons.items():
            if left[action]:
                yield f"  {action}: {left[action]} transitions cannot be taken live: {reason}"
        if left["behind"]:
            yield f"  {left['behind']} transitions are only behind those"


def possible_kinds(graphs: Iterable[Graph], avoid: Collection[str]) -> set[str]:
    """The kinds of all steps in these graphs, but for the actions in ``avoid``."""
    return {
        _kind(step)
        for graph in graphs
        for code in graph.reachable(avoid)
        for step in system.steps(graph.explorer.config, graph.explorer.decode(code))
        if step.action not in avoid
    }


def _kinds_of(rules: Rules, history: History) -> Iterator[str]:
    """The kinds of steps that one worker's record shows; a request without a reply shows none."""
    worker: Worker | None = None
    for item in history:
        if isinstance(item, Attempt):
            worker = item.worker
        elif isinstance(item, Record) and item.kind == MEET and worker is not None and worker.pc in system.LINES:
            event, ready = asking(rules, worker, item.request) or (None, worker)
            if event is not None:
                yield f"{event} > {ready.pc}"
            worker = ready
            if item.reply is not None:
                worker = machine.step(rules, ready, item.reply)
                yield f"{system.LINES[ready.pc].action} > {worker.pc}"
