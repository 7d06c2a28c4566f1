"""The agent's end of the connection to a worker that runs ``rounds``. The other end is ``rounds/link.py``.

Each message is one packet of JSON. The agent sends the value of a ``Fate``, or the next round's command and variables
together with the descriptors for standard output and standard error. The worker sends its ``Word`` when its script
calls ``rounds``, when it has a round's state, when it parks, and when ``is_uninterruptible`` changes.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress

from rallypoint.impl.agent.workers.hooks import CREDENTIALS
from rallypoint.impl.core.version import RELEASE
from rallypoint.model.agent.workers.parking import Fate, Word
from rallypoint.model.core.release import Release, describe_conflict

CHANNEL_VARIABLE = "RALLYPOINT_CHANNEL"
MAX_MESSAGE_BYTES = 1 << 20


def read_agents_release(address: str) -> Release:
    """Return the release that the address of a channel names."""
    match address.split("/"):
        case ["rallypoint", protocol, version, _]:
            return Release(int(protocol), version)
    return Release()


class Channel:
    """The agent's connection to a kept worker.

    It serves one local rank for the agent's whole life, and so one process after the other.
    """

    def __init__(self) -> None:
        self.word = Word()
        self.address = f"rallypoint/{RELEASE.protocol}/{RELEASE.version}/{secrets.token_hex(16)}"
        self.fatal_error = ""
        """That of the last word, which outlasts the connection."""
        self._connection: socket.socket | None = None
        self._unsent_round: tuple[bytes, list[int]] | None = None
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.setblocking(False)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen()

    def descriptors(self) -> list[int]:
        """Return the descriptors that become readable when there is something to ``receive``."""
        return [(self._connection or self._listener).fileno()]

    def receive(self) -> None:
        """Bring ``word`` up to date."""
        if self._connection is None:
            self._accept()
        if self._connection is None:
            return
        try:
            self._send_round(self._connection)
            while True:
                fields = json.loads(self._connection.recv(MAX_MESSAGE_BYTES))
                if len(fields) < len(Word._fields):  # Any worker that compares protocols has refused this address.
                    self.fatal_error = describe_conflict("the worker", Release(), "its agent", RELEASE)
                    self._disconnect()
                    return
                self.word = Word(*fields[: len(Word._fields)])
                self.fatal_error = self.word.fatal_error
        except BlockingIOError:
            pass
        except (OSError, ValueError, TypeError, KeyError):  # The end of the connection is an empty message.
            self._disconnect()

    def tell(self, fate: Fate) -> None:
        """Send the worker an order.

        The order is lost if the worker does not read. The agent repeats it at each look.
        """
        if self._connection is not None:
            with suppress(OSError):
                self._connection.send(json.dumps(fate.value).encode(), socket.MSG_NOSIGNAL)

    def begin_round(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        changes: Mapping[str, str | None],
        outputs: Sequence[int],
    ) -> None:
        """Send the worker its next round.

        A process that has not reached ``rounds`` yet gets its round in a later ``receive``.
        """
        self.word = Word(self.word.is_listening, lacks_state=self.word.lacks_state, has_trained=self.word.has_trained)
        message = json.dumps([list(map(str, command)), dict(environment), dict(changes)])
        self._unsent_round = message.encode(), list(map(os.dup, outputs))
        self.receive()

    def forget_process(self) -> None:
        """Call this after one process has ended, and before the next one starts."""
        self._drop_round()
        self._disconnect()
        with suppress(OSError):
            while True:
                self._listener.accept()[0].close()

    def close(self) -> None:
        self.forget_process()
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            connection, _ = self._listener.accept()
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
            if CREDENTIALS.unpack(credentials)[1] == os.geteuid():
                connection.setblocking(False)
                self._connection = connection
            else:
                connection.close()

    def _send_round(self, connection: socket.socket) -> None:
        if self._unsent_round is not None:
            message, outputs = self._unsent_round
            socket.send_fds(connection, [message], outputs)
            self._drop_round()

    def _drop_round(self) -> None:
        if self._unsent_round is not None:
            for output in self._unsent_round[1]:
                os.close(output)
            self._unsent_round = None

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection, self.word = None, Word()
