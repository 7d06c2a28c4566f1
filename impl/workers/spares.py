"""Keeps a spare interpreter for each local rank, for ``preload``. ``startup/rallypoint_spare.py`` runs in them."""

from __future__ import annotations

import logging
import marshal
import math
import os
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from rallypoint.impl.core.log import tell
from rallypoint.impl.workers.guard import KILL_TIMEOUT_S, mark_by_environment
from rallypoint.impl.workers.hooks import startup_path
from rallypoint.impl.workers.startup.rallypoint_spare import SPARE_VARIABLE

REFILL_DELAY_S = 2.0  # The next spares must not compete with the start of this round's workers.


class Command(NamedTuple):
    """A worker's command line, and those of its variables that are the same in every round."""

    words: tuple[str, ...]
    variables: Mapping[str, str]


class _Spare:
    def __init__(self, command: Command, modules: Sequence[str]) -> None:
        self.words = command.words
        self._environment = {**os.environ, **command.variables, "PYTHONPATH": startup_path()}
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        with theirs:
            environment = {**self._environment, SPARE_VARIABLE: " ".join([str(theirs.fileno()), *modules])}
            self.process = subprocess.Popen(
                command.words, env=environment, pass_fds=[theirs.fileno()], start_new_session=True
            )

    def wake(self, environment: Mapping[str, str], outputs: Sequence[int]) -> None:
        """Raises OSError if the spare has died. One that is still importing becomes the worker when it is done."""
        names = {*environment, *self._environment}
        changes = {
            name: environment.get(name) for name in names if environment.get(name) != self._environment.get(name)
        }
        if self.process.poll() is None:
            mark_by_environment(self.process.pid, environment)
        with self._socket:
            socket.send_fds(self._socket, [marshal.dumps((dict(environment), changes))], outputs)

    def close(self) -> None:
        self._socket.close()
        self.process.kill()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(KILL_TIMEOUT_S)


class Spares:
    """``commands`` are those of the local ranks, in their order. Without any, there are no spares."""

    def __init__(self, modules: Sequence[str], commands: Sequence[Command]) -> None:
        self._modules = modules
        self._commands = commands
        self._spares: dict[int, _Spare] = {}
        self._refill_at = math.inf

    @property
    def is_enabled(self) -> bool:
        return bool(self._commands)

    def refill_when_due(self) -> None:
        if time.monotonic() >= self._refill_at:
            self.refill()

    def refill(self) -> None:
        """Start the spares that are missing."""
        self._refill_at = math.inf
        for local_rank, command in enumerate(self._commands):
            if local_rank not in self._spares:
                try:
                    self._spares[local_rank] = _Spare(command, self._modules)
                except OSError as error:
                    tell(f"cannot preload for local rank {local_rank}: {error}", logging.WARNING)

    def take(
        self, local_rank: int, words: Sequence[str], environment: Mapping[str, str], outputs: Sequence[int]
    ) -> subprocess.Popen[bytes] | None:
        """Turn a spare into the worker with this command, and return it. Return None if the worker must start cold."""
        self._refill_at = time.monotonic() + REFILL_DELAY_S
        spare = self._spares.pop(local_rank, None)
        if spare is None:
            problem = "it has no warm interpreter"
        elif spare.words != tuple(words):
            problem = "its command is not that of its warm interpreter"
        else:
            try:
                spare.wake(environment, outputs)
                return spare.process
            except OSError as error:
                problem = f"its warm interpreter is gone (exit code {spare.process.poll()}; {error})"
        if spare is not None:
            spare.close()
        tell(f"rank {environment.get('RANK')} starts cold: {problem}", logging.WARNING)
        return None

    def close(self) -> None:
        while self._spares:
            self._spares.popitem()[1].close()
