"""Describes the job's model. Its steps are decisions, so they have no requests or replies."""

from __future__ import annotations

from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import State

HEADINGS = ("node", "rendezvous", "record after it")


def state_text(rules: Rules, state: State) -> str:
    record, reports = state.store.record, dict(state.store.reports)
    members = ", ".join(f"{member.node} {reports.get(member.node, '')}".strip() for member in state.store.members)
    return f"round {record.round} {record.phase} [{members}], restarts {record.restarts}"
