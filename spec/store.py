"""What must hold of ``EtcdStore``, under the names that TLA+, tests and reports use.

Each invariant is judged on one state; the statement is its docstring. ``NEVER`` are the opposite: claims that must
be violated, because the situation that each denies is one that the invariants are about.
"""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.explorer import Check
from rallypoint.model.store import calls
from rallypoint.model.store.operation import (
    IDLE,
    IN_DOUBT,
    OUTCOMES,
    READ,
    TABLE,
    TIMED_OUT,
    UNREADABLE,
    WRITTEN,
    Client,
    want,
)
from rallypoint.model.store.system import Config, State, effects_of, handle
from rallypoint.spec.liveness import Liveness


def _clients(state: State) -> Iterator[Client]:
    return (client for _, client in state.workers)


def type_ok(config: Config, state: State) -> bool:
    """Every client is idle with a known outcome or at a line of its table, and the indices in the history grow."""
    indices = [change.at for change in state.store.changes]
    return indices == sorted(set(indices)) and all(
        client.outcome in ("", *OUTCOMES) if client.pc == IDLE else client.pc in TABLE for client in _clients(state)
    )


def at_most_once(config: Config, state: State) -> bool:
    """No call takes effect twice."""
    numbers = [change.number for change in state.store.changes if change.number]
    return len(numbers) == len(set(numbers))


def no_late_effect(config: Config, state: State) -> bool:
    """A delayed write can take effect only while its call runs, or after that has raised an error."""
    etcd = state.store
    may_write = {number for number, _ in etcd.abandoned}
    may_write |= {client.mark for client in _clients(state) if client.pc != IDLE}
    return all(
        late.sender.mark in may_write
        or handle(config.rules, etcd, late.slot, late.sender, want(config.rules, late.sender))[0].key == etcd.key
        for late in etcd.flying
    )


def _is_lost_set(state: State, slot: int, client: Client) -> bool:
    later = (change for change in state.store.changes if change.at > state.store.began[slot])
    is_explained = any(change.name == "set" or change.value in (None, client.call.argument) for change in later)
    return client.call.name == "set" and client.outcome in (READ, WRITTEN) and not is_explained


def result_is_true(config: Config, state: State) -> bool:
    """A call that returns has written if and only if it says so, and over the value that its result is computed from.

    ``set`` and ``discard_many`` return nothing. They may also end because another client's write has superseded them.
    But no ``set`` is lost: since its start, some ``set`` has written, or the key has been deleted or got its value.
    """
    return not any(_is_lost_set(state, slot, client) for slot, client in enumerate(_clients(state))) and all(
        [change.found for change in effects_of(state.store, client.mark)]
        == ([client.old.value] if client.outcome == WRITTEN else [])
        for client in _clients(state)
        if client.outcome in (READ, WRITTEN) and client.call.name not in ("set", "discard_many")
    )


def doubt_has_cause(config: Config, state: State) -> bool:
    """A call ends in doubt only on v2, and only if etcd has forgotten an event of the key since the call's read.

    Besides, the key's latest event is not the call's own. A ``set`` also can if others have used up its patience.
    """
    etcd = state.store

    def is_forgotten(client: Client) -> bool:
        has_gap = any(client.old.read_at < change.at <= etcd.forgotten for change in etcd.changes)
        return has_gap and etcd.changes[-1].number != client.mark

    def is_outrun(slot: int, client: Client) -> bool:
        others = sum(change.at > etcd.began[slot] and change.number != client.mark for change in etcd.changes)
        return client.call.name == "set" and others >= config.rules.patience

    return all(
        not config.rules.v3 and (is_forgotten(client) or is_outrun(slot, client))
        for slot, client in state.workers
        if client.outcome == IN_DOUBT
    )


def stop_has_cause(config: Config, state: State) -> bool:
    """A call raises a timeout only if its time has run out."""
    timed_out = sum(client.outcome == TIMED_OUT for client in _clients(state))
    return timed_out <= config.budget.give_ups - state.left.give_ups


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "AtMostOnce": at_most_once,
    "NoLateEffect": no_late_effect,
    "ResultIsTrue": result_is_true,
    "DoubtHasCause": doubt_has_cause,
    "StopHasCause": stop_has_cause,
}


def never_unreadable(config: Config, state: State) -> bool:
    """No call of PyTorch's store fails on what it has read."""
    return all(client.outcome != UNREADABLE for client in _clients(state))


def never_in_doubt(config: Config, state: State) -> bool:
    """No call ends in doubt."""
    return all(client.outcome != IN_DOUBT for client in _clients(state))


def never_late(config: Config, state: State) -> bool:
    """No write takes effect after its call has raised an error."""
    return not any(effects_of(state.store, number) for number, _ in state.store.abandoned)


NEVER: dict[str, Check] = {
    "NeverUnreadable": never_unreadable,
    "NeverInDoubt": never_in_doubt,
    "NeverLate": never_late,
}


# TLA+: EventuallyReturns
def could_return(config: Config, state: State) -> bool:
    """Some call has not ended, and does not wait for a key that is absent."""
    value = state.store.key.value
    return any(client.pc != IDLE and not calls.is_blocked(client.call, value) for client in _clients(state))


LIVENESS: dict[str, Liveness] = {"EventuallyReturns": Liveness("EventuallyReturns", could_return)}
