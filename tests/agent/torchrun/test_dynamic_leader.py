"""On ``rallypoint-c10d``, heartbeats outside the shared state cost few writes, and no healthy node is lost."""

import gc
import itertools
import math
import os
import resource
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from threading import Event
from unittest import mock

import pytest
from dynamic_stage import STEADY, die, meet, stage
from torch.distributed import DistNetworkError

from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.batch import Batcher
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic.host import TcpStoreBackend
from rallypoint.impl.dynamic.leader import HEARTBEAT_KEYS, heartbeat_key
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.model.dynamic import batch
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Swap
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import PORT, isolated

pytestmark = pytest.mark.ci
C10D = "rallypoint-c10d"
LONG = 60  # seconds for what must happen, on a busy machine


def client_of(handler):
    return handler._rdzv_impl._driver.client


def document(run):
    return wire.document_of(wire.load_state(run.state().get_state()[0]))


def leader_among(nodes):
    def leaders():
        return [node for node in nodes if client_of(node)._role.heard]

    assert wait_until(lambda: len(leaders()) == 1, LONG)
    return leaders()[0]


def without_notifications(run, *arguments, **options):
    """A node that keeps its heartbeat in the shared state and sends no notifications, as PyTorch's do."""
    with mock.patch.multiple(
        "rallypoint.impl.dynamic_rendezvous", LeaderClient=StateClient, FIRST_FOLLOWER_ID=wire.FIRST_RALLYPOINT_ID
    ):
        return run.make(*arguments, **options)


@isolated(100)
def test_only_the_leader_touches_the_state_of_an_idle_run():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(4, 4), **STEADY) for _ in range(4)]
        meet(*nodes)
        leader_among(nodes)
        assert not wait_until(lambda: any(node.num_nodes_waiting() for node in nodes), 3)
        touches, swap = Counter(), TcpStoreBackend._swap
        with mock.patch.object(TcpStoreBackend, "_swap", lambda *asked: touches.update(asked[:1]) or swap(*asked)):
            assert not wait_until(lambda: any(node.num_nodes_waiting() for node in nodes), 5)
        assert list(touches) == [client_of(leader_among(nodes))._backend]


@isolated(100)
def test_nodes_that_die_together_with_the_leader_are_lost_and_their_keys_are_deleted():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(5, 5)) for _ in range(5)]
        with ThreadPoolExecutor(5) as pool:
            list(pool.map(lambda node: node.next_rendezvous(), nodes))
        leader = leader_among(nodes)
        survivor = next(node for node in nodes if node is not leader)
        for node in set(nodes) - {survivor}:
            die(node)
        assert wait_until(lambda: document(run).beating == (survivor._rdzv_impl.node,), LONG)
        store = TcpStore("127.0.0.1", PORT)
        assert wait_until(lambda: sum(key.startswith(HEARTBEAT_KEYS) for key in store.list_keys()) == 1, LONG)


@isolated(100)
def test_a_write_carries_a_heartbeat_that_is_due():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(2, 2), **STEADY) for _ in range(2)]
        meet(*nodes)
        client, store = client_of(nodes[0]), TcpStore("127.0.0.1", PORT)
        with client._lock:  # The keeper would send it, too.
            before, client._role = store.get(heartbeat_key(client.node)), client._role._replace(tick_due=0.0)
            time.sleep(0.01)
            client.perform(Swap(Document(round=9), Document()), time.monotonic() + LONG)
            assert store.get(heartbeat_key(client.node)) > before


@isolated(100)
def test_a_legacy_node_that_comes_late_evicts_nobody():
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        members = [run.make(keep_alive_max_attempt=6) for _ in range(2)]
        meet(*members)
        before = document(run)
        time.sleep(7)  # What the members have written as they joined is too old by now.
        options = {"keep_alive_interval": 1, "keep_alive_max_attempt": 6}
        late = run.plain("127.0.0.3", **options)
        waiting = pool.submit(late.next_rendezvous)
        try:
            assert wait_until(lambda: all(len(one._rdzv_impl.living_nodes()) == 3 for one in members), LONG)
            assert not wait_until(lambda: document(run).participants != before.participants, 7)
        finally:
            members[0].set_closed()
        assert waiting.exception(LONG)


@isolated(100)
def test_all_nodes_notice_a_change_that_comes_without_a_notification():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(3, 3), **STEADY) for _ in range(3)]
        meet(*nodes)
        leader_among(nodes)
        without_notifications(run, nodes=(3, 3)).set_closed()
        assert wait_until(lambda: all(node.is_closed() for node in nodes), 15)


def changes_of_state(run):
    return wire.index_of(wire.load_state(run.state().get_state()[0])) % INDEXES_PER_STATE


@pytest.mark.parametrize("writer_stalls", [False, True])
@isolated(200)
def test_many_nodes_join_in_few_writes_and_leave_no_batch_behind(writer_stalls):
    size, collect, writers = batch.MIN_NODES, Batcher._collect, itertools.count()
    batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = 0.1  # A busy machine must not end a batch early.

    def first_one_stalls(batcher, worker, *rest):
        if writer_stalls and not next(writers):
            assert wait_until(lambda: batcher._client.read_view().document.participants, LONG)
        collect(batcher, worker, *rest)

    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), keep_alive_max_attempt=15) for _ in range(size)]
        with mock.patch.object(Batcher, "_collect", first_one_stalls):
            for _ in range(2):
                assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))
        assert changes_of_state(run) < size / 2
        assert [key for key in TcpStore("127.0.0.1", PORT).list_keys() if "/batch/" in key] == []


@isolated(200)
def test_the_nodes_that_take_over_from_a_slow_writer_write_its_whole_batch_at_once():
    size, write, writers = batch.MIN_NODES, Batcher._write, itertools.count()
    batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = 0.1  # A busy machine must not end a batch early.

    def first_one_is_slow(batcher, *rest):
        if not next(writers):
            assert wait_until(lambda: batcher._client.read_view().document.participants, LONG)
        return write(batcher, *rest)

    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), **STEADY) for _ in range(size)]
        with mock.patch.object(Batcher, "_write", first_one_is_slow):
            assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))
        assert changes_of_state(run) == 1
        assert [key for key in TcpStore("127.0.0.1", PORT).list_keys() if "/batch/" in key] == []


@pytest.mark.parametrize("waits_fail", [False, True])
@isolated(200)
def test_nodes_take_over_from_a_dead_writer_long_before_its_window_ends(waits_fail):
    size = batch.MIN_NODES
    batch.WINDOW_S_PER_NODE = batch.MAX_WINDOW_S = 10 * LONG
    wait = Batcher._wait_for_writer

    def fails_unless_a_check_is_due(batcher, worker, entry, *rest):
        if time.monotonic() < entry.check_at:
            raise DistNetworkError("the store has not answered")
        return wait(batcher, worker, entry, *rest)

    if waits_fail:
        Batcher._wait_for_writer = fails_unless_a_check_is_due
    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), join_timeout=LONG) for _ in range(size)]
        batcher = nodes[0].rendezvous._driver.batcher
        keys = f"{batcher._prefix}/0-open-{size}-{size}"
        TcpStore("127.0.0.1", PORT).append_and_count(f"{keys}/names", "dead\n", f"{keys}/count")
        assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))


@pytest.mark.parametrize("late", ["_collect", "_wait_for_writer"])
@isolated(200)
def test_a_late_reply_neither_lists_a_node_twice_nor_lets_it_write_by_itself(late):
    """A node may come back when its batch has been written and the list is empty, so the entries are not counted."""
    size, proceed, failed = batch.MIN_NODES, getattr(Batcher, late), set()
    append, repeated = TcpStore.append_and_count, []
    batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = batch.MAX_WINDOW_S = LONG

    def fails_once(batcher, *rest):
        if batcher not in failed:
            failed.add(batcher)
            raise DistNetworkError("the store has not answered")
        return proceed(batcher, *rest)

    def notes_repetition(store, names, line, count):
        if line.removeprefix("+").encode() in (store.read_many([names])[0] or b""):
            repeated.append(line)
        return append(store, names, line, count)

    listing = mock.patch.object(TcpStore, "append_and_count", notes_repetition)
    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), keep_alive_max_attempt=LONG) for _ in range(size)]
        with mock.patch.object(Batcher, late, fails_once), listing:
            assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))
        assert failed
        assert (repeated, changes_of_state(run)) == ([], 1)


@pytest.mark.parametrize("is_listed", [False, True])
@isolated(200)
def test_nodes_whose_entry_fails_find_out_whether_they_are_on_the_list(is_listed):
    size, append, failed = batch.MIN_NODES, TcpStore.append_and_count, set()
    batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = batch.MAX_WINDOW_S = 10 * LONG

    def fails_once(store, *request):
        if store in failed:
            return append(store, *request)
        failed.add(store)
        if is_listed:
            append(store, *request)
        raise DistNetworkError("the store has not answered")

    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), keep_alive_max_attempt=LONG, join_timeout=LONG) for _ in range(size)]
        with mock.patch.object(TcpStore, "append_and_count", fails_once):
            assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))
        assert changes_of_state(run) == 1


@isolated(200)
def test_a_node_that_lists_itself_again_after_its_batch_was_written_waits_for_nobody():
    size, enlist = batch.MIN_NODES, Batcher._enlist
    batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = batch.MAX_WINDOW_S = 10 * LONG
    late = []

    def enlists_twice(batcher, worker, names, count):
        if (entry := enlist(batcher, worker, names, count)).count == size:
            assert wait_until(lambda: not batcher._store.check([names]), LONG)
            late.append(entry := enlist(batcher, worker, names, count))
        return entry

    with stage(C10D) as run, ThreadPoolExecutor(size) as pool:
        nodes = [run.make(nodes=(size, size), keep_alive_max_attempt=LONG, join_timeout=LONG) for _ in range(size)]
        with mock.patch.object(Batcher, "_enlist", enlists_twice):
            assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(size))
        assert [entry.is_writer for entry in late] == [True]


@isolated(100)
def test_a_follower_parses_no_pickle_unless_its_writer_knows_no_summaries():
    with stage(C10D) as run:
        nodes = [run.make(keep_alive_max_attempt=LONG) for _ in range(2)]
        meet(*nodes)
        leader = client_of(leader_among(nodes))
        (follower,) = {client_of(node) for node in nodes} - {leader}
        with leader._lock, follower._lock:  # Their keepers would read and write, too.
            follower._role, before = follower._role._replace(tick_due=math.inf), leader.read_view().document
            after = leader.perform(Swap(before, before._replace(round=7)), math.inf).document
            assert follower.read_view().document == after != before
            assert follower._state._parsed is None
            without_notifications(run).set_closed()
            assert follower.read_view().document == after._replace(closed=True)


@isolated(100)
def test_a_host_that_has_withdrawn_does_not_keep_its_name_alive_when_a_late_write_brings_it_back():
    with stage(C10D) as run:
        host, other = run.make(nodes=(2, 3)), run.make(nodes=(2, 3))
        name = client_of(host).node
        host.rendezvous.leave()
        named = Document(beating=tuple(sorted((name, client_of(other).node))))
        client_of(other).perform(Swap(client_of(other).read_view().document, named), math.inf)
        assert name not in host.rendezvous.living_nodes()

        def is_lost():
            host.rendezvous.living_nodes()
            return name in client_of(other).recent_view().lost

        assert wait_until(is_lost, LONG)


@isolated(100)
def test_members_whose_clocks_are_ahead_of_all_heartbeats_form_the_next_round():
    class Ahead(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(hours=1)

    with stage(C10D) as run:
        nodes = [run.make(nodes=(2, 2), join_timeout=20, **STEADY) for _ in range(2)]
        meet(*nodes)
        for client in map(client_of, nodes):
            client._observer = client._observer._replace(read_at=-math.inf)  # It has not seen any heartbeat change.
        with mock.patch("rallypoint.impl.dynamic.client.datetime", Ahead):
            assert sorted(info.rank for info in meet(*nodes)) == [0, 1]


@isolated(100)
def test_the_host_of_a_large_run_may_open_enough_files():
    inherited = len(os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (inherited + 100, 4096))
    with stage(C10D) as run:
        run.make(nodes=(100, 100))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert 2 * (100 + 100 * (8 + 5)) <= soft < hard == 4096


@isolated(200)
def test_neither_the_nodes_nor_the_store_grow_with_the_rounds():
    def sizes_after(rounds):
        for _ in range(rounds):
            meet(*nodes)
            for node in nodes:
                node.rendezvous.forget_earlier_rounds()
        gc.collect()
        return len(gc.get_objects()), store.num_keys()

    with stage(C10D) as run:
        nodes = [run.make(nodes=(2, 2), **STEADY) for _ in range(2)]
        store = TcpStore("127.0.0.1", PORT)
        (objects, keys), (later_objects, later_keys) = sizes_after(10), sizes_after(100)
        assert later_objects - objects < 100
        assert later_keys - keys < 10


@isolated(100)
def test_a_delayed_write_of_the_leader_removes_no_member_that_has_come_back():
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        member, standby = (run.make(nodes=(1, 1)) for _ in range(2))
        meet(member)
        pool.submit(standby.next_rendezvous)
        name, remover, is_held, may_arrive = client_of(member).node, client_of(standby), Event(), Event()
        set_state = remover._set_state

        def delay_removal(state):
            if name not in wire.document_of(state).beating:
                is_held.set()
                may_arrive.wait(LONG)
            return set_state(state)

        try:
            with mock.patch.object(remover, "_set_state", delay_removal):
                with client_of(member)._lock:  # This keeps the member from sending heartbeats.
                    assert is_held.wait(LONG)
                before = run.state().get_state()
                assert wait_until(lambda: run.state().get_state() != before, LONG)
                may_arrive.set()
                assert not wait_until(lambda: name not in document(run).beating, 1)
        finally:
            member.set_closed()


@isolated(100)
def test_a_follower_repeats_a_refused_write_without_a_request_in_between():
    """On a slow link, each other request would give the leader the time to change the state again."""
    with stage(C10D) as run:
        nodes = [run.make(nodes=(2, 2), **STEADY) for _ in range(2)]
        meet(*nodes)
        leader = leader_among(nodes)
        follower = client_of(next(node for node in nodes if node is not leader))
        set_state, ticks = follower._set_state, []

        def lose_first_race(state):
            if not ticks:
                before, follower._role = run.state().get_state(), follower._role._replace(tick_due=0.0)
                assert wait_until(lambda: leader.num_nodes_waiting() or run.state().get_state() != before, LONG)
            ticks.append(follower._role.ticked_at)
            return set_state(state)

        with follower._lock, mock.patch.object(follower, "_set_state", lose_first_race):
            seen = follower.read_view().document
            assert follower.perform(Swap(seen, seen._replace(closed=True)), math.inf).document.closed
        assert len(ticks) > len(set(ticks)) == 1


@isolated(100)
def test_a_follower_that_loses_race_after_race_does_not_fall_silent_and_needs_no_other_request():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(2, 2)) for _ in range(2)]
        meet(*nodes)
        leader = leader_among(nodes)
        follower = client_of(next(node for node in nodes if node is not leader))
        set_state, ticks = follower._set_state, []

        def lose_race(state):
            ticks.append(follower._role.ticked_at)
            before = run.state().get_state()
            assert wait_until(lambda: leader.num_nodes_waiting() or run.state().get_state() != before, LONG)
            return set_state(state)

        with mock.patch.object(follower, "_set_state", lose_race):
            seen = follower.read_view().document
            assert follower.perform(Swap(seen, seen._replace(closed=True)), time.monotonic() + 10) is None
        assert document(run) == seen
        assert len(ticks) > len(set(ticks)) == 1


@isolated(100)
def test_a_delayed_write_of_a_follower_removes_no_member_that_has_come_back():
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        nodes = [run.make(nodes=(3, 3)) for _ in range(3)]
        meet(*nodes)
        leader = client_of(leader_among(nodes))
        remover, absent = (client for client in map(client_of, nodes) if client is not leader)
        upkeep, set_state, is_held, may_arrive = machine.upkeep, remover._set_state, Event(), Event()

        def poll(node):
            for _ in range(10 * LONG):
                if may_arrive.wait(0.1):
                    return
                node.num_nodes_waiting()

        def only_followers_remove(rules, worker, view):
            return None if worker.id == leader.node else upkeep(rules, worker, view)

        def delay_removal(state):
            if absent.node not in wire.document_of(state).beating:
                is_held.set()
                may_arrive.wait(LONG)
            return set_state(state)

        with (
            mock.patch.object(machine, "upkeep", only_followers_remove),
            mock.patch.object(remover, "_set_state", delay_removal),
        ):
            for node in nodes:  # They share one keeper, which waits for a node's lock. A poll ticks, too.
                pool.submit(poll, node)
            with absent._lock:  # This keeps it from sending heartbeats.
                assert is_held.wait(LONG)
            assert wait_until(lambda: absent.node not in (*leader._role.silent, *leader._role.lease.silent), LONG)
            before = run.state().get_state()
            assert wait_until(lambda: run.state().get_state() != before, LONG)
            may_arrive.set()
            assert not wait_until(lambda: absent.node not in document(run).beating, 1)
