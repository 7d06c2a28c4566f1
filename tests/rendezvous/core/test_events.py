"""A handler emits PyTorch's rendezvous events and writes log lines, each once per change."""

from __future__ import annotations

import json
import logging
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import pytest
from timing import Clock
from torch.distributed.elastic import events
from torch.distributed.elastic.events import handlers as event_handlers
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousStateError,
    RendezvousTimeoutError,
)

from rallypoint.defects.stage import wait_until
from rallypoint.impl.etcd import rendezvous as etcd_run
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.etcd.worker import TABLE

Make = Callable[..., EtcdRendezvousHandler]
TORCHS_LOGGER = "torchelastic-events-dynamic_rendezvous"


class Listener(logging.Handler):
    """Keeps the events, as dictionaries."""

    def __init__(self) -> None:
        super().__init__()
        self.heard: list[dict[str, Any]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.heard.append(json.loads(record.getMessage()))

    def told(self) -> list[tuple[str, str, str]]:
        """Return the call, the state and the message of each event."""
        return [(one["name"].rpartition(".")[2], one["node_state"], one["message"]) for one in self.heard]


@pytest.fixture
def listener(monkeypatch: pytest.MonkeyPatch) -> Iterator[Listener]:
    """Listens where torch sends its rendezvous events, which is nowhere by default."""
    one = Listener()
    monkeypatch.setitem(event_handlers._log_handlers, "dynamic_rendezvous", one)
    monkeypatch.setattr(events, "_events_loggers", {})
    yield one
    logging.getLogger(TORCHS_LOGGER).removeHandler(one)


def test_a_run_from_start_to_close_is_recorded(make: Make, listener: Listener) -> None:
    handler = make()
    bootstrap = handler.next_rendezvous().bootstrap_store_info
    assert bootstrap is not None
    assert handler.num_nodes_waiting() == 0
    assert handler.is_closed() is False
    handler.shutdown()
    [start, met, closed] = listener.heard
    assert [one["node_state"] for one in listener.heard] == ["RUNNING", "RUNNING", "SUCCEEDED"]
    assert start["name"] == "handler.py:EtcdRendezvousHandler.next_rendezvous"
    assert "'job'" in start["message"]
    assert re.search(r"\b0 of 1\b.* \d+\.\d+ s", met["message"])
    assert (met["rank"], met["hostname"], met["run_id"]) == (0, "127.0.0.1", "job")
    assert met["master_endpoint"] == f"127.0.0.1:{bootstrap.master_port}"
    assert "'job'" in closed["message"]


def test_every_way_to_fail_is_recorded(
    make: Make, listener: Listener, http: EtcdHttp, prefix: str, dead_ports: tuple[int, int]
) -> None:
    with pytest.raises(RendezvousTimeoutError):
        make(2, 2).next_rendezvous(timeout=0.5)
    document = joined_key(prefix, "run_job/rdzv/active_version")
    http.call("PUT", document, {"value": "no json"}, time.monotonic() + 5)
    for call in ("next_rendezvous", "is_closed", "num_nodes_waiting", "set_closed"):
        with pytest.raises(RendezvousStateError):
            getattr(make(), call)()
    http.call("DELETE", document, {}, time.monotonic() + 5)
    make().set_closed()
    with pytest.raises(RendezvousClosedError):
        make().next_rendezvous()
    with pytest.raises(RendezvousConnectionError):
        make(endpoint=f"127.0.0.1:{dead_ports[0]}", timeout=0.3)
    with pytest.raises(ValueError, match="unknown"):
        make(nonsense=1)
    failed = [(call, message.partition(":")[0]) for call, state, message in listener.told() if state == "FAILED"]
    assert failed == [
        ("next_rendezvous", "RendezvousTimeoutError"),
        ("next_rendezvous", "RendezvousStateError"),
        ("is_closed", "RendezvousStateError"),
        ("num_nodes_waiting", "RendezvousStateError"),
        ("set_closed", "RendezvousStateError"),
        ("next_rendezvous", "RendezvousClosedError"),
        ("py:create_rdzv_handler", "RendezvousConnectionError"),
        ("py:create_rdzv_handler", "ValueError"),
    ]
    assert all("Traceback" in one["error_trace"] for one in listener.heard if one["node_state"] == "FAILED")


def test_the_reason_for_a_new_round_is_recorded_once(make: Make, listener: Listener) -> None:
    member, lost = make(2, 2), make(2, 2)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda handler: handler.next_rendezvous(), (member, lost)))
    listener.heard.clear()
    lost._rdzv_impl.leave()
    for _ in range(3):
        assert member.num_nodes_waiting() == 1
    [(call, state, message)] = listener.told()
    assert (call, state) == ("num_nodes_waiting", "RUNNING")
    status = member.membership_status()
    assert (status.stale, status.reason) == (True, message)


def test_events_cost_next_to_nothing_while_nobody_listens(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """No event is built, and no name of this host is looked up for one."""
    handler = make()
    built: list[object] = []
    monkeypatch.setattr(events, "RdzvEvent", lambda **event: built.append(event))
    monkeypatch.setattr("socket.getfqdn", lambda: built.append("getfqdn"))
    handler.next_rendezvous()
    handler.shutdown()
    assert built == []


# --- log lines --------------------------------------------------------------------------------------------------------


def lines(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if text in record.getMessage()]


def test_a_wait_is_logged_once_per_change(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="rallypoint")
    first, second, last = (make(2, 3, last_call_timeout=60) for _ in range(3))
    with ThreadPoolExecutor(2) as pool:
        infos = pool.map(lambda handler: handler.next_rendezvous(), (first, second))
        assert wait_until(lambda: len(lines(caplog, "waiting for nodes: 2 of up to 3")) >= 2, 15)
        assert len(lines(caplog, "waiting for nodes: 1 of at least 2")) <= 2, "the second one waits to be let in"
        last.next_rendezvous()
        list(infos)
    for handler in (first, second):
        assert len(lines(caplog, f"{handler.rendezvous.node_id}: waiting for nodes: 2 of up to 3")) == 1
    assert [len(lines(caplog, f"rank {rank} of 3")) for rank in range(3)] == [1, 1, 1]
    said = [(record.threadName, record.getMessage()) for record in caplog.records]
    for name in {name for name, _ in said}:
        own = [text for thread, text in said if thread == name]
        assert all(one != other for one, other in pairwise(own)), own


def test_a_waiting_node_logs_once_what_it_waits_for(make: Make, caplog: pytest.LogCaptureFixture, clock: Clock) -> None:
    caplog.set_level(logging.INFO, logger="rallypoint")
    member, late = make(1, 2), make(1, 2)
    reason = TABLE["monitor"].about
    clock.time_out(late, reason)
    member.next_rendezvous()
    with pytest.raises(RendezvousTimeoutError, match=re.escape(reason)):
        late.next_rendezvous()
    assert len(lines(caplog, reason)) == 1


def test_a_member_logs_once_why_it_must_join_again(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="rallypoint")
    member = make(1, 2)
    member.next_rendezvous()
    late = make(1, 2)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(late.next_rendezvous)
        deadline = time.monotonic() + 15
        while member.num_nodes_waiting() == 0:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        for _ in range(5):
            assert member.num_nodes_waiting() == 1
        assert len(lines(caplog, member.membership_status().reason)) == 1
        member.shutdown()
        with pytest.raises(RendezvousClosedError):
            waiting.result(10)


def test_an_outage_is_logged_when_it_begins_and_when_it_ends(
    make: Make, own_etcd: EtcdServer, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = make(endpoint=own_etcd.get_endpoint(), timeout=60)
    member.next_rendezvous()
    own_etcd.kill()
    monkeypatch.setattr(etcd_run, "POLL_TIMEOUT_S", 0.3)
    for _ in range(2):
        assert member.num_nodes_waiting() == 0
    assert not member.is_closed()
    assert len(lines(caplog, "going on without etcd")) == 1
    own_etcd.start()
    monkeypatch.setattr(etcd_run, "POLL_TIMEOUT_S", 20)
    assert member.num_nodes_waiting() == 0
    assert len(lines(caplog, "etcd is back")) == 1
    member.shutdown()


def test_loggers_have_no_handlers_and_propagate(make: Make) -> None:
    """PyTorch's module adds a handler and stops propagation when it is imported (defect L-Z)."""
    names = [name for name in logging.root.manager.loggerDict if name.partition(".")[0] == "rallypoint"]
    assert "rallypoint.impl.etcd_rendezvous" in names
    for name in names:
        logger = logging.getLogger(name)
        assert (logger.handlers, logger.propagate, logger.level) == ([], True, logging.NOTSET), name


def test_no_thread_of_an_event_is_left(make: Make, listener: Listener) -> None:
    before = threading.active_count()
    handler = make()
    handler.next_rendezvous()
    handler.shutdown()
    deadline = time.monotonic() + 20
    while threading.active_count() > before and time.monotonic() < deadline:
        time.sleep(0.02)
    assert threading.active_count() <= before
