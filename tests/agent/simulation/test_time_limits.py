"""How long the calls of stores, clients and handlers take. A wall clock could only check that loosely."""

import itertools
from contextlib import contextmanager
from datetime import timedelta

import pytest
from scripted_jobs import C10D, ETCD, ETCD3, ETCD_V2, heartbeat_timeout, punctual_cluster
from torch.distributed import DistNetworkError, DistStoreError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousParameters,
    RendezvousStateError,
    RendezvousTimeoutError,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import BACKENDS

TOLERANCE_S = 0.2
"""For the requests that follow a wait."""
NEVER_S = 3000
CLIENTS = {"v2": ("etcd_http", "EtcdHttp"), "v3": ("etcd3_http", "Etcd3Http")}
WAITS = {
    "get": lambda store: store.get("absent"),
    "multi_get": lambda store: store.multi_get(["absent", "too"]),
    "wait": lambda store: store.wait(["absent"]),
    "queue_pop": lambda store: store.queue_pop("empty"),
}
REQUESTS = {
    "set": lambda store: store.set("key", "value"),
    "add": lambda store: store.add("key", 1),
    "check": lambda store: store.check(["key"]),
    "num_keys": lambda store: store.num_keys(),
}
every_backend = pytest.mark.parametrize("backend", BACKENDS)


class Script:
    """What a function can do in a simulated process. On ``rallypoint-c10d``, that process hosts the store."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.module = cluster.program.module
        self.sleep = self.module("time").sleep

    def impl(self, name):
        return self.module(f"rallypoint.impl.{name}")

    def etcd_client(self, api, **timeouts):
        access = self.impl("transport.etcd_access").access_to(self.cluster.endpoint, "http", {})
        module, name = CLIENTS[api]
        return getattr(self.impl(f"transport.{module}"), name)(access, **timeouts)

    def etcd_store(self, api, timeout_s):
        return self.impl("etcd_store").EtcdStore(self.etcd_client(api), "/store", timedelta(seconds=timeout_s))

    def handler(self, min_nodes, max_nodes, ttl_s=NEVER_S, **options):
        """No timer that the caller does not name runs out."""
        backend = self.cluster.job.backend
        options = {"timeout": NEVER_S, "last_call_timeout": NEVER_S, **heartbeat_timeout(backend, ttl_s), **options}
        parameters = RendezvousParameters(backend, self.cluster.endpoint, "job", min_nodes, max_nodes, **options)
        return getattr(self.impl("agent.torchrun"), backend.replace("-", "_"))()(parameters)

    def meet(self, *handlers):
        ranks = []
        threads = [
            self.module("threading").Thread(target=lambda handler=handler: ranks.append(handler.next_rendezvous().rank))
            for handler in handlers
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(ranks) == list(range(len(handlers))), self.cluster.world.crashes

    def pause_store(self):
        self.cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=NEVER_S))

    @contextmanager
    def takes(self, seconds, at_most_s=None):
        began = self.cluster.now
        yield
        took_s = round(self.cluster.now - began, 6)
        assert seconds <= took_s <= (at_most_s or seconds + TOLERANCE_S), f"it took {took_s} s"


@pytest.fixture
def backend():
    return ETCD


@pytest.fixture
def simulated(backend):
    """A decorator that runs its function at once, with a ``Script``."""

    def run(function):
        def call():
            try:
                function(Script(cluster))
            except pytest.fail.Exception as error:  # It is no Exception, so the simulation would not pass it on.
                raise AssertionError(error.msg) from None

        with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
            cluster.call(call)

    return run


def silence(handler):
    """Send no more heartbeats, like a machine that has lost power."""
    handler._rdzv_impl._driver.release()


# --- stores and clients ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("api", CLIENTS)
@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_of_the_etcd_store_takes_its_timeout(simulated, api, wait):
    @simulated
    def _(script):
        for timeout_s in 0.3, 1, 60:
            with script.takes(timeout_s), pytest.raises(LookupError):
                WAITS[wait](script.etcd_store(api, timeout_s))


@pytest.mark.parametrize("api", CLIENTS)
def test_the_timeout_of_one_wait_overrides_that_of_the_etcd_store(simulated, api):
    @simulated
    def _(script):
        with script.takes(7), pytest.raises(LookupError):
            script.etcd_store(api, 60).wait(["absent"], timedelta(seconds=7))


@pytest.mark.parametrize("api", CLIENTS)
@pytest.mark.parametrize("call", WAITS | REQUESTS)
def test_a_call_of_the_etcd_store_takes_its_timeout_if_etcd_hangs(simulated, api, call):
    @simulated
    def _(script):
        script.pause_store()
        for timeout_s in 0.6, 20:
            with script.takes(timeout_s), pytest.raises(DistStoreError):
                (WAITS | REQUESTS)[call](script.etcd_store(api, timeout_s))


def test_a_request_to_etcd_ends_with_its_deadline_or_its_attempt(simulated):
    @simulated
    def _(script):
        model, now = script.module("rallypoint.model.etcd.store"), script.module("time").monotonic
        unavailable = script.impl("transport.etcd_endpoints").EtcdUnavailable

        def perform(request, seconds):
            client = script.impl("etcd.client").EtcdV2(script.etcd_client("v2", attempt_timeout=4), "/run")
            return client.perform(request, now() + seconds)

        perform(model.Put("/key", "value"), 60)
        with script.takes(3):
            assert perform(model.Await("/key", "value"), 3) is None
        script.pause_store()
        for request in model.Get("/key"), model.Put("/key", "value"), model.Await("/key", "value"):
            with script.takes(4), pytest.raises(unavailable):
                perform(request, 60)
        with script.takes(1), pytest.raises(unavailable):
            perform(model.Get("/key"), 1)


@pytest.mark.parametrize("read_timeout_s", [1, 60])
def test_a_call_of_the_etcd_backend_takes_the_read_timeout_if_etcd_hangs(simulated, read_timeout_s):
    @simulated
    def _(script):
        client = script.etcd_client("v2", read_timeout=read_timeout_s)
        state = script.impl("etcd_rendezvous_backend").EtcdRendezvousBackend(client, "job")
        token = state.set_state(b"one")[1]
        script.pause_store()
        for call in state.get_state, lambda: state.set_state(b"two", token):
            with script.takes(read_timeout_s), pytest.raises(RendezvousConnectionError):
                call()


def test_a_call_of_the_tcpstore_takes_its_timeout_or_that_of_a_reply():
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        cluster.start_node("A")
        cluster.advance(1)

        @cluster.call
        def _():
            script = Script(cluster)
            host, port = cluster.endpoint.split(":")
            store = script.impl("transport.tcpstore").TcpStore(host, int(port), timedelta(seconds=20))
            with script.takes(20), pytest.raises(DistStoreError):
                store.get("absent")
            with script.takes(3), pytest.raises(DistStoreError):
                store.wait(["absent"], timedelta(seconds=3))
            script.pause_store()
            with script.takes(5), pytest.raises(DistNetworkError):
                store.check(["key"])


# --- handlers -------------------------------------------------------------------------------------------------------


@every_backend
def test_a_handler_that_stays_alone_gives_up_at_its_timeout(simulated):
    @simulated
    def _(script):
        handler = script.handler(2, 2, ttl_s=9, timeout=60)
        with script.takes(60), pytest.raises(RendezvousTimeoutError, match="1 of 2"):
            handler.next_rendezvous()


@every_backend
def test_a_full_round_waits_for_no_timer_and_neither_do_its_members_when_they_join_again(simulated):
    @simulated
    def _(script):
        handlers = [script.handler(2, 8) for _ in range(8)]
        for _ in range(3):
            with script.takes(0, at_most_s=0.5):
                script.meet(*handlers)


@every_backend
def test_a_silent_member_is_reported_within_a_second_of_its_ttl(simulated):
    @simulated
    def _(script):
        survivor, lost = (script.handler(2, 2, ttl_s=6) for _ in range(2))
        with script.takes(6, at_most_s=6 + 1):
            script.meet(survivor, lost)
            silence(lost)
            while not survivor.num_nodes_waiting():
                script.sleep(0.05)


@every_backend
def test_new_nodes_continue_a_run_within_a_second_of_the_ttl_of_its_silent_members(simulated):
    @simulated
    def _(script):
        members, successors = ([script.handler(2, 2, ttl_s=6) for _ in range(2)] for _ in range(2))
        with script.takes(6, at_most_s=6 + 1):
            script.meet(*members)
            for member in members:
                silence(member)
            script.meet(*successors)


@pytest.mark.parametrize("backend", [ETCD, ETCD3])
def test_other_bounds_beside_living_members_are_an_error_after_one_ttl(simulated):
    @simulated
    def _(script):
        script.meet(member := script.handler(1, 1, ttl_s=6))
        with script.takes(6, at_most_s=6 + 1 + TOLERANCE_S), pytest.raises(RendezvousStateError, match="--nnodes=1:1"):
            script.handler(1, 2, ttl_s=6).next_rendezvous()
        assert member.num_nodes_waiting() == 0


@pytest.mark.parametrize("backend", [ETCD, ETCD3, ETCD_V2])
@pytest.mark.parametrize("question", ["is_closed", "num_nodes_waiting"])
def test_a_question_of_the_agent_takes_two_seconds_at_most_if_etcd_hangs(simulated, question):
    @simulated
    def _(script):
        script.meet(member := script.handler(1, 1))
        script.pause_store()
        script.sleep(2)
        with script.takes(0, at_most_s=2 + TOLERANCE_S):
            assert not getattr(member, question)()


@pytest.mark.parametrize(
    ("seconds", "call"),
    [
        pytest.param(7, lambda handler: handler.next_rendezvous(), id="next_rendezvous"),
        pytest.param(7, lambda handler: handler.set_closed(), id="set_closed"),
        pytest.param(7, lambda handler: handler._rdzv_impl.store_extra_data("1", "key", ""), id="store_extra_data"),
        pytest.param(3, lambda handler: handler._rdzv_impl.load_extra_data("1", "key", 3), id="load_extra_data"),
    ],
)
def test_a_call_of_the_handler_takes_its_timeout_if_etcd_hangs(simulated, seconds, call):
    @simulated
    def _(script):
        handler = script.handler(2, 2, timeout=7)
        script.pause_store()
        with script.takes(seconds), pytest.raises((RendezvousConnectionError, RendezvousTimeoutError)):
            call(handler)
        with script.takes(0, at_most_s=7 + TOLERANCE_S):
            handler.shutdown()


@pytest.mark.parametrize("backend", [ETCD, ETCD3, ETCD_V2])
@pytest.mark.parametrize("is_member", [True, False], ids=["member", "new"])
def test_shutdown_takes_five_seconds_at_most_if_etcd_refuses_connections(simulated, is_member):
    @simulated
    def _(script):
        handler = script.handler(1, 1)
        if is_member:
            script.meet(handler)
        script.cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=NEVER_S))
        with script.takes(0, at_most_s=5):
            assert not handler.shutdown()


@every_backend
def test_leave_ends_the_wait_of_another_thread_at_once(simulated):
    @simulated
    def _(script):
        handler = script.handler(2, 2)

        def join():
            with pytest.raises(RendezvousClosedError):
                handler.next_rendezvous()

        (thread := script.module("threading").Thread(target=join)).start()
        script.sleep(10.1)
        with script.takes(0):
            handler.leave()
            thread.join()


@pytest.mark.parametrize("backend", [ETCD, ETCD3, ETCD_V2])
def test_leave_waits_for_a_slow_write_that_would_otherwise_register_the_node_afterwards(simulated):
    @simulated
    def _(script):
        observer, network = script.handler(2, 2), script.cluster.network
        before_send = network.before_send
        for slow_request in range(8):
            handler, requests, is_sent = script.handler(2, 2), itertools.count(), script.module("threading").Event()

            def delay(connection, slow_request=slow_request, requests=requests, is_sent=is_sent):
                before_send(connection)
                if next(requests) == slow_request:
                    connection.next_delay += 1
                    is_sent.set()

            def join(handler=handler):
                with pytest.raises(RendezvousClosedError):
                    handler.next_rendezvous()

            network.before_send = delay
            script.module("threading").Thread(target=join).start()
            is_sent.wait(10)
            script.sleep(0.1)
            handler.leave()
            script.sleep(2)
            assert not observer.rendezvous.living_nodes(), slow_request


@pytest.mark.parametrize("timeout", [3, timedelta(seconds=3)], ids=["number", "timedelta"])
def test_a_wait_for_extra_data_takes_its_timeout(simulated, timeout):
    @simulated
    def _(script):
        rendezvous = script.handler(1, 1)._rdzv_impl
        version = rendezvous.rendezvous_barrier()[0]
        with script.takes(3), pytest.raises(RendezvousTimeoutError):
            rendezvous.load_extra_data(version, "absent", timeout)


# --- the store of a round on the v3 API -------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", [ETCD3])
@pytest.mark.parametrize("writer", [0, 1])
def test_keys_outlive_their_writer_until_the_last_member_has_left(simulated, writer):
    keys = [f"key/{number}" for number in range(400)]

    @simulated
    def _(script):
        handlers = [script.handler(2, 2) for _ in range(2)]
        script.meet(*handlers)
        handlers.sort(key=lambda handler: handler._rdzv_impl._worker.rank != writer)
        stores = [handler._rdzv_impl.setup_kv_store(1) for handler in handlers]
        stores[0].multi_set(keys, keys)
        handlers[0]._rdzv_impl.leave()
        script.sleep(1300)
        handlers[1]._rdzv_impl.leave()
        script.sleep(390)
        assert stores[1].num_keys() == len(keys)
        script.sleep(220)
        assert stores[1].num_keys() == 0
