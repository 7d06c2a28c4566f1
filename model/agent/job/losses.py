"""Keeps a node that is killed again and again from making its job loop forever.

Losing a node is free, because pre-emptions are normal. But a container that runs out of memory at the same step of
every round also looks like a lost node, and its cluster starts it again each time. So when a host has lost several
agents within a short time, its next return counts as a failure.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.planning import EXIT, REFUSE, START, Plan
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import REPEATED_LOSS, Member, Record
from rallypoint.model.agent.job.roster import Loss, Roster
from rallypoint.model.agent.job.rules import Rules

LOSSES_BEFORE_FAILURE = 3


def update_losses(
    losses: Sequence[Loss], lost: Sequence[Member], present: Collection[str], now: float
) -> tuple[Loss, ...]:
    """Add the members that were ``lost``. Forget old losses, and those of the ``present`` nodes, which were cut off."""
    kept = [loss for loss in losses if now - loss.time < Limits.loss_window_s and loss.node not in present]
    return (*kept, *(Loss(member.hostname, member.node, now) for member in lost))


def keeps_being_lost(hostname: str, losses: Sequence[Loss], now: float) -> bool:
    """Has this host lost agents in too many of the recent rounds? Agents lost together count once."""
    times = {loss.time for loss in losses if loss.host == hostname and now - loss.time < Limits.loss_window_s}
    return len(times) >= LOSSES_BEFORE_FAILURE


def is_turned_away(record: Record, roster: Roster, hostname: str, now: float) -> bool:
    """Would the running job refuse a new agent on this host? Then no workers need to restart for it."""
    has_restart_left = any(record.restarts < member.max_restarts for member in roster.members)
    is_replacement = any(member.hostname == hostname for member in roster.members)
    return not has_restart_left and not is_replacement and keeps_being_lost(hostname, roster.losses, now)


def find_returning_nodes(plan: Plan, losses: Sequence[Loss], now: float) -> tuple[Offer, ...]:
    """Return the new agents that this plan starts on hosts which keep being lost."""
    return tuple(
        offer
        for offer in (plan.nodes if plan.action == START else ())
        if offer.known.job_id != plan.record.job_id and keeps_being_lost(offer.member.hostname, losses, now)
    )


def charge_returning_nodes(rules: Rules, record: Record, plan: Plan, losses: Sequence[Loss], now: float) -> Plan:
    """Return what becomes of a plan that starts the round after ``record``, given the recent losses.

    A new agent on a host that keeps being lost uses up a restart. If none is left, it is refused, or the job fails if
    it cannot go on without it.
    """
    returning = find_returning_nodes(plan, losses, now)
    if not returning:
        return plan
    if plan.record.restarts < returning[0].member.max_restarts:
        return plan._replace(record=plan.record._replace(restarts=plan.record.restarts + 1))
    if len(plan.nodes) - len(returning) >= rules.min_nodes:
        return Plan(REFUSE, record, returning)
    return Plan(EXIT, record._replace(phase=FAILED, cause=REPEATED_LOSS, suspect=returning[0].member.hostname))
