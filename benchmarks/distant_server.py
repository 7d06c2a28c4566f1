"""A proxy that makes a server on this machine seem far away, and counts the sequential round trips of its clients."""

from __future__ import annotations

import asyncio
import multiprocessing
import socket
from collections.abc import Callable
from contextlib import closing, suppress


class DistantServer:
    """Forwards ``port`` to the server's port in a process of its own. Each request and each new connection waits.

    A request follows all those whose replies have come before it was sent. ``round_trips`` is the longest such chain.
    """

    def __init__(self, server_port: int, delay_s: float) -> None:
        context = multiprocessing.get_context("fork")
        self._server_port = server_port
        self.delay_s, self.round_trips = context.RawValue("d", delay_s), context.RawValue("q", 0)
        with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
            self.port = listener.getsockname()[1]
            self._process = context.Process(target=lambda: asyncio.run(self._serve(listener)), daemon=True)
            self._process.start()

    def close(self) -> None:
        self._process.kill()
        self._process.join()

    async def _serve(self, listener: socket.socket) -> None:
        await (await asyncio.start_server(self._connect, sock=listener, backlog=1024)).serve_forever()

    async def _connect(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        place = 0  # of this connection's request in its chain

        async def send_request() -> None:
            nonlocal place
            place = self.round_trips.value + 1
            await asyncio.sleep(self.delay_s.value)

        async def note_reply() -> None:
            self.round_trips.value = max(self.round_trips.value, place)

        to_client.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await send_request()  # TCP's handshake
        await note_reply()
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self._server_port)
        await asyncio.gather(_copy(from_client, to_server, send_request), _copy(from_server, to_client, note_reply))


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter, before: Callable) -> None:
    with closing(target), suppress(OSError):
        while data := await source.read(1 << 20):
            await before()
            target.write(data)
