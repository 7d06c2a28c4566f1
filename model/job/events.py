"""The events in the trace of a job: each decision of an agent with what it had observed, and what came of it.

A line of a trace is the name of one of these classes, a blank, and the event as ``codec.py`` encodes it.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from rallypoint.model.job.node import Action, Node, Observation
from rallypoint.model.job.planning import Plan
from rallypoint.model.job.ranks import Offer, Ranks
from rallypoint.model.job.record import Member, Record, RollCall

FORMAT = 1


class Opened(NamedTuple):
    """The first event of each agent."""

    format: int
    run_id: str
    min_nodes: int
    max_nodes: int
    node_unit: int


class Decided(NamedTuple):
    """A member has decided on its next action."""

    node: Node
    seen: Observation
    action: Action


class Planned(NamedTuple):
    """A coordinator has made a plan from what it had read. The fields are the arguments of ``plan_round``."""

    record: Record
    members: tuple[Member, ...]
    call: RollCall | None
    stopped: tuple[int, ...]
    offers: tuple[Offer, ...]
    plan: Plan


class Sent(NamedTuple):
    """An agent is about to replace the record by compare-and-set."""

    before: Record
    after: Record


class Written(NamedTuple):
    """The store has confirmed that compare-and-set."""

    before: Record
    after: Record


class Started(NamedTuple):
    """A node is about to start workers."""

    node: str
    round_id: str
    ranks: Ranks


Event: TypeAlias = Opened | Decided | Planned | Sent | Written | Started
KINDS: dict[str, type[Event]] = {kind.__name__: kind for kind in (Opened, Decided, Planned, Sent, Written, Started)}
