"""Notices at once that the process of another node has ended, because its kernel closes its sockets.

Every member listens on one socket and holds a connection to the member with the next rank, and a standby holds one
to some member. The agent's guard holds the same socket. When the agent has died, the guard kills its workers, and then
sends the node's name on each connection. An agent that leaves does so itself. That *last word* is proof. If the agent
was stopping its workers, the guard first lets that stop run out, and says so to a node that asks.

A connection that is only refused is a hint, because a firewall does the same. The node is then asked through the store
before it is evicted (``probing.py``), and its workers do not count as stopped. Where the connection cannot be made, or
a whole machine goes silent, heartbeats decide.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Iterable
from contextlib import suppress

from rallypoint.impl.agent.workers.guard import BACKLOG, QUESTION, STILL_STOPPING, tell_watchers
from rallypoint.impl.core.addresses import connect
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.messages import list_nodes
from rallypoint.model.agent.job.record import Member

CONNECT_TIMEOUT_S = 5.0
RECONNECT_PAUSE_S = 0.02


class LivenessSocket:
    """Listens on the first free one of ``ports`` until it is closed. ``port`` is 0 if none was free."""

    def __init__(self, ports: Iterable[int]) -> None:
        self.port = 0
        self.listener: socket.socket | None = None
        dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual else socket.AF_INET
        for port in ports:
            with suppress(OSError):
                self.listener = socket.create_server(("", port), family=family, backlog=BACKLOG, dualstack_ipv6=dual)
                self.listener.setblocking(False)
                self.port = self.listener.getsockname()[1]
                break

    def drain_backlog(self, word: str = "") -> None:
        """Make room for the next round's watcher. Connections are never served: they stay in the kernel's backlog."""
        if self.listener is not None:
            tell_watchers(self.listener, word.encode())

    def close(self) -> None:
        if self.listener is not None:
            with suppress(OSError):
                self.listener.shutdown(socket.SHUT_RDWR)  # The guard has a copy, so closing is not enough.
            self.listener.close()


def is_port_free(port: int) -> bool:
    """Return whether nobody listens on this port of this machine. Unlike a refusal, no firewall can feign that."""
    trial = LivenessSocket([port])
    trial.close()
    return trial.port == port


class _GuardQuestion:
    """Asks one member's guard from a thread, which ends within these limits."""

    def __init__(self, member: Member, answer_s: float, limit_s: float) -> None:
        self.member = member
        self.is_stopping = self.has_ended = False
        self.thread = threading.Thread(target=self._ask, args=(answer_s, limit_s), name="rallypoint-ask", daemon=True)
        self.thread.start()

    def _ask(self, answer_s: float, limit_s: float) -> None:
        word = self.member.node.encode()
        with (
            suppress(OSError, ValueError, OverflowError),
            connect(self.member.host, self.member.liveness_port, answer_s) as connection,
        ):
            connection.settimeout(answer_s)
            connection.sendall(QUESTION)
            if (answer := connection.recv(len(STILL_STOPPING))) == STILL_STOPPING:
                self.is_stopping, answer = True, b""
                connection.settimeout(limit_s)
            self.has_ended = answer + connection.recv(len(word)) == word


def await_guards(members: Iterable[Member], answer_s: float, limit_s: float) -> tuple[Member, ...]:
    """Perform ``AwaitGuards``, and return the members whose guard has said its last word."""
    questions = [_GuardQuestion(member, answer_s, limit_s) for member in members]
    _join(questions, answer_s)
    if stopping := [it for it in questions if it.is_stopping and it.thread.is_alive()]:
        names = list_nodes([it.member for it in stopping])
        tell(f"waiting up to {limit_s:.0f} s for the workers of {names}, whose agent died in a stop", logging.WARNING)
        _join(stopping, limit_s)
    return tuple(it.member for it in questions if it.has_ended)


def _join(questions: Iterable[_GuardQuestion], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for question in questions:
        question.thread.join(max(0.0, deadline - time.monotonic()))


class LivenessWatcher:
    """Watches the ``LivenessSocket`` of the node called ``name`` from a thread, until it is closed.

    ``refused`` is set when a connection that stood has ended and a new one is refused. A refusal of the first
    connection means nothing unless the node ``was_reached`` before, because firewalls refuse, too. It is also set by
    the last word, and ``sign`` says which.
    """

    def __init__(self, host: str, port: int, name: str, *, was_reached: bool = False) -> None:
        self._was_reached = was_reached
        self.sign = Sign.REFUSED
        self._word = name.encode()
        self.refused = threading.Event()
        self._closed = threading.Event()
        self._connection: socket.socket | None = None
        self._is_watching = bool(port)
        self._alarm: socket.socket | None = None
        if port:
            self._alarm, trigger = socket.socketpair()
            arguments = host, port, trigger
            threading.Thread(target=self._watch, args=arguments, name="rallypoint-liveness", daemon=True).start()

    @property
    def has_got_through(self) -> bool:
        """It is false again once a refusal has been dismissed, or an attempt has timed out."""
        return self._was_reached and (self._is_watching or self.refused.is_set())

    def descriptor(self) -> int | None:
        """Return a descriptor that becomes readable when ``refused`` is set, or None if the watch is over."""
        return self._alarm.fileno() if self._alarm is not None and self._is_watching else None

    def close(self) -> None:
        """End the thread: at once, or after the attempt to connect that is under way."""
        self._closed.set()
        if self._alarm is not None:
            self._alarm.close()
        if self._connection is not None:
            with suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)

    def _watch(self, host: str, port: int, trigger: socket.socket) -> None:
        with trigger:
            self._reconnect_until_refused(host, port)
            self._is_watching = False
            with suppress(OSError):
                trigger.shutdown(socket.SHUT_WR)  # A forked worker may have a copy, so closing is not enough.

    def _reconnect_until_refused(self, host: str, port: int) -> None:
        pause = 0.0
        while not self._closed.is_set():
            try:
                self._connection = socket.create_connection((host, port), CONNECT_TIMEOUT_S)
            except (OSError, ValueError, OverflowError) as error:
                if self._was_reached and isinstance(error, ConnectionRefusedError):
                    self.refused.set()
                return
            self._was_reached = True
            with self._connection, suppress(OSError):
                host = self._connection.getpeername()[0]  # The name of a dead container may resolve no more.
                self._connection.settimeout(None)
                if not self._closed.is_set() and self._connection.recv(len(self._word)) == self._word:
                    self.sign = Sign.GUARD_WORD
                    self.refused.set()
                    return
            self._closed.wait(pause)
            pause = min(2 * pause + RECONNECT_PAUSE_S, CONNECT_TIMEOUT_S)
