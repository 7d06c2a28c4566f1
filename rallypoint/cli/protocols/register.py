"""Describes the register's model. It has clients and a state, where a rendezvous has nodes and a document."""

from __future__ import annotations

from rallypoint.cli.protocols import etcd
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import KEY, UPSTREAM, Answer, Client, Find, FindConfirmation, Request, Rules
from rallypoint.model.register.system import Config, State

HEADINGS = ("client", "etcd", "state")

_RESULTS = {
    register.WRITTEN: "has succeeded",
    register.FOUND: "has succeeded, as etcd's history shows",
    register.REFUSED: "was refused, and has returned the current state",
    register.ABSENT: "has returned None",
    register.ERROR: "has raised a connection error, although etcd has answered",
    register.UNKNOWN: "has timed out",
    register.READ: "has returned the state",
}


def request_text(request: Request | None) -> str:
    if isinstance(request, FindConfirmation):
        return f"find the confirmation of {request.value}"
    return f"find {request.value}" if isinstance(request, Find) else etcd.request_text(request)


def reply_text(answer: Answer | None) -> str:
    return "" if answer is None else etcd.reply_text(answer.reply)


def is_theirs(config: Config, slot: int) -> bool:
    return config.rules == UPSTREAM


def state_text(rules: Rules, state: State) -> str:
    node = state.store.keys.get(KEY)
    return "(absent)" if node is None else f"{node.value} at index {node.modified}"


def client_text(client: Client) -> str:
    call = "get_state()" if client.value is None else f"set_state({client.value}, token={client.given})"
    if client.pc in register.TABLE:
        return f"{call}: {register.TABLE[client.pc].about}"
    return f"idle with token {client.token}; {call} {_RESULTS[client.result]}" if client.result else "idle"
