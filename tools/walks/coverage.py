"""Counts which parts of the etcd v2 model have been exercised on real nodes.

There are two measures. The first is the share of the *transitions* of named configurations. It is exact, but only a
generated walk can add to it, because only a walk knows the state of the whole system. The second is the *kinds of
steps*: an action with the state that it leads its node to, such as "Join > read". Any recorded run adds to those.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import system
from rallypoint.model.etcd.system import Step
from rallypoint.model.walks import Graph
from rallypoint.parsing import structure, typed_dict


@dataclass(slots=True)
class Row:
    """The coverage of one configuration."""

    transitions: int
    """The number of its transitions."""
    seen: int
    """How many of them real nodes have taken."""
    unplayable: dict[str, int] = field(default_factory=dict)
    """For each action that real nodes cannot take: the number of its transitions."""
    behind: int = 0
    """The number of transitions that are reachable only through those."""


_TABLE = typed_dict({"rows": dict[str, Row], "kinds": dict[str, int], "possible": list[str]})


def _kind(step: Step) -> str:
    """Return the kind of a step. A lost reply does not move its node, so it is named after the repeated action."""
    if step.slot is None:
        return step.action
    pc = step.state.workers[step.slot].pc
    return f"LoseReply of {system.LINES[pc].action}" if step.action == "LoseReply" else f"{step.action} > {pc}"


@dataclass(slots=True)
class Coverage:
    """The table of what has been exercised."""

    rows: dict[str, Row] = field(default_factory=dict)
    """The coverage of each configuration, by name."""
    kinds: Counter[str] = field(default_factory=Counter)
    """How often each kind of step has been seen."""
    possible: set[str] = field(default_factory=set)
    """All kinds of steps that the model has."""

    def share(self) -> float:
        """Return the share of all transitions that have been taken, or 0 if there are none."""
        total = sum(row.transitions for row in self.rows.values())
        return sum(row.seen for row in self.rows.values()) / total if total else 0.0

    def add_steps(self, steps: Iterable[Step]) -> None:
        """Count the steps of a walk."""
        self.kinds.update(map(_kind, steps))

    def never(self) -> list[str]:
        """Return the possible kinds of steps that have never been seen."""
        return sorted(self.possible - set(self.kinds))

    def shortfall(self, transitions: float, kinds: float) -> str | None:
        """Say what is missing if the coverage is below these shares of transitions and of kinds. Else return None."""
        if self.share() < transitions:
            return f"{self.share():.1%} of all transitions were seen, the floor is {transitions:.0%}"
        never = self.never()
        if not self.possible or 1 - len(never) / len(self.possible) < kinds:
            return f"{len(never)} of {len(self.possible)} kinds of steps were never seen, the floor is {kinds:.0%}"
        return None

    def merge(self, other: Coverage) -> None:
        """Add another table. If both have a configuration, keep the row with the higher counts."""
        self.kinds.update(other.kinds)
        self.possible |= other.possible
        for name, row in other.rows.items():
            known = self.rows.get(name)
            if known is None or (known.transitions, known.seen) < (row.transitions, row.seen):
                self.rows[name] = row

    def add_to(self, path: Path | None) -> Coverage:
        """Add this table to the one in the file, if one is named, and return the sum."""
        if path is None:
            return self
        total = Coverage.load(path)
        total.merge(self)
        total.save(path)
        return total

    def save(self, path: Path) -> None:
        """Write the table as JSON."""
        rows = {name: asdict(row) for name, row in self.rows.items()}
        table = {"rows": rows, "kinds": dict(self.kinds), "possible": sorted(self.possible)}
        path.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n", encoding="utf-8")

    @classmethod
    def load(cls, path: Path) -> Coverage:
        """Read a table, or return an empty one if there is no file. Raises UnusableError if the file is invalid."""
        if not path.exists():
            return cls()
        try:
            table = structure(json.loads(path.read_text(encoding="utf-8")), _TABLE)
            if any(row.transitions < 1 for row in table["rows"].values()):
                raise ValueError("a configuration has no transitions")
            return cls(table["rows"], Counter(table["kinds"]), set(table["possible"]))
        except (OSError, ValueError, RecursionError) as error:
            raise UnusableError(f"not a coverage table ({error})", str(path), "delete it, or name another") from error

    def report(self, reasons: Mapping[str, str]) -> Iterator[str]:
        """Yield the lines of a report. ``reasons`` says for each action why real nodes cannot take it."""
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
    """Return the kinds of all steps that are reachable in these graphs without the actions in ``avoid``."""
    return {
        _kind(step)
        for graph in graphs
        for code in graph.reachable(avoid)
        for step in system.steps(graph.explorer.config, graph.explorer.decode(code))
        if step.action not in avoid
    }
