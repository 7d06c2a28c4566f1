"""The events in the trace of a job: each decision of an agent with what it had observed, and what came of it.

A line of a trace is the name of one of these classes, a blank, and the event as ``codec.py`` encodes it.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias, get_args

from rallypoint.model.agent.job.node import Action, Node, Observation
from rallypoint.model.agent.job.planning import Plan
from rallypoint.model.agent.job.ranks import Offer, Ranks
from rallypoint.model.agent.job.record import Member, Record, RollCall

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
    """A coordinator has made a plan from what it had read. The first fields are the arguments of ``plan_round``."""

    record: Record
    members: tuple[Member, ...]
    call: RollCall | None
    stopped: tuple[int, ...]
    offers: tuple[Offer, ...]
    plan: Plan
    """The plan as it is written, after ``complete_plan``."""
    returning: tuple[Member, ...] = ()
    """The new nodes on hosts that keep being lost, which have changed the plan."""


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


class Began(NamedTuple):
    """The node's machine has begun. ``machine/recording.py`` encodes the fields of the type Any."""

    version: int
    setup: Any


class Stepped(NamedTuple):
    """The machine has taken an event, and has returned this phase and these actions."""

    time: float
    event: Any
    phase: str
    actions: tuple[str, ...]
    reason: str
    checksum: int
    """It covers the arguments of the actions."""
    link: Any
    """It is None if it has not changed."""


Event: TypeAlias = Opened | Decided | Planned | Sent | Written | Started | Began | Stepped
KINDS: dict[str, type[Event]] = {kind.__name__: kind for kind in get_args(Event)}
