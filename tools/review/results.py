"""What the checks of a change have found."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from rallypoint.cli.check.rows import Row
from rallypoint.cli.shared.sampling import Sample
from rallypoint.cli.shared.spaces import Found
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.parts import Protocol
from rallypoint.tla.tools.manifest import Config
from tools.review.execution import Execution
from tools.review.memory import Memory

PROMISES = "promises of the base"


@dataclass(frozen=True)
class GraphChange:
    """The state graph of one configuration before and after the change. Sizes are (states, edges)."""

    config: str
    before: tuple[int, int]
    after: tuple[int, int]
    difference: str
    """The first difference with the path to it, or "" if the graphs are equal."""


@dataclass(frozen=True)
class Weakening:
    """A promise of the base revision that the change breaks or no longer checks. A reviewer accepts it by its name."""

    name: str
    reason: str
    run: Sequence[Mapping[str, Any]] | None = None
    """The steps that break the promise, as rows of a table, or None if it is only no longer checked."""


@dataclass
class Results:
    """The rows of a review, which alone decide its exit code, and what the report and later checks need besides."""

    rows: list[Row] = field(default_factory=list)
    graphs: list[GraphChange] = field(default_factory=list)
    counterexamples: list[Found] = field(default_factory=list)
    """The searches that have found a violation that the manifest does not expect."""
    left_out: list[str] = field(default_factory=list)
    """Sentences on what lies beyond every review without ``--all``. Any other check that does not run gets a row."""
    searches: dict[str, Found | None] = field(default_factory=dict)
    """The result of each search by its configuration's name, or None if the model has crashed."""
    tlc_runs: list[Config] = field(default_factory=list)
    """The configurations for which TLC has reached a verdict."""
    proofs: list[str] = field(default_factory=list)
    """The modules whose proofs have reached a verdict."""
    trace_modules: list[str] = field(default_factory=list)
    """The modules with which TLC has validated a trace."""
    samples: dict[str, Sample] = field(default_factory=dict)
    """The random walks, by the name of their protocol."""
    of_configs: dict[str, list[Row]] = field(default_factory=lambda: defaultdict(list))
    """The rows of each configuration, by its name."""
    of_premises: dict[Protocol, Row] = field(default_factory=dict)
    of_clauses: dict[str, Row] = field(default_factory=dict)
    """The row of each edited clause, by its id."""
    weakenings: list[Weakening] = field(default_factory=list)
    accepted: Collection[str] = ()
    """The names of the weakenings that the reviewer has accepted."""
    execution: Execution = field(default_factory=Execution)
    memory: Memory = field(default_factory=Memory)
    on_failure: Callable[[Row], None] | None = None

    @property
    def has_failed(self) -> bool:
        return any(row.verdict in (VIOLATED, HARNESS_FAILED) for row in self.rows)

    def add(self, row: Row, config: Config | None = None) -> None:
        """Add the result of a check, and report it at once unless it holds."""
        self.rows.append(row)
        if config:
            self.of_configs[config.name].append(row)
        if self.on_failure and row.verdict != HOLDS:
            self.on_failure(row)

    def skip(self, subject: str, kind: str, what: str | Config, reason: str) -> None:
        """Add the row of a check that does not run. Only the report shows it, because one reason can have dozens."""
        name = what if isinstance(what, str) else what.name
        self.rows.append(Row(kind, name, "", NOT_CHECKED, detail=reason, subject=subject))
        if isinstance(what, Config):
            self.of_configs[name].append(self.rows[-1])

    def add_weakening(self, weakening: Weakening, subject: str) -> None:
        """Note a weaker promise. Until it is accepted, it has a row that does not hold."""
        self.weakenings.append(weakening)
        if weakening.name not in self.accepted:
            verdict = NOT_CHECKED if weakening.run is None else VIOLATED
            self.add(Row(PROMISES, weakening.name, "", verdict, detail=weakening.reason, subject=subject))
