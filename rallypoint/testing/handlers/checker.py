"""Applies the promises to each new event, and decides who is responsible for a violation."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers import promises
from rallypoint.testing.handlers.demands import HandlerPromise
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.known_defects import find_defects
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.invariants.definition import CHECKED, Ledger, Tally, excuse

PROMISES = [each for each in vars(promises).values() if isinstance(each, HandlerPromise)]
HANDLER_INVARIANTS = list(dict.fromkeys(promise.invariant for promise in PROMISES))
AGREEMENTS = ("WorldBounds", "RanksDense", "RankUnique", "WorldAgree", "OneAddress")
"""If the members of a round break one of these, a member of ours is responsible, whoever has joined last."""
LEAVE_RUN_INTACT = ("Told", "CountMatchesWaiters")
"""If a tolerated defect breaks one of these, the run is still intact, and the test goes on."""


class Demand(NamedTuple):
    """One demand of a promise, in one situation."""

    invariant: str
    responsible: HandlerNode | None
    is_round_corrupted: bool
    problem: str = ""
    defect: str = ""
    """The known defect of PyTorch that explains the problem, if there is one."""

    @property
    def blames_pytorch(self) -> bool:
        return self.responsible is not None and not self.responsible.is_ours


@excuse("docs/guides/migration.md#mixed-jobs")
def pytorch_node_is_responsible(checker: PromiseChecker, demand: Demand) -> bool:
    """In a test of rallypoint's handlers, a call or a write of a PyTorch node may break an invariant, because those
    nodes keep their defects.
    """
    return demand.blames_pytorch and checker.history.job.kind is NodeKind.HANDLER


@excuse("docs/guides/migration.md#mixed-jobs")
def pytorch_node_corrupted_the_round(checker: PromiseChecker, demand: Demand) -> bool:
    """A handler of rallypoint may show a wrong result in a round that a PyTorch node has corrupted, because it cannot
    undo that node's write.
    """
    return demand.is_round_corrupted and not demand.blames_pytorch


EXCUSES = (pytorch_node_is_responsible, pytorch_node_corrupted_the_round)


class PromiseChecker:
    """Keeps the first violation. What follows it is not checked, because it may be a consequence."""

    def __init__(
        self,
        history: HandlerHistory,
        only: Collection[str],
        tolerated_defects: Collection[str],
        checked: Sequence[HandlerPromise] = PROMISES,
    ) -> None:
        self.violation: Demand | None = None
        self.corrupted_rounds: set[int | None] = set()
        self.ledger = Ledger(Tally({name: Counter() for name in only or HANDLER_INVARIANTS}))
        self.history = history
        self._tolerated = tolerated_defects
        self._promises: defaultdict[type, list[HandlerPromise]] = defaultdict(list)
        for promise in checked:
            if history.is_simulated or not promise.is_timed:
                self._promises[promise.about].append(promise)
        history.listeners.append(self._check)

    def accepts(self, event: on.HandlerEvent) -> bool:
        """Return whether an event would meet all demands. ``only`` does not count here, so it changes no step."""
        return all(is_met for _, is_met, _ in self._demands(event, HANDLER_INVARIANTS))

    def stop_checking(self, *invariants: str) -> None:
        for kind, checked in self._promises.items():
            self._promises[kind] = [each for each in checked if each.invariant not in invariants]

    def _demands(
        self, event: on.HandlerEvent, invariants: Collection[str]
    ) -> Iterator[tuple[HandlerPromise, object, str]]:
        for promise in self._promises[type(event)]:
            for is_met, expected in promise.check(self.history, event) if promise.invariant in invariants else ():
                yield promise, is_met, expected

    def _check(self, event: on.HandlerEvent) -> None:
        for promise, is_met, expected in () if self.violation else self._demands(event, self.ledger.tally.counts):
            number = event.store.round if isinstance(event, on.Polled) else getattr(event, "round", None)
            is_corrupted = promise.invariant in (*AGREEMENTS, "ToldForNothing") and number in self.corrupted_rounds
            demand = Demand(promise.invariant, self._find_responsible(promise, event), is_corrupted)
            verdict = next((it.name for it in EXCUSES if it.applies(self, demand)), CHECKED)
            self.ledger.tally.counts[promise.invariant][verdict] += 1
            if is_met:
                continue
            if promise.corrupts and demand.blames_pytorch:
                self.corrupted_rounds.add(number)
            if verdict == CHECKED and not self._tolerates(demand := self._explain(demand, event, expected)):
                self.violation = demand
                return

    def _find_responsible(self, promise: HandlerPromise, event: on.HandlerEvent) -> on.AnyNode:
        if isinstance(event, on.Joined) and promise.invariant in AGREEMENTS and not promise.corrupts:
            return next((it.node for it in self.history.joins_of(event.round) if it.node.is_ours), event.node)
        if isinstance(event, on.NodeEvent):
            return event.node
        return self.history.last_writer if isinstance(event, on.Changed | on.Aged) else None

    def _explain(self, demand: Demand, event: on.HandlerEvent, expected: str) -> Demand:
        """A demand that does not say what has happened instead leaves that to its event."""
        problem = f"expected {expected}" if ", but " in expected else f"expected {expected}, but {event}"
        if isinstance(event, on.Settled):
            stored = [f"the store holds: {text}"] if (text := self.history.store.text) else []
            problem = "\n".join([problem, *map(str, event.nodes), *stored])
        node = demand.responsible
        defects = find_defects(self.history, demand.invariant, node, event) if node else ()
        defect = next((name for name in defects if demand.blames_pytorch or name in self._tolerated), "")
        return demand._replace(problem=f"{problem} [{defect}]" if defect else problem, defect=defect)

    def _tolerates(self, demand: Demand) -> bool:
        """A wrong count stays, and would look like another defect later. So counts are not checked after one."""
        is_tolerated = demand.defect in self._tolerated and demand.invariant in LEAVE_RUN_INTACT
        if is_tolerated and demand.invariant == "CountMatchesWaiters":
            self.stop_checking(demand.invariant)
        return is_tolerated
