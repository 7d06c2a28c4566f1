"""Finds out whether an address that is not this machine's is forwarded to it, as by a port mapping or a Service."""

from __future__ import annotations

import os
import selectors
import socket
import struct
import time
from contextlib import ExitStack, suppress

from rallypoint.impl.core.addresses import connect
from rallypoint.impl.transport.tcpstore import GREETING, Query

TIMEOUT_S = 2.0


def is_forwarded_here(host: str, port: int) -> bool:
    """Listen on the port for a moment, call the address, and return whether that call has arrived.

    The call is a greeting and random pings, so a store that gets it instead answers at once, and takes no harm.
    """
    pings = b"".join(struct.pack("=B", Query.PING) + os.urandom(4) for _ in range(4))
    message, deadline = struct.pack("=B", Query.VALIDATE) + GREETING + pings, time.monotonic() + TIMEOUT_S
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    with suppress(OSError), ExitStack() as sockets, selectors.DefaultSelector() as selector:
        listener = sockets.enter_context(socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6))
        caller = sockets.enter_context(connect(host, port, TIMEOUT_S))
        caller.sendall(message)
        for each in listener, caller:
            selector.register(each, selectors.EVENT_READ, each)
        while (left := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(left):
                if key.data is caller:
                    return False
                if key.data is listener:
                    callee = sockets.enter_context(listener.accept()[0])
                    selector.register(callee, selectors.EVENT_READ, callee)
                    continue
                with suppress(ConnectionError):
                    if key.data.recv(len(message)) == message:
                        return True
                selector.unregister(key.data)  # This is another node, which will call again.
    return False
