"""An etcd whose v2 index moves only by the requests of a test."""

from collections.abc import Iterator
from contextlib import contextmanager

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.server.process import fetch_page
from rallypoint.testing.processes.child import wait_until


@contextmanager
def quiet_etcd() -> Iterator[EtcdServer]:
    """A new etcd writes the version of its cluster into the v2 store, usually at once and sometimes seconds later."""
    with EtcdServer() as server:
        assert wait_until(lambda: b'"etcdcluster":"3.' in fetch_page("127.0.0.1", server.get_port(), "/version", 5), 60)
        yield server
