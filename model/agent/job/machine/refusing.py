"""A newcomer that does not fit a running job gets the error, and the members go on.

Our nodes compare their release and their options with the job's before they join. A node of PyTorch knows nothing of
``node_unit``. It shows only in the rank exchange, and the members refuse it as ``model/core/refusal.py`` describes.

The members keep their workers, unless the refused node would have completed a unit. While the refusal stands, which is
for about 15 s, ``set_closed()`` can raise an error and must then be repeated. A node of PyTorch that times out while it
waits behind a full round still closes the run.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job.machine.actions import (
    Log,
    PostRefusal,
    ReadMembership,
    ReadRecord,
    ReadRound,
    RetriedOnce,
)
from rallypoint.model.agent.job.machine.events import Entered, Event, MembershipRead, RecordRead, RoundRead, Woken
from rallypoint.model.agent.job.machine.phases import ComparingOptions, Refusing
from rallypoint.model.agent.job.machine.state import NodeState, Ready, Setup, fail, finish, perform, sleep
from rallypoint.model.agent.job.machine.values import Trouble
from rallypoint.model.agent.job.record import ENDED
from rallypoint.model.core.node_ids import process_of
from rallypoint.model.text import describe_other_bounds

POLL_INTERVAL_S = 0.25
UNIT_NEEDS_AGENTS = "node_unit needs rallypoint's agent on all nodes: give the others our backend, too"


def describe_other_options(setup: Setup, found: RoundRead) -> str:
    """Say how this node's release or options differ from those of a job that has not ended, or return ""."""
    roster, rules = found.roster, setup.rules
    if found.record.phase in ENDED:
        return ""
    if (conflict := roster.describe_other_release("this node", setup.release)) or roster.node_unit is None:
        return conflict
    bounds = rules.min_nodes, rules.max_nodes
    if (roster.min_nodes, roster.max_nodes) != bounds:
        return describe_other_bounds((roster.min_nodes, roster.max_nodes), bounds)
    if roster.node_unit != rules.node_unit:
        units = f"the job has node_unit={roster.node_unit}, and this node has node_unit={rules.node_unit}"
        return f"{units}: give all nodes the same value"
    return ""


def step_comparing_options(phase: ComparingOptions, event: Event, node: NodeState, now: float) -> Ready | None:
    """The members of a killed job seem alive for a heartbeat timeout, and living ones seem dead between two rounds.

    So a node that does not fit waits for both times, about 12 s by default, before it exits.
    """
    match event:
        case Entered() | Woken():
            return perform(phase, node, RetriedOnce(ReadRecord()))
        case RecordRead(record):
            return perform(phase, node, RetriedOnce(ReadRound(record, living=True)))
        case RoundRead(_, roster, living) if difference := describe_other_options(node.setup, event):
            members = {process_of(member.rendezvous_id) for member in roster.members}
            if not members.isdisjoint(map(process_of, living)):
                if now >= phase.since + min(node.limits.heartbeat_s + node.settle_s, node.limits.join_s):
                    return fail(phase, node, Trouble.INVALID, f"run {node.setup.run_id!r}: {difference}")
                phase = replace(phase, seen_alive_at=now)
            if now < phase.seen_alive_at + node.settle_s:
                return sleep(phase, node, now + POLL_INTERVAL_S, "a job with other options may be alive")
            return finish(phase, node, event)
        case RoundRead():
            return finish(phase, node, event)
    return None


def step_refusing(phase: Refusing, event: Event, node: NodeState, now: float) -> Ready | None:
    """Only a node that has been a member posts the refusal. Any other may itself be the one that does not fit."""
    match event:
        case Entered() if node.member_ticket:
            line = "refusing a node of PyTorch, because it cannot keep to node_unit"
            return perform(phase, node, PostRefusal(), Log(line, "WARNING"), ReadMembership())
        case Entered():
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if record.phase not in ENDED and record.job_id != node.predecessor.job_id:
            return perform(phase, node, ReadRound(record))
        case Woken() if node.member_ticket:  # On etcd, a write that counts a waiting node drops the notice.
            return perform(phase, node, PostRefusal(), ReadMembership())
        case RoundRead(roster=roster) if roster.node_unit == node.rules.node_unit:
            return perform(phase, node, ReadMembership())
        case Woken():
            return perform(phase, node, ReadMembership())
        case MembershipRead(is_stale=False) if now < phase.deadline and node.link.is_member:
            return sleep(phase, node, now + POLL_INTERVAL_S, "the refused node is still in the round")
        case MembershipRead(is_stale) if is_stale or node.member_ticket:
            return fail(phase, node, Trouble.INTERRUPTED, "the round had a node that cannot keep to node_unit")
        case RecordRead() | RoundRead() | MembershipRead():
            return fail(phase, node, Trouble.INVALID, UNIT_NEEDS_AGENTS)
    return None
