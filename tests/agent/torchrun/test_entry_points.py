"""PyTorch's registry finds our handlers by their names."""

import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.impl.etcd_server import EtcdServer


@pytest.mark.parametrize("name", ["rallypoint", "rallypoint-etcd"])
def test_torch_finds_the_handler_by_its_entry_point(etcd_server: EtcdServer, prefix: str, name: str) -> None:
    asked = RendezvousParameters(name, etcd_server.get_endpoint(), "job", 1, 1, "127.0.0.1", etcd_prefix=prefix)
    handler = get_rendezvous_handler(asked)
    assert isinstance(handler, EtcdRendezvousHandler)
    assert handler.get_backend() == name
    assert handler.next_rendezvous().world_size == 1
    assert handler.shutdown()
