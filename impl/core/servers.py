"""Starts the servers of TCPStores in such a way that no fork ends them."""

from __future__ import annotations

import ctypes
import os
import weakref

from torch.distributed import TCPStore  # type: ignore[attr-defined]

_servers: weakref.WeakSet[TCPStore] = weakref.WeakSet()


def start_server(port: int, *, is_shared: bool = False) -> TCPStore:
    """Start a store that lasts as long as the returned object. Raises DistError.

    The other servers of this process may use the same port if it ``is_shared``.
    """
    server = TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False, multi_tenant=is_shared)
    _servers.add(server)
    return server


def _keep_forever() -> None:
    """A server's destructor would stop the parent's server, and wait for a thread that a fork does not have."""
    for server in _servers:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(server))


os.register_at_fork(after_in_child=_keep_forever)
