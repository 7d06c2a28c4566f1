"""The TCP connections that carry a state from its source to the first receiver, and from each receiver to the next.

The process group would not do. gloo does not wake a worker whose peer dies in the middle of a tensor, and a failed
collective of HCCL leaves the device unusable. In both cases, a lost receiver would cost the source its state.
"""

from __future__ import annotations

import fcntl
import ipaddress
import json
import os
import secrets
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import pairwise
from typing import TypeVar

import torch.distributed as dist

from rallypoint.impl.training.rounds.meeting import Meeting

CONNECT_TIMEOUT_S = 10.0
PROGRESS_TIMEOUT_S = 300.0
POLL_S = 0.1
INTERFACE_VARIABLES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "HCCL_SOCKET_IFNAME")
SIOCGIFADDR, INTERFACE_REQUEST = 0x8915, struct.Struct("16s4x4s16x")
Result = TypeVar("Result")


class Chain:
    """One rank's connections to its neighbours in the chain.

    ``ranks`` are the source and then the receivers. The other ranks of the round only call ``connect``.
    """

    def __init__(self, ranks: Sequence[int], meeting: Meeting) -> None:
        self._meeting, self._sockets = meeting, ExitStack()
        self._previous = dict(pairwise(reversed(ranks))).get(meeting.rank)
        self._next = dict(pairwise(ranks)).get(meeting.rank)
        self._token = secrets.token_hex(16)
        """The next rank reads it in the store. It tells that rank from a scanner of ports."""

    def connect(self) -> str:
        """Wait for all ranks. Return the reason if one of them cannot reach its neighbour."""
        listener = None if self._next is None else self._listen()
        self._meeting.await_all("listening")
        problem = self._meeting.share_problem("connected", "" if self._previous is None else self._call_previous())
        if listener and not problem:
            self._output = self._wait_for(self._next, partial(self._accept, listener))
        return problem

    def pass_on(self, buffer: memoryview) -> None:
        """Fill the buffer from the previous rank, if there is one, and send it to the next one, if there is one."""
        if self._previous is not None:
            self._move(self._previous, self._input.recv_into, buffer)
        if self._next is not None:
            self._move(self._next, lambda rest: self._output.send(rest, socket.MSG_NOSIGNAL), buffer)

    def close(self) -> None:
        self._sockets.close()

    def _listen(self) -> socket.socket:
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        listener = self._sockets.enter_context(socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6))
        listener.settimeout(POLL_S)
        address = json.dumps([_find_own_host(), listener.getsockname()[1], self._token])
        self._meeting.publish(f"address/{self._meeting.rank}", address)
        return listener

    def _call_previous(self) -> str:
        host, port, token = json.loads(self._meeting.look_up(f"address/{self._previous}"))
        try:
            self._input = self._sockets.enter_context(socket.create_connection((host, port), CONNECT_TIMEOUT_S))
            self._input.sendall(token.encode(), socket.MSG_NOSIGNAL)
        except OSError as error:
            return f"rank {self._meeting.rank} cannot reach port {port} of rank {self._previous} at {host} ({error})"
        self._input.settimeout(POLL_S)
        return ""

    def _accept(self, listener: socket.socket) -> socket.socket:
        while True:
            connection = self._sockets.enter_context(listener.accept()[0])
            connection.settimeout(CONNECT_TIMEOUT_S)
            with suppress(OSError), connection.makefile("rb") as file:
                if file.read(len(self._token)) == self._token.encode():
                    connection.settimeout(POLL_S)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
                    return connection
            self._meeting.raise_if_interrupted()

    def _move(self, peer: int, move_some: Callable[[memoryview], int], rest: memoryview) -> None:
        while rest:
            if not (count := self._wait_for(peer, partial(move_some, rest))):
                raise dist.DistNetworkError(f"rank {peer} has left during the copy of the state")
            rest = rest[count:]
            self._meeting.report_progress()

    def _wait_for(self, peer: int | None, attempt: Callable[[], Result]) -> Result:
        """Repeat the attempt while it times out, and raise DistNetworkError if the peer leaves or stalls.

        The attempts are counted instead of the time, because this process may have been paused itself.
        """
        for _ in range(round(PROGRESS_TIMEOUT_S / POLL_S)):
            self._meeting.raise_if_interrupted()
            try:
                return attempt()
            except TimeoutError:
                continue
            except OSError as error:
                raise dist.DistNetworkError(f"rank {peer} has left during the copy of the state: {error}") from None
        raise dist.DistNetworkError(
            f"the copy of the state has timed out: rank {peer} has made no progress for {PROGRESS_TIMEOUT_S:.0f} s"
        )


def _find_own_host() -> str:
    """Return the address of the interface that the user has chosen, or else of the one that leads to the store."""
    for variable in INTERFACE_VARIABLES:
        name = os.environ.get(variable, "").lstrip("=").partition(",")[0]
        with suppress(OSError), socket.socket() as probe:
            reply = fcntl.ioctl(probe, SIOCGIFADDR, INTERFACE_REQUEST.pack(os.fsencode(name), b""))
            return socket.inet_ntoa(INTERFACE_REQUEST.unpack(reply)[1])
    store_host = os.environ["MASTER_ADDR"]
    with suppress(OSError):
        for family, kind, _, _, address in socket.getaddrinfo(store_host, 1, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)  # This only chooses a route.
                if not ipaddress.ip_address(host := probe.getsockname()[0]).is_loopback:
                    return str(host)
    return store_host
