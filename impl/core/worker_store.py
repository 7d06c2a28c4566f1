"""The workers' store, at MASTER_ADDR and MASTER_PORT, on the node that has rank 0.

Under torchrun the agent serves it, so the port is taken from the moment at which it is chosen. A program that drives a
handler itself and never asks ``use_agent_store`` starts the store in its workers. For it, a free port is only chosen.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Sequence

from torch.distributed import DistError, TCPStore  # type: ignore[attr-defined]

from rallypoint.impl.core.addresses import own_address
from rallypoint.impl.core.options import ANY_PORT
from rallypoint.impl.core.servers import start_server
from rallypoint.model.errors import UnusableError


class WorkerStore:
    """One node's address, and its store if it ``serves``, on the first free one of ``ports``.

    Without ``local_addr`` the address is looked up now, so that no round has to wait for a slow name server.
    """

    def __init__(
        self, endpoint: tuple[str, int], local_addr: str | None, *, serves: bool, ports: Sequence[int] = ANY_PORT
    ) -> None:
        self._endpoint_host = endpoint[0]
        self._local_addr = local_addr
        self._serves = serves
        self._ports = ports
        self._server: TCPStore | None = None
        self.host()

    def host(self, *peers: str) -> str:
        """Return the address under which the other nodes reach this one. ``peers`` are addresses of some of them."""
        return self._local_addr or own_address(self._endpoint_host, *peers)

    def address(self) -> str:
        """Open an empty store for a new round and return "HOST:PORT". Raises UnusableError."""
        return f"{self.host()}:{self.open()}"

    def open(self) -> int:
        """Open an empty store for a new round and return its port. Raises UnusableError."""
        port = self.open_avoiding(())
        assert port is not None
        return port

    def open_avoiding(self, avoided: Collection[int]) -> int | None:
        """Do the same on a port that is not ``avoided``. Return None if only avoided ports could be free."""
        self.close()
        problem = ""
        for port in self._ports:
            if port in avoided:
                continue
            try:
                while (opened := self._open_on(port)) in avoided:  # The kernel has chosen it.
                    self.close()
                return opened
            except (OSError, DistError) as error:
                problem = str(error)
        if any(port in avoided for port in self._ports):
            return None
        advice = "free a port, or allow more with --rdzv-conf=ports=FIRST-LAST"
        raise UnusableError(f"the workers' store cannot be served: {problem}", self.host(), advice)

    def _open_on(self, port: int) -> int:
        with socket.create_server(("", port)) as probe:  # TCPStore logs a stack trace for a port that is taken.
            if not self._serves:
                return int(probe.getsockname()[1])
        self._server = start_server(port)
        return int(self._server.port)

    def close(self) -> None:
        """End the store, if there is one."""
        self._server = None
