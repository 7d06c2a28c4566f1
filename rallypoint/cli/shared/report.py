"""The state of a run, its missing nodes, and what happens next.

A report has the same form for every protocol, and ``cli/protocols`` fills it in.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from rallypoint.impl.core.identity import RoundMembers, host_of, join_time_of
from rallypoint.model.core.labels import Label
from rallypoint.model.core.node_ids import ID_FORM, process_of
from rallypoint.model.etcd.document import ABSENT, CLOSED, FINAL, FROZEN, JOINABLE, SETUP
from rallypoint.model.etcd.forecast import PossibleStep

TIMEOUT = 900  # torchrun's default timeout of a rendezvous, in seconds.
LAST_CALL = 30  # The default length of a last call, in seconds.
MOST = 100_000  # The most missing nodes that are listed. A larger count comes from a damaged document.
WAITING = "waiting"
DYNAMIC_ID_FORM = re.compile(r"(?P<host>.+)_(?P<pid>[0-9]+)_[0-9]+(/plain)?")


class Member(NamedTuple):
    """A node that takes part in a run, or waits to."""

    who: str
    """The node's id in the protocol."""
    role: str
    """For example "member 0", "participant 1" or "waiting"."""
    alive: bool
    """False if its lease is gone."""
    since: int | None
    """The Unix time at which it began to join, by its own clock. It is None if unknown."""
    ttl_left: int | None
    """The seconds that remain of its lease, or None if it has none."""
    renewed_ago: float | None
    """How many seconds ago the lease was renewed, or None if that is unknown."""


@dataclass(frozen=True)
class Report:
    """The state of one run at the moment at which it was read."""

    directory: str
    """Where the run's keys are."""
    key: str
    """The key of the document. If the run has a separate closed marker, it is the key of that."""
    status: str
    """The status of the document, or ABSENT, or "broken"."""
    document: str
    """A summary of the document, for readers who know the protocol."""
    text: str | None
    """The text of the document, or None if there is none."""
    keys: tuple[str, ...] = ()
    """All keys of the run."""
    at: int = 0
    """etcd's index at the time of the read."""
    written: int = 0
    """etcd's index when the document was last written."""
    left: Mapping[str, int] = field(default_factory=dict)
    """For each key that has a TTL: the seconds until it expires."""
    directory_left: int | None = None
    """The seconds until the run's whole directory expires, or None if it never does."""
    versions: int | None = None
    """How many rounds the protocol has had, if that is known."""
    lowest: int = 1
    """The minimum number of nodes, or 0 if the run does not state it."""
    highest: int = 1
    """The maximum number of nodes."""
    version: int | None = None
    """The protocol's number of the current round."""
    confirmed: int = 0
    """How many nodes have confirmed the round."""
    waiting: int = 0
    """How many nodes wait to be admitted."""
    called: int | None = None
    """The Unix time at which the node that times the last call began to join."""
    members: tuple[Member, ...] = ()
    """The participants, followed by the waiting nodes."""
    met: tuple[int, RoundMembers] | None = None
    """The number and the members of the last round that was completed."""
    outcome: str = ""
    """The job's outcome, if the run was closed with one."""
    awaited: str = ""
    """For whom the run waits, in words."""
    prospects: Callable[[], Sequence[PossibleStep]] = tuple
    """Computes what can happen next. That is slow for a large run, so it is done only on demand."""
    doubts: tuple[str, ...] | None = None
    """Why the model cannot be in this state. It is empty if it can, and None if that was not checked."""
    broken: str = ""
    """Why the document is invalid, or an empty text if it is valid."""
    nameless: int = 0
    """How many nodes are missing whose names the run has not kept."""
    own_then: str = ""
    """The protocol's own text for ``then``, where the common one does not fit."""

    @property
    def _participants(self) -> list[Member]:
        return [member for member in self.members if member.role != WAITING]

    @cached_property
    def _labels(self) -> dict[Label, str]:
        """The names that the job's log has for its nodes. A run alone does not tell them."""
        return {}

    @cached_property
    def _processes_by_host(self) -> Counter[str]:
        return Counter(process.hostname for process in {*self._labels, *(locate(it.who) for it in self.members)})

    def name_of(self, node_id: str) -> str:
        """Return the name that the job's log has for a node, or would have if the node were a member."""
        process = locate(node_id)
        is_shared = self._processes_by_host[process.hostname] > 1
        return self._labels.get(process) or (process.encode() if is_shared else process.hostname)

    @property
    def since(self) -> int | None:
        """The Unix time since which the run has been in this state, or None if that is unknown."""
        if self.status == FINAL and self.met is not None:
            version, last_round = self.met
            return last_round.at if version == self.version else None
        if self.status in (FINAL, CLOSED):
            return None
        return min((member.since for member in self._participants if member.since is not None), default=None)

    @cached_property
    def missing(self) -> tuple[str, ...]:
        """A text for each node whose lease is gone, and for each member of the last round that has not come back."""
        if self.status == CLOSED or self.broken:
            return ()
        missing = [
            f"{self._labels.get(locate(it.who), it.who)} ({it.role}; its lease has run out, or it has left)"
            for it in self.members
            if not it.alive
        ]
        if self.met is not None and self.status != FINAL:
            version, last_round = self.met
            present = [member.who for member in self.members]
            missing += _describe_missing_nodes(version, last_round, present, self.name_of)
        missing += ["a former node (it has left, or was lost)"] * min(self.nameless, MOST)
        return tuple(missing)

    @property
    def awaited_names(self) -> str:
        """The text of ``awaited``, with names in place of the protocol's ids."""
        ids = {member.who for member in self.members}
        return re.sub(r"[^\s,]+", lambda word: self.name_of(word[0]) if word[0] in ids else word[0], self.awaited)

    @property
    def then(self) -> str:
        """What happens next, and when."""
        if self.doubts or self.own_then:
            return self.own_then
        participants = self._participants
        left = self.left.get(self.key)
        if self.status == ABSENT:
            return "the next node that joins opens a round"
        if self.status == SETUP:
            return f"another node opens the round if this one has not done so within {left} s"
        if self.status == JOINABLE and len(participants) < self.lowest:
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
        if self.nameless or not all(member.alive for member in participants):
            return "the other nodes start a new round if at least MIN remain, and otherwise wait for a replacement"
        if self.waiting and len(participants) < self.highest:
            return "the nodes restart their workers in a new round with the waiting ones"
        return "the round goes on until a node is lost or joins"


def locate(node_id: str) -> Label:
    """Return the host and the process in the id of any protocol, or the whole id if it has another form."""
    if form := ID_FORM.fullmatch(node_id):
        return Label(host_of(node_id), form["pid"])
    form = DYNAMIC_ID_FORM.fullmatch(node_id)
    return Label(form["host"], form["pid"]) if form else Label(node_id)


def member(name: str, role: str, *, alive: bool, left: int | None, ttl: float) -> Member:
    """Describe a node whose lease is renewed for ``ttl`` seconds at a time, of which ``left`` remain."""
    renewed_ago = None if left is None or left > ttl else ttl - left
    return Member(name, role, alive, since=join_time_of(name), ttl_left=left, renewed_ago=renewed_ago)


def _describe_missing_nodes(
    version: int, last_round: RoundMembers, present: Sequence[str], name_of: Callable[[str], str] = host_of
) -> Iterator[str]:
    """Describe each member of the last round for which none of the ``present`` nodes stands.

    A node has a new id in each round. It is matched by its process first, and then by its host, in case it restarted.
    """
    missing = dict(sorted(last_round.members.items()))
    unmatched = list(present)
    for identity_of in (process_of, host_of):
        for rank, name in list(missing.items()):
            match = next((node for node in unmatched if identity_of(node) == identity_of(name)), None)
            if match is not None:
                unmatched.remove(match)
                del missing[rank]
    for rank, name in missing.items():
        yield f"{name_of(name)} (had rank {rank} in protocol version {version}, at {clock(last_round.at)})"


def clock(seconds: int) -> str:
    """Format a Unix time as a local time of day, with the date unless that is today."""
    moment = time.localtime(seconds)
    is_today = time.strftime("%Y-%m-%d", moment) == time.strftime("%Y-%m-%d")
    return time.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M:%S", moment)


def span(seconds: float) -> str:
    """Format a duration in its two largest units, such as "2 h 5 min"."""
    minutes, secs = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {secs} s" if minutes else f"{secs} s"
