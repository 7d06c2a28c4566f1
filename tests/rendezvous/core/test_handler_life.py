"""On every backend, a handler can leave or be shut down at any time, and its calls can overlap."""

from __future__ import annotations

import _thread
import contextlib
import gc
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch.distributed as dist
from handler_runs import FACTORIES, Node, begin_to_wait, meet, only_c10d, resources
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousParameters, RendezvousTimeoutError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from rallypoint.defects.stage import wait_until
from rallypoint.impl.core import interruption, worker_store
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.etcd.worker import Lease
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.processes.child import call_in_fork
from rallypoint.testing.traces.files import read_runs
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.validation import judge_runs

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("ending", ["shutdown", "leave"])
def test_a_second_thread_ends_a_wait_and_the_run_goes_on(node: Node, pool: ThreadPoolExecutor, ending: str) -> None:
    others, leaving = [node(2, 2), node(2, 2)], node(2, 2)
    waiting = begin_to_wait(pool, leaving)
    assert getattr(leaving, ending)() is not False
    with pytest.raises(RendezvousClosedError, match="this node has left"):
        waiting.result(1)
    with pytest.raises(RendezvousClosedError, match="create a new handler"):
        leaving.next_rendezvous()
    assert sorted(info.rank for info in meet(pool, *others)) == [0, 1]


def test_a_standby_that_is_shut_down_ends_no_round(node: Node, pool: ThreadPoolExecutor) -> None:
    member, standby = node(1, 2), node(1, 2)
    member.next_rendezvous()
    waiting = pool.submit(standby.next_rendezvous)
    assert wait_until(member.num_nodes_waiting, 30)
    assert standby.shutdown()
    assert isinstance(waiting.exception(1), RendezvousClosedError)
    assert wait_until(lambda: not member.num_nodes_waiting(), 30)
    assert not member.is_closed()


def test_a_newcomer_that_is_shut_down_while_it_looks_up_its_address_leaves_the_run_open(
    node: Node, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, newcomer, is_looking = node(1, 2), node(1, 2), threading.Event()
    member.next_rendezvous()

    def look_up(*_: str) -> str:
        is_looking.set()
        wait_until(lambda: newcomer.rendezvous.owner.state.is_shut_down, 30)
        return "127.0.0.1"

    monkeypatch.setattr(worker_store, "own_address", look_up)
    newcomer.local_addr = None
    joining = pool.submit(newcomer.next_rendezvous)
    assert is_looking.wait(30)
    newcomer.shutdown()
    assert isinstance(joining.exception(30), RendezvousClosedError)
    assert not node(1, 2).is_closed()


def test_a_join_that_times_out_on_a_full_etcd_says_so() -> None:
    with EtcdServer(extra_args=["--quota-backend-bytes=16384"]) as server:
        handler = create_etcd3_handler(RendezvousParameters("etcd3", server.get_endpoint(), "job", 1, 1, "127.0.0.1"))
        with pytest.raises(RendezvousTimeoutError, match="full"):
            handler.next_rendezvous(timeout=3)


@pytest.mark.parametrize("place", [0, 2], ids=["first", "last"])
def test_the_others_go_on_when_a_member_leaves(node: Node, pool: ThreadPoolExecutor, place: int) -> None:
    handlers = [node(2, 3, last_call=60) for _ in range(3)]
    meet(pool, *handlers)
    leaving = handlers.pop(place)
    leaving.leave()

    def shut_down_after_an_error() -> bool:
        try:
            raise OSError
        except OSError:
            return leaving.shutdown()

    ended = pool.submit(shut_down_after_an_error)
    assert wait_until(lambda: min(handler.num_nodes_waiting() for handler in handlers), 30)
    for handler in handlers:
        handler.rendezvous._last_call_timeout = 0
    assert sorted((info.rank, info.world_size) for info in meet(pool, *handlers)) == [(0, 2), (1, 2)]
    for handler in reversed(handlers):
        handler.leave()
    assert ended.result(30)


def test_a_loop_learns_by_its_poll_that_a_second_thread_has_left(node: Node, pool: ThreadPoolExecutor) -> None:
    newcomer, member = node(1, 1), node(1, 1)
    member.next_rendezvous()
    pool.submit(member.leave).result()
    assert newcomer.next_rendezvous().rank == 0
    assert member.num_nodes_waiting() > 0


@pytest.mark.parametrize("ending", ["shutdown", "leave"])
@pytest.mark.parametrize("role", ["member", "waiting"])
def test_a_handler_that_has_ended_holds_no_thread_socket_or_lease(
    node: Node, pool: ThreadPoolExecutor, role: str, ending: str
) -> None:
    observer = node(2, 2)
    assert not observer.rendezvous.living_nodes()
    before, handler = resources(), node(1, 1) if role == "member" else node(2, 2)
    if role == "member":
        store = handler.next_rendezvous().store
        dist.PrefixStore("group", store).clone().set("key", "value")
        assert handler.num_nodes_waiting() == 0
    else:
        begin_to_wait(pool, handler)
    getattr(handler, ending)()
    # On c10d, the observer's server has the other end of each connection, and closes that a moment later.
    assert wait_until(lambda: resources() <= before, 10 * observer.rendezvous.hosts_store), resources() - before
    assert not observer.rendezvous.living_nodes()


@pytest.mark.parametrize("backend", FACTORIES)
def test_a_launch_that_has_ended_holds_no_thread_or_socket(etcd_server: EtcdServer, backend: str) -> None:
    def launch() -> None:
        endpoint = "127.0.0.1:0" if backend == "c10d" else etcd_server.get_endpoint()
        place = {"run_id": uuid.uuid4().hex, "rdzv_backend": f"rallypoint-{backend}", "rdzv_endpoint": endpoint}
        elastic_launch(LaunchConfig(1, 1, 1, local_addr="127.0.0.1", **place), "true")()

    def list_leftovers() -> list[str]:
        gc.disable()
        launch()  # What a process sets up only once may stay.
        before = resources()
        launch()
        wait_until(lambda: resources() <= before, 10)
        return list(map(str, resources() - before))

    assert call_in_fork(list_leftovers) == []


def join_while_the_run_closes(node: Node, pool: ThreadPoolExecutor, asker: int, question: str) -> list[Any]:
    """Let two nodes join a new run. A second thread of one finds the run closed just before its join returns."""
    run_id = uuid.uuid4().hex
    *members, outsider = (node(2, 2, run_id=run_id) for _ in range(3))
    handler, other = members[asker], members[1 - asker]
    set_up = handler.rendezvous.setup_kv_store

    def set_up_after_a_question(version: str) -> Any:
        joins[other].result(30)
        outsider.set_closed()
        assert wait_until(other.is_closed, 30)
        pool.submit(getattr(handler, question)).result(30)
        return set_up(version)

    with mock.patch.object(handler.rendezvous, "setup_kv_store", set_up_after_a_question):
        joins = {members[0]: begin_to_wait(pool, members[0])}
        joins[members[1]] = pool.submit(members[1].next_rendezvous)
        return [join.result(30) for join in joins.values()]


def test_members_agree_on_the_address_if_a_second_thread_sees_the_run_closed_just_before_a_join_returns(
    node: Node, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(TRACE_VARIABLE, str(tmp_path))
    for asker, question in enumerate(["num_nodes_waiting", "is_closed"]):
        first, second = join_while_the_run_closes(node, pool, asker, question)
        assert {first.rank, second.rank} == {0, 1}, question
        assert first.bootstrap_store_info == second.bootstrap_store_info, question
    assert [(judged.verdict, judged.rejection) for judged in judge_runs(read_runs([tmp_path]))] == [(HOLDS, None)] * 2


@pytest.mark.parametrize("node", ["etcd"], indirect=True)
def test_a_handler_that_has_left_does_not_disturb_its_successor_on_the_same_rendezvous(node: Node) -> None:
    old = node(1, 1)
    old.leave()
    new = type(old)(old.rendezvous, "127.0.0.1")
    new.next_rendezvous()
    assert (old.num_nodes_waiting(), old.shutdown()) == (1, True)
    assert (new.num_nodes_waiting(), new.is_closed()) == (0, False)
    new.leave()


@only_c10d
def test_a_second_leave_does_not_wait_for_a_host_that_stays(node: Node, pool: ThreadPoolExecutor, caplog: Any) -> None:
    host, member = node(1, 1), node(1, 1)
    member.next_rendezvous()
    host.leave()
    staying = pool.submit(host.shutdown)
    assert wait_until(lambda: "stays until" in caplog.text, 30)
    host.leave()
    assert "still leaving" not in caplog.text
    member.leave()
    assert staying.result(30)


def test_a_second_shutdown_does_not_close_the_run_that_the_first_has_left_open(node: Node) -> None:
    member, unused = node(1, 1), node(1, 1)
    try:
        raise OSError
    except OSError:
        unused.shutdown()
    member.next_rendezvous()
    unused.shutdown()
    assert not node(1, 1).is_closed()


def test_a_question_that_a_join_overtakes_is_not_answered_about_the_old_round(
    node: Node, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler, is_asking, has_joined = node(1, 1), threading.Event(), threading.Event()
    handler.next_rendezvous()
    read_status = handler.rendezvous._read_status

    def read_late(worker: Any) -> Any:
        is_asking.set()
        assert has_joined.wait(30)
        return read_status(worker)

    monkeypatch.setattr(handler.rendezvous, "_read_status", read_late)
    question = pool.submit(handler.num_nodes_waiting)
    assert is_asking.wait(30)
    handler.next_rendezvous()
    has_joined.set()
    assert question.result(30) == 0


@pytest.mark.parametrize("node", ["c10d", "etcd-v2"], indirect=True)
def test_a_heartbeat_that_hangs_holds_up_none_of_another_handler(node: Node, pool: ThreadPoolExecutor) -> None:
    handlers = node(2, 2), node(2, 2)
    hangs, has_renewed, is_over = threading.Event(), threading.Event(), threading.Event()
    renewals = lambda *_: hangs.set() or is_over.wait(120), lambda *_: has_renewed.set() or True
    meet(pool, *handlers)
    try:
        for handler, renew, event in zip(handlers, renewals, (hangs, has_renewed), strict=True):
            driver = handler.rendezvous._driver
            ticket = driver.keeper.hold(mock.Mock(renew=renew), Lease("test", 600), age=600)
            assert event.wait(60)
            driver.keeper.release(ticket)
    finally:
        is_over.set()


def test_a_shutdown_ends_a_renewal_that_still_waits(node: Node) -> None:
    handler, waits, threads = node(1, 1), threading.Event(), []

    def renew(*_: object) -> None:
        threads.append(threading.current_thread()), waits.set(), interruption.sleep(600)

    handler.next_rendezvous()
    keeper = handler.rendezvous._driver.keeper
    ticket = keeper.hold(mock.Mock(renew=renew), Lease("test", 600), age=600)
    assert waits.wait(60)
    keeper.release(ticket)
    handler.shutdown()
    assert wait_until(lambda: not threads[0].is_alive(), 60)


@pytest.mark.parametrize("node", ["c10d", "etcd-v2"], indirect=True)
def test_no_thread_of_a_fork_uses_the_client_of_its_parent(node: Node) -> None:
    handler = node(1, 1)
    handler.next_rendezvous()
    run, began, asked = handler.rendezvous, threading.Event(), threading.Event()
    register = run._register

    def ask_in_two_threads() -> bool:
        run._register = lambda name: (began.set(), asked.wait(1), register(name))[-1]
        run._driver.client.is_closed = mock.Mock(side_effect=AssertionError("this client is the parent's"))
        with ThreadPoolExecutor(1) as threads:
            first = threads.submit(handler.is_closed)
            began.wait(60)
            return any([handler.is_closed(), asked.set(), first.result(60)])

    assert call_in_fork(ask_in_two_threads) is False


def test_a_fork_can_make_any_call_during_a_heartbeat_and_its_parent_stays(node: Node) -> None:
    handler = node(1, 1)
    store = handler.next_rendezvous().store

    def use_and_drop_handler() -> tuple[bool, int, bool]:
        answers = handler.is_closed(), handler.num_nodes_waiting(), handler.shutdown()
        gc.collect()
        return answers

    with getattr(handler.rendezvous._driver.client, "_lock", contextlib.nullcontext()):
        assert call_in_fork(use_and_drop_handler) == (False, 0, True)
    assert (handler.is_closed(), handler.num_nodes_waiting(), store.add("count", 1)) == (False, 0, 1)
    assert handler.rendezvous.living_nodes() == {handler.rendezvous.node_id}


def test_a_handler_can_be_shut_down_where_no_thread_can_start(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.12 starts none in a function of ``atexit``."""
    observer, handler = node(1, 1), node(1, 1)
    handler.next_rendezvous()
    with monkeypatch.context() as patch:
        patch.setattr(_thread, "start_new_thread", mock.Mock(side_effect=RuntimeError))
        patch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
        assert handler.shutdown()
    assert observer.is_closed()


@pytest.mark.parametrize("node", ["etcd"], indirect=True)
def test_a_trace_is_rejected_if_a_member_of_a_closed_run_gets_its_old_round_once_more(
    node: Node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(TRACE_VARIABLE, str(tmp_path))
    member = node(1, 1)
    address = member.next_rendezvous().bootstrap_store_info
    member.set_closed()
    member.rendezvous.trace.record_joined("1", 0, 1, f"{address.master_addr}:{address.master_port}")
    (run,) = read_runs([tmp_path])
    with pytest.raises(RejectedError, match="expected closed"):
        replay(run.rules, run.histories)
