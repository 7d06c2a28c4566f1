"""Runs in words, of whichever protocol: those of a model as rows, recorded ones as the events of a sequence diagram."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rallypoint.cli.protocols import PROTOCOLS, Protocol, etcd
from rallypoint.cli.shared.console import table
from rallypoint.spec.sequence import Event
from rich.table import Table

if TYPE_CHECKING:  # what a live run needs is not installed everywhere
    from rallypoint.live.recorded import RecordedRun, RecordedRun3


def run_table(title: str, rows: Sequence[Mapping[str, Any]]) -> Table:
    """A run as a table."""
    return table(title, list(rows[0]) if rows else [], (list(row.values()) for row in rows), lines=True)


def run_rows(rules: Any, run: Sequence[Any], protocol: Protocol = etcd) -> list[dict[str, Any]]:
    """One row per step. A lost reply is marked: the worker will repeat its request, whether or not it arrived."""
    who, nobody, after = getattr(protocol, "HEADINGS", ("worker", "clock", "document after it"))
    rows = []
    for number, step in enumerate(run, start=1):
        reply = protocol.reply_text(step.reply)
        if step.action == "LoseReply":
            reply = "(none)" if step.reply is None else f"{reply} (lost)"
        rows.append(
            {
                "step": number,
                who: nobody if step.slot is None else step.state.workers[step.slot].id,
                "action": step.action,
                "request": protocol.request_text(step.request) or (step.key or ""),
                "reply": reply,
                after: protocol.state_text(rules, step.state),
            }
        )
    return rows


def recorded(run: RecordedRun | RecordedRun3) -> list[Event]:
    """Keys are told below the run's root, and attempts to meet by a number: their ids bear a host's name."""
    events, short = PROTOCOLS[run.api].events(run)
    names = re.compile("|".join(re.escape(name) for name in short if name))

    def brief(text: str) -> str:
        return names.sub(lambda found: short[found[0]], text)

    return [
        one._replace(request=brief(one.request), reply=brief(one.reply), document=brief(one.document)) for one in events
    ]
