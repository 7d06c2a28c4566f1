"""Passes the variables of a round on to the script's forks, and to the processes of ``multiprocessing``.

Without this, a child that was started before the first round would find no RANK, and a fork server would give its
children the RANK of the round in which it was started. A DataLoader would then read the data of another rank.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from multiprocessing import spawn
from typing import Any

from rallypoint.impl.agent.workers.first_round import FIRST_ROUND_VARIABLE, FirstRound, Flag
from rallypoint.impl.agent.workers.startup.rallypoint_environment import ROUND_VARIABLES

NAMES = frozenset(ROUND_VARIABLES.split())
POLL_INTERVAL_S = 0.1
_first_rounds: list[FirstRound] = []
"""A worker that has started in advance has one entry here, until ``rounds`` has its first round."""


def open_first_round() -> FirstRound:
    _first_rounds.append(first_round := FirstRound(os.environ[FIRST_ROUND_VARIABLE]))
    return first_round


def provide_to_child(first_round: FirstRound, name: str) -> None:
    """Give the round's variables to a child that is about to read one. It waits until its node has a round."""
    if FIRST_ROUND_VARIABLE in os.environ and name not in set(os.environ):
        if first_round.read() is None:
            first_round.set(Flag.CHILD_WAS_EARLY)  # The script's code may change while it waits for this child.
        while (variables := first_round.read()) is None:
            time.sleep(POLL_INTERVAL_S)
        os.environ.update(variables | _read_own())
        with suppress(KeyError):  # Another thread has been faster.
            del os.environ[FIRST_ROUND_VARIABLE]


def try_to_enter_first_round() -> bool:
    """Return False if the worker must start anew because of a child."""
    if _first_rounds:
        if (first_round := _first_rounds.pop()).is_set(Flag.CHILD_WAS_EARLY):
            return False
        first_round.set(Flag.WORKER_HAS_ROUND)
    return True


@cache
def send_to_new_processes() -> None:
    call_in_new_processes(_set_own, lambda: (_read_own(),))


def call_in_new_processes(function: Callable[..., None], get_arguments: Callable[[], tuple[Any, ...]]) -> None:
    """Have each new process of spawn or forkserver call this function, if there are arguments.

    The process unpickles the call before it imports the script.
    """

    class Call:
        def __reduce__(self) -> tuple[Any, ...]:
            arguments = get_arguments()
            return (function, arguments) if arguments else (tuple, ())

    get_plain_data = spawn.get_preparation_data
    spawn.get_preparation_data = lambda name: {**get_plain_data(name), function.__name__: Call()}


def _read_own() -> dict[str, str]:
    return {name: os.environ[name] for name in NAMES.intersection(os.environ)}


def _set_own(variables: dict[str, str]) -> None:
    os.environ.update(variables)
