"""Passes the variables of a round on to the script's forks, and to the processes of ``multiprocessing``.

Without this, a child that was started before the first round would find no RANK, and a fork server would give its
children the RANK of the round in which it was started. A DataLoader would then read the data of another rank.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from multiprocessing import context, heap, spawn
from typing import Any

from rallypoint.impl.workers.startup.rallypoint_environment import ROUND_VARIABLES

NAMES = frozenset(ROUND_VARIABLES.split())
SHARED_BYTES = 1 << 15
_first_rounds: list[FirstRound] = []
"""A worker that has started in advance has one entry here."""


class FirstRound:
    """The memory that such a worker shares with its children: one byte for ``was_missed``, and then JSON."""

    def __init__(self) -> None:
        self.is_in_environment = False
        # An Array would share its descriptor with those of the script, and spawn refuses to pass one twice.
        self._memory = heap.Arena(SHARED_BYTES)

    @property
    def was_missed(self) -> bool:
        return bool(self._memory.buffer[0])

    def publish(self) -> None:
        self._memory.buffer[1:] = json.dumps(_read_own()).encode().ljust(SHARED_BYTES - 1)
        self.is_in_environment = True

    def provide(self, name: str) -> None:
        """A child is about to read this variable. It cannot wait, because the script may be waiting for the child."""
        if not (self.is_in_environment or name in set(os.environ) or self._try_to_adopt()):
            self._memory.buffer[0] = True
            self._try_to_adopt()  # The worker may just have published its round, and found that nobody has missed it.

    def _try_to_adopt(self) -> bool:
        with suppress(ValueError):  # The text is empty, or half written.
            os.environ.update(json.loads(self._memory.buffer[1:]) | _read_own())
            self.is_in_environment = True
        return self.is_in_environment


def share_first_round() -> FirstRound:
    _first_rounds.append(first_round := FirstRound())
    return first_round


def has_child_missed_round() -> bool:
    return any(first_round.was_missed for first_round in _first_rounds)


@cache
def pass_on() -> None:
    """Call this once a round's variables are in the environment. Only the first call has an effect."""
    for first_round in _first_rounds:
        first_round.publish()
    send_to_new_processes()


@cache
def send_to_new_processes() -> None:
    call_in_new_processes(_set_own, lambda: (_read_own(),))


def call_in_new_processes(function: Callable[..., None], get_arguments: Callable[[], tuple[Any, ...]]) -> None:
    """Each process of spawn or forkserver unpickles this call before it imports the script, if there are arguments."""

    class Call:
        def __reduce__(self) -> tuple[Any, ...]:
            # Shared memory can be pickled only while multiprocessing itself starts a process.
            arguments = get_arguments() if context.get_spawning_popen() else ()
            return (function, arguments) if arguments else (tuple, ())

    get_plain_data = spawn.get_preparation_data
    spawn.get_preparation_data = lambda name: {**get_plain_data(name), function.__name__: Call()}


def _read_own() -> dict[str, str]:
    return {name: os.environ[name] for name in NAMES.intersection(os.environ)}


def _set_own(variables: dict[str, str]) -> None:
    os.environ.update(variables)
