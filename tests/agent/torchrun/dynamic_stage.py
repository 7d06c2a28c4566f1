"""Runs of the dynamic rendezvous in one process, on c10d's TCPStore and on etcd. Use them in an isolated network."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.rendezvous import (
    RendezvousError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
)
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.dynamic_rendezvous import DynamicRendezvousHandler
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.testing.processes.network import PORT

BACKENDS = ("rallypoint-c10d", "rallypoint-etcd-v2")
PLAIN = {"rallypoint-c10d": "c10d", "rallypoint-etcd-v2": "etcd-v2"}
WORKERS_FAILED = ChildFailedError("train.py", {0: ProcessFailure(0, 1, 1, "/dev/null")})


class Stage:
    """One run on one backend, whose store is at ``endpoint``."""

    def __init__(self, backend: str, endpoint: str, state: Callable[[], RendezvousBackend]) -> None:
        self.backend = backend
        self.endpoint = endpoint
        self.state = state
        """Makes an access to the shared state, to look at and to write by hand."""
        self.made: list[RendezvousHandler] = []

    def make(
        self, address: str = "127.0.0.1", nodes: tuple[int, int] = (1, 1), **options: Any
    ) -> DynamicRendezvousHandler:
        """Add a node, which counts as lost only after three minutes."""
        options = {"join_timeout": 90, "keep_alive_interval": 1, "keep_alive_max_attempt": 180, **options}
        handler = get_rendezvous_handler(
            RendezvousParameters(self.backend, self.endpoint, "job", *nodes, address, **options)
        )
        assert isinstance(handler, DynamicRendezvousHandler)
        self.made.append(handler)
        return handler

    def plain(self, address: str, nodes: tuple[int, int] = (1, 2), **options: Any) -> RendezvousHandler:
        """A node with PyTorch's own handler."""
        parameters = RendezvousParameters(PLAIN[self.backend], self.endpoint, "job", *nodes, address, **options)
        self.made.append(get_rendezvous_handler(parameters))
        return self.made[-1]

    def leave(self) -> None:
        for handler in self.made:
            if isinstance(handler, DynamicRendezvousHandler):
                handler.rendezvous.leave()


@contextmanager
def stage(backend: str) -> Iterator[Stage]:
    with contextlib.ExitStack() as ending:
        if backend == "rallypoint-c10d":
            store = TcpStore("127.0.0.1", PORT)
            one = Stage(backend, f"127.0.0.1:{PORT}", lambda: C10dRendezvousBackend(store, "job"))  # type: ignore[arg-type]
        else:
            server = ending.enter_context(EtcdServer())
            state = EtcdRendezvousBackend(server.get_client(), "job", STATE_PREFIX)
            one = Stage(backend, server.get_endpoint(), lambda: state)
            ending.callback(one.leave)  # Otherwise each node would wait for the etcd that has been stopped.
        yield one


def meet(*handlers: DynamicRendezvousHandler) -> list[RendezvousInfo]:
    """Let the handlers join at once."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


def end(handler: RendezvousHandler, error: BaseException | None = None) -> None:
    """End the handler as torch's launcher does."""
    with contextlib.suppress(ChildFailedError, RendezvousError):
        try:
            if error is not None:
                raise error
        finally:
            handler.shutdown()


def address_of(info: RendezvousInfo) -> str:
    assert info.bootstrap_store_info is not None
    return f"{info.bootstrap_store_info.master_addr}:{info.bootstrap_store_info.master_port}"
