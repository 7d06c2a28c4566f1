"""Judges a run after each of its steps: what processes got, what the server holds; without the model.

A finding names the judge that found it, the kind of worker to blame, and, where a rule knows it, the defect of the
register (``defects``). To blame is who did it: the worker whose write made the document what it must not be, whose call
ended wrongly, who was not told. What upstream does is not ours: a version that an upstream worker spoilt (a finding
with its name on it) counts against nobody else. May live here: judging and naming. Must not live here: playing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from rallypoint.live.machine.script import OURS
from rallypoint.live.machine.seat import NodeController
from rallypoint.live.traces.ranks import find_rank_violations
from rallypoint.live.traces.record import Met

ABSENT, FINAL, CLOSED = "absent", "final", "closed"


class RunSnapshot(NamedTuple):
    """What the server holds of a run. ``status``: one of the above, or a protocol's word for a version in the making.

    ``kept``: members that are not lost; ``waiting``: others for whom they may meet again; ``text``: all of it.
    """

    status: str
    version: int | None = None
    kept: int = 0
    waiting: int = 0
    text: str = ""


@dataclass(slots=True)
class InjectedFaults:
    """What was done to the run: what the rules that name a defect look at. ``losses``, ``cuts``: the blamed worker's.

    ``forgotten``: the server has lost the run; ``overtaken``: others, too, have begun to make this version;
    ``restarts``: of the server; ``absent``: there was no document; ``dead``: it is about what a dead worker has left;
    ``left_behind``: rank 0 of the current version has kept an earlier address, and not all have met.
    """

    losses: tuple[str, ...] = ()
    cuts: int = 0
    forgotten: bool = False
    overtaken: bool = False
    restarts: int = 0
    absent: bool = False
    dead: bool = False
    left_behind: bool = False


@dataclass(frozen=True, slots=True)
class Finding:
    """``defect``: the register's id, "" if no rule knows it. ``blame``: a kind of worker, or "harness"."""

    judge: str
    text: str
    blame: str
    defect: str

    @property
    def kind(self) -> tuple[str, str]:
        """What two findings share that are the same failure."""
        return self.judge, self.defect

    def __str__(self) -> str:
        return f"{self.judge}: {self.text}" + (f" [{self.defect}]" if self.defect else "")


@dataclass
class Judge:
    """One job's judge. ``findings``: in their order; ``spoilt``: versions that an upstream worker has spoilt; ``over``:
    versions that were closed, whose members finish their work and do not meet again.

    ``closing``: when somebody set out to close the run; also when that has run out, since who was told of it may say so
    later. ``writer``: who is to blame for what the server holds. ``rules``: by which judge and which fact a defect is
    known; the first that fits. None of them looks at the implementation.
    """

    rules: ClassVar[tuple[tuple[str, str, Callable[[InjectedFaults], bool]], ...]] = ()
    min_workers: int
    max_workers: int
    closed_ttl: float
    findings: list[Finding] = field(default_factory=list)
    spoilt: set[int] = field(default_factory=set)
    over: set[int] = field(default_factory=set)
    forgotten: bool = False
    disturbed: bool = False  # by more than kills
    restarts: int = 0
    closing: float | None = None
    writer: NodeController | None = None
    last: RunSnapshot = field(default=RunSnapshot(ABSENT))
    _met: list[tuple[NodeController, Met]] = field(default_factory=list)

    def find(self, judge: str, text: str, seat: NodeController | None, **facts: Any) -> None:
        """Note a finding against a worker (None: the harness)."""
        known = InjectedFaults(forgotten=self.forgotten, restarts=self.restarts, **facts)
        if seat is not None:
            known.losses, known.cuts = tuple(seat.losses), seat.cuts
        defect = next((defect for name, defect, fits in self.rules if name == judge and fits(known)), "")
        self.findings.append(Finding(judge, text, seat.kind if seat else "harness", defect))

    def of(self, version: int | None) -> list[NodeController]:
        """Who has met in it."""
        return [seat for seat, met in self._met if met.version == version]

    # --- what the server holds ----------------------------------------------------------------------------------------

    def saw(self, sight: RunSnapshot, now: float) -> None:
        """After a step. ``now``: monotonic seconds."""
        before, self.last = self.last, sight
        if sight.status == CLOSED:
            self.over.add(sight.version or 0)
        elif before.status == CLOSED and self.closing is not None and now - self.closing < self.closed_ttl - 0.5:
            self.find("ClosedIsFinal", f"the run was closed, and is {sight.status} again", self.writer)

    def forget(self) -> None:
        """The server has lost the run, and its closed mark with it."""
        self.forgotten, self.last = True, RunSnapshot(ABSENT)

    def reused(self) -> None:
        """The closed mark's life time is over, and nobody is left who knew it."""
        if self.last.status == CLOSED:  # for ever, if PyTorch's class has closed it
            self.find("ClosedExpires", "the run id is still closed when its life time is over", self.writer)
        else:
            self.closing = None

    def waited(self, seats: list[NodeController], keeps: Callable[[str], bool]) -> None:
        """A keep-alive's TTL has passed. ``keeps``: the server has this lease."""
        for seat in seats:
            if seat.kind == OURS and seat.left and keeps(seat.left):
                self.find("LeavingLeaves", f"node {seat.number} has left, and keeps {seat.left} alive", seat)

    # --- what calls brought -------------------------------------------------------------------------------------------

    def met(self, seat: NodeController, met: Met) -> None:
        """next_rendezvous returned."""
        before = [(other.number, theirs) for other, theirs in self._met]
        for name, text in find_rank_violations((self.min_workers, self.max_workers), seat.number, met, before):
            self._blame(name, text, seat, met)
        self._met.append((seat, met))

    def _blame(self, judge: str, text: str, seat: NodeController, met: Met) -> None:
        """Against whoever of the version is ours, unless it was spoilt."""
        if met.version in self.spoilt and seat.kind == OURS:
            return
        ours = (one for one in self.of(met.version) if one.kind == OURS)
        self.find(judge, text, next(ours, seat) if met.version not in self.spoilt else seat)

    def raised(self, seat: NodeController, error: dict[str, Any], sight: RunSnapshot) -> None:
        """A call ended with an error."""
        what = f"node {seat.number}: {seat.call} raised {error['kind']}: {error['text']}"
        kind = error["kind"]
        if seat.call in ("close", "shutdown"):
            self.find("ClosingCloses", what, seat, absent=sight.status == ABSENT)
        elif not error["documented"]:
            self.find("OnlyDocumented", what, seat)
        elif kind in ("RendezvousStateError", "RendezvousError"):
            self.find("NoFatalRace", what, seat)
        elif kind == "RendezvousClosedError" and self.closing is None:
            self.find("ClosedIsFinal", f"{what}, before anybody had closed it", seat)
        elif kind == "RendezvousTimeoutError":
            self.find("BoundedCalls", what, seat)
        elif kind == "RendezvousConnectionError" and seat.free and seat.kind == OURS and not self.disturbed:
            self.find("NoFatalRace", f"{what}, with nothing in its way", seat)

    def proved(self, members: list[NodeController], number: int) -> bool:
        """The group has gathered what its members had been told: every rank once, one version, one world size."""
        world = len(members)
        expected = {"rows": [[number, rank, world] for rank in range(world)], "sum": world * (world + 1) // 2}
        for seat in members:
            if seat.value != expected:
                ours = next((one for one in members if one.kind == OURS), seat)
                self.find("Group", f"node {seat.number} of version {number}: {seat.value}, not {expected}", ours)
                return False
        return True

    def objection(self, seat: NodeController, call: str, sight: RunSnapshot) -> tuple[str, str] | None:
        """Which judge objects to the answer to "is_closed" or "look" while the server holds this, and why.

        A member is told to meet again when it must, and only then; one that does not get to the server goes on.
        """
        if call == "is_closed":
            text = f"node {seat.number} answers {seat.value} to is_closed, and the run is {sight.status}"
            return None if seat.value == (sight.status == CLOSED) else ("ClosedIsTold", text)
        met = seat.member
        assert met is not None
        what = f"node {seat.number} is rank {met.rank} of version {met.version} and reads {seat.value} waiting"
        if seat.isolated:
            return ("ToldForNothing", f"{what} without its server") if seat.value else None
        if sight.status == CLOSED or met.version in self.over:
            return None
        is_final = (sight.status, sight.version) == (FINAL, met.version)
        if seat.value:
            if is_final and sight.kept == met.world and not sight.waiting and met.version not in self.spoilt:
                return "ToldForNothing", f"{what}, nobody waits and all members live"
        elif sight.version != met.version:
            return "Told", f"{what}, the run is {sight.status} {sight.version or ''}".strip()
        elif is_final and sight.kept < met.world:
            return "Told", f"{what}, only {sight.kept} of its {met.world} members are left"
        return None
