"""The form of every invariant: the situations that it is about, its named exceptions, and what must then hold.

Each situation is counted as checked or as excused, so an invariant cannot stop applying without anybody noticing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Generic, Protocol, TypeVar

from rallypoint.model.verdicts import NOT_CHECKED

CHECKED = "checked"


class Kind(Enum):
    PROMISE = "promise"
    """Users may rely on it, so a violation is a bug."""
    REGRESSION_CHECK = "regression check"
    """It records today's speed or wording, which a deliberate change may adjust."""


@dataclass
class Tally:
    """For each invariant that was asked for, how many situations it has checked, and each exception has excused."""

    counts: dict[str, Counter[str]] = field(default_factory=dict)
    regression_checks: set[str] = field(default_factory=set)
    """Those of the invariants that check speed or wording. The others are promises."""

    def __add__(self, other: Tally) -> Tally:
        counts = {name: self._of(name) + other._of(name) for name in self.counts | other.counts}
        return Tally(counts, self.regression_checks | other.regression_checks)

    def add(self, other: Tally) -> None:
        total = self + other
        self.counts, self.regression_checks = total.counts, total.regression_checks

    def of_kind(self, kind: Kind) -> Tally:
        counts = {name: counts for name, counts in self.counts.items() if self.kind_of(name) is kind}
        return Tally(counts, self.regression_checks & counts.keys())

    def kind_of(self, name: str) -> Kind:
        return Kind.REGRESSION_CHECK if name in self.regression_checks else Kind.PROMISE

    def _of(self, name: str) -> Counter[str]:
        return self.counts.get(name, Counter())

    def checked(self, name: str) -> int:
        return self._of(name)[CHECKED]

    def excused(self, name: str) -> dict[str, int]:
        return {reason: count for reason, count in self._of(name).most_common() if reason != CHECKED}

    @property
    def not_checked(self) -> list[str]:
        return [name for name in self.counts if not self.checked(name)]

    @property
    def size(self) -> str:
        if not self.regression_checks:
            return f"{self._share} invariants checked"
        parts = {kind: self.of_kind(kind) for kind in Kind}
        return " and ".join(f"{part._share} {kind.value}s" for kind, part in parts.items() if part.counts) + " applied"

    @property
    def _share(self) -> str:
        return f"{len(self.counts) - len(self.not_checked)} of {len(self.counts)}"

    def as_json(self) -> dict[str, object]:
        return {name: {CHECKED: self.checked(name), "excused": self.excused(name)} for name in self.counts}

    def __str__(self) -> str:
        return f"{self.size}; {NOT_CHECKED}: {', '.join(self.not_checked)}" if self.not_checked else self.size


@dataclass
class Ledger:
    """What the invariants have seen of one job."""

    tally: Tally = field(default_factory=Tally)
    settled: defaultdict[str, set[object]] = field(default_factory=lambda: defaultdict(set))
    """For each invariant, the situations that it need not look at again."""


class HasLedger(Protocol):
    ledger: Ledger


_History = TypeVar("_History", bound=HasLedger)
_Situation = TypeVar("_Situation")
_History_contra = TypeVar("_History_contra", contravariant=True)
_Situation_contra = TypeVar("_Situation_contra", contravariant=True)


@dataclass(frozen=True)
class Excuse(Generic[_History_contra, _Situation_contra]):
    """An exception to an invariant. Each has an entry of its own in this folder's README.md."""

    applies: Callable[[_History_contra, _Situation_contra], bool]
    """Its docstring is the entry: it says what is excused, and why."""
    section: str
    """Where the behaviour is described, from the repository's root: a heading of a page, or the rule's module."""

    @property
    def name(self) -> str:
        return self.applies.__name__


def excuse(section: str) -> Callable[[Callable[[_History, _Situation], bool]], Excuse[_History, _Situation]]:
    """Make an exception of a predicate. It is counted under the predicate's name."""
    return lambda applies: Excuse(applies, section)


@dataclass(frozen=True)
class Promise(Generic[_History, _Situation]):
    """One invariant. Called with the history of a job, it yields the evidence of each violation."""

    name: str
    about: Callable[[_History], Iterable[_Situation]]
    unless: Sequence[Excuse[_History, _Situation]]
    find_violations: Callable[[_History, _Situation], Iterable[str]]
    """The first line of its docstring is the invariant's definition in this folder's README.md."""
    when: Callable[[_History], bool] | None
    """Whether it can be judged on this cluster, and at this point of the job."""
    once: bool
    """Whether nothing can change the verdict on a situation later. Then only new situations are looked at."""
    kind: Kind

    def __call__(self, history: _History) -> Iterator[str]:
        counts, settled = history.ledger.tally.counts, history.ledger.settled[self.name]
        if self.name not in counts:
            counts[self.name] = Counter()
            if self.kind is Kind.REGRESSION_CHECK:
                history.ledger.tally.regression_checks.add(self.name)
        if self.when is not None and not self.when(history):
            return
        total, violations = counts[self.name], list[str]()
        seen = total if self.once else {}
        for situation in self.about(history):
            if self.once and situation in settled:
                continue
            verdict = self._find_excuse(history, situation) or CHECKED
            seen[verdict] = seen.get(verdict, 0) + 1
            total[verdict] = max(total[verdict], seen[verdict])  # To see the same situations again adds nothing.
            if verdict == CHECKED:
                violations += self.find_violations(history, situation)
            if self.once and not violations:
                settled.add(situation)
        yield from violations

    def _find_excuse(self, history: _History, situation: _Situation) -> str | None:
        for each in self.unless:
            if each.applies(history, situation):
                return each.name
        return None


class Promises(dict[str, Promise[Any, Any]]):
    """Invariants by their names, in the order in which they are checked."""

    kind = Kind.PROMISE

    def add(
        self,
        name: str,
        about: Callable[[_History], Iterable[_Situation]],
        unless: Sequence[Excuse[_History, _Situation]] = (),
        when: Callable[[_History], bool] | None = None,
        once: bool = False,
    ) -> Callable[[Callable[[_History, _Situation], Iterable[str]]], Promise[_History, _Situation]]:
        """Make an invariant of a function that yields what is wrong in one situation."""

        def register(function: Callable[[_History, _Situation], Iterable[str]]) -> Promise[_History, _Situation]:
            self[name] = Promise(name, about, unless, function, when, once, self.kind)
            return self[name]

        return register


class RegressionChecks(Promises):
    kind = Kind.REGRESSION_CHECK
