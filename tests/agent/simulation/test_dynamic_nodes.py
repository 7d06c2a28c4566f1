"""What the handlers of the dynamic rendezvous do when nodes are lost, late or many. All times are simulated."""

import pickle
from base64 import b64decode

import pytest
from scripted_jobs import C10D, ETCD_V2, punctual_cluster
from torch.distributed import DistStoreError
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousParameters,
    RendezvousStateError,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _RendezvousState

from rallypoint.impl.dynamic.leader import HEARTBEAT_KEYS
from rallypoint.impl.dynamic.wire import document_of, load_state, unpickle_state
from rallypoint.impl.transport.tcpstore import Query
from rallypoint.model.agent.job import NODE_FAILED
from rallypoint.model.dynamic.batch import MIN_NODES
from rallypoint.testing.agent.simulation.places import is_within
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.simulation.kernel import EPOCH, Task
from rallypoint.testing.simulation.network import STORE_ADDRESS, NetworkProcess
from rallypoint.testing.simulation.tcpstore import TcpStoreServer, _Request

pytestmark = pytest.mark.ci
TTL_S = 4
STATE_KEY = b"/torch.rendezvous.job"
WORKERS_FAILED = ChildFailedError("train.py", {0: ProcessFailure(0, 1, 1, "/dev/null")})
on_c10d = pytest.mark.parametrize("run", [C10D], indirect=True)


def read_state_request(connection):
    """Return the two values of a compare-and-set on the shared state, by which nodes both read and write it."""
    request = _Request(connection.buffer)
    if request.take(1)[0] == Query.COMPARE_SET and request.text() == STATE_KEY:
        return request.text(), request.text()
    return None


class Call:
    """A function that runs in a new thread of a simulated process."""

    def __init__(self, node, function):
        self.cluster, self.has_ended, self._error = node.cluster, False, None

        def perform():
            try:
                self._result = function()
            except Exception as error:
                self._error = error
            self.has_ended = True

        Task(node.process, perform)

    def result(self, within_s=30):
        assert self.cluster.wait_until(lambda: self.has_ended, within_s), self.cluster.timeline()
        if self._error is not None:
            raise self._error
        return self._result


class Node:
    """A process with one handler."""

    def __init__(self, cluster, address, bounds, options):
        self.cluster, self.process = cluster, NetworkProcess(cluster.network, address, address)
        cluster.program.prepare(self.process)
        backend, torchrun = cluster.job.backend, cluster.program.module("rallypoint.impl.agent.torchrun")
        parameters = RendezvousParameters(backend, cluster.endpoint, "job", *bounds, address, **options)
        self.handler = self.call(lambda: getattr(torchrun, backend.replace("-", "_"))()(parameters))

    def call(self, function):
        return Call(self, function).result()

    def join(self):
        return Call(self, self.handler.next_rendezvous)

    def waiting(self):
        return self.call(self.handler.num_nodes_waiting)

    def is_closed(self):
        return self.call(self.handler.is_closed)

    def die(self):
        self.process.exit(-9)

    def end(self, error):
        """Shut the handler down as PyTorch's launcher does after an error."""

        def shut_down():
            try:
                raise error
            except type(error):
                self.handler.shutdown()

        self.call(shut_down)


class Run:
    """On ``rallypoint-c10d``, the store has a process of its own."""

    def __init__(self, cluster):
        self.cluster, self.advance = cluster, cluster.advance
        if cluster.job.backend == C10D:
            self.store = TcpStoreServer(NetworkProcess(cluster.network, "store", cluster._add_machine()), 29400)

    def nodes(self, count, bounds=(1, 2), **options):
        options = {"keep_alive_interval": 1, "keep_alive_max_attempt": TTL_S, "last_call_timeout": 1, **options}
        return [Node(self.cluster, self.cluster._add_machine(), bounds, options) for _ in range(count)]

    def overwrite_state(self, text):
        """Replace the shared state, and return what it held."""
        module, endpoint = self.cluster.program.module, self.cluster.endpoint

        def swap():
            if self.cluster.job.backend == C10D:
                store = module("rallypoint.impl.transport.tcpstore").TcpStore(STORE_ADDRESS, self.cluster.store_port)
                state = C10dRendezvousBackend(store, "job")
            else:
                access = module("rallypoint.impl.transport.etcd_access").access_to(endpoint, "http", {})
                client = module("rallypoint.impl.transport.etcd_http").EtcdHttp(access)
                backend = module("rallypoint.impl.etcd_rendezvous_backend")
                state = backend.EtcdRendezvousBackend(client, "job", backend.STATE_PREFIX)
            while True:
                before, token = state.get_state()
                if state.set_state(text, token)[2]:
                    return before

        return self.cluster.call(swap)

    def count_state_requests(self):
        """Return a list that gets the sender of each request for the shared state, and whether it has changed it."""
        requests, serve = [], self.store.serve_request

        def note(connection):
            is_counted, before = read_state_request(connection), self.store.keys.get(STATE_KEY)
            is_served = serve(connection)
            if is_served and is_counted:
                requests.append((connection.peer.process, self.store.keys.get(STATE_KEY) != before))
            return is_served

        self.store.serve_request = note
        return requests


@pytest.fixture(params=[C10D, ETCD_V2])
def run(request):
    with punctual_cluster(JobSpec(request.param, 1, 1)) as cluster:
        yield Run(cluster)
        assert cluster.world.crashes == []


def meet(*nodes):
    infos = [call.result() for call in [node.join() for node in nodes]]
    assert sorted((info.rank, info.world_size) for info in infos) == [(rank, len(nodes)) for rank in range(len(nodes))]
    return infos


def address_of(info):
    return info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port


@pytest.mark.covers("D-A", "D-C", "R31", "R32")
def test_a_newcomer_that_gets_rank_0_publishes_the_new_address(run):
    new, old = run.nodes(2)
    [alone], entering = meet(old), new.join()
    run.advance(2)
    assert old.waiting() == 1
    second, first = old.join().result(), entering.result()
    assert (first.rank, second.rank) == (0, 1)
    assert address_of(first) == address_of(second) != address_of(alone)
    assert address_of(first)[0] == new.process.address


@pytest.mark.covers("D-B", "D-K", "R30", "R31")
def test_the_loss_of_rank_0_is_reported_and_its_address_is_not_used_again(run):
    first, second = run.nodes(2, keep_alive_max_attempt=str(TTL_S), heartbeat=3, heartbeat_timeout=3, close_timeout=9)
    _, before = meet(first, second)
    second.call(lambda: before.store.set("of round 0", "v"))
    assert second.waiting() == 0
    first.die()
    run.advance(2 * TTL_S)
    assert second.waiting() == 1
    [after] = meet(second)
    assert (address_of(before)[0], address_of(after)[0]) == (first.process.address, second.process.address)
    assert not second.call(lambda: after.store.check(["of round 0"]))


@pytest.mark.covers("D-F", "R24")
def test_an_unreadable_state_does_not_end_the_heartbeats(run):
    meet(*(nodes := run.nodes(1, keep_alive_max_attempt=20)))
    text = run.overwrite_state(b"@@@@")
    run.advance(12)
    run.overwrite_state(text)
    run.cluster.world.crashes.clear()  # Each heartbeat has logged the error.
    run.advance(20)
    assert unpickle_state(run.overwrite_state(text)).last_heartbeats != unpickle_state(text).last_heartbeats
    assert nodes[0].waiting() == 0


@pytest.mark.covers("D-E")
def test_a_member_learns_that_the_state_was_lost(run):
    """Meanwhile, a newcomer has started the run anew, with a round of the same number and size."""
    old, new = run.nodes(2, (1, 1))
    meet(old)
    assert old.waiting() == 0
    run.overwrite_state(pickle.dumps(_RendezvousState()))
    meet(new)
    run.advance(TTL_S)
    assert old.waiting() == 1


@pytest.mark.covers("L-S")
def test_the_others_go_on_if_rank_0_is_lost_before_it_publishes_its_address(run, monkeypatch):
    first, second = run.nodes(2)
    worker_store = run.cluster.program.module("rallypoint.impl.core.worker_store").WorkerStore
    address = worker_store.address

    def die_if_first(store):
        if store.host() == first.process.address:
            first.die()
            run.cluster.program.module("time").sleep(1)
        return address(store)

    monkeypatch.setattr(worker_store, "address", die_if_first)
    first.join()
    meet(second)
    assert first.process.is_dead


@pytest.mark.covers("D-H")
@pytest.mark.parametrize("skew_s", [3 * TTL_S, -3600])
def test_clock_skew_does_not_cause_a_new_round(run, skew_s):
    nodes = run.nodes(2, last_call_timeout=60)
    nodes[1].process.wall_clock_offset = skew_s
    for _ in range(2):
        meet(*nodes)
        for _ in range(2 * TTL_S):
            run.advance(1)
            assert [node.waiting() for node in nodes] == [0, 0]


@pytest.mark.covers("D-H")
def test_a_node_that_was_lost_long_ago_gets_no_place_in_a_new_round(run):
    [lost] = run.nodes(1, (1, 3), last_call_timeout=60)
    lost.join()
    run.advance(1)
    lost.die()
    run.advance(2 * TTL_S + 1)
    meet(*run.nodes(1, (1, 3)))


@pytest.mark.covers("S-C")
def test_a_new_run_with_the_same_id_reads_nothing_of_the_old_one(run):
    old = run.nodes(2)
    before = meet(*old)
    for node in old:
        node.die()
    run.advance(TTL_S + 1)
    after = meet(*run.nodes(2))
    assert address_of(after[0]) == address_of(after[1]) != address_of(before[0])


@pytest.mark.covers("R06")
def test_a_node_that_times_out_alone_does_not_close_the_run(run):
    [alone] = run.nodes(1, (2, 2), join_timeout=2)
    with pytest.raises(RendezvousTimeoutError, match=r"timed out after 2 s while .* 1 of 2 .*same --rdzv-id") as raised:
        alone.join().result()
    alone.end(raised.value)
    meet(*run.nodes(2, (2, 2)))


@pytest.mark.covers("R06", "R63")
def test_a_node_with_another_nnodes_gets_an_error_and_disturbs_nobody(run):
    meet(*(members := run.nodes(2)))
    [wrong] = run.nodes(1, (3, 3), join_timeout=3)
    with pytest.raises(RendezvousStateError, match="is for --nnodes=1:2, and this node has --nnodes=3:3") as raised:
        wrong.join().result()
    wrong.end(raised.value)
    run.advance(2)
    assert not any(member.waiting() or member.is_closed() for member in members)


@pytest.mark.covers("R06")
def test_a_standby_and_a_node_that_comes_after_the_success_learn_that_the_job_has_succeeded(run):
    meet(*(members := run.nodes(2)))
    standby = run.nodes(1, join_timeout=2)[0].join()
    run.advance(6)
    assert (standby.has_ended, members[1].waiting()) == (False, 0)
    assert members[0].call(lambda: members[0].handler.end_job("succeeded"))
    run.advance(2)
    assert (members[1].is_closed(), members[1].waiting()) == (True, 0)
    for call in standby, members[1].join(), run.nodes(1, join_timeout=2)[0].join():
        with pytest.raises(RendezvousClosedError, match="the job has succeeded") as raised:
            call.result()
        assert raised.typename == "JobSucceededError"


def test_a_member_still_waits_for_a_living_peer_after_another_has_finished(run):
    waiting, slow, finished = nodes = run.nodes(3, (3, 3))
    infos = meet(*nodes)
    finished.call(finished.handler.shutdown)
    reading = Call(waiting, lambda: infos[0].store.get("result"))
    run.advance(3 * TTL_S)
    assert waiting.is_closed()
    slow.call(lambda: infos[1].store.set("result", "1"))
    assert reading.result() == b"1"


def test_no_ranks_are_invented_after_a_broken_exchange(run):
    lost, other = run.nodes(2, (2, 2))
    store = meet(lost, other)[1].store
    other.call(lambda: store.set("torchelastic/role_info/1", '{"local_world_size": 3}'))
    lost.die()
    with pytest.raises(DistStoreError, match="the round ended while this node waited"):
        other.call(lambda: store.get("torchelastic/assigned_ranks/1"))


def lose_for_a_while(run, lost, other):
    lost.process.pause()
    run.advance(2 * TTL_S)
    assert other.waiting() == 1
    joining = other.join()
    run.advance(3)
    lost.process.resume()
    return joining


def test_a_lost_node_that_fails_closes_the_run_if_the_others_cannot_go_on_without_it(run):
    meet(*(nodes := run.nodes(2, (2, 2))))
    joining = lose_for_a_while(run, *nodes)
    assert nodes[0].waiting() == 1
    nodes[0].end(WORKERS_FAILED)
    with pytest.raises(RendezvousClosedError, match=NODE_FAILED):
        joining.result()


@pytest.mark.covers("R06")
def test_a_former_member_does_not_close_the_run(run):
    meet(*(nodes := run.nodes(2)))
    assert lose_for_a_while(run, *nodes).result().world_size == 1
    nodes[0].end(WORKERS_FAILED)
    run.advance(2)
    assert not nodes[1].is_closed()


def test_shutdown_closes_the_run_even_if_the_node_has_never_joined(run):
    member, other = run.nodes(2)
    meet(member)
    assert other.call(other.handler.shutdown)
    run.advance(2)
    assert (member.is_closed(), member.waiting()) == (True, 0)


def test_a_host_whose_work_is_done_keeps_the_store_for_those_that_go_on():
    with punctual_cluster(JobSpec(C10D, 1, 1)) as cluster:
        host, other = (Node(cluster, cluster._add_machine(), (1, 2), {"last_call_timeout": 5}) for _ in range(2))
        assert host.process.address == STORE_ADDRESS
        meet(host, other)
        again = other.join()
        cluster.advance(1)
        ending = Call(host, host.handler.shutdown)
        assert again.result().world_size == 1
        cluster.advance(30)
        assert not ending.has_ended
        assert other.call(other.handler.shutdown)
        assert ending.result()


@on_c10d
def test_only_the_leader_touches_the_state_of_an_idle_run(run):
    meet(*(nodes := run.nodes(4, (4, 4))))
    run.advance(TTL_S)
    assert not any(node.waiting() for node in nodes)
    requests = run.count_state_requests()
    for _ in range(3 * TTL_S):
        run.advance(1)
        assert not any(node.waiting() for node in nodes)
    assert len({process for process, _ in requests}) == 1


@on_c10d
def test_a_node_of_pytorch_that_comes_late_finds_no_heartbeat_that_it_would_evict(run):
    meet(*run.nodes(3, (3, 3)))
    for _ in range(4 * TTL_S):
        run.advance(0.7)
        heartbeats = load_state(b64decode(run.store.keys[STATE_KEY])).last_heartbeats.values()
        assert [EPOCH + run.cluster.now - it.timestamp() < TTL_S for it in heartbeats] == [True] * 3


@on_c10d
@pytest.mark.parametrize("survivor", range(3))
def test_nodes_that_die_together_are_lost_and_their_keys_are_deleted_whoever_leads(run, survivor):
    meet(*(nodes := run.nodes(3, (3, 3))))
    run.advance(TTL_S)
    last = nodes.pop(survivor)
    for node in nodes:
        node.die()
    run.advance(3 * TTL_S)
    assert last.waiting()
    assert sum(HEARTBEAT_KEYS in key for key in run.cluster.store_keys()) == 1


@on_c10d
@pytest.mark.parametrize("absent", range(3))
def test_a_delayed_write_removes_no_member_that_has_come_back(run, absent):
    meet(*(nodes := run.nodes(3, (3, 3))))
    run.advance(TTL_S)
    process, serve, held = nodes[absent].process, run.store.serve_request, {}

    def hold_removal(connection):
        expected, desired = read_state_request(connection) or (None, None)
        if expected == run.store.keys[STATE_KEY] and len(document_of(load_state(b64decode(desired))).beating) == 2:
            held[connection] = None
            return False
        return serve(connection)

    run.store.serve_request = hold_removal
    process.pause()
    assert run.cluster.wait_until(lambda: held, 3 * TTL_S)
    process.resume()
    run.advance(TTL_S / 2)
    run.store.serve_request = serve
    for connection in held:
        run.store.handle_input(connection)
    run.advance(TTL_S)
    assert not any(node.waiting() for node in nodes)


@on_c10d
def test_many_nodes_join_in_few_writes_and_leave_no_batch_behind(run):
    nodes, requests = run.nodes(MIN_NODES, (MIN_NODES, MIN_NODES)), run.count_state_requests()
    for _ in range(2):
        meet(*nodes)
    assert 0 < sum(has_changed for _, has_changed in requests) < MIN_NODES / 2
    assert [key for key in run.cluster.store_keys() if "/batch/" in key] == []


@on_c10d
@pytest.mark.parametrize("fault", ["dies", "stalls", "loses a reply"])
@pytest.mark.parametrize("place", ["append_and_count", "_collect", "_wait_for_writer"])
def test_a_batch_goes_on_whatever_happens_to_one_of_its_nodes(run, place, fault):
    *nodes, spare = run.nodes(MIN_NODES + 1, (MIN_NODES, MIN_NODES))
    victims, before_send = [], run.cluster.network.before_send

    def strike_once(connection):
        before_send(connection)
        if not victims and is_within(place):
            victims.append(process := connection.process)
            if fault == "dies":
                run.cluster.world.call_later(0.001, process.exit, -9)
            elif fault == "stalls":
                process.pause()
                run.cluster.world.call_later(TTL_S / 2, process.resume)
            else:
                connection.peer.loses_next_message = True

    run.cluster.network.before_send = strike_once
    calls = {node: node.join() for node in nodes}
    run.advance(4 * TTL_S)
    assert victims
    assert fault == "dies" or all(call.has_ended for call in calls.values())
    if fault == "dies":  # The round may have been completed with the dead node.
        calls = {
            node: node.join() if call.has_ended else call for node, call in calls.items() if not node.process.is_dead
        }
        calls[spare] = spare.join()
    assert sorted(call.result().rank for call in calls.values()) == list(range(MIN_NODES))
