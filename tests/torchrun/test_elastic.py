"""Real torchrun agents that come and go: training goes on in the right world each time."""

from __future__ import annotations

import time

import pytest
from crew import OURS, Crew

from rallypoint.impl.dynamic.wire import document_of, unpickle_state
from rallypoint.impl.etcd3.client import EtcdV3
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_http import Access


def names_of(pid: int, server: EtcdServer, api: str, run: str) -> list[str]:
    """Where etcd names a process that takes part: in keys that it leases, or in the state of a dynamic rendezvous."""
    if api == "v2":
        keys = [node.key or "" for node in server.get_client().read("/", recursive=True).leaves]
        found = EtcdRendezvousBackend(server.get_client(), run, STATE_PREFIX).get_state()
        nodes = document_of(unpickle_state(found[0])).beating if found else ()
        keys += [node.replace("_", "-") for node in nodes]
    else:
        http = Etcd3Http(Access((("127.0.0.1", server.get_port()),)))
        keys = [node.key for node in EtcdV3(http).view("/torchelastic/", time.monotonic() + 5)]
    return [key for key in keys if f"-{pid}-" in key]


@pytest.mark.slow
@pytest.mark.parametrize("backend", OURS)
def test_D_A_an_agent_joins_later_leaves_and_comes_back(backend: str, server: EtcdServer, api: str) -> None:
    """Also R01, R06, R33 and R36: the signal that ends B neither closes the run nor ends A, and B may come back."""
    with Crew(backend, server.get_endpoint()) as crew:
        crew.start("A")
        assert crew.trains("A", 0, 40), crew.log()
        for _ in range(2):
            mark = crew.mark()
            crew.start("B")
            assert crew.trains("AB", mark, 40), crew.log()
            mark = crew.mark()
            pid = crew.agents["B"].pid
            assert names_of(pid, server, api, crew.path.name) != []
            assert crew.terminate("B") != 0
            assert names_of(pid, server, api, crew.path.name) == []  # nobody has to wait for its TTL
            assert crew.trains("A", mark, 40), crew.log()
        mark = crew.mark()
        crew.start("B")
        assert crew.trains("AB", mark, 40), crew.log()
        assert crew.finish() == {"A": 0, "B": 0}, crew.log()


@pytest.mark.slow
def test_D_A_upstreams_own_handler_hangs_in_the_same_sequence(etcd_server: EtcdServer) -> None:
    """What ours is compared with: B joins, and 30 s later the group of two still has not made a step."""
    with Crew("etcd-v2", etcd_server.get_endpoint()) as crew:
        crew.start("A")
        assert crew.trains("A", 0, 40), crew.log()
        mark = crew.mark()
        crew.start("B")
        assert not crew.trains("AB", mark, 30), crew.steps()
        assert crew.steps()[mark:] == []
