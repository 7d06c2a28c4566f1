"""Our handler has none of the problems that users have reported of PyTorch's ``etcd`` handler. The etcd is real.

The marker ``covers`` names the reports. Where PyTorch's class still fails in a short run, ``rallypoint defects`` has a
scenario instead of a test, or in addition.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from covered_ids import find_covered_ids
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
)

from rallypoint.defects.scenarios import DEFECTS
from rallypoint.defects.stage import OURS, Attempt, Side, Stage
from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler
from rallypoint.impl.etcd_options import TTLS
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler, create_handler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault

Make = Callable[..., EtcdRendezvousHandler]

REPORTS = tuple(f"R{number:02}" for number in (1, 3, 4, 5, 6, 8, 9, 10, 11, 12, 13, 14, 18, 53, 55, 77, 81, 84))
"""The public reports about the handler."""
FOUND = tuple("ABCDEFHIJKLMNOPQRSTUVW")
"""The defects of the handler that were found by reading and trying: L-A, L-B and so on."""
READ = ("Y", "Z", "AB")
"""Those that were found by reading alone, and can be shown."""


def test_every_report_and_defect_has_a_row_or_a_test() -> None:
    told = {report for row in DEFECTS.values() for report in row.reports}
    assert set(REPORTS) - find_covered_ids() - told == set()
    assert {f"L-{letter}" for letter in (*FOUND, *READ)} - set(DEFECTS) == set()


def meet(*handlers: EtcdRendezvousHandler) -> list[RendezvousInfo]:
    with ThreadPoolExecutor(len(handlers)) as pool:
        return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


def published(handler: RendezvousHandler) -> str:
    """Join a round, and return the address that its members get."""
    bootstrap = handler.next_rendezvous().bootstrap_store_info
    assert bootstrap is not None
    return str(bootstrap.master_addr)


def until(condition: Callable[[], bool], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.covers("R01", "R06")
def test_a_node_that_leaves_does_not_close_the_run_and_can_be_replaced(make: Make) -> None:
    """The agent's pod is deleted. The others go on, and its successor is admitted under the same run id."""
    survivor, deleted = make(1, 2, last_call_timeout=60), make(1, 2, last_call_timeout=60)
    assert [info.world_size for info in meet(survivor, deleted)] == [2, 2]
    deleted._rdzv_impl.leave()
    until(lambda: survivor.num_nodes_waiting() == 1)
    assert not survivor.is_closed()
    successor = make(1, 2, last_call_timeout=60)
    infos = meet(survivor, successor)
    assert [info.world_size for info in infos] == [2, 2]
    assert survivor.num_nodes_waiting() == 0


@pytest.mark.covers("R04", "R06")
def test_a_closed_run_id_can_be_used_again_after_closed_ttl(make: Make, http: EtcdHttp, prefix: str) -> None:
    first = make(1, 1, closed_ttl=300)
    first.next_rendezvous()
    assert first.shutdown()
    second = make(1, 1)
    with pytest.raises(RendezvousClosedError):
        second.next_rendezvous()
    mark = f"{prefix}/run_job/rdzv/active_version"
    assert 240 < http.call("GET", mark, {}, time.monotonic() + 5).node.ttl <= 300  # type: ignore[union-attr,operator]
    http.call("PUT", mark, {"refresh": "true", "prevExist": "true", "ttl": "1"}, time.monotonic() + 5)
    until(lambda: not second.is_closed())
    assert second.next_rendezvous().world_size == 1


@pytest.mark.covers("R12")
def test_newcomers_that_arrive_together_cost_one_restart(make: Make) -> None:
    member = make(1, 4)
    member.next_rendezvous()
    member._rdzv_impl._last_call_timeout = 10
    late = [make(1, 4, last_call_timeout=10) for _ in range(3)]
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(handler.next_rendezvous) for handler in late]
        until(lambda: member.num_nodes_waiting() == 3)
        infos = [member.next_rendezvous(), *(one.result(10) for one in waiting)]
    assert sorted(info.rank for info in infos) == [0, 1, 2, 3]
    assert [handler.num_nodes_waiting() for handler in (member, *late)] == [0] * 4


@pytest.mark.covers("R14", "R18")
def test_only_keys_have_a_ttl_and_directories_never_do(
    make: Make, proxy: FaultProxy, http: EtcdHttp, prefix: str
) -> None:
    """etcd 3.5 cannot renew a directory's TTL, and no directory's TTL can be compared."""
    handler = make(1, 1, endpoint=proxy.endpoint, keep_alive_ttl=1)
    handler.next_rendezvous()
    proxy.await_seen(lambda one: one.form.get("refresh") == "true")
    with_ttl = [one for one in proxy.seen() if "ttl" in one.form]
    assert with_ttl
    assert [one for one in with_ttl if "dir" in one.form] == []
    place, names = "", f"{prefix}/run_job/rdzv/{handler._rdzv_impl._worker.version}".strip("/").split("/")[:-1]
    for name in names:
        place += f"/{name}"
        answer = http.call("GET", place, {}, time.monotonic() + 5)
        assert answer.node.is_dir  # type: ignore[union-attr]
        assert answer.node.ttl is None  # type: ignore[union-attr]


@pytest.mark.covers("R53", "R54", "R55")
@pytest.mark.parametrize("create", [create_handler, create_rdzv_handler, create_etcd_v2_handler])
def test_the_local_address_is_published_as_it_was_given(
    etcd_server: EtcdServer, prefix: str, create, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every handler publishes it byte for byte, and looks up no name of this host."""
    asked: list[object] = []

    def getfqdn(*name: str) -> str:
        asked.append(name)
        return "looked-up"

    monkeypatch.setattr(socket, "getfqdn", getfqdn)
    parameters = RendezvousParameters(
        "etcd", etcd_server.get_endpoint(), prefix[6:], 1, 1, "127.0.0.2", last_call_timeout=1
    )
    handler = create(parameters)
    assert published(handler) == "127.0.0.2"
    assert asked == []
    handler.shutdown()


@pytest.mark.covers("R11", "R53")
def test_a_host_name_that_does_not_resolve_is_not_published(
    etcd_server: EtcdServer, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a local address, the handler publishes an IP address of this host, whatever its name resolves to."""
    monkeypatch.setattr(socket, "gethostname", lambda: "no..such..host")
    config: dict[str, Any] = {"etcd_prefix": prefix, "last_call_timeout": 0}
    endpoint = f"127.0.0.1:{etcd_server.get_port()}"
    handler = create_rdzv_handler(RendezvousParameters("etcd", endpoint, "job", 1, 1, **config))
    socket.create_server((str(ipaddress.ip_address(published(handler))), 0)).close()
    handler.shutdown()


@pytest.mark.covers("R77")
def test_no_lease_logs_an_error_after_shutdown(
    make: Make, own_etcd: EtcdServer, caplog: pytest.LogCaptureFixture, prefix: str
) -> None:
    handler = make(1, 1, endpoint=own_etcd.get_endpoint(), keep_alive_ttl=1)
    handler.next_rendezvous()
    assert handler.shutdown()
    own_etcd.kill()
    caplog.clear()
    time.sleep(0.8)  # a renewal would have been due twice
    assert prefix not in caplog.text  # The leases of earlier tests have other names.


@pytest.mark.ci
@pytest.mark.covers("R81")
def test_a_watch_misses_nothing_when_etcd_has_cleared_its_history(
    make: Make, proxy: FaultProxy, http: EtcdHttp, prefix: str
) -> None:
    """Between a node's read and its watch, other keys have more events than etcd remembers."""
    early, late = make(2, 2, endpoint=proxy.endpoint, timeout=600), make(2, 2, timeout=600)
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: one.form.get("wait") == "true", seconds=600)
    meeting = Attempt(early.next_rendezvous)
    proxy.await_seen(lambda one: one.fault is not None)
    other = Attempt(late.next_rendezvous)
    until(lambda: len(late._rdzv_impl.living_nodes()) == 2)
    for number in range(1050):
        http.call("PUT", f"{prefix}/elsewhere", {"value": str(number)}, time.monotonic() + 5)
    gate.set()
    assert meeting.returned(20), meeting.told()
    assert other.returned(20), other.told()


def test_a_killed_member_is_replaced_as_soon_as_its_ttl_has_run_out() -> None:
    """A member gets SIGKILL while its replacement waits, and the survivor polls like an agent (reports R01 and R13).

    Every timer but the victim's TTL is longer than this test waits.
    """
    with Stage(Side(OURS)) as stage:
        victim = stage.participant()
        options: dict[str, Any] = dict.fromkeys((*TTLS, "last_call_timeout"), 600)
        victim.order("rendezvous_barrier", stage.direct, 2, 2, **{**options, "keep_alive_ttl": 2})
        survivor = stage.handler(2, 2, **options)
        met = Attempt(survivor._rdzv_impl.rendezvous_barrier)
        assert met.returned(60), met.told()
        victim.answer(60)
        replacement = Attempt(stage.handler(2, 2, **options)._rdzv_impl.rendezvous_barrier)
        until(lambda: stage.document().get("num_workers_waiting") == 1)
        victim.kill()
        until(lambda: bool(survivor.num_nodes_waiting() > 0))
        again = Attempt(survivor._rdzv_impl.rendezvous_barrier)
        assert again.returned(60), again.told()
        assert replacement.returned(60), replacement.told()
        assert again.value[0] == replacement.value[0] > met.value[0]


def test_a_handler_prints_nothing_unless_logging_is_configured(make: Make, capfd: pytest.CaptureFixture[str]) -> None:
    """A program that has not set up its logging sees only warnings (defect L-Z)."""
    assert logging.getLogger("rallypoint").handlers == []
    handler = make(1, 1)
    handler.next_rendezvous()
    handler.shutdown()
    assert "rallypoint" not in capfd.readouterr().err


@pytest.mark.covers("R63")
def test_a_standby_takes_a_place_only_when_one_is_free(make: Make) -> None:
    member, spare = make(1, 1), make(1, 1)
    first = meet(member)[0]
    waiting = Attempt(spare.next_rendezvous)
    assert not waiting.returned(1)
    assert member.num_nodes_waiting() == 0
    member._rdzv_impl.leave()
    assert waiting.returned(20), waiting.told()
    assert (waiting.value.rank, waiting.value.world_size) == (first.rank, first.world_size) == (0, 1)
