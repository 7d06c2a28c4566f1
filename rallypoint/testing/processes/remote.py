"""An object in a process of its own, whose methods another process calls."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Protocol

from rallypoint.testing.processes.child import fork

TICK_S = 0.05
CALL_TIMEOUT_S = 180.0


class Served(Protocol):
    def tick(self) -> None:
        """Called regularly between the calls."""

    def close(self) -> None:
        """Called at the end, also if the caller has died."""


class Remote:
    """Calls ``create`` in a ``fork``. This and each call raise what ``Child.receive`` does, which ends the object."""

    def __init__(self, create: Callable[[], Served], *, own_network: bool = False) -> None:
        self._child = fork(partial(_serve, create), own_network=own_network, grace_s=CALL_TIMEOUT_S)
        try:
            self._child.receive(CALL_TIMEOUT_S)
        except BaseException:
            self.close()
            raise

    def call(self, method: str, *arguments: object) -> Any:
        self._child.send((method, arguments))
        return self._child.receive(CALL_TIMEOUT_S)

    def close(self) -> None:
        self._child.close()


def _serve(create: Callable[[], Served], pipe: Connection) -> None:
    """Serve until the end of the pipe raises EOFError."""
    with closing(create()) as served:
        pipe.send(None)
        while True:
            while not pipe.poll(TICK_S):
                served.tick()
            method, arguments = pipe.recv()
            served.tick()
            pipe.send(getattr(served, method)(*arguments))
