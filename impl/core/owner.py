"""Holds the state of a handler's calls, and performs what ``model/calls/machine.py`` decides.

A caller only posts an event and waits for its answer, both through a ``SimpleQueue``. It holds no lock meanwhile, so
Ctrl-C or a signal handler may come at any line. The threads of ``threads.py`` step the machine and run the operations.
A member keeps one of them for its polls, and a node that has left has none.
"""

from __future__ import annotations

import _thread
import contextvars
import logging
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
from rallypoint.impl.core.threads import CallThreads
from rallypoint.model.calls import machine
from rallypoint.model.calls.machine import Abandoned, Adopt, Answer, Call, Called, Finished, Kind, Refuse, Start, step

WAKE_INTERVAL_S = 1.0  # A signal that comes just before a wait is handled only when that ends.
THREAD_END_S = 0.5
WITHDRAWAL_WAIT_S = 2.0  # After that time, the withdrawal of an abandoned call goes on without its caller.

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
        context = contextvars.copy_context()
        self.operation: Callable[[Start], Any] | None = lambda start: context.run(operation, start)
        self.interruption = interruption.Interruption()
        self.mailbox: SimpleQueue[Answer | Refuse | _Question | logging.LogRecord] = SimpleQueue()
        self.is_abandoned = False
        self.start: Start | None = None
        self.result: Any = None
        self.error: BaseException | None = None
        self.adopt: Callable[[], None] | None = None


class _Process:
    """The calls of one process. ``calls`` changes only under the lock, which no caller's thread takes."""

    def __init__(self, calls: machine.Calls) -> None:
        self.calls = calls
        self._inbox: SimpleQueue[machine.Event] = SimpleQueue()
        self._lock = threading.Lock()
        self._due: deque[Start] = deque()
        self.threads = CallThreads(self._work, lambda: self.calls.admitted is not None)

    def post(self, event: machine.Event) -> None:
        self._inbox.put(event)
        self.threads.summon()

    def abandon(self, call: Call, withdraw: Callable[[], None], answers: SimpleQueue[Any]) -> None:
        _pending(call).is_abandoned = True
        withdrawal = _Pending(_pending(call).owner, lambda _: withdraw())
        withdrawal.mailbox, withdrawal.is_abandoned = answers, True
        self.post(Abandoned(call, Call(Kind.WITHDRAW, withdrawal)))

    def _work(self) -> None:
        """Step the machine, and run the operations that are due. No operation waits for the end of another."""
        while True:
            self._take_events()
            try:
                start = self._due.popleft()
            except IndexError:
                return
            if self._due:
                self.threads.summon()
            self._inbox.put(_operate(start))

    def _take_events(self) -> None:
        effects = []
        with self._lock, suppress(Empty):
            while True:
                self.calls, more = step(self.calls, self._inbox.get_nowait())
                effects += more
                for adopt in (_pending(it.call).adopt for it in more if isinstance(it, Adopt)):
                    assert adopt is not None
                    adopt()
        for effect in effects:
            pending = _pending(effect.call)
            if isinstance(effect, Start):
                pending.start = effect
                self._due.append(effect)
            elif isinstance(effect, machine.Interrupt):
                pending.interruption.set(is_urgent=pending.is_abandoned)
            elif not isinstance(effect, Adopt):
                pending.operation = pending.adopt = pending.start = None  # A dropped handler must be freed at once.
                pending.mailbox.put(effect)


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
        withdrawn: SimpleQueue[Any] = SimpleQueue()
        call, needs_no_withdrawal = Call(kind, pending), sys.is_finalizing()
        try:
            process.post(Called(call))
            answer = _await_answer(pending, is_overdue)
            if kind in machine.DEPARTURES:
                process.threads.join(THREAD_END_S)
            if isinstance(answer, Refuse):
                pending.error = DepartedError()
            if pending.error is not None:
                needs_no_withdrawal = True
                raise pending.error
            result: _T = vars(pending).pop("result")
            return result
        except BaseException:
            if not needs_no_withdrawal:
                _of_thread.pending = outer
                try:  # No function of Python may come before this call, because a second signal would raise in it.
                    _thread.start_new_thread(process.abandon, (call, withdraw, withdrawn))
                except RuntimeError:
                    process.abandon(call, withdraw, withdrawn)
                with suppress(Empty):
                    withdrawn.get(timeout=WITHDRAWAL_WAIT_S)
                    if process.calls.admitted is None:
                        process.threads.join(THREAD_END_S)
            pending.error = None  # Its traceback has this frame.
            raise

    @property
    def _process(self) -> _Process:
        if (process := self._processes.get(os.getpid())) is None:
            parent = list(self._processes.values())[-1]
            process = self._processes.setdefault(os.getpid(), _Process(machine.forked(parent.calls)))
        return process


def get_logger(name: str) -> logging.Logger:
    """Return a logger whose records from an operation are written by the thread that waits for that.

    The caller may be a signal handler that has interrupted a log line, and then no other thread can write one.
    """
    logger = logging.getLogger(name)
    logger.addFilter(_is_logged_here)
    vars(logger)["isEnabledFor"] = partial(_is_enabled, logger)
    return logger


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


def _operate(start: Start) -> Finished:
    pending = _pending(start.call)
    assert pending.operation is not None
    pending.error = pending.adopt = None
    try:
        with interruption.interrupted_by(pending.interruption):
            pending.result = _as_part_of(pending, partial(pending.operation, start))
    except BaseException as error:
        pending.error = error
    return Finished(start.call, start.epoch, pending.error is None, pending.adopt is not None)


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    """Answer as ``Logger.isEnabledFor`` does, but without the lock of ``logging``."""
    return not logger.disabled and logger.manager.disable < level >= logger.getEffectiveLevel()


def _is_logged_here(record: logging.LogRecord) -> bool:
    pending: _Pending | None = getattr(_of_thread, "pending", None)
    if pending is None or pending.is_abandoned or pending.caller == threading.get_ident():
        return True
    pending.mailbox.put(record)
    return False


def _await_answer(pending: _Pending, is_overdue: Callable[[float], bool] | None) -> Answer | Refuse:
    began = time.monotonic()
    while True:
        message = None
        with suppress(Empty):
            message = pending.mailbox.get(timeout=WAKE_INTERVAL_S)
        if isinstance(message, Answer | Refuse):
            return message
        if isinstance(message, _Question):
            message.replies.put(_as_part_of(pending, message.ask))
        elif message is not None:
            logging.getLogger(message.name).handle(message)
        if pending.mailbox.empty() and (sys.is_finalizing() or (is_overdue and is_overdue(time.monotonic() - began))):
            raise OverdueError


def _as_part_of(pending: _Pending, work: Callable[[], _T]) -> _T:
    outer, _of_thread.pending = getattr(_of_thread, "pending", None), pending
    try:
        return work()
    finally:
        _of_thread.pending = outer


def _pending(call: Call) -> _Pending:
    assert isinstance(call.id, _Pending)
    return call.id
