"""What must hold of the rendezvous backend's register, under the names that TLA+, tests and reports use.

Each invariant is judged on one state; the statement is its docstring. ``NEVER`` are the opposite: claims that must
be violated, because the situation that each denies is one that the invariants are about.
"""

from __future__ import annotations

from rallypoint.model.explorer import Check
from rallypoint.model.register import operation as register
from rallypoint.model.register.system import Config, Effect, State, given
from rallypoint.spec.liveness import Liveness


def type_ok(config: Config, state: State) -> bool:
    """Every client is idle with a known result or at a line of its table; indices of effects grow."""
    indices = [effect.modified for effect in state.store.effects]
    return indices == sorted(set(indices)) and all(
        client.result in ("", *register.RESULTS) if client.pc == register.IDLE else client.pc in register.TABLE
        for _, client in state.workers
    )


def _confirmations(state: State) -> list[Effect]:
    """Return the writes that have replaced a creation by its own value."""
    effects = state.store.effects
    created = {(effect.modified, effect.value) for effect in effects if not effect.over}
    return [effect for effect in effects if (effect.over, effect.value) in created]


def no_lost_update(config: Config, state: State) -> bool:
    """A write takes effect once, and only on what its author saw: the state of its token, or none."""
    confirmations = _confirmations(state)
    updates = [effect for effect in state.store.effects if effect not in confirmations]
    return len(updates) == len({effect.value for effect in updates}) and all(
        effect.over == (given(effect.value) or 0) for effect in updates
    )


def token_never_creates(config: Config, state: State) -> bool:
    """A write that carries a token, however wrong, never makes a state where there is none."""
    return all(effect.over != 0 or given(effect.value) is None for effect in state.store.effects)


def own_write_is_success(config: Config, state: State) -> bool:
    """A client is told that its write took effect if and only if it did, unless it gave up."""
    done = {effect.value for effect in state.store.effects}
    return all(
        (client.value in done) == (client.result in (register.WRITTEN, register.FOUND))
        for _, client in state.workers
        if client.value is not None and client.result not in ("", register.UNKNOWN)
    )


def one_token_per_state(config: Config, state: State) -> bool:
    """No client holds a token that a confirmation has made stale, although its state has stayed the same."""
    replaced = {effect.over for effect in _confirmations(state)}
    return not any(client.token in replaced for _, client in state.workers)


def vanished_is_told(config: Config, state: State) -> bool:
    """A state that vanished is told as such: no client sees a connection error where etcd has answered."""
    return all(client.result != register.ERROR for _, client in state.workers)


def creation_returns_state(config: Config, state: State) -> bool:
    """A write without a token never returns None: it creates the state, or returns the one that exists."""
    return not any(
        client.result == register.ABSENT and client.value is not None and client.given is None
        for _, client in state.workers
    )


def stop_has_cause(config: Config, state: State) -> bool:
    """A call ends without a result only if it has timed out."""
    unknown = sum(client.result == register.UNKNOWN for _, client in state.workers)
    return unknown <= config.budget.give_ups - state.left.give_ups


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "NoLostUpdate": no_lost_update,
    "TokenNeverCreates": token_never_creates,
    "OwnWriteIsSuccess": own_write_is_success,
    "OneTokenPerState": one_token_per_state,
    "VanishedIsTold": vanished_is_told,
    "CreationReturnsState": creation_returns_state,
    "StopHasCause": stop_has_cause,
}


def never_stale(config: Config, state: State) -> bool:
    """Nobody's token is ever out of date."""
    return not any(client.result == register.REFUSED and client.given for _, client in state.workers)


def never_vanished(config: Config, state: State) -> bool:
    """No state vanishes while its token is used."""
    return not any(client.result == register.ABSENT and client.given for _, client in state.workers)


def never_found(config: Config, state: State) -> bool:
    """No write is ever found by looking back."""
    return all(client.result != register.FOUND for _, client in state.workers)


def never_late(config: Config, state: State) -> bool:
    """No write takes effect whose author has given up."""
    done = {effect.value for effect in state.store.effects}
    return not any(client.result == register.UNKNOWN and client.value in done for _, client in state.workers)


NEVER: dict[str, Check] = {
    "NeverStale": never_stale,
    "NeverVanished": never_vanished,
    "NeverFound": never_found,
    "NeverLate": never_late,
}


def some_call_runs(config: Config, state: State) -> bool:
    """Some call has not returned yet."""
    return any(client.pc != register.IDLE for _, client in state.workers)


LIVENESS = {"EventuallyReturns": Liveness("EventuallyReturns", some_call_runs)}
"""Once the faults stop, each call returns."""
