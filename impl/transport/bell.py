"""Tells the clients of a TCPStore that a value has changed, without any traffic while it does not.

A client can only wait for a key to appear. So a bell is a key that is set and deleted at once.
"""

from __future__ import annotations

from rallypoint.impl.transport.tcpstore import TcpStore


class Bell:
    """Call ``listen``, then read the value: until ``has_rung``, no writer that rings has changed it.

    It listens on a connection of its own. ``listen``, ``is_quiet`` and ``ring`` raise DistNetworkError.
    """

    def __init__(self, store: TcpStore, key: str) -> None:
        self.key = key
        self._store = store
        self._listener = store.clone()

    def listen(self) -> None:
        if self.has_rung() and self._listener.start_waiting(self.key):
            self._store.delete_key(self.key)  # Whoever has set it may have died.

    def has_rung(self, timeout: float = 0.0) -> bool:
        """Wait so many seconds at most. A connection that has ended, or was never made, counts as a ring."""
        return self._listener.has_wait_ended(timeout)

    def is_quiet(self) -> bool:
        """Ask the store, and return whether nobody has rung between ``listen`` and this call."""
        return self._listener.is_still_waiting()

    def descriptor(self) -> int | None:
        return self._listener.waiting_descriptor()

    def ring(self) -> None:
        self._store.pulse(self.key)
