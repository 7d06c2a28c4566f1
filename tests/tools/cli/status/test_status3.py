"""``rallypoint status`` on runs over etcd's v3 API, on an etcd that has no other."""

from __future__ import annotations

import re
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeAlias

import pytest
from staged import Status, becomes
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.main import main
from rallypoint.impl.core.identity import host_of
from rallypoint.impl.etcd_rendezvous import Etcd3RendezvousHandler, create_etcd3_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd3_http import Answer, Etcd3Http
from rallypoint.impl.transport.etcd_address import Access

pytestmark = pytest.mark.v3

Make3: TypeAlias = Callable[[], Etcd3RendezvousHandler]


@pytest.fixture
def make3(server: EtcdServer, prefix: str) -> Iterator[Make3]:
    """Make the nodes of a run of two."""
    made: list[Etcd3RendezvousHandler] = []

    def one() -> Etcd3RendezvousHandler:
        options: dict[str, Any] = {"timeout": 300, "last_call_timeout": 0, "etcd_prefix": prefix}
        parameters = RendezvousParameters("x", server.get_endpoint(), "job", 2, 2, local_addr="::1", **options)
        made.append(create_etcd3_handler(parameters))
        return made[-1]

    yield one
    for handler in made:
        handler._rdzv_impl.leave()


def test_status_follows_a_run_from_its_first_node_to_its_close(make3: Make3, status: Status) -> None:
    """The reason for a wait is given in the words that the node itself logs."""
    first, second = make3(), make3()
    with ThreadPoolExecutor(1) as pool:
        meeting = pool.submit(first.next_rendezvous)
        becomes(lambda: status()[1].get("status") == "joinable")
        code, told, printed = status()
        assert code == 0
        assert "state 1 of 2 nodes joined" in printed
        assert re.search(r"protocol version \d+ joinable, leader", printed)
        assert told["awaited"] == "waiting for nodes: 1 of 2 nodes joined"
        assert told["missing"] == []
        assert told["reachable"] is None, "nobody has judged that"
        second.next_rendezvous()
        meeting.result(300)
    _, told, printed = status()
    assert [(one["role"], one["alive"]) for one in told["members"]] == [("member 0", True), ("member 1", True)]
    assert 0 <= told["members"][0]["renewed_ago"] <= 10
    assert "running on 2 nodes" in printed
    second.shutdown()
    code, told, printed = status()
    assert "the id is free again in 1 h 59 min" in printed
    assert told["missing"] == []
    assert status("--run-id", "other")[0] == 2


@pytest.mark.parametrize("lives", [False, True])
def test_status_names_the_member_that_has_not_come_back(lives: bool, make3: Make3, status: Status) -> None:
    """Their round is over and its document is gone, but a member that does not poll still has its lease."""
    handlers = make3(), make3()
    with ThreadPoolExecutor(2) as pool:
        ranks = [meeting.result(300).rank for meeting in [pool.submit(one.next_rendezvous) for one in handlers]]
        stays, goes = sorted(handlers, key=lambda one: ranks[handlers.index(one)])
        lost = goes._rdzv_impl._worker.id
        if not lives:
            goes._rdzv_impl.leave()
            becomes(lambda: stays.num_nodes_waiting() > 0)
        again = pool.submit(stays.next_rendezvous)
        becomes(lambda: status()[1].get("status") == "joinable")
        _, told, printed = status()
        [missing] = told["missing"]
        assert missing.startswith(f"{host_of(lost)} (had rank 1 in protocol version ")
        assert missing in printed
        make3().next_rendezvous()
        again.result(300)
    assert status()[1]["missing"] == []


def test_what_somebody_else_wrote_below_a_run_hides_nothing(
    server: EtcdServer, make3: Make3, status: Status, prefix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Foreign keys hide the run neither from the operator nor from the nodes."""
    http = Etcd3Http(Access((("127.0.0.1", server.get_port()),)))
    for key in ("run_job/rdzv3/x", "run_job/rdzv3/run/x", "run_job/met3/x", "run_job/met3/7", "run_other/rdzv3/x"):
        for tail in (b"", b"\xff"):
            name = f"{prefix}/{key}".encode() + tail
            written = {"key": b64encode(name).decode(), "value": b64encode(b"\xff").decode()}
            assert isinstance(http.call("/kv/put", written, time.monotonic() + 300), Answer)
    handlers = make3(), make3()
    with ThreadPoolExecutor(2) as pool:
        assert sorted(one.rank for one in pool.map(Etcd3RendezvousHandler.next_rendezvous, handlers)) == [0, 1]
    assert [handler.num_nodes_waiting() for handler in handlers] == [0, 0]
    code, told, _ = status()
    assert (code, len(told["members"])) == (0, 2)
    assert main(["status", "--endpoint", server.get_endpoint(), "--prefix", prefix]) == 0
    assert "2 runs" in capsys.readouterr().out


def test_gc_has_nothing_to_do(server: EtcdServer, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["gc", "--endpoint", server.get_endpoint(), "--remove"]) == 0
    assert "all keys of a run have leases" in capsys.readouterr().out
