"""Describes the store's model. It has clients and one key, where a rendezvous has nodes and a document."""

from __future__ import annotations

from rallypoint.model.store import operation as store
from rallypoint.model.store.operation import FORGOTTEN, READ, WRITTEN, Answer, Client, Entry, Request, Rules
from rallypoint.model.store.system import Config, State

HEADINGS = ("client", "etcd", "key and calls")

_PLAIN = {store.Read: "read", store.Watch: "watch", store.Find: "find the write"}


def request_text(request: Request | None) -> str:
    if not isinstance(request, store.Write):
        return "" if request is None else _PLAIN[type(request)]
    condition = "" if request.token is None else f" if at index {request.token}" if request.token else " if absent"
    return ("delete" if request.removes else f"write {_value_text(request.value)}") + condition


def reply_text(answer: Answer | None) -> str:
    if answer is None:
        return ""
    if answer.entry.token:
        return _entry_text(answer.entry)
    return "forgotten" if answer.at == FORGOTTEN else f"index {answer.at}" if answer.at else "-"


def is_theirs(config: Config, slot: int) -> bool:
    return slot in config.theirs


def state_text(rules: Rules, state: State) -> str:
    calls = (f"{slot}: {_call_text(client)}" for slot, client in state.workers if client.mark)
    return "; ".join([_entry_text(state.store.key), *calls])


def client_text(client: Client) -> str:
    if client.pc in store.TABLE:
        return f"{_call_text(client)}: {store.TABLE[client.pc].about}"
    return f"idle; {_call_text(client)}" if client.mark else "idle"


def _call_text(client: Client) -> str:
    name, argument, expected, _ = client.call
    arguments = (expected, argument) if name == "compare_set" else (argument,) if argument or name == "set" else ()
    text = f"{name}({', '.join(repr(it.decode()) for it in arguments)})"
    if client.outcome not in (READ, WRITTEN):
        return f"{text} {client.outcome}".rstrip()
    return f"{text} returns {_value_text(client.result) if isinstance(client.result, bytes) else client.result}"


def _value_text(value: bytes | None) -> str:
    return "a tombstone" if value is None else value.decode() or "''"


def _entry_text(entry: Entry) -> str:
    return f"{_value_text(entry.value)} at index {entry.token}" if entry.token else "(absent)"
