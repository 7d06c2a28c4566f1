"""What must hold of ``EtcdStore``, under the names that TLA+, tests and reports use.

Each invariant is judged on one state; the statement is its docstring. ``NEVER`` are the opposite: claims that must
be violated, because the situation that each denies is one that the invariants are about.
"""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.explorer import Check
from rallypoint.model.store import calls
from rallypoint.model.store.operation import IDLE, IN_DOUBT, OUTCOMES, READ, TABLE, TIMED_OUT, WRITTEN, Client
from rallypoint.model.store.system import Config, State, effects_of, handle, number_of, value_in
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
    numbers = [number_of(change.mark) for change in state.store.changes if change.is_effect]
    return len(numbers) == len(set(numbers))


def no_late_effect(config: Config, state: State) -> bool:
    """A delayed write can take effect only while its call runs, or after that has timed out."""
    etcd = state.store
    may_write = {number for number, _ in etcd.abandoned}
    may_write |= {number_of(client.mark) for client in _clients(state) if client.pc != IDLE}
    return all(
        number_of(change.mark) in may_write or not change.is_effect
        for late in etcd.flying
        for change in handle(config.rules, etcd, late.slot, late.sender)[0].changes[len(etcd.changes) :]
    )


def result_is_true(config: Config, state: State) -> bool:
    """A call that returns has written if and only if it says so, and over the value that its result is computed from.

    ``set`` and ``discard_many`` return nothing. They may also end because another client's write has superseded them.
    """
    return all(
        [change.found for change in effects_of(state.store, number_of(client.mark))]
        == ([client.old.value] if client.outcome == WRITTEN else [])
        for client in _clients(state)
        if client.outcome in (READ, WRITTEN) and client.call.name not in ("set", "discard_many")
    )


def doubt_has_cause(config: Config, state: State) -> bool:
    """A call ends in doubt only on v2, and only for one of two reasons.

    Either etcd has forgotten its history since the call's read, or this call and another have deleted without claims.
    """
    etcd = state.store

    def has_cause(client: Client) -> bool:
        has_rival = bool(etcd.concluded or etcd.intents - {client.mark})
        return client.old.read_at < etcd.forgotten or (client.has_intent and has_rival)

    return all(not config.rules.v3 and has_cause(client) for client in _clients(state) if client.outcome == IN_DOUBT)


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


def never_void(config: Config, state: State) -> bool:
    """etcd never holds a value that the store ignores. PyTorch's store and rallypoint 0.5.0 would return it."""
    return state.store.key.value == value_in(state.store)


def never_in_doubt(config: Config, state: State) -> bool:
    """No call ends in doubt."""
    return all(client.outcome != IN_DOUBT for client in _clients(state))


def never_resolved(config: Config, state: State) -> bool:
    """No call goes on with a creation whose history etcd has forgotten."""
    return all(client.pc != "deletions" for client in _clients(state))


def never_late(config: Config, state: State) -> bool:
    """No write takes effect after its call has timed out."""
    return not any(effects_of(state.store, number) for number, _ in state.store.abandoned)


NEVER: dict[str, Check] = {
    "NeverVoid": never_void,
    "NeverInDoubt": never_in_doubt,
    "NeverResolved": never_resolved,
    "NeverLate": never_late,
}


# TLA+: EventuallyReturns
def could_return(config: Config, state: State) -> bool:
    """Some call has not ended, and does not wait for a key that is absent."""
    value = value_in(state.store)
    return any(client.pc != IDLE and not calls.is_blocked(client.call, value) for client in _clients(state))


LIVENESS: dict[str, Liveness] = {"EventuallyReturns": Liveness("EventuallyReturns", could_return)}
