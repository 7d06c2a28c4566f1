"""A worker's end of the connection to its agent. ``impl/workers/channels.py`` describes the messages."""

from __future__ import annotations

import json
import os
import queue
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from rallypoint.impl.workers.channels import MAX_MESSAGE_BYTES
from rallypoint.model.workers.parking import Fate, Word, must_leave_at_once

OUTPUTS = (1, 2)


class _NextRound(NamedTuple):
    environment: dict[str, str]
    changes: dict[str, str | None]
    outputs: list[int]


class AgentLink:
    """A thread takes the agent's orders, because the script may be blocked in a collective. It calls ``interrupt``."""

    def __init__(self, address: str, interrupt: Callable[[], None]) -> None:
        self.is_asked_to_leave = self.is_interrupted = False
        self.has_begun = False
        """Whether the script has got its round."""
        self._interrupt = interrupt
        self._is_closed = False
        self._answers: queue.SimpleQueue[_NextRound | None] = queue.SimpleQueue()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(None)  # The script may have set a default.
        self._socket.connect(f"\0{address}")
        os.register_at_fork(after_in_child=self._socket.close)
        self._thread = threading.Thread(target=self._listen, name="rallypoint-rounds", daemon=True)
        self._thread.start()

    def await_first_round(self) -> None:
        """A process that was started in advance may have waited for days. If its code has changed, it starts again."""
        mtimes = {path: _read_mtime(path) for path in _list_module_files()}
        if (round := self._answers.get()) is None:
            os._exit(1)
        if changed := next((path for path, mtime in mtimes.items() if _read_mtime(path) != mtime), ""):
            line = f"rallypoint: rank {round.environment['RANK']} starts anew: {changed} has changed"
            print(line, file=sys.stderr, flush=True)
            _redirect_outputs(round.outputs)
            os.execve(sys.executable, sys.orig_argv, round.environment)
        _enter(round)

    def park(self, word: Word) -> bool:
        """Wait for the next round, and take its variables. Return False if the agent dismisses this worker."""
        with suppress(OSError):
            self._socket.send(json.dumps(word).encode(), socket.MSG_NOSIGNAL)
        if (round := self._answers.get()) is not None:
            _enter(round)
        return round is not None

    def close(self) -> None:
        self._is_closed = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._socket.close()

    def _listen(self) -> None:
        """The connection ends only with the loop of rounds, or with the agent."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They must interrupt the main thread.
        try:
            while (received := socket.recv_fds(self._socket, MAX_MESSAGE_BYTES, len(OUTPUTS)))[0]:
                self._obey(json.loads(received[0]), received[1])
        except Exception as error:
            print(f"rallypoint: this worker can take no more orders, so it ends: {error!r}", file=sys.stderr)
        finally:
            if not self._is_closed:  # No handler or ``finally`` block of the script may save an outdated state.
                os.kill(os.getpid(), signal.SIGKILL)

    def _obey(self, message: str | list[dict[str, str]], outputs: list[int]) -> None:
        """Orders of the last round cannot reach the next one, because this thread takes both in turn."""
        if isinstance(message, list):
            self.is_asked_to_leave = self.is_interrupted = self.has_begun = False
            self._answers.put(_NextRound(message[0], {**message[1]}, outputs))
        elif Fate(message) is Fate.DISMISS:
            self._answers.put(None)
        else:
            self.is_asked_to_leave = True
            if must_leave_at_once(Fate(message), has_begun=self.has_begun):
                self.is_interrupted = True
                self._interrupt()


def _enter(round: _NextRound) -> None:
    _redirect_outputs(round.outputs)
    for name, value in round.changes.items():  # The script may have set variables, too, which must stay.
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if hook := sys.modules.get("rallypoint_hook"):
        hook.connect()


def _redirect_outputs(outputs: list[int]) -> None:
    for stream in sys.stdout, sys.stderr:
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    for target, output in zip(OUTPUTS, outputs, strict=True):
        os.dup2(output, target)
        os.close(output)


def _list_module_files() -> Iterator[str]:
    for module in list(sys.modules.values()):
        with suppress(AttributeError, LookupError):
            names = object.__getattribute__(module, "__dict__")  # A lazy module must not load itself.
            if isinstance(names["__file__"], str):
                yield names["__file__"]


def _read_mtime(path: str) -> int | None:
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return None
