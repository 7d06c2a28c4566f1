"""Validates recorded runs twice, with the Python model and with TLC, which share no decision about a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.clauses import Clause
from rallypoint.testing.traces.files import Run
from rallypoint.testing.traces.protocols import PROTOCOLS, of
from rallypoint.testing.traces.record import Attempt, Met, Moved
from rallypoint.testing.traces.replay import RejectedError, Replayed, replay
from rallypoint.testing.traces.timeline import Timeline, timeline
from rallypoint.tla.tools.trace import Refusal, Specification, validate

SAYS = {
    "return": ("RankUnique", "RanksDense", "WorldAgree"),
    "returned rank": ("RankUnique", "RanksDense"),
    "returned world size": ("WorldAgree", "WorldBounds"),
    "returned version": ("VersionNeverReused",),
}
"""For each check of what ``next_rendezvous`` has returned: the invariants that it stands for."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why one validator rejects a run."""

    place: int
    """The position of the rejected item in the timeline."""
    guard: str
    """The invariant or the check that rejects it."""
    found: str
    """Describes the item."""
    possible: str = ""
    """What could have happened instead, as far as the validator can say."""
    code: str = ""
    """The function that handles the node's state there, as FILE:NAME."""

    def clauses(self, clauses: Sequence[Clause]) -> list[str]:
        """Return the ids of the clauses that name the violated invariant, or else of those that name ``code``."""
        guards = self.guard.split(", ")
        properties = {name for guard in guards for name in SAYS.get(guard, (guard,))}
        named = [clause.id for clause in clauses if properties & set(clause.properties)]
        return named or [clause.id for clause in clauses if self.code in clause.code]


def _code(timeline: Timeline, line: str) -> str:
    """Return the function that handles replies in this state, as FILE:NAME."""
    row = of(timeline.trace.rules).table.get(line)
    if row is None:
        return ""
    return f"{row.react.__module__.removeprefix('rallypoint.').replace('.', '/')}.py:{row.react.__name__}"


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of one validator for one run."""

    verdict: str
    rejection: Rejection | None = None
    reason: str = ""
    """Why the run was not checked, or why the harness failed."""
    version: str = field(default="", compare=False)
    """The version of TLC."""


@dataclass(frozen=True, slots=True)
class Judged:
    """The results of both validators for one run."""

    run: Run
    timeline: Timeline
    model: Judgement
    tlc: Judgement
    replayed: Replayed | None
    """The size of the run, if the model has accepted it."""
    untraced: Sequence[str] = ()
    """The nodes that have taken part without a trace. If there are any, the run is not checked."""

    @property
    def verdict(self) -> str:
        """The worse of the two verdicts."""
        return min(self.model.verdict, self.tlc.verdict, key=(VIOLATED, HARNESS_FAILED, NOT_CHECKED, HOLDS).index)

    @property
    def rejection(self) -> Rejection | None:
        """The model's rejection if there is one, because it says what was possible instead. Otherwise TLC's."""
        return self.model.rejection or self.tlc.rejection


def judge_runs(runs: Sequence[Run]) -> list[Judged]:
    """Validate the runs with both validators. Neither can explain the writes of a node that has no trace."""
    timelines = [timeline(run.rules, run.histories, run.others) for run in runs]
    untraced = [of(merged.trace.rules).find_untraced(merged.trace) for merged in timelines]
    by_tlc = iter(judge_by_tlc([merged for merged, nodes in zip(timelines, untraced, strict=True) if not nodes]))
    judged = []
    for run, merged, nodes in zip(runs, timelines, untraced, strict=True):
        if nodes:
            skipped = Judgement(NOT_CHECKED, reason=f"nodes of this run without a trace: {', '.join(nodes)}")
            judged.append(Judged(run, merged, skipped, skipped, None, nodes))
        else:
            model, replayed = _by_model(run, merged)
            judged.append(Judged(run, merged, model, next(by_tlc), replayed))
    return judged


def _by_model(run: Run, merged: Timeline) -> tuple[Judgement, Replayed | None]:
    if not merged.trace.items:
        return Judgement(NOT_CHECKED, reason="nothing was asked: the trace is empty"), None
    try:
        return Judgement(HOLDS), replay(run.rules, run.histories, run.others)
    except RejectedError as error:
        place = merged.place_of(error.slot, _item(run, error))
        return Judgement(
            VIOLATED, Rejection(place, error.guard, str(error), error.possible, _code(merged, error.line))
        ), None


def _item(run: Run, error: RejectedError) -> int:
    """Return the position in its history of the item that the error is about. Several items can share a number."""
    kind = {"return": Met, "start": Attempt, "step": Moved}.get(error.guard)
    history = run.histories[error.slot]
    found = [place for place, item in enumerate(history) if item.number == error.number]
    found = [place for place in found if kind is None or isinstance(history[place], kind)]
    return found[-1] if found else len(history) - 1


def judge_by_tlc(timelines: Sequence[Timeline]) -> list[Judgement]:
    """Validate the runs with TLC alone. All runs of one protocol share a JVM."""
    judged = dict.fromkeys(range(len(timelines)), Judgement(NOT_CHECKED, reason="nothing to validate"))
    for protocol in PROTOCOLS:
        selected = {
            number: merged
            for number, merged in enumerate(timelines)
            if of(merged.trace.rules) is protocol and merged.trace.items
        }
        judged |= zip(selected, _validated(protocol.specification, [*selected.values()]), strict=True)
    return [*judged.values()]


def _validated(specification: Specification, timelines: Sequence[Timeline]) -> list[Judgement]:
    try:
        validated = validate([merged.trace for merged in timelines], specification)
    except UnusableError as error:
        return [Judgement(NOT_CHECKED, reason=str(error))] * len(timelines)
    if validated.failure:
        return [Judgement(HARNESS_FAILED, reason=validated.failure, version=validated.version)] * len(timelines)
    return [
        replace(judgement, version=validated.version) for judgement in map(_judgement, timelines, validated.refusals)
    ]


def _judgement(merged: Timeline, refusal: Refusal | None) -> Judgement:
    if refusal is None:
        return Judgement(HOLDS)
    item = merged.trace.items[refusal.place]
    row = of(merged.trace.rules).table.get(refusal.line)
    where = f"line {refusal.line}" + (f", whose action is {row.action}" if row else "")
    guard = ", ".join(refusal.wrong) or "event"
    text = f"slot {item.slot} at {where}: TLC refuses the {guard}"
    return Judgement(VIOLATED, Rejection(refusal.place, guard, text, where, _code(merged, refusal.line)))
