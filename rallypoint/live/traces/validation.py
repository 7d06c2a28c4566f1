"""Runs that were traced, judged twice: by the model in Python, and by TLC. The two share no judgement.

May live here: the verdict of a run and where it comes from. Must not live here: what a rejected run looks like on
paper (``cli/trace.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from rallypoint.live.traces.files import Run
from rallypoint.live.traces.protocols import PROTOCOLS, of
from rallypoint.live.traces.record import Attempt, Met, Moved
from rallypoint.live.traces.replay import RejectedError, Replayed, replay
from rallypoint.live.traces.timeline import Timeline, timeline
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.clauses import Clause
from rallypoint.tla.tools.trace import Refusal, Specification, validate

SAYS = {
    "return": ("RankUnique", "RanksDense", "WorldAgree"),
    "returned rank": ("RankUnique", "RanksDense"),
    "returned world size": ("WorldAgree", "WorldBounds"),
    "returned version": ("VersionNeverReused",),
}
"""What the guards of a return are there for."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why one judge refuses a run. ``place``: in its timeline; ``guard``: what refuses it there.

    ``found``: the event; ``possible``: what could have happened instead, as far as the judge can say; ``code``: of the
    line of the worker's table, where its worker is.
    """

    place: int
    guard: str
    found: str
    possible: str = ""
    code: str = ""

    def clauses(self, clauses: Sequence[Clause]) -> list[str]:
        """The ids of those that name the invariant that is broken, or else the code of the line."""
        guards = self.guard.split(", ")
        properties = {name for guard in guards for name in SAYS.get(guard, (guard,))}
        named = [clause.id for clause in clauses if properties & set(clause.properties)]
        return named or [clause.id for clause in clauses if self.code in clause.code]


def _code(timeline: Timeline, line: str) -> str:
    row = of(timeline.trace.rules).table.get(line)
    if row is None:
        return ""
    return f"{row.react.__module__.removeprefix('rallypoint.').replace('.', '/')}.py:{row.react.__name__}"


@dataclass(frozen=True, slots=True)
class Judgement:
    """One judge on one run. ``reason``: why it has none of the first two verdicts. ``version``: of TLC."""

    verdict: str
    rejection: Rejection | None = None
    reason: str = ""
    version: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Judged:
    """One run. ``replayed``: the size of what the model accepted."""

    run: Run
    timeline: Timeline
    model: Judgement
    tlc: Judgement
    replayed: Replayed | None

    @property
    def verdict(self) -> str:
        """The worse of the two."""
        return min(self.model.verdict, self.tlc.verdict, key=(VIOLATED, HARNESS_FAILED, NOT_CHECKED, HOLDS).index)

    @property
    def untraced(self) -> list[str]:
        """Ids in the documents that no trace is of: a run is judged whole, so these alone may be why it is refused."""
        trace = self.timeline.trace
        shown = [
            of(trace.rules).named(trace.rules, item.request, item.reply)
            for item in trace.items
            if item.request is not None
        ]
        return sorted(set().union(*shown) - set(trace.names))

    @property
    def rejection(self) -> Rejection | None:
        """The model's if it has one: it says what was possible."""
        return self.model.rejection or self.tlc.rejection


def judge_runs(runs: Sequence[Run]) -> list[Judged]:
    """Both judges on all runs; TLC sees them together, in one JVM."""
    timelines = [timeline(run.rules, run.histories, run.others) for run in runs]
    by_model = [_by_model(run, line) for run, line in zip(runs, timelines, strict=True)]
    by_tlc = judge_by_tlc(timelines)
    return [
        Judged(run, line, model, tlc, replayed)
        for run, line, (model, replayed), tlc in zip(runs, timelines, by_model, by_tlc, strict=True)
    ]


def _by_model(run: Run, line: Timeline) -> tuple[Judgement, Replayed | None]:
    if not line.trace.items:
        return Judgement(NOT_CHECKED, reason="nothing was asked: the trace is empty"), None
    try:
        return Judgement(HOLDS), replay(run.rules, run.histories, run.others)
    except RejectedError as error:
        place = line.place_of(error.slot, _item(run, error))
        return Judgement(
            VIOLATED, Rejection(place, error.guard, str(error), error.possible, _code(line, error.line))
        ), None


def _item(run: Run, error: RejectedError) -> int:
    """Which item of its history the error is about: of those with its number the record is last."""
    kind = {"return": Met, "start": Attempt, "step": Moved}.get(error.guard)
    history = run.histories[error.slot]
    found = [place for place, item in enumerate(history) if item.number == error.number]
    found = [place for place in found if kind is None or isinstance(history[place], kind)]
    return found[-1] if found else len(history) - 1


def judge_by_tlc(timelines: Sequence[Timeline]) -> list[Judgement]:
    """TLC alone; all runs of a protocol in one JVM."""
    judged = dict.fromkeys(range(len(timelines)), Judgement(NOT_CHECKED, reason="nothing to validate"))
    for protocol in PROTOCOLS:
        mine = {at: line for at, line in enumerate(timelines) if of(line.trace.rules) is protocol and line.trace.items}
        judged |= zip(mine, _validated(protocol.specification, [*mine.values()]), strict=True)
    return [*judged.values()]


def _validated(specification: Specification, timelines: Sequence[Timeline]) -> list[Judgement]:
    try:
        validated = validate([line.trace for line in timelines], specification)
    except UnusableError as error:
        return [Judgement(NOT_CHECKED, reason=str(error))] * len(timelines)
    if validated.failure:
        return [Judgement(HARNESS_FAILED, reason=validated.failure, version=validated.version)] * len(timelines)
    return [replace(one, version=validated.version) for one in map(_judgement, timelines, validated.refusals)]


def _judgement(line: Timeline, refusal: Refusal | None) -> Judgement:
    if refusal is None:
        return Judgement(HOLDS)
    item = line.trace.items[refusal.place]
    row = of(line.trace.rules).table.get(refusal.line)
    where = f"line {refusal.line}" + (f", whose action is {row.action}" if row else "")
    guard = ", ".join(refusal.wrong) or "event"
    text = f"slot {item.slot} at {where}: TLC refuses the {guard}"
    return Judgement(VIOLATED, Rejection(refusal.place, guard, text, where, _code(line, refusal.line)))
