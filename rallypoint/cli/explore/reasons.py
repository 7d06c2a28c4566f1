"""Says why a step of the model leads where it does. The words come from the reply, the specification and the model."""

from __future__ import annotations

import re
from typing import Any

from rallypoint.cli.shared.spaces import Model
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd.variants import machine
from rallypoint.model.relation import Step
from rallypoint.spec.clauses import in_tla, text_at

_CAUSES = {
    "Arrive": "A write that was in flight arrives, and nobody gets its reply",
    "Batch": "One write enters several nodes at once",
    "CloseForAll": "A node that has given up ends the job of all others",
    "ExpireDocument": "The document's TTL runs out",
    "StartSet": "An idle client calls set_state",
}
"""For the actions whose comment in the specification cannot be understood by itself."""


def find_cause(model: Model, before: Any, step: Step) -> str:
    """Say what happens in a step, or what its node learns from it. The result is a sentence without its full stop."""
    if not _is_answered(before, step):
        place = in_tla(step.action, model.protocol)
        comment = " ".join(re.findall(r"^\\\* (.*)", text_at(place), re.M)) if place else ""
        return _CAUSES.get(step.action) or re.split(r"\.(?: |$)|, so this node", comment)[0]
    *_, reply, document = model.rows([step])[0].values()
    value = getattr(step.reply, "value", None) or ""
    is_document = isinstance(step.reply, etcd.Reply) and value.startswith("{")
    node_id = before.workers[step.slot].id
    own_id = f"finds its own id {node_id} in the document" if is_document and f'"{node_id}"' in value else ""
    if reply.startswith("refused"):
        refused = f"The request is refused ({reply.partition(': ')[2]})"
        if own_id:
            return f"{refused}, but the node reads again and {own_id} “{document}”"
        return refused + ", and a new read does not tell the node that this write has been made" * is_document
    if step.state.store != before.store:
        return "The request succeeds" + f" and leaves the document “{document}”" * is_document
    if isinstance(step.reply, etcd.Snapshot) and step.reply.crowd:
        return f"The leader finds the keep-alives that it has waited for ({', '.join(step.reply.crowd)})"
    if own_id:
        return f"The node {own_id} “{reply}”"
    return f"The reply is “{reply}”" if reply not in ("", "-", "ok") else f"The store answers in the state “{document}”"


def quote_rule(model: Model, before: Any, step: Step) -> str:
    """Return the docstrings of the functions that have built a write and handled its reply. This covers etcd v2."""
    if not isinstance(model.space, system.Config) or not _is_answered(before, step):
        return ""
    worker = before.workers[step.slot]
    row = machine.table(system.rules_of(model.space, worker))[worker.pc]
    functions = (row.want, row.react) if isinstance(step.request, etcd.WRITES) else (row.react,)
    return " ".join((function.__doc__ or "").partition("\n")[0] for function in functions).replace("``", "").strip()


def _is_answered(before: Any, step: Step) -> bool:
    """Return whether a node gets the reply to a request in this step, without any fault."""
    return step.slot is not None and step.request is not None and before.left == step.state.left
