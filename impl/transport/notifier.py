"""Notifies the clients of a TCPStore when a value changes, and causes no traffic while the value stays the same.

A client can only wait for a key to appear. So a writer notifies the clients by setting a key and deleting it at once.
"""

from __future__ import annotations

from rallypoint.impl.transport.tcpstore import TcpStore


class KeyNotifier:
    """A ``ChangeNotifier`` on a key of a TCPStore.

    It listens on a connection of its own. ``listen``, ``is_quiet`` and ``notify`` raise DistNetworkError.
    """

    def __init__(self, store: TcpStore, key: str) -> None:
        self.key = key
        self._store = store
        self._listener = store.clone()

    def listen(self) -> None:
        if self.is_notified() and self._listener.start_waiting(self.key):
            self._store.delete_key(self.key)  # The writer that has set the key may have died before deleting it.

    def is_notified(self, timeout: float = 0.0) -> bool:
        """Wait up to ``timeout`` seconds for a notification. Without a connection, a change is always reported."""
        return self._listener.has_wait_ended(timeout)

    def is_quiet(self) -> bool:
        """Ask the store, and return whether no notification was sent between ``listen`` and this call."""
        return self._listener.is_still_waiting()

    def descriptor(self) -> int | None:
        return self._listener.waiting_descriptor()

    def notify(self) -> None:
        self._store.pulse(self.key)
