"""Describes the store's model. It has clients and one key, where a rendezvous has nodes and a document."""

from __future__ import annotations

from rallypoint.model.store import operation as store
from rallypoint.model.store.operation import FORGOTTEN, Answer, Entry, Request, Rules
from rallypoint.model.store.system import Config, State, value_in

HEADINGS = ("client", "etcd", "key")

_PLAIN = {
    store.Read: "read",
    store.Watch: "watch",
    store.Cancel: "cancel",
    store.ReadCancellation: "read the cancellation",
    store.Find: "find the write",
    store.Announce: "announce a deletion",
    store.ReadAnnouncement: "read the announcement",
}


def request_text(request: Request | None) -> str:
    if not isinstance(request, store.Write):
        return "" if request is None else _PLAIN[type(request)]
    condition = "" if request.token is None else f" if at index {request.token}" if request.token else " if absent"
    return ("delete" if request.value is None else f"write {request.value.decode()}") + condition


def reply_text(answer: Answer | None) -> str:
    if answer is None:
        return ""
    if answer.entry.token:
        return _entry_text(answer.entry)
    return "forgotten" if answer.at == FORGOTTEN else f"index {answer.at}" if answer.at else "-"


def is_theirs(config: Config, slot: int) -> bool:
    return False


def state_text(rules: Rules, state: State) -> str:
    key = state.store.key
    return _entry_text(key) + (", void" if key.value != value_in(state.store) else "")


def _entry_text(entry: Entry) -> str:
    return "(absent)" if entry.value is None else f"{entry.value.decode()} at index {entry.token}"
