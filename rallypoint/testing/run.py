"""Performs the steps of a schedule on a cluster, and checks the invariants. The machine and a replay both use it."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from rallypoint.testing.cluster import Cluster, Fault, NodeSpec
from rallypoint.testing.invariants.definition import Ledger
from rallypoint.testing.results import Result, Violation
from rallypoint.testing.schedule import Schedule, Settle, Start, Step, Wait


class Run(ABC):
    """One job on a cluster. A step that does not apply, such as a fault of a node that is gone, does nothing.

    ``only`` names those of the ``invariants`` that are checked. By default, all are.
    """

    def __init__(
        self, cluster: Cluster, ledger: Ledger, invariants: Collection[str], *, policies: bool, only: Collection[str]
    ) -> None:
        if unknown := set(only) - set(invariants):
            raise ValueError(f"no such invariant is checked: {min(unknown)!r}")
        self.cluster = cluster
        self.ledger = ledger
        self.violations: dict[str, Violation] = {}
        self._invariants = invariants
        self._policies = policies
        self._only = tuple(only)
        self._steps: list[Step] = []

    @property
    @abstractmethod
    def counts(self) -> Counter[str]:
        """How much has happened."""

    @property
    @abstractmethod
    def node_names(self) -> Collection[str]:
        """The names of all nodes that have been started."""

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.cluster.job, tuple(self._steps), self.cluster.is_simulated, self._policies, self._only)

    def play(self, steps: Iterable[Step]) -> Violation | None:
        """Perform the steps and end the job. Return the violation that has stopped it, if one has."""
        try:
            for step in steps:
                self.perform(step)
                self.check_all()
            self.play_to_end()
        except Violation as violation:
            return violation
        return None

    def perform(self, step: Step) -> None:
        self._steps.append(step)
        self._perform(step)

    def check_all(self) -> None:
        self.check(self._invariants)

    @abstractmethod
    def play_to_end(self) -> None:
        """Perform the steps that end every schedule, and check after each."""

    def result(self) -> Result:
        result = Result(self.counts, list(self.violations.values()), tally=self.ledger.tally)
        if not self.cluster.is_simulated:
            result.largest_world = max(
                (worker.world_size for worker in self.cluster.workers() if worker.token), default=0
            )
            for violation in result.violations:
                violation.timeline = self.cluster.timeline()
        return result

    def check(self, invariants: Iterable[str]) -> None:
        """Raise a Violation if one of these does not hold."""
        for name in invariants:
            if name in self._only or not self._only:
                for evidence in self._find_evidence(name):
                    kind = self.ledger.tally.kind_of(name)
                    raise self.violations.setdefault(name, Violation(name, evidence, self.schedule, kind))

    def unused_name(self, prefix: str) -> str:
        return next(name for number in itertools.count(1) if (name := f"{prefix}{number}") not in self.node_names)

    def _perform(self, step: Step) -> None:
        match step:
            case Start(name, spec):
                self._start(name, spec)
            case Fault():
                self._inject(step)
            case Wait(seconds):
                self._wait(seconds)
            case Settle():
                self._settle()
            case _:
                self._control(step)
        self._observe()

    @abstractmethod
    def _find_evidence(self, invariant: str) -> Iterator[str]: ...

    @abstractmethod
    def _start(self, name: str, spec: NodeSpec) -> None: ...

    @abstractmethod
    def _inject(self, fault: Fault) -> None: ...

    @abstractmethod
    def _wait(self, seconds: float) -> None: ...

    @abstractmethod
    def _settle(self) -> None: ...

    @abstractmethod
    def _control(self, step: Step) -> None: ...

    @abstractmethod
    def _observe(self) -> None: ...
