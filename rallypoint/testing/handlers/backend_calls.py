"""Compares the calls that PyTorch's dynamic handler makes to our ``EtcdRendezvousBackend`` with the register's model.

A token is etcd's index of a write. So the results of the calls tell which states there have been, and in which order.
The model has to get from each state to the next by a write that some node has asked for, and has to give every call
the result that it really had.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rallypoint.model.etcd.store import Store
from rallypoint.model.register import operation, system
from rallypoint.model.register.operation import HARDENED, IDLE, KEY, READ, WRITTEN, Client
from rallypoint.testing.linearizability import Result


class BackendCall(NamedTuple):
    """One call of ``set_state``, or of ``get_state`` if it has no state."""

    state: bytes | None = None
    token: int | None = None
    has_returned: bool = False
    result: Result = None

    def __str__(self) -> str:
        return "get_state()" if self.state is None else f"set_state(state, token={self.token})"


def find_deviation(calls: Sequence[BackendCall]) -> str:
    """Return how the calls of all nodes deviate from the model, or an empty text if they do not."""
    stores: dict[int | None, system.Etcd] = {None: system.Etcd(Store(), (), (), 0, 0)}
    """The model's store at each token."""
    winners: set[BackendCall] = set()
    latest = None
    writers: defaultdict[bytes | None, list[BackendCall]] = defaultdict(list)
    for call in calls:
        writers[call.state].append(call)
    for token, state in sorted({(call.result[1], call.result[0]) for call in calls if call.result}):
        before = stores[latest]._replace(keys=replace(stores[latest].keys, index=token - 1))
        for call in writers[state]:
            if not call.has_returned or call.result == (state, token, True):
                after, result = _call_model(before, call)
                if result == (state, token, True):
                    stores[token] = after
                    winners.add(call)
        if token not in stores:
            return f"expected the state with token {latest} to last, as no call may replace it, but it became {token}"
        latest = token
    for call in dict.fromkeys(calls):
        if call.has_returned and call not in winners:
            _, expected = _call_model(stores[call.result[1] if call.result else None], call)
            if call.result != expected:
                return f"expected {call} to return {_describe(expected)}, but it has returned {_describe(call.result)}"
    return ""


def _call_model(store: system.Etcd, call: BackendCall) -> tuple[system.Etcd, Result]:
    """Let a client of the model make the whole call. Return the store after it, and the call's result."""
    if call.state is None:
        client = operation.start_get(Client())
    else:
        client = operation.start_set(HARDENED, Client(), call.state.hex(), call.token)
    while client.pc != IDLE:
        store, answer = system.apply(store, operation.want(client))
        client = operation.step(HARDENED, client, answer)
    if (node := store.keys.get(KEY)) is None:
        return store, None
    current = bytes.fromhex(node.value or ""), client.token
    return store, current if client.result == READ else (*current, client.result == WRITTEN)


def _describe(result: Result) -> str:
    return "None" if result is None else f"(state, {', '.join(map(str, result[1:]))})"
