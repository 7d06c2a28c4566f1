"""What one job or a whole campaign has shown, on any kind of cluster."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.coverage import Coverage
from rallypoint.testing.invariants.definition import Kind, Tally
from rallypoint.testing.schedule import Schedule

if TYPE_CHECKING:
    from rallypoint.testing.traces.recorded import RecordedRun
    from rallypoint.tla.tools.agent.trace_job import AgentTrace

SHOWN_LOG_LINES = 40


def describe_count(count: int, plural: str) -> str:
    """Return "2 replies lost" or "1 reply lost". The noun is the first word that ends in "s"."""
    if count != 1:
        return f"{count:,} {plural}"
    endings = {"ies": "y", "sses": "ss", "s": ""}
    return "1 " + re.sub(r"(ies|sses|s)\b", lambda ending: endings[ending[0]], plural, count=1)


def defect_of(violation: Violation) -> str:
    """Return the id of the known defect with which the evidence ends, if it does."""
    match = re.search(r" \[([LD]-[A-Z]|R\d+)\]$", violation.evidence)
    return match[1] if match else ""


class Violation(AssertionError):  # noqa: N818
    """A broken invariant, what shows it, and the schedule that leads to it."""

    def __init__(self, invariant: str, evidence: str, schedule: Schedule, kind: Kind = Kind.PROMISE) -> None:
        super().__init__(invariant, evidence, schedule)
        self.invariant = invariant
        self.evidence = evidence
        self.schedule = schedule
        self.kind = kind
        self.timeline = ""
        """The logs of a real job, which a replay may not show again."""

    @property
    def summary(self) -> str:
        remark = " (a regression check of speed or wording, not a promise)" * (self.kind is Kind.REGRESSION_CHECK)
        return f"{self.invariant}: {self.evidence}{remark}"

    def __str__(self) -> str:
        if self.schedule.job.kind is NodeKind.FOREIGN_HANDLER:  # A schedule cannot say how to create that handler.
            return self.summary
        return f"{self.summary}\nschedule: {self.schedule.dumps()}"


def _add_keeping_zeros(first: Counter[str], second: Counter[str]) -> Counter[str]:
    return Counter({name: first[name] + second[name] for name in (*first, *second)})


@dataclass
class Result:
    counts: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    seconds: float = 0.0
    """For simulated jobs, those of the processor."""
    tally: Tally = field(default_factory=Tally)
    coverage: Coverage = field(default_factory=Coverage)
    errors: list[str] = field(default_factory=list)
    """Why jobs have given no verdict."""
    unusable: str = ""
    """Why the jobs cannot be run or validated here."""
    largest_world: int = 0
    traces: list[list[AgentTrace]] = field(default_factory=list)
    """The steps of the agents of each traced job."""
    runs: list[RecordedRun] = field(default_factory=list)
    """The requests of each job of bare handlers."""
    replayed_runs: list[RecordedRun] = field(default_factory=list)
    """Those of ``runs`` that the model has accepted."""
    effects: Counter[str] = field(default_factory=Counter)
    """How often each rule of a ``RendezvousMachine``, each value of an argument and each fault has taken effect."""

    def __add__(self, other: Result) -> Result:
        return Result(
            counts=_add_keeping_zeros(self.counts, other.counts),
            violations=self.violations + other.violations,
            seconds=self.seconds + other.seconds,
            tally=self.tally + other.tally,
            coverage=self.coverage + other.coverage,
            errors=self.errors + other.errors,
            unusable=self.unusable or other.unusable,
            largest_world=max(self.largest_world, other.largest_world),
            traces=self.traces + other.traces,
            runs=self.runs + other.runs,
            replayed_runs=self.replayed_runs + other.replayed_runs,
            effects=_add_keeping_zeros(self.effects, other.effects),
        )

    def of_kind(self, kind: Kind) -> Result:
        """Return what the same jobs have shown of the promises alone, or of the regression checks."""
        violations = [violation for violation in self.violations if violation.kind is kind]
        return replace(self, violations=violations, tally=self.tally.of_kind(kind))

    @property
    def findings(self) -> dict[str, Violation]:
        """The smallest violation of each invariant, beginning with the smallest of all."""
        found: dict[str, Violation] = {}
        for violation in sorted(self.violations, key=lambda it: (len(it.schedule.steps), len(it.schedule.dumps()))):
            found.setdefault(violation.invariant, violation)
        return found

    def verdict_of(self, invariant: str) -> str:
        if invariant in self.findings:
            return VIOLATED
        if self.errors:
            return HARNESS_FAILED
        has_run = self.counts["rounds"] or self.counts["processes"]
        return HOLDS if has_run and not self.unusable and invariant not in self.tally.not_checked else NOT_CHECKED

    @property
    def verdict(self) -> str:
        return VIOLATED if self.violations else self.verdict_of("")

    def verdict_of_only(self, only: Collection[str]) -> str:
        """Return the verdict of a job that was asked for these invariants, or for all."""
        has_checked_nothing = only and set(only) <= set(self.tally.not_checked)
        return NOT_CHECKED if self.verdict == HOLDS and has_checked_nothing else self.verdict

    @property
    def size(self) -> str:
        parts = [describe_count(count, name) for name, count in self.counts.items()]
        if self.largest_world:
            parts.append(f"world size up to {self.largest_world}")
        return ", ".join(parts) or "no jobs"

    @property
    def failure(self) -> str:
        """What is wrong. After a violation, the last line is its schedule."""
        if not self.violations:
            return next(iter(self.errors), self.unusable)
        smallest = next(iter(self.findings.values()))
        return "\n".join([*smallest.timeline.splitlines()[-SHOWN_LOG_LINES:], str(smallest)])
