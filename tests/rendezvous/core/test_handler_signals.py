"""Ctrl-C or a signal handler can come at any line of a handler's call."""

from __future__ import annotations

import contextlib
import itertools
import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from handler_runs import Node, only_c10d
from torch.distributed.elastic.rendezvous import RendezvousClosedError

from rallypoint.defects.stage import wait_until

pytestmark = pytest.mark.ci


def test_a_signal_handler_can_end_the_wait_of_its_own_thread(node: Node, pool: ThreadPoolExecutor) -> None:
    handler, main = node(2, 2), threading.get_ident()
    earlier = signal.signal(signal.SIGUSR1, lambda *_: handler.shutdown())

    def send_signal() -> None:
        assert wait_until(lambda: "1 of 2 nodes joined" in handler.rendezvous.waiting_for, 30)
        signal.pthread_kill(main, signal.SIGUSR1)

    sent = pool.submit(send_signal)
    try:
        with pytest.raises(RendezvousClosedError):
            handler.next_rendezvous()
    finally:
        sent.result()
        signal.signal(signal.SIGUSR1, earlier)
    assert not handler.rendezvous.hosts_store


def interrupt_at_line(number: int, call: Callable[[], object], signal_handler: Callable[[], object]) -> bool:
    """Make the call, and run ``signal_handler`` before so many of its lines. Return False if it has fewer."""
    lines = itertools.count()

    def trace(frame: Any, event: str, _: object) -> Any:
        if event == "line" and next(lines) == number:
            signal_handler()
        return trace

    earlier = sys.gettrace()

    def traced() -> Iterator[object]:
        """An error at the end of an ``except`` block leaves ``sys.exc_info()`` set, but only within a generator."""
        sys.settrace(trace)
        try:
            call()
        finally:
            sys.settrace(earlier)
        yield

    next(traced())
    return next(lines) > number


def press_ctrl_c() -> None:
    raise KeyboardInterrupt


def test_ctrl_c_at_any_line_of_a_join_leaves_no_member_and_the_node_can_join_again(node: Node) -> None:
    handler = node(1, 1)
    for line in itertools.count():
        try:
            assert not interrupt_at_line(line, handler.next_rendezvous, press_ctrl_c)
            break
        except KeyboardInterrupt:
            assert not handler.rendezvous.living_nodes(), line
    assert line > 10
    assert handler.num_nodes_waiting() == 0


def test_ctrl_c_at_any_line_of_a_question_leaves_the_member_in_its_round(node: Node) -> None:
    handler = node(1, 1)
    handler.next_rendezvous()
    for line in itertools.count():
        with contextlib.suppress(KeyboardInterrupt):
            if not interrupt_at_line(line, handler.num_nodes_waiting, press_ctrl_c):
                break
        assert (handler.num_nodes_waiting(), handler.rendezvous.is_member) == (0, True), line


@only_c10d
@pytest.mark.parametrize("interrupted", ["next_rendezvous", "num_nodes_waiting", "leave"])
def test_a_signal_handler_can_leave_at_any_line_of_a_call(node: Node, interrupted: str) -> None:
    observer = node(1, 1)
    for line in itertools.count():
        handler = node(1, 1)
        handler.next_rendezvous()
        with contextlib.suppress(RendezvousClosedError):
            if not interrupt_at_line(line, getattr(handler, interrupted), handler.leave):
                break
        assert (handler.num_nodes_waiting(), observer.rendezvous.living_nodes()) == (1, set()), line
    assert not observer.is_closed()


@only_c10d
def test_two_signals_at_once_leave_no_join_behind(node: Node, pool: ThreadPoolExecutor) -> None:
    """The handler of the second one raises in the first function that the first one's exception calls."""
    handler, main = node(2, 2), threading.get_ident()

    def raise_in_next_function(*_: object) -> None:
        sys.setprofile(lambda _, event, __: event == "call" and press_ctrl_c())
        raise KeyboardInterrupt

    def send_signal() -> None:
        assert wait_until(lambda: "1 of 2 nodes joined" in handler.rendezvous.waiting_for, 30)
        signal.pthread_kill(main, signal.SIGUSR1)

    earlier = signal.signal(signal.SIGUSR1, raise_in_next_function)
    sent = pool.submit(send_signal)
    try:
        with pytest.raises(KeyboardInterrupt):
            handler.next_rendezvous()
    finally:
        sys.setprofile(None)
        sent.result()
        signal.signal(signal.SIGUSR1, earlier)
    assert wait_until(lambda: not handler.rendezvous.living_nodes(), 30)


@only_c10d
def test_a_signal_handler_that_has_interrupted_a_log_line_can_join_and_shut_down(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "rallypoint")
    handler = node(1, 1)
    with caplog.handler.lock, logging._lock:
        assert handler.next_rendezvous().rank == 0
        handler.leave()
        assert handler.shutdown()
    assert "rank 0 of 1" in caplog.text


@only_c10d
def test_a_signal_handler_that_has_interrupted_a_wait_in_the_store_can_leave(node: Node) -> None:
    observer, handler = node(1, 1), node(1, 1)
    store = handler.next_rendezvous().store
    with store._unchecked._lock:
        handler.leave()
        assert not handler.rendezvous.owner.state.turns
    assert not observer.rendezvous.living_nodes()
