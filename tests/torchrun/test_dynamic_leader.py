"""``rallypoint-c10d`` with heartbeats outside the shared state: what it costs, and whom it must not lose."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from dynamic_stage import STEADY, die, meet, stage
from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic.host import TcpStoreBackend
from rallypoint.impl.dynamic.leader import HEARTBEAT_KEYS
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.live.network import isolated
from rallypoint.live.torchrun_agents import PORT, wait_until

pytestmark = pytest.mark.ci
C10D = "rallypoint-c10d"
LONG = 60  # seconds for what must happen, on a busy machine


def client_of(handler):
    return handler._rdzv_impl._driver.client


def document(run):
    return wire.document_of(wire.load_state(run.state().get_state()[0]))


def leader_among(nodes):
    def leaders():
        return [node for node in nodes if client_of(node)._heard]

    assert wait_until(lambda: len(leaders()) == 1, LONG)
    return leaders()[0]


def earlier_release(run, *arguments, **options):
    """A node that keeps its heartbeat in the shared state and rings no bell, as those of 1e64590 do."""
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
def test_all_who_die_together_with_the_leader_are_lost_and_their_keys_deleted():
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


@pytest.mark.parametrize("kind", ["pytorch", "earlier release"])
@isolated(100)
def test_a_legacy_node_that_comes_late_evicts_nobody(kind):
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        members = [run.make(keep_alive_max_attempt=6) for _ in range(2)]
        meet(*members)
        before = document(run)
        time.sleep(7)  # What the members have written as they joined is too old by now.
        options = {"keep_alive_interval": 1, "keep_alive_max_attempt": 6}
        late = run.plain("127.0.0.3", **options) if kind == "pytorch" else earlier_release(run, **options)
        waiting = pool.submit(late.next_rendezvous)
        try:
            assert wait_until(lambda: all(len(one._rdzv_impl.living_nodes()) == 3 for one in members), LONG)
            assert not wait_until(lambda: document(run).participants != before.participants, 7)
        finally:
            members[0].set_closed()
        assert waiting.exception(LONG)


@isolated(100)
def test_a_change_for_which_nobody_rings_is_noticed_by_all():
    with stage(C10D) as run:
        nodes = [run.make(nodes=(3, 3), **STEADY) for _ in range(3)]
        meet(*nodes)
        leader_among(nodes)
        earlier_release(run, nodes=(3, 3)).set_closed()
        assert wait_until(lambda: all(node.is_closed() for node in nodes), 15)
