"""Breaks the connections of a round's process groups, and leaves those of the script's other libraries alone.

gloo has no call that frees a worker which waits for a silent peer, but it fails at once when its socket is shut down.
It does not tell which sockets it has. Each of its groups opens a listening socket, though, and watches that and all
its connections in an epoll instance of its own, which ``/proc`` shows.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

EPOLL = "anon_inode:[eventpoll]"


class RoundSockets:
    """The sockets of one round's groups and store.

    Create it before the round's groups. ``store_port`` is that of the workers' store.
    """

    def __init__(self, store_port: int) -> None:
        self._store_port = store_port
        self._earlier = {name for _, name in _list_descriptors() if name != EPOLL}

    def shut_down(self) -> None:
        new = {number: name for number, name in _list_descriptors() if name not in self._earlier}
        sockets = {number: name for number, name in new.items() if name.startswith("socket:")}
        listeners, doomed = set(), set()
        for number, each in _open_tcp_sockets(sockets):
            with suppress(OSError):
                if each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    listeners.add(number)
                elif each.getpeername()[1] == self._store_port:
                    doomed.add(number)
        for watched in (_list_watched(number) for number, name in new.items() if name == EPOLL):
            if watched & listeners:
                doomed |= watched - listeners
        for _, each in _open_tcp_sockets({number: sockets[number] for number in doomed & sockets.keys()}):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


def _list_descriptors() -> Iterator[tuple[int, str]]:
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            yield int(number), os.readlink(f"/proc/self/fd/{number}")


def _list_watched(epoll: int) -> set[int]:
    with suppress(OSError):
        return set(map(int, re.findall(r"(?m)^tfd: *(\d+)", Path(f"/proc/self/fdinfo/{epoll}").read_text())))
    return set()


def _open_tcp_sockets(names: dict[int, str]) -> Iterator[tuple[int, socket.socket]]:
    """Yield a duplicate of each. Another thread may have closed a descriptor, and used its number again."""
    for number, name in names.items():
        with ExitStack() as stack, suppress(OSError):
            stack.callback(os.close, duplicate := os.dup(number))
            if os.readlink(f"/proc/self/fd/{duplicate}") == name:
                # With this flag, Python does not apply its default timeout, which would change the original, too.
                each = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
                stack.callback(each.detach)
                if each.family in (socket.AF_INET, socket.AF_INET6):
                    yield number, each
