"""Holds the state of a handler's calls, and performs what ``model/calls/machine.py`` decides.

A caller only posts an event and waits for its answer, both through a ``SimpleQueue``. It holds no lock meanwhile, so
Ctrl-C or a signal handler may come at any line. Other threads, in which Python runs no signal handler, step the machine
and run the operations. They end with their work, so a handler has no thread of its own between two calls.
"""

from __future__ import annotations

import _thread
import contextvars
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, TypeVar

from rallypoint.impl.core import interruption
from rallypoint.model.calls import machine
from rallypoint.model.calls.machine import Abandoned, Adopt, Answer, Call, Called, Finished, Kind, Refuse, Start

WAKE_INTERVAL_S = 1.0  # A signal that comes just before a wait is handled only when that ends.
WITHDRAWAL_WAIT_S = 2.5  # After that time, the withdrawal of an abandoned call goes on without its caller.

_T = TypeVar("_T")
_of_thread = threading.local()


class DepartedError(Exception):
    """The node has left before or during this call."""


class OverdueError(Exception):
    """The caller has lost its patience. A departure is still carried out."""


class _Question(NamedTuple):
    """What an operation wants its caller's thread to find out."""

    ask: Callable[[], object]
    replies: SimpleQueue[Any]


class _Pending:
    """A call in progress. It is the call's id in the machine."""

    def __init__(self, owner: Owner, operation: Callable[[Start], Any]) -> None:
        self.owner = owner
        self.caller = threading.get_ident()
        self.operation: Callable[[Start], Any] | None = partial(contextvars.copy_context().run, operation)
        self.interruption = interruption.Interruption()
        self.mailbox: SimpleQueue[Answer | Refuse | _Question] = SimpleQueue()
        self.start: Start | None = None
        self.result: Any = None
        self.error: BaseException | None = None
        self.adopt: Callable[[], None] | None = None


class _Process:
    """The calls of one process. ``calls`` changes only under the lock, which no caller's thread takes."""

    def __init__(self, calls: machine.Calls) -> None:
        self.calls = calls
        self.threads: deque[threading.Thread] = deque(maxlen=2)
        """Those that have run the last turns: a departure, and the join that it has interrupted."""
        self._inbox: SimpleQueue[machine.Event] = SimpleQueue()
        self._lock = threading.Lock()

    def post(self, event: machine.Event) -> None:
        """``Thread.start`` takes locks that a signal handler could find held, so this starts a bare thread."""
        self._inbox.put(event)
        _run_apart(lambda work: _thread.start_new_thread(work, ()), self._take_events)

    def _take_events(self) -> None:
        effects = []
        with self._lock, suppress(Empty):
            while True:
                self.calls, more = machine.step(self.calls, self._inbox.get_nowait())
                effects += more
                for adopt in (_pending(it.call).adopt for it in more if isinstance(it, Adopt)):
                    assert adopt is not None
                    adopt()
        for effect in effects:
            pending = _pending(effect.call)
            if isinstance(effect, Start):
                pending.start = effect
                _run_apart(_start_thread, partial(self._operate, pending, effect))
            elif isinstance(effect, machine.Interrupt):
                pending.interruption.set()
            elif not isinstance(effect, Adopt):
                pending.operation = pending.adopt = pending.start = None  # A dropped handler must be freed at once.
                pending.mailbox.put(effect)

    def _operate(self, pending: _Pending, start: Start) -> None:
        assert pending.operation is not None
        pending.error = pending.adopt = None
        try:
            with interruption.interrupted_by(pending.interruption):
                pending.result = _as_part_of(pending, partial(pending.operation, start))
        except BaseException as error:
            pending.error = error
        if start.call in self.calls.turns and threading.get_ident() != pending.caller:
            self.threads.append(threading.current_thread())
        self._inbox.put(Finished(start.call, start.epoch, pending.error is None, pending.adopt is not None))
        self._take_events()


class Owner:
    """Runs the calls of one handler. Any thread, signal handler or fork may make them."""

    def __init__(self) -> None:
        self._processes = {os.getpid(): _Process(machine.Calls())}

    @property
    def state(self) -> machine.Calls:
        return self._process.calls

    def call(
        self,
        kind: Kind,
        operation: Callable[[Start], _T],
        withdraw: Callable[[], None],
        is_overdue: Callable[[float], bool] | None = None,
    ) -> _T:
        """Return the result of an operation, or raise its error. A call from within an operation is a part of that.

        Args:
            kind: What the call is for.
            operation: It runs in another thread, and more than once if its reply is dropped.
            withdraw: The operation that takes the node out of the run, if the caller stops waiting for a turn.
            is_overdue: Says whether the caller gives up after so many seconds.

        Raises:
            DepartedError: The machine has refused the call.
            OverdueError: The caller has given up.
        """
        if (outer := getattr(_of_thread, "pending", None)) is not None and outer.owner is self:
            assert outer.start is not None
            return operation(outer.start)
        process, pending = self._process, _Pending(self, operation)
        call, is_delivered = Call(kind, pending), False
        try:
            process.post(Called(call))
            answer = _await_answer(pending, is_overdue)
            if kind in machine.DEPARTURES:
                for thread in tuple(process.threads):
                    thread.join(WAKE_INTERVAL_S)
            if isinstance(answer, Refuse):
                is_delivered = True
                raise DepartedError
            if pending.error is not None:
                is_delivered = True
                raise pending.error
            result: _T = vars(pending).pop("result")
            return result
        except BaseException:
            if not is_delivered:
                _of_thread.pending, withdrawal = outer, _Pending(self, lambda _: withdraw())
                process.post(Abandoned(call, Call(Kind.WITHDRAW, withdrawal)))
                with suppress(Empty):
                    withdrawal.mailbox.get(timeout=WITHDRAWAL_WAIT_S)
            pending.error = None  # Its traceback has this frame.
            raise

    @property
    def _process(self) -> _Process:
        if (process := self._processes.get(os.getpid())) is None:
            parent = list(self._processes.values())[-1]
            process = self._processes.setdefault(os.getpid(), _Process(machine.forked(parent.calls)))
        return process


def ask_caller(ask: Callable[[], _T]) -> _T:
    """Let the thread that waits for the running operation call ``ask``. If that raises, the call is abandoned."""
    pending: _Pending = _of_thread.pending
    if pending.caller == threading.get_ident():
        return ask()
    question = _Question(ask, SimpleQueue())
    pending.mailbox.put(question)
    reply: _T = interruption.wait(question.replies.get, lambda: question.replies.put(None))
    return reply


def note_closed_run(adopt: Callable[[], None]) -> None:
    """Say that the running operation has seen the run closed. The machine decides whether ``adopt`` is called."""
    _of_thread.pending.adopt = adopt


def _await_answer(pending: _Pending, is_overdue: Callable[[float], bool] | None) -> Answer | Refuse:
    began = time.monotonic()
    while True:
        try:
            message = pending.mailbox.get(timeout=WAKE_INTERVAL_S)
        except Empty:
            if is_overdue is not None and is_overdue(time.monotonic() - began):
                raise OverdueError from None
            continue
        if not isinstance(message, _Question):
            return message
        message.replies.put(_as_part_of(pending, message.ask))


def _as_part_of(pending: _Pending, work: Callable[[], _T]) -> _T:
    outer, _of_thread.pending = getattr(_of_thread, "pending", None), pending
    try:
        return work()
    finally:
        _of_thread.pending = outer


def _pending(call: Call) -> _Pending:
    assert isinstance(call.id, _Pending)
    return call.id


def _start_thread(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name="rallypoint-call", daemon=True).start()


def _run_apart(start: Callable[[Callable[[], None]], object], work: Callable[[], None]) -> None:
    """Do the work in a new thread. If none can run any more, as at the interpreter's exit, do it in this one."""
    if not sys.is_finalizing():
        with suppress(RuntimeError):
            start(work)
            return
    work()
