"""Describes the store's model. It has clients and one key, where a rendezvous has nodes and a document."""

from __future__ import annotations

from rallypoint.model.store import operation as store
from rallypoint.model.store.operation import FORGOTTEN, READ, WRITTEN, Answer, Client, Entry, Request, Rules
from rallypoint.model.store.system import Config, State, value_in

HEADINGS = ("client", "etcd", "key and calls")

_PLAIN = {
    store.Read: "read",
    store.Watch: "watch",
    store.Cancel: "cancel",
    store.ReadCancellation: "read the cancellation",
    store.Find: "find the write",
    store.Announce: "announce a deletion",
    store.Conclude: "announce a past deletion",
    store.ReadAnnouncement: "read the intents and the announcement",
}


def request_text(request: Request | None) -> str:
    if isinstance(request, store.Intend):
        return "declare an intent" if request.is_declared else "withdraw the intent"
    if not isinstance(request, store.Write):
        return "" if request is None else _PLAIN[type(request)]
    condition = "" if request.token is None else f" if at index {request.token}" if request.token else " if absent"
    return ("delete" if request.value is None else f"write {request.value.decode()}") + condition


def reply_text(answer: Answer | None) -> str:
    if answer is None:
        return ""
    if answer.entry.token:
        return _entry_text(answer.entry)
    if answer.at == store.INTENDED:
        return "another intent"
    return "forgotten" if answer.at == FORGOTTEN else f"index {answer.at}" if answer.at else "-"


def is_theirs(config: Config, slot: int) -> bool:
    return False


def state_text(rules: Rules, state: State) -> str:
    key = state.store.key
    text = _entry_text(key) + (", void" if key.value != value_in(state.store) else "")
    return "; ".join([text, *(f"{slot}: {_call_text(client)}" for slot, client in state.workers if client.mark)])


def _call_text(client: Client) -> str:
    name, argument, expected, _ = client.call
    arguments = (expected, argument) if name == "compare_set" else (argument,) if argument else ()
    text = f"{name}({', '.join(repr(it.decode()) for it in arguments)})"
    if client.outcome not in (READ, WRITTEN):
        return f"{text} {client.outcome}".rstrip()
    return f"{text} returns {client.result.decode() if isinstance(client.result, bytes) else client.result}"


def _entry_text(entry: Entry) -> str:
    return "(absent)" if entry.value is None else f"{entry.value.decode()} at index {entry.token}"
