"""A fork's wait in the store of its round ends in time, whatever the other threads of its parent were doing."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from operator import attrgetter

import pytest
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous import create_rdzv_handler

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("create", "lock"), [(create_rdzv_handler, "trace._lock"), (create_etcd_v2_handler, "_driver.client._lock")]
)
def test_a_fork_during_a_renewal_does_not_hang(create, lock, etcd_server, tmp_path, monkeypatch):
    monkeypatch.setenv("RALLYPOINT_TRACE", str(tmp_path))
    handler = create(RendezvousParameters("etcd", etcd_server.get_endpoint(), tmp_path.name, 1, 1, "127.0.0.1"))
    store = handler.next_rendezvous().store

    def wait():
        with pytest.raises(DistStoreError):
            store.wait(["missing"], timedelta(seconds=2.5))

    child, held = multiprocessing.get_context("fork").Process(target=wait), attrgetter(lock)(handler.rendezvous)
    with ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(held.acquire).result()
        child.start()
        other_thread.submit(held.release).result()
    child.join(20)
    child.kill()
    child.join()
    handler.shutdown()
    assert child.exitcode == 0
