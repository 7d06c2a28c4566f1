"""A real etcd hangs or goes away under a member, whose calls still return and work again afterwards."""

from __future__ import annotations

import time
from typing import Any

import pytest
from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler
from whole_jobs import ON_ETCD

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.processes.child import wait_until


def member(backend: str, endpoint: str, run_id: str, **options: Any) -> RendezvousHandler:
    """Return a handler that has formed a round alone."""
    options = {"last_call_timeout": 1, **options}
    parameters = RendezvousParameters(backend, endpoint, run_id, 1, 1, "127.0.0.1", **options)
    handler = get_rendezvous_handler(parameters)
    info = handler.next_rendezvous()
    assert (info.rank, info.world_size) == (0, 1)
    return handler


def wait_out_memory(backend: str) -> None:
    """PyTorch's handler answers from its cache for 1 s."""
    if backend == "rallypoint-etcd-v2":
        time.sleep(1.1)


@pytest.mark.ci
@pytest.mark.covers("D-I")
@pytest.mark.parametrize("backend", ON_ETCD)
def test_a_member_is_not_kept_from_its_workers_while_etcd_hangs(backend: str, own_etcd: EtcdServer) -> None:
    handler = member(backend, own_etcd.get_endpoint(), "run")
    own_etcd.pause()
    wait_out_memory(backend)
    assert handler.num_nodes_waiting() == 0
    own_etcd.resume()
    assert handler.num_nodes_waiting() == 0
    assert handler.shutdown()
    assert wait_until(handler.is_closed, 30)


@pytest.mark.ci
@pytest.mark.covers("G-A", "P-A")
@pytest.mark.parametrize("backend", ON_ETCD)
def test_the_configured_address_is_tried_again_after_an_outage(backend: str, api: str) -> None:
    """etcd advertises an address where nobody listens, and its clients know it by another one."""
    with EtcdServer(enable_v2=api == "v2", extra_args=["--advertise-client-urls", "http://127.0.0.1:9"]) as etcd:
        handler = member(backend, etcd.get_endpoint(), "run")
        etcd.kill()
        wait_out_memory(backend)
        assert not handler.is_closed()
        etcd.start()
        assert handler.shutdown()
        assert wait_until(handler.is_closed, 30)
