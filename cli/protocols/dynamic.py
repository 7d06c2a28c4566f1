"""PyTorch's dynamic rendezvous, as it is seen from outside: its steps in words, and its live runs.

May live here: which keys are read, and what they say by the model. Must not live here: what serves other protocols too.
"""

from __future__ import annotations

from collections.abc import Iterable

from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic.document import NOTHING, Document
from rallypoint.model.dynamic.system import State
from rallypoint.model.dynamic.worker import Rules

# --- in words ---------------------------------------------------------------------------------------------------------


def request_text(request: stores.Request | None) -> str:
    """A request in words. "" for an event."""
    if request is None:
        return ""
    if isinstance(request, stores.Await):
        return "read state" if request.seen is None else "watch state"
    if isinstance(request, stores.Swap):
        return f"swap state = {document_text(request.document)}"
    if isinstance(request, stores.Confirm):
        return f"confirm round {request.round} as rank {request.rank}"
    if isinstance(request, stores.Gather):
        return f"await ranks {_listed(request.ranks)} of round {request.round}"
    if isinstance(request, stores.Publish):
        return f"set address of round {request.round} = {request.address}"
    return f"await address of round {request.round}"


def reply_text(reply: stores.Reply | None) -> str:
    """A reply in words. "" for an event."""
    if isinstance(reply, stores.View):
        return document_text(reply.document) + (f"; lost {_listed(reply.lost)}" if reply.lost else "")
    if isinstance(reply, stores.Found):
        return f"not yet; {reply_text(reply.view)}" if reply.value is None else reply.value or "all have confirmed"
    return "" if reply is None else "ok"


def document_text(document: Document) -> str:
    """The shared state in short."""
    if document == NOTHING:
        return "absent"
    stage = "complete" if document.complete else "last call" if document.last_call else "meeting"
    inside = [f"{rank}:{node}" if document.complete else node for node, rank in document.participants]
    lists = {"participants": inside, "waiting": document.waiting, "spares": document.spares}
    parts = [f"round {document.round} {stage}", *(f"{name} {_listed(nodes)}" for name, nodes in lists.items() if nodes)]
    if document.closed:
        parts.append(f"closed ({document.outcome})" if document.outcome else "closed")
    return ", ".join(parts)


def _listed(items: Iterable[object]) -> str:
    return f"[{' '.join(map(str, items))}]"


def state_text(rules: Rules, state: State) -> str:
    """The document of a state."""
    return document_text(state.store.document)


def keys(state: State) -> list[tuple[str, str, bool]]:
    """Key, value in short, and whether it may expire, as a heartbeat does."""
    store = state.store
    found = [] if store.document == NOTHING else [("state", document_text(store.document), False)]
    for node in store.document.beating:
        found.append((f"heartbeat/{node}", "silent" if node in store.silent else "beating", True))
    for one in store.rounds:
        for name, value in one._asdict().items():
            if value and name != "number":
                text = _listed(value) if isinstance(value, tuple) else str(value)
                found.append((f"round {one.number}/{name}", text, False))
    return found
