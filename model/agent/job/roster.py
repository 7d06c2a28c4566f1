"""The roster of a round, with the job's history. The log and ``rallypoint status`` both show it."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.record import Member
from rallypoint.model.agent.job.time_lost import TimeLost
from rallypoint.model.core.release import Release, describe_conflict
from rallypoint.model.text import count_nodes

MAX_HISTORY_ROUNDS = 20
MAX_FAILED_HOSTS = 20  # Every assignment carries the failures of a round, and every roster those of the job.


class HostFailure(NamedTuple):
    """How often a host has failed in one way. ``kind`` is "failed" or "hung" for a worker, and "lost" for a node."""

    host: str
    kind: str
    times: int = 1
    node: str = ""
    """For a single failure: the node's name in the log."""


class RoundSummary(NamedTuple):
    """How one round came about. ``started`` is Unix time, and ``down_s`` how long no workers ran before it."""

    round: int = 0
    started: float = 0.0
    nodes: int = 0
    previous_nodes: int = 0
    restarts: int = 0
    changes: tuple[str, ...] = ()
    down_s: float = 0.0
    failures: tuple[HostFailure, ...] = ()
    """The failures that have ended the round before."""
    total_lost: TimeLost | None = None
    """What the job had lost when this round was planned. A stored roster may lack it."""
    round_id: str = ""

    def __str__(self) -> str:
        size = count_nodes(self.nodes)
        if self.previous_nodes not in (0, self.nodes):
            size += f" (was {self.previous_nodes})"
        down = [f"down {self.down_s:.1f} s"] if self.down_s else []
        return "; ".join([f"round {self.round}: {size}", *self.changes, *down])


class Loss(NamedTuple):
    """An agent that was lost without having said that it leaves. ``time`` is Unix time."""

    host: str
    node: str
    time: float


class Roster(NamedTuple):
    """The members of a round by rank, how they were launched, and the job's latest rounds up to this one."""

    members: tuple[Member, ...] = ()
    launches: tuple[Launch, ...] = ()
    history: tuple[RoundSummary, ...] = ()
    largest_size: int = 0
    total_down_s: float = 0.0
    losses: tuple[Loss, ...] = ()
    min_nodes: int = 0
    max_nodes: int = 0
    node_unit: int | None = None
    """It is None if the roster does not have these three options."""
    latecomers: tuple[str, ...] = ()
    """The rendezvous ids of former members that have missed this round, although they seemed to live."""
    failures: tuple[HostFailure, ...] = ()
    """The most frequent failures of the job's earlier rounds."""
    release: Release = Release()
    """That of the round's coordinator. All members have its protocol."""

    @property
    def time_lost(self) -> TimeLost:
        """What the job had lost when this round was planned. Only the members know how long its start has taken."""
        total = self.history[-1].total_lost if self.history else None
        seconds = self.total_down_s if total is None else total.seconds
        return TimeLost(seconds, is_complete=not seconds and (total is None or total.is_complete))

    def describe_other_release(self, stranger: str, release: Release) -> str:
        """Say why the ``stranger`` cannot take part in this round's job, or return "" if it can."""
        return describe_conflict("the job", self.release, stranger, release) if self.members else ""

    def has_member_among(self, rendezvous_ids: Collection[str]) -> bool:
        """Return whether one of these leases or heartbeats is that of a member."""
        return any(member.rendezvous_id in rendezvous_ids for member in self.members)
