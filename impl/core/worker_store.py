"""Where the workers' store is if this node becomes rank 0: the address that all members get.

Under torchrun the agent serves the store, as PyTorch's own ``c10d`` and ``etcd-v2`` do: the port is taken from the
moment at which it is chosen, so nobody else gets it before the first worker connects. Who drives a handler by himself
and never asks ``use_agent_store`` starts the store in his workers: for him the port is only looked for.
"""

from __future__ import annotations

import contextlib
import socket

from rallypoint.model.errors import UnusableError
from torch.distributed import DistError, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.utils.distributed import get_free_port


class WorkerStore:
    """One node's address, and its store where ``serves``.

    ``local_addr`` None: the host's name, which is looked up now; that can take long.
    """

    def __init__(self, endpoint: tuple[str, int], local_addr: str | None, *, serves: bool) -> None:
        self._host = local_addr or _own_name(*endpoint)
        self._serves = serves
        self._server: TCPStore | None = None

    def address(self) -> str:
        """ "HOST:PORT" for a new version of which this node is rank 0; its store is empty. Raises UnusableError."""
        port = self._serve() if self._serves else get_free_port()  # type: ignore[no-untyped-call]
        return f"{self._host}:{port}"

    def _serve(self) -> int:
        self.close()
        try:
            self._server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, multi_tenant=True)
        except DistError as error:
            raise UnusableError(f"the workers' store cannot be served: {error}", self._host, "free a port") from error
        return int(self._server.port)

    def close(self) -> None:
        """End the store; may be repeated."""
        self._server = None


def _own_name(host: str, port: int) -> str:
    """This host's name; if that leads nowhere (R53), the address by which it reaches another host."""
    name = socket.getfqdn()
    with contextlib.suppress(OSError):
        socket.getaddrinfo(name, None)
        return name
    with contextlib.suppress(OSError):
        family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # sends nothing
            return str(probe.getsockname()[0])
    return name
