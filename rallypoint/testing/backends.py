"""Tests for any ``RendezvousBackend``: the contract that PyTorch documents, and linearizability under concurrency."""

from __future__ import annotations

import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, TypeAlias, TypeVar

import pytest
from hypothesis import HealthCheck, Phase, event, given, settings
from hypothesis import strategies as st
from torch.distributed.elastic.rendezvous import RendezvousConnectionError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend

from rallypoint.model.verdicts import HARNESS_FAILED
from rallypoint.testing.linearizability import RegisterCall, is_linearizable, shrink_history
from rallypoint.testing.link import Link

MakeBackend: TypeAlias = Callable[[str], RendezvousBackend]
Programs: TypeAlias = tuple[tuple[str, ...], ...]
"""The operations of each client."""
_Turn: TypeAlias = tuple[str, threading.Barrier]
_T = TypeVar("_T")

SET, GET, SET_STALE, CREATE = "set", "get", "set with the previous token", "set without a token"
HISTORY_TIMEOUT_S = 120
RACES = 15
MAX_ATTEMPTS = 30
RETRY_PAUSE_S = 0.02
MAX_MESSAGES_PER_CALL = 40
INTERRUPT_PROBABILITY = 0.02
INTERRUPT_S = 1e-4

_PROGRAM = st.lists(st.sampled_from([SET, SET, SET, GET, SET_STALE, CREATE]), min_size=1, max_size=8).map(tuple)
# Each example has its own run, so examples may share the fixture. All else comes from the user's profile.
_with_shared_fixture = settings(
    deadline=None,
    report_multiple_bugs=False,
    phases=[phase for phase in settings().phases if phase is not Phase.explain],  # It would only explain the cache.
    suppress_health_check=[
        *settings().suppress_health_check,
        HealthCheck.function_scoped_fixture,
        HealthCheck.differing_executors,
    ],
)


class BackendTests:
    """Derive a class whose name begins with ``Test``, give it the fixture ``make_backend``, and run pytest."""

    @pytest.fixture
    def make_backend(self) -> MakeBackend:
        """Return a function that takes a run id and returns a new client of that run's state.

        It is called from several threads. Clients with the same run id must share their state.
        """
        raise NotImplementedError(f"{type(self).__name__} needs a fixture make_backend: run id -> RendezvousBackend")

    @pytest.fixture
    def lossy_link(self) -> Iterator[Link]:
        """If ``make_backend`` connects to ``lossy_link.to(host, port)``, one test loses requests and replies."""
        with closing(Link()) as link:
            yield link

    def test_it_has_a_name(self, make_backend: MakeBackend) -> None:
        name = _retry(lambda: make_backend(_new_run_id())).name
        assert isinstance(name, str)
        assert name

    def test_a_new_run_has_no_state(self, make_backend: MakeBackend) -> None:
        assert _Retrying(make_backend, _new_run_id()).get_state() is None

    def test_the_first_state_is_set_without_a_token(self, make_backend: MakeBackend) -> None:
        assert _set(_Retrying(make_backend, _new_run_id()), b"first") is not None

    def test_the_current_token_replaces_the_state(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        first = _set(backend, b"first")
        second = _set(backend, b"second", first)
        assert second != first
        assert backend.get_state() == (b"second", second)

    def test_a_stale_token_changes_nothing(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        tokens = [None]
        for number in range(5):
            tokens.append(_set(backend, b"state %d" % number, tokens[-1]))
        for stale in tokens[1:-1]:
            assert backend.set_state(b"late", stale) == (b"state 4", tokens[-1], False)
        assert backend.get_state() == (b"state 4", tokens[-1])

    def test_an_unknown_token_changes_nothing(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        token = _set(backend, b"first")
        for unknown in _make_unknown_tokens(make_backend):
            if unknown != token:
                assert backend.set_state(b"second", unknown) == (b"first", token, False), f"with the token {unknown!r}"
        assert backend.get_state() == (b"first", token)

    def test_an_unknown_token_creates_no_state(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        for unknown in _make_unknown_tokens(make_backend):
            assert backend.set_state(b"first", unknown) is None, f"with the token {unknown!r}"
        assert backend.get_state() is None

    def test_the_outcome_of_a_lost_message_is_not_guessed(self, make_backend: MakeBackend, lossy_link: Link) -> None:
        _Retrying(make_backend, _new_run_id()).get_state()
        if not lossy_link.is_used:
            pytest.skip("lost replies are not checked: let make_backend connect to lossy_link.to(host, port)")
        for operation in SET, SET_STALE, CREATE, GET:
            if failure := _lose_each_message(make_backend, lossy_link, operation):
                raise failure

    def test_a_state_is_not_replaced_without_a_token(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        token = _set(backend, b"first")
        assert backend.set_state(b"second") == (b"first", token, False)
        assert backend.get_state() == (b"first", token)

    def test_clients_share_the_state_and_its_tokens(self, make_backend: MakeBackend) -> None:
        run_id = _new_run_id()
        writer, reader = _Retrying(make_backend, run_id), _Retrying(make_backend, run_id)
        first = _set(writer, b"first")
        assert reader.get_state() == (b"first", first)
        second = _set(_Retrying(make_backend, run_id), b"second", first)
        assert [writer.get_state(), reader.get_state()] == [(b"second", second)] * 2

    def test_runs_are_separate(self, make_backend: MakeBackend) -> None:
        run_id = _new_run_id()
        backend, other = _Retrying(make_backend, run_id), _Retrying(make_backend, f"{run_id}-2")
        token = _set(backend, b"first")
        assert other.get_state() is None
        _set(other, b"other")
        assert backend.get_state() == (b"first", token)

    def test_a_large_binary_state_is_kept(self, make_backend: MakeBackend) -> None:
        backend = _Retrying(make_backend, _new_run_id())
        state = bytes(range(256)) * 400  # about the size of PyTorch's state for a thousand nodes
        token = _set(backend, state)
        assert backend.get_state() == (state, token)

    def test_one_of_several_racing_writers_wins(self, make_backend: MakeBackend) -> None:
        for _ in range(RACES):
            if failure := _find_failure(make_backend, ((SET,) * 4,) * 4):
                raise failure

    @_with_shared_fixture
    @given(programs=st.lists(_PROGRAM, min_size=1, max_size=4).map(tuple))
    def test_concurrent_calls_are_linearizable(self, make_backend: MakeBackend, programs: Programs) -> None:
        event("clients", len(programs))
        # A race may not happen again, but hypothesis needs the same answer for the same example.
        failures: dict[Programs, Exception] = vars(self).setdefault("_failures", {})
        hung = next((error for error in failures.values() if isinstance(error, TimeoutError)), None)
        if failure := hung or failures.get(programs) or _find_failure(make_backend, programs):
            failures[programs] = failure
            raise failure.with_traceback(None) if isinstance(failure, NotLinearizableError) else failure


class NotLinearizableError(AssertionError):
    """No order of a history's calls explains their results."""


def _new_run_id() -> str:
    return f"rallypoint-test-{uuid.uuid4().hex}"


def _retry(call: Callable[[], _T]) -> _T:
    for _ in range(MAX_ATTEMPTS - 1):
        with suppress(RendezvousConnectionError):
            return call()
        time.sleep(RETRY_PAUSE_S)
    try:
        return call()
    except RendezvousConnectionError as error:
        raise RendezvousConnectionError(f"{HARNESS_FAILED}: a call has failed {MAX_ATTEMPTS} times in a row") from error


class _Retrying:
    """The only writer of a run. It repeats a failed call on a new client, because a client need not reconnect."""

    def __init__(self, make_backend: MakeBackend, run_id: str) -> None:
        self._connect = partial(make_backend, run_id)
        self._backend: RendezvousBackend | None = _retry(self._connect)
        self._failures = 0

    def get_state(self) -> tuple[bytes, Any] | None:
        return _retry(lambda: self._attempt(_get_state))

    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, Any, bool] | None:
        earlier_failures = self._failures
        result = _retry(lambda: self._attempt(lambda backend: _set_state(backend, state, token)))
        if self._failures > earlier_failures and result is not None and result[0] == state:
            return state, result[1], True  # The attempt that failed may be the one that has taken effect.
        return result

    def _attempt(self, call: Callable[[RendezvousBackend], _T]) -> _T:
        if self._backend is None:
            self._backend = self._connect()
        try:
            return call(self._backend)
        except RendezvousConnectionError:
            self._backend = None
            self._failures += 1
            raise


def _get_state(backend: RendezvousBackend | _Retrying) -> tuple[bytes, Any] | None:
    result = backend.get_state()
    _check_shape(result, "get_state", "state", "token")
    return result


def _set_state(backend: RendezvousBackend | _Retrying, state: bytes, token: Any) -> tuple[bytes, Any, bool] | None:
    result = backend.set_state(state, token)
    _check_shape(result, "set_state", "state", "token", "has_set")
    return result


def _check_shape(result: object, method: str, *fields: str) -> None:
    if result is not None and not (isinstance(result, Sequence) and len(result) == len(fields)):
        raise AssertionError(f"{method} must return ({', '.join(fields)}) or None, and has returned {result!r:.80}")


def _set(backend: _Retrying, state: bytes, token: Any = None) -> Any:
    """Make a write that must succeed, and return the new token."""
    result = backend.set_state(state, token)
    assert result is not None
    assert (result[0], result[2]) == (state, True)
    return result[1]


def _make_unknown_tokens(make_backend: MakeBackend) -> list[Any]:
    """Return tokens of another run, like those from before a server has lost its data, and one that is malformed."""
    other = _Retrying(make_backend, _new_run_id())
    tokens = [None]
    for number in range(3):
        tokens.append(_set(other, b"other %d" % number, tokens[-1]))
    return [*tokens[1:], "invalid"]


def _record(client: str, backend: RendezvousBackend | _Retrying, state: bytes = b"", token: Any = None) -> RegisterCall:
    """Set a state, or get it if none is given."""
    call = RegisterCall("set" if state else "get", time.monotonic(), None, None, state, token, client)
    try:
        result = _set_state(backend, state, token) if state else _get_state(backend)
    except RendezvousConnectionError:
        if isinstance(backend, _Retrying):
            raise
        return call
    return replace(call, end=time.monotonic(), result=result)


def _lose_each_message(make_backend: MakeBackend, link: Link, operation: str) -> Exception | None:
    for number in range(1, MAX_MESSAGES_PER_CALL + 1):
        earlier_losses = link.losses
        history = _record_loss(make_backend, link, operation, number)
        if link.losses == earlier_losses:
            break
        if failure := _check_history(history, f"Message {number} of B's call was lost, counting requests and replies."):
            return failure
    return None if link.losses else RuntimeError(f"{HARNESS_FAILED}: no write has passed through lossy_link")


def _record_loss(make_backend: MakeBackend, link: Link, operation: str, number: int) -> list[RegisterCall]:
    """Client A prepares a new run, a call of B loses a message, and A reads what has come of it."""
    run_id = _new_run_id()
    observer, victim = _Retrying(make_backend, run_id), _retry(lambda: make_backend(run_id))
    history = []
    previous = latest = None
    for state in () if operation == CREATE else (b"A0", b"A1"):
        history.append(call := _record("A", observer, state, latest))
        assert call.result is not None
        previous, latest = latest, call.result[1]
    with link.losing(number):
        if operation == GET:
            history.append(_record("B", victim))
        else:
            history.append(_record("B", victim, b"B0", previous if operation == SET_STALE else latest))
    return [*history, _record("A", observer)]


class _Client(threading.Thread):
    """Runs one program. All clients begin each operation together, which makes races likely."""

    def __init__(self, name: str, connect: Callable[[], RendezvousBackend], turns: Sequence[_Turn]) -> None:
        super().__init__(name=name, daemon=True)  # A backend that hangs must not keep pytest from ending.
        self._connect = connect
        self._turns = turns
        self._random = Random()
        self.calls: list[RegisterCall] = []
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            self._run_program(_retry(self._connect))
        except threading.BrokenBarrierError:
            return  # Another client has the error.
        except Exception as error:
            self.error = error
            for _, barrier in self._turns:
                barrier.abort()

    def _interrupt(self, *profile_event: object) -> None:
        """Let other clients run at random function calls. On a busy machine, calls would hardly ever overlap."""
        if self._random.random() < INTERRUPT_PROBABILITY:
            time.sleep(INTERRUPT_S)

    def _run_program(self, backend: RendezvousBackend) -> None:
        sys.setprofile(self._interrupt)
        previous = latest = None
        for turn, (operation, barrier) in enumerate(self._turns):
            barrier.wait()
            if operation == GET:
                call = _record(self.name, backend)
            else:
                token = {SET: latest, SET_STALE: previous, CREATE: None}[operation]
                call = _record(self.name, backend, f"{self.name}{turn}".encode(), token)
            self.calls.append(call)
            if call.result is not None and call.result[1] != latest:
                previous, latest = latest, call.result[1]


def _find_failure(make_backend: MakeBackend, programs: Programs) -> Exception | None:
    """Run the programs concurrently on a new run, and return what is wrong with the outcome."""
    run_id = _new_run_id()
    turns = range(max(map(len, programs)))
    barriers = [threading.Barrier(sum(turn < len(program) for program in programs)) for turn in turns]
    clients = [
        _Client(chr(ord("A") + index), lambda: make_backend(run_id), list(zip(program, barriers, strict=False)))
        for index, program in enumerate(programs)
    ]
    for client in clients:
        client.start()
    deadline = time.monotonic() + HISTORY_TIMEOUT_S
    for client in clients:
        client.join(max(0.0, deadline - time.monotonic()))
    for client in clients:
        if client.error is not None:
            return client.error
    if any(client.is_alive() for client in clients):
        return TimeoutError(f"{HARNESS_FAILED}: a call to the backend has not returned within {HISTORY_TIMEOUT_S} s")
    history = [call for client in clients for call in client.calls]
    if all(call.end is None for call in history):
        _set(_Retrying(make_backend, _new_run_id()), b"first")  # This raises if the backend never answers.
    return _check_history(history)


def _check_history(history: Sequence[RegisterCall], *remarks: str) -> NotLinearizableError | None:
    if is_linearizable(history):
        return None
    calls = shrink_history(sorted(history, key=lambda call: call.start))

    def milliseconds(moment: float | None) -> str:
        return "      ?" if moment is None else f"{1000 * (moment - calls[0].start):7.3f}"

    lines = [f"{milliseconds(call.start)} to {milliseconds(call.end)} ms  {call.client}: {call}" for call in calls]
    headline = "not linearizable: no order of these calls explains their results"
    return NotLinearizableError("\n".join([headline, *lines, *remarks]))
