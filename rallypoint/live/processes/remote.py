"""An object in a process of its own, whose methods another process calls."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection, Pipe
from typing import Any, Protocol

from rallypoint.live.processes.network import NoNetworkError, isolated
from rallypoint.model.errors import UnusableError

TICK_S = 0.05
CALL_TIMEOUT_S = 180.0
LIFETIME_S = 24 * 3600.0


class RemoteError(Exception):
    """The process has raised an error, has ended, or does not answer."""


class Served(Protocol):
    def tick(self) -> None:
        """Called regularly between the calls."""

    def close(self) -> None:
        """Called at the end, also if the caller has died."""


class Remote:
    """Calls ``create`` in a fork, which with ``own_network`` has a network of its own (``network.isolated``).

    Raises NoNetworkError, UnusableError or RemoteError if the object cannot be created.
    """

    def __init__(self, create: Callable[[], Served], *, own_network: bool = False) -> None:
        self._pipe, other_end = Pipe()
        self._process = get_context("fork").Process(target=self._run, args=(create, other_end, own_network))
        self._process.start()
        other_end.close()
        try:
            self._receive()
        except BaseException:
            self.close()
            raise

    def call(self, method: str, *arguments: object) -> Any:
        """Return what the method returns. Raises RemoteError."""
        with suppress(OSError):  # If the process has ended, its reason may still be in the pipe.
            self._pipe.send((method, arguments))
        return self._receive()

    def close(self) -> None:
        with suppress(OSError):
            self._pipe.send(None)
        self._process.join(CALL_TIMEOUT_S)
        self._process.kill()
        self._process.join()
        self._pipe.close()

    def _receive(self) -> Any:
        try:
            if not self._pipe.poll(CALL_TIMEOUT_S):
                raise RemoteError(f"a process of the test has not answered within {CALL_TIMEOUT_S:g} s")
            error_type, value = self._pipe.recv()
        except (EOFError, OSError):
            raise RemoteError("a process of the test has ended") from None
        if error_type is not None:
            raise error_type(*value)
        return value

    def _run(self, create: Callable[[], Served], pipe: Connection, own_network: bool) -> None:
        self._pipe.close()
        os.setsid()  # Ctrl-C goes to the caller, which then closes this process.
        serve = isolated(LIFETIME_S)(_serve) if own_network else _serve
        with suppress(BrokenPipeError):
            try:
                serve(create, pipe)
            except UnusableError as error:
                error_type = NoNetworkError if isinstance(error, NoNetworkError) else UnusableError
                pipe.send((error_type, (error.what, error.where, error.todo)))
            except Exception:
                pipe.send((RemoteError, (traceback.format_exc(),)))


def _serve(create: Callable[[], Served], pipe: Connection) -> None:
    with closing(create()) as served, suppress(EOFError):
        pipe.send((None, None))
        while True:
            while not pipe.poll(TICK_S):
                served.tick()
            if (request := pipe.recv()) is None:
                return
            method, arguments = request
            served.tick()
            pipe.send((None, getattr(served, method)(*arguments)))
