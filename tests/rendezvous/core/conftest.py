"""The handlers of one run, on each backend."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from handler_runs import FACTORIES, Node
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_server import EtcdServer, find_free_port


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as threads:
        yield threads


@pytest.fixture(params=FACTORIES)
def node(request: pytest.FixtureRequest, etcd_server: EtcdServer, pool: ThreadPoolExecutor) -> Iterator[Node]:
    """Creates the handlers of one run, in which no heartbeat times out. On c10d, the first one hosts the store."""
    backend, run_id, created = request.param, uuid.uuid4().hex, []
    with find_free_port() as free:
        endpoint = f"127.0.0.1:{free.getsockname()[1]}" if backend == "c10d" else etcd_server.get_endpoint()

    def create(lowest: int, highest: int, last_call: float = 0, run_id: str = run_id) -> Any:
        options = {"keep_alive_ttl": 600} if backend in ("etcd", "etcd3") else {"keep_alive_interval": 200}
        options |= {"join_timeout": 60, "last_call_timeout": last_call}
        options |= {"is_host": not created} if backend == "c10d" else {}
        created.append(
            FACTORIES[backend](RendezvousParameters(backend, endpoint, run_id, lowest, highest, "127.0.0.1", **options))
        )
        return created[-1]

    yield create
    for handler in created:
        handler.leave()
    for handler in created:
        handler.shutdown()
