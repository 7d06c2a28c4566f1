"""A worker's end of the connection to its agent. ``impl/agent/workers/channels.py`` describes the messages."""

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
from typing import Any, NamedTuple, NoReturn

from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE, MAX_MESSAGE_BYTES, read_agents_release
from rallypoint.impl.agent.workers.hooks import CREDENTIALS
from rallypoint.impl.core.version import RELEASE
from rallypoint.impl.training.rounds import children, outdated, variables
from rallypoint.model.agent.workers.parking import Fate, Word, must_leave_at_once
from rallypoint.model.core.release import describe_conflict

OUTPUTS = (1, 2)
ROUND_VARIABLE = "RALLYPOINT_ROUND"
_links: list[AgentLink] = []
_callers_of_rounds: set[int] = set()
_connecting = threading.RLock()


def tell(line: str) -> None:
    print(f"rallypoint: {line}", file=sys.stderr, flush=True)


def connect() -> AgentLink | None:
    """For ``rounds``, return this process's link once it has its first round, or None if it cannot be kept."""
    _callers_of_rounds.add(os.getpid())
    with outdated.exiting_on_error(), _connecting:
        agent = _links[0] if _links else _create_link()
        if agent and not variables.try_to_enter_first_round():
            agent.start_anew("a child process has needed the round too early")
        return agent


def has_reached_rounds() -> bool:
    return os.getpid() in _callers_of_rounds


def await_round_outside_rounds(reason: str) -> None:
    """Wait for the first round, and start the script anew if it has run in advance.

    The script may be about to train on what it has loaded in advance, unless another thread calls ``rounds``.
    """
    with outdated.exiting_on_error(), _connecting:
        is_first = not _links and CHANNEL_VARIABLE in os.environ
        if is_first and (agent := _create_link()) and agent.was_started_before_round and not has_reached_rounds():
            agent.start_anew(f"{reason}, and what it has loaded in advance may be outdated")


def _create_link() -> AgentLink | None:
    if (connection := _open_channel()) is None:
        return None
    _links.append(agent := AgentLink(connection))
    if ROUND_VARIABLE not in os.environ:
        agent.await_first_round()
    return agent


def _open_channel() -> socket.socket | None:
    if not (address := os.environ.pop(CHANNEL_VARIABLE, "")):
        if ROUND_VARIABLE in os.environ and os.environ.get("RANK") == "0":
            tell("the script uses rounds, but its workers are kept only with --rdzv-conf=keep_workers=on")
        return None
    if conflict := describe_conflict("the agent", read_agents_release(address), "its worker", RELEASE):
        raise RuntimeError(conflict)
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(None)  # The script may have set a default.
    connection.connect(f"\0{address}")
    agent, _, _ = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    if agent == os.getppid():
        return connection
    connection.close()
    tell("this worker is not kept, because its wrapper would keep its first RANK: start Python with `exec`")
    return None


class _NextRound(NamedTuple):
    command: list[str]
    environment: dict[str, str]
    changes: dict[str, str | None]
    outputs: list[int]


class AgentLink:
    """A worker's connection to its agent.

    A thread takes the agent's orders, because the script may be blocked in a collective.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.is_asked_to_leave = self.is_interrupted = False
        self._has_begun = False
        self._offer = Word()
        self._interrupt: Callable[[], None] = lambda: None
        self._round: _NextRound | None = None
        """Its present round, unless the process was started for that round."""
        self._is_closed = False
        self.has_trained = False
        """Whether this process has been kept after a round in which its script has run."""
        self._answers: queue.SimpleQueue[_NextRound | Fate | None] = queue.SimpleQueue()
        """None says that the agent has died."""
        self._socket = connection
        os.register_at_fork(after_in_child=self._socket.close)
        self._thread = threading.Thread(target=self._listen, name="rallypoint-rounds", daemon=True)
        self._thread.start()

    @property
    def was_started_before_round(self) -> bool:
        return self._round is not None

    @property
    def has_begun(self) -> bool:
        """Whether the script has got its round. The agent is told, because this worker then holds the round's state."""
        return self._has_begun

    @has_begun.setter
    def has_begun(self, has_begun: bool) -> None:
        self._has_begun = has_begun
        self._say(self._offer)

    def await_first_round(self) -> None:
        """Wait for the first round, and start anew if the script's code has changed meanwhile.

        A process that was started in advance may have waited for days.
        """
        mtimes = {path: _read_mtime(path) for path in _list_module_files()}
        if not self._await_round():
            os._exit(1)
        if changed := next((path for path, mtime in mtimes.items() if _read_mtime(path) != mtime), ""):
            self.start_anew(f"{changed} has changed")

    def start_anew(self, reason: str, **more_variables: str) -> NoReturn:
        """Replace a process that was started before its round by what the agent would have started for it."""
        assert self._round is not None
        command, environment = self._round.command, self._round.environment
        tell(f"rank {environment['RANK']} starts anew: {reason}")
        if not self.has_trained:  # The children of a kept worker may be uploading a checkpoint.
            children.kill_all()
        os.chdir(f"/proc/{os.getppid()}/cwd")  # The script may have left the agent's folder.
        os.execvpe(command[0], command, environment | more_variables)

    def offer_to_park(self, word: Word, interrupt: Callable[[], None]) -> None:
        """Tell the agent that this worker can park.

        Orders come only after this. The thread calls ``interrupt`` to break the round.
        """
        self._offer, self._interrupt = word, interrupt
        self._say(word)

    def say_if_uninterruptible(self, is_uninterruptible: bool) -> None:
        if is_uninterruptible != self._offer.is_uninterruptible:
            self._offer = self._offer._replace(is_uninterruptible=is_uninterruptible)
            self._say(self._offer)

    def park(self, word: Word) -> bool:
        """Wait for the next round, and take its variables. Return False if the agent dismisses this worker."""
        self.has_trained |= self.has_begun
        self._say(word)
        with outdated.exiting_on_error():
            return self._await_round()

    def fail_job(self, error: str) -> None:
        """Tell the agent that no restart may follow this worker's exit."""
        self._say(Word(fatal_error=error))

    def close(self) -> None:
        self._is_closed = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._socket.close()

    def _await_round(self) -> bool:
        while (answer := self._answers.get()) is Fate.KEEP:
            outdated.suspend()
        if answer is None:
            _kill_this_process()
        if not isinstance(answer, _NextRound):
            return False
        self._round = answer
        _enter(answer)
        return True

    def _say(self, word: Word) -> None:
        word = word._replace(has_begun=self._has_begun, has_trained=self.has_trained)
        with suppress(OSError):
            self._socket.send(json.dumps(word).encode(), socket.MSG_NOSIGNAL)

    def _listen(self) -> None:
        """Obey the agent's orders, and kill this process if they end before the link is closed.

        The connection ends only with the loop of rounds, or with the agent. A worker that is in a round is left to the
        guard until it parks, because it may be saving in a stop that keeps its deadline.
        """
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They must interrupt the main thread.
        is_left_to_guard = False
        try:
            with suppress(ConnectionResetError):  # The agent has died before it read this worker's last message.
                while (received := socket.recv_fds(self._socket, MAX_MESSAGE_BYTES, len(OUTPUTS)))[0]:
                    self._obey(json.loads(received[0]), received[1])
            is_left_to_guard = self._has_begun
        except Exception as error:
            tell(f"this worker can take no more orders, so it ends: {error!r}")
        finally:
            if is_left_to_guard and not self._is_closed:
                self._answers.put(None)
            elif not self._is_closed:
                _kill_this_process()

    def _obey(self, message: str | list[Any], outputs: list[int]) -> None:
        """Pass one message of the agent on to the main thread, and interrupt the round if it must end at once.

        Orders of the last round cannot reach the next one, because this thread takes both in turn.
        """
        if isinstance(message, list):
            self.is_asked_to_leave = self.is_interrupted = self._has_begun = False
            command, environment, changes = message
            self._answers.put(_NextRound(command, environment, changes, outputs))
        elif Fate(message) in (Fate.DISMISS, Fate.KEEP):
            self._answers.put(Fate(message))
        else:
            self.is_asked_to_leave = True
            if must_leave_at_once(Fate(message), has_begun=self.has_begun):
                self.is_interrupted = True
                self._interrupt()


def _kill_this_process() -> None:
    """No handler or ``finally`` block of the script may save an outdated state."""
    os.kill(os.getpid(), signal.SIGKILL)


def _enter(round: _NextRound) -> None:
    _redirect_outputs(round.outputs)
    # The script's own variables stay. Removals come last, so that a fork has either the rank or the way to ask for it.
    os.environ.update({name: value for name, value in round.changes.items() if value is not None})
    for name, value in round.changes.items():
        if value is None:
            os.environ.pop(name, None)
    variables.send_to_new_processes()
    if hook := sys.modules.get("rallypoint_hook"):
        hook.connect()


def _redirect_outputs(outputs: list[int]) -> None:
    outdated.flush_outputs()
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
