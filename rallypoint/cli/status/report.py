"""What an operator is told of a run: how it stands, who is missing, since when, and what happens next and when.

May live here: sentences and times for people, of whichever protocol. Must not live here: how a run is read
(``cli/protocols``), or how any of it is laid out (``command.py``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from rallypoint.impl.core.identity import RoundMembers, host_of, join_time_of, process_of
from rallypoint.model.etcd.document import ABSENT, CLOSED, FINAL, FROZEN, JOINABLE, SETUP
from rallypoint.model.etcd.forecast import PossibleStep
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.job.record import Record
from rallypoint.model.job.roster import Roster
from rallypoint.model.text import count_nodes, describe_joined

TIMEOUT = 900  # seconds that torchrun gives a rendezvous where its user says nothing
LAST_CALL = 30  # seconds of a last call by default
MOST = 100_000  # nodes of a run; a larger number is a stranger's
WAITING = "waiting"


class Member(NamedTuple):
    """Somebody who takes part. ``since``: when it began, in seconds since 1970 by its own clock (None: not known).

    ``ttl_left`` and ``renewed_ago``: seconds of its lease; None where it has none.
    """

    who: str
    role: str
    alive: bool
    since: int | None
    ttl_left: int | None
    renewed_ago: float | None


@dataclass(frozen=True)
class Report:
    """A run as one look has found it. ``status``: of the document, or "broken"; ``broken`` says why.

    ``text``: the document, which stands at ``key`` (None: absent), ``document``: it in short, for who knows the
    protocol. ``keys``: all that were there; ``left``: seconds until those with a TTL run out. ``written`` and ``at``:
    etcd's index when the document was written, and now. ``directory_left``: seconds until all of the run goes.

    ``lowest`` to ``highest`` workers may take part, ``confirmed`` have confirmed, ``waiting`` wait to be let in.
    ``called``: when the owner of a last call began. ``met``: who met last, and in which version. ``outcome``: of the
    job, once the run is closed. ``awaited``: for whom or what it waits. ``prospects``: what can happen next.
    ``doubts``: why the model cannot be in this state; () if it can, None if nobody has judged that.
    ``nameless``: how many are missing of whom the run keeps no name. ``own_then``: in the place of ``then``.
    ``lowest`` is 0 where the run does not say. ``record`` and ``roster`` are the job's, if it has any.
    """

    directory: str
    key: str
    status: str
    document: str
    text: str | None
    keys: tuple[str, ...] = ()
    at: int = 0
    written: int = 0
    left: Mapping[str, int] = field(default_factory=dict)
    directory_left: int | None = None
    versions: int | None = None
    lowest: int = 1
    highest: int = 1
    version: int | None = None
    confirmed: int = 0
    waiting: int = 0
    called: int | None = None
    members: tuple[Member, ...] = ()
    met: tuple[int, RoundMembers] | None = None
    outcome: str = ""
    awaited: str = ""
    prospects: Callable[[], Sequence[PossibleStep]] = tuple
    doubts: tuple[str, ...] | None = None
    broken: str = ""
    nameless: int = 0
    own_then: str = ""
    record: Record | None = None
    roster: Roster = field(default_factory=Roster)

    @property
    def changes(self) -> object:
        """What has to change for the report to be worth repeating."""
        return self.text, self.keys, self.doubts, self.outcome, self.missing, self.record

    @property
    def _inside(self) -> list[Member]:
        return [one for one in self.members if one.role != WAITING]

    @cached_property
    def _labels(self) -> dict[str, str]:
        """The log's names by node id, and by process: a node that joins again has a new id."""
        named = [one for one in self.roster.members if one.label]
        return {key: one.label for one in named for key in (one.rendezvous_id, process_of(one.rendezvous_id))}

    def name_of(self, node_id: str) -> str:
        """Return the name that the job's log has for a node. A node outside the job's latest round has its host's."""
        return self._labels.get(node_id) or self._labels.get(process_of(node_id)) or host_of(node_id)

    @property
    def since(self) -> int | None:
        """For how long the run stands as it does, in seconds since 1970 (None: not known)."""
        if self.status == FINAL:
            return self.met[1].at if self.met is not None and self.met[0] == self.version else None
        if self.status == CLOSED:
            return None
        return min((one.since for one in self._inside if one.since is not None), default=None)

    @cached_property
    def missing(self) -> tuple[str, ...]:
        """Who takes part and has lost its lease; and who met last time and has not come back, host by host."""
        if self.status == CLOSED or self.broken:
            return ()
        lost = [one for one in self.members if not one.alive]
        names = (self._labels.get(one.who, one.who) for one in lost)
        missing = [
            f"{name} ({one.role}; its lease has run out, or it has left)" for name, one in zip(names, lost, strict=True)
        ]
        if self.met is not None and self.status != FINAL:
            missing += _describe_missing_nodes(*self.met, [one.who for one in self.members], self.name_of)
        return (*missing, *["a former node (it has left, or was lost)"] * min(self.nameless, MOST))

    @property
    def ended(self) -> str:
        """How the job has ended; "" if nobody has said that."""
        outcome = self.outcome or (self.record.phase if self.record and self.status == CLOSED else "")
        return outcome if outcome in (SUCCEEDED, FAILED) else ""

    @property
    def state(self) -> str:
        """How it stands, in one sentence."""
        if self.broken:
            return f"broken: {self.broken}"
        if self.status == CLOSED:
            return "closed: no node can join this run" + (f"; its job has {self.ended}" if self.ended else "")
        size, lost = len(self._inside), sum(not one.alive for one in self._inside)
        nodes = count_nodes(size)
        return {
            ABSENT: "no node is here",
            SETUP: "a round is being opened",
            JOINABLE: describe_joined(size, self.lowest, self.highest) if self.lowest else f"{nodes} joined",
            FROZEN: f"{nodes} joined, {self.confirmed} confirmed",
            FINAL: f"running on {nodes}",
        }[self.status] + (f", {lost} of them lost" if lost else "")

    @property
    def then(self) -> str:
        """What happens next, and when."""
        if self.doubts or self.own_then:
            return self.own_then
        inside, left = self._inside, self.left.get(self.key)
        if self.status == ABSENT:
            return "the next node that joins opens a round"
        if self.status == SETUP:
            return f"another node opens the round if this one has not done so within {left} s"
        if self.status == JOINABLE and len(inside) < self.lowest:
            at = "" if self.since is None else f", the first at {clock(self.since + TIMEOUT)}"
            return f"waiting nodes time out after join_timeout (torchrun's default is {TIMEOUT} s{at})"
        if self.status == JOINABLE:
            at = "" if self.called is None else f", about {clock(self.called + LAST_CALL)}"
            return f"the round starts with {self.highest} nodes, or after the last call (30 s by default{at})"
        if self.status == FROZEN:
            limit = "" if left is None else f" within {left} s"
            return f"all nodes join again if one is lost or has not confirmed{limit}"
        if self.status == CLOSED:
            if left is None:
                return "PyTorch's handler has closed the run, so its id cannot be used again"
            return f"the id is free again in {span(left)}, at {clock(int(time.time() + left))}"
        if self.nameless or not all(one.alive for one in inside):
            return "the other nodes start a new round if at least MIN remain, and otherwise wait for a replacement"
        if self.waiting and len(inside) < self.highest:
            return "the nodes restart their workers in a new round with the waiting ones"
        return "the round goes on until a node is lost or joins"


def member(name: str, role: str, *, alive: bool, left: int | None, ttl: float) -> Member:
    """``left``: of its lease, which is granted for ``ttl`` seconds."""
    return Member(name, role, alive, join_time_of(name), left, None if left is None or left > ttl else ttl - left)


def _describe_missing_nodes(
    version: int, met: RoundMembers, here: Sequence[str], name_of: Callable[[str], str] = host_of
) -> Iterator[str]:
    """Who met in that version, and has nobody in its place among those who are here now."""
    missing, now = dict(sorted(met.members.items())), list(here)
    for part in (process_of, host_of):  # whose agent was started again has another process on the same host
        for rank, name in list(missing.items()):
            if (same := next((one for one in now if part(one) == part(name)), None)) is not None:
                now.remove(same)
                del missing[rank]
    for rank, name in missing.items():
        yield f"{name_of(name)} (had rank {rank} in protocol version {version}, at {clock(met.at)})"


def clock(seconds: int) -> str:
    """A time for people; with the day if that is not today."""
    then = time.localtime(seconds)
    today = then[:3] == time.localtime()[:3]
    return time.strftime("%H:%M:%S" if today else "%Y-%m-%d %H:%M:%S", then)


def span(seconds: float) -> str:
    """A time span in its two largest units."""
    whole = max(0, int(seconds))
    for size, large, small, part in ((86400, "d", "h", 3600), (3600, "h", "min", 60), (60, "min", "s", 1)):
        if whole >= size:
            return f"{whole // size} {large} {whole % size // part} {small}"
    return f"{whole} s"
