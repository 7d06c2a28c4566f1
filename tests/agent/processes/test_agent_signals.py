"""The signals that tell an agent to leave."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product

import pytest
from isolated_tests import in_own_process
from torch.distributed.elastic.multiprocessing.api import SignalException

from rallypoint.impl.agent import signals
from rallypoint.impl.agent.patches import replaced
from rallypoint.impl.agent.signals import SIGNALS_VARIABLE, Signals
from rallypoint.testing.processes.child import call_in_fork

STEPS = ("SIGHUP", "acknowledge", "defer", "resume", "hold", "release")


def _find_raised(action: Callable[[], object]) -> int | None:
    try:
        action()
    except SignalException as error:
        return int(error.sigval)
    return None


@pytest.mark.parametrize("first", ["defer", "SIGTERM"])
@in_own_process
def test_the_first_unacknowledged_signal_is_raised_unless_it_is_put_off(first):
    for rest in product(STEPS, repeat=3):
        _play_steps([first, *rest])


def _play_steps(steps):
    received: list[int] = []
    pending: list[int] = []
    blocks: list[ExitStack] = []
    hold, is_held = ExitStack(), False
    with replaced(signals, "REPEAT_INTERVAL_S", 3600), Signals() as agent:
        take_new = agent.follow(skips_first=False)
        for step in [*steps, "acknowledge", *["resume"] * len(steps)]:
            due = pending[0] if pending else None
            if step.startswith("SIG"):
                received.append(number := signal.Signals[step])
                pending.append(number)
                assert _find_raised(partial(signal.raise_signal, number)) == (None if blocks or is_held else pending[0])
                assert take_new() == [number]
            elif step == "acknowledge":
                agent.acknowledge()
                pending, is_held = [], False
            elif step == "defer":
                blocks.append(ExitStack())
                blocks[-1].enter_context(agent.deferred())
            elif step == "resume" and blocks:
                assert _find_raised(blocks.pop().close) == (None if blocks else due)
            elif step in ("hold", "release"):
                hold.close()
                is_held = step == "hold" and bool(pending)
                if step == "hold":
                    hold.enter_context(agent.held())
            assert _find_raised(agent.check) == (pending[0] if pending else None)
        assert agent.follow(skips_first=True)() == received[1:]


@pytest.mark.parametrize("before", [signal.SIG_DFL, signal.SIG_IGN, print])
@pytest.mark.parametrize("names", ["SIGUSR1, SIGKILL", "SIGHUP"])
@in_own_process
def test_a_handler_is_taken_over_when_the_workers_start_and_given_back(before, names):
    os.environ[SIGNALS_VARIABLE], is_listed = names, "SIGUSR1" in names
    signal.signal(signal.SIGUSR1, before)
    with Signals() as agent:
        assert agent.is_active
        assert signal.getsignal(signal.SIGTERM) == agent.handle
        assert signal.getsignal(signal.SIGUSR1) == (agent.handle if is_listed and before == signal.SIG_DFL else before)
        agent.take_over()
        assert signal.getsignal(signal.SIGUSR1) == (agent.handle if is_listed and before != signal.SIG_IGN else before)
        if is_listed and before == signal.SIG_IGN:
            agent.handle(signal.SIGUSR1, None)
    assert (signal.getsignal(signal.SIGUSR1), signal.getsignal(signal.SIGTERM)) == (before, signal.SIG_DFL)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
@in_own_process
def test_a_swallowed_signal_is_raised_again_but_spares_the_clean_up(number):
    """The clean-up handles an exception of its own."""
    with replaced(signals, "REPEAT_INTERVAL_S", 0.005), Signals() as agent:
        try:
            with suppress(SignalException):
                signal.raise_signal(number)
            while True:
                time.sleep(0.01)
        except SignalException:
            try:
                raise KeyError
            except KeyError:
                time.sleep(0.05)
            agent.acknowledge()
        time.sleep(0.02)
    assert agent.received == [number]


@pytest.mark.parametrize("has_other_error", [False, True])
@in_own_process
def test_a_signal_is_lost_neither_at_the_end_nor_in_a_fork(has_other_error):
    raised: Exception | None = None
    try:
        with replaced(signals, "REPEAT_INTERVAL_S", 3600), Signals() as agent:
            with agent.deferred():
                assert call_in_fork(partial(_find_raised, partial(signal.raise_signal, signal.SIGHUP))) == signal.SIGHUP
            with suppress(SignalException):
                signal.raise_signal(signal.SIGTERM)
            if has_other_error:
                raise KeyError
    except (KeyError, SignalException) as error:
        raised = error
    assert isinstance(raised, KeyError if has_other_error else SignalException)
