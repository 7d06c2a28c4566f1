"""Describes the runs of any protocol's model as tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from rallypoint.cli.protocols import ModelText, etcd
from rallypoint.cli.shared.console import table


def heading_of(key: str) -> str:
    """Return the heading for a key of ``run_rows``. The keys are public, and call a node a worker."""
    return "node" if key == "worker" else key


def run_table(title: str, rows: Sequence[Mapping[str, Any]]) -> Table:
    """Lay out the result of ``run_rows`` as a table."""
    heads = [heading_of(key) for key in rows[0]] if rows else []
    return table(title, heads, (list(row.values()) for row in rows), lines=True)


def run_rows(rules: Any, run: Sequence[Any], protocol: ModelText = etcd) -> list[dict[str, Any]]:
    """Return a row for each step. A lost reply is marked, because it explains why the node repeats its request."""
    who, nobody, after = getattr(protocol, "HEADINGS", ("worker", "clock", "document after it"))
    rows = []
    for number, step in enumerate(run, start=1):
        reply = protocol.reply_text(step.reply)
        if step.action == "LoseReply":
            reply = "(none)" if step.reply is None else f"{reply} (lost)"
        elif step.action in ("Delay", "DelayGrant"):
            reply = "(none; the request stays in flight)"
        environment = "etcd" if step.action == "Arrive" else nobody
        rows.append(
            {
                "step": number,
                who: environment if step.slot is None else step.state.workers[step.slot].id,
                "action": step.action,
                "request": protocol.request_text(step.request) or (step.key or ""),
                "reply": reply,
                after: protocol.state_text(rules, step.state),
            }
        )
    return rows
