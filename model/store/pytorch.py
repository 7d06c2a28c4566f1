"""A client with the rules of PyTorch's ``EtcdStore``, which can share a key with ours on the v2 API.

It cannot delete, and leaves no marks. Its ``set`` has no condition. Its ``add`` first tries to create the key, and then
swaps on the condition that the key has the same text. It gets no faults, because it is known not to survive them (S-B).
"""

from __future__ import annotations

from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import READ, UNREADABLE, Answer, Client, Entry, Rules

NAMES = ("get", "wait", "check", "set", "add")


# TLA+: TheirBegun
def start(call: Call, mark: int) -> Client:
    """Begin a call. Its mark only numbers it."""
    client = Client("read", call, mark)
    if call.name in ("set", "add"):
        return store.begin_write(client._replace(new=call.argument), None if call.name == "set" else 0)
    return client


# TLA+: TheirOnRead
def _on_read(client: Client, entry: Entry) -> Client:
    """A tombstone counts as present, but cannot be decoded. ``add`` needs a number."""
    is_tombstone = entry.token and entry.value is None
    if (client.call.name == "add" and not entry.value) or (client.call.name == "get" and is_tombstone):
        return store.ended(client, UNREADABLE)
    return store.ended(client._replace(old=Entry(b"")), READ) if is_tombstone else store.decide(client, entry)


def step(rules: Rules, client: Client, answer: Answer) -> Client:
    """Return the client's state after the answer to its request."""
    return _on_read(client, answer.entry) if client.pc == "read" else store.step(rules, client, answer)
