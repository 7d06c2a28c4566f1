"""What the checks of a change have found."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rallypoint.cli.check.rows import Row
from rallypoint.cli.review.execution import Execution
from rallypoint.cli.shared.sampling import Sample
from rallypoint.cli.shared.spaces import Found
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla.tools.manifest import Config


@dataclass(frozen=True)
class GraphChange:
    """The state graph of one configuration before and after the change. Sizes are (states, edges)."""

    config: str
    before: tuple[int, int]
    after: tuple[int, int]
    difference: str
    """The first difference with the path to it, or "" if the graphs are equal."""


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
    execution: Execution = field(default_factory=Execution)
    on_failure: Callable[[Row], None] | None = None

    @property
    def has_failed(self) -> bool:
        return any(row.verdict in (VIOLATED, HARNESS_FAILED) for row in self.rows)

    def add(self, row: Row) -> None:
        """Add the result of a check, and report it at once unless it holds."""
        self.rows.append(row)
        if self.on_failure and row.verdict != HOLDS:
            self.on_failure(row)

    def skip(self, subject: str, kind: str, what: str, reason: str) -> None:
        """Add the row of a check that does not run. Only the report shows it, because one reason can have dozens."""
        self.rows.append(Row(kind, what, "", NOT_CHECKED, detail=reason, subject=subject))
