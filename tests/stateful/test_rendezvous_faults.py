"""The faults of a real network: each example holds until a bug is planted in the nodes."""

from base64 import b64encode
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from planted_machines import find_failure, plant_in_nodes
from samples import slow_except

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import worker as etcd_worker
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import worker as etcd3_worker
from rallypoint.testing import Etcd3Machine, EtcdMachine, EtcdV2Machine, Violation
from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.gates.simulated import HttpRequest
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.simulated_hosts import _load_program
from rallypoint.testing.schedule import Act, Begin, Idle, Leave, Recover, Wait

pytestmark = pytest.mark.ci
DRIVER, V2_CLIENT, V3_CLIENT = "core.driver:ProtocolDriver", "etcd.client:EtcdV2", "etcd3.client:EtcdV3"


def play(machine, example, nnodes=(2, 3), late_nodes=0, **options):
    with closing(machine()) as state:
        state.run_begins(nnodes, late_nodes, ROUND, "simulated", **options)
        example(state)
        state.zero_promises_are_broken()
        state.teardown()


@pytest.fixture
def plant(monkeypatch):
    return partial(plant_in_nodes, monkeypatch)


# --- bugs -------------------------------------------------------------------------------------------------------


def sends_instead(change):
    """The node changes its requests to the v2 API below its trace, so that the model does not see it."""
    return V2_CLIENT, "_send", lambda send, client, request, deadline: send(client, change(request), deadline)


def plain_registration(request):
    is_registration = isinstance(request, etcd.Create) and "/alive_" in request.key
    return etcd.Put(request.key, request.value, request.ttl) if is_registration else request


def plain_extra_data(call, http, method, key, params, deadline):
    is_extra = method == "PUT" and key.endswith("/extra_data")
    return call(http, method, key, {"value": params["value"]} if is_extra else params, deadline)


def local_reads(call, http, method, key, params, deadline):
    return call(http, method, key, {**params, "quorum": "false"} if method == "GET" else params, deadline)


def scaled_ttl(marker, factor):
    def change(request):
        is_meant = getattr(request, "ttl", None) and marker in f"{request.key} {getattr(request, 'value', '')}"
        return type(request)(**{**vars_of(request), "ttl": int(request.ttl * factor)}) if is_meant else request

    return sends_instead(change)


def vars_of(request):
    return {name: getattr(request, name) for name in request.__match_args__}


def taking_lost_closing_for_success(perform, client, request, deadline):
    reply = perform(client, request, deadline)
    is_closing = isinstance(request, etcd.Cas) and '"closed"' in request.value
    return etcd.Done(request.value) if is_closing else reply


def dropping_a_failure(perform, client, request, deadline):
    return etcd3.Done() if "value='failed" in repr(request) else perform(client, request, deadline)


ONE_ENDPOINT = "transport.etcd_endpoints:Endpoints", "_next_endpoint", lambda right, endpoints, failed, *_, **__: failed
NEVER_LEFT_BEHIND = "core.departure:Departure", "_is_left_behind", lambda *_: False
NO_SECRETS = SimpleNamespace(token_hex=lambda size: "00" * size)


# --- examples ---------------------------------------------------------------------------------------------------


HELD = ["write: held for 1 step"]


def race(*moves, losses="reset"):
    return lambda state: state.calls_race_under_faults(moves, losses)


writes_arrive_late = race(("all", "next_rendezvous", 0, ["write: late by 3 requests", "and so on"]))
endpoint_hangs = race((0, "a member hangs"), (0, "next_rendezvous", 0, []))
both_publish = race((0, "store_extra_data a=1", 0, HELD), (1, "store_extra_data b=1", 0, []))
newcomer_overtakes_closing = race((0, "set_closed", 0, HELD), ("new", "next_rendezvous", 0, []))
success_overtakes_failure = race((0, "failed", 0, HELD), (1, "succeeded", 0, []))
lagging_member_is_asked = race(
    (1, "is_closed", 0, ["next: member lags"]), (0, "set_closed", 0, []), (1, "is_closed", 0, [])
)
stale_member_shuts_down = race(("left behind", "shutdown", 0, []))


def closed(state):
    state.run_is_closed("N0")


CASES = {
    "registration overwrites": (EtcdMachine, writes_arrive_late, sends_instead(plain_registration), "EventuallyFinal"),
    "no second endpoint": (Etcd3Machine, endpoint_hangs, ONE_ENDPOINT, "Told"),
    "extra data overwritten": (
        EtcdMachine,
        both_publish,
        ("transport.etcd_http:EtcdHttp", "call", plain_extra_data),
        "Group",
    ),
    "closing gives up": (
        EtcdMachine,
        newcomer_overtakes_closing,
        (V2_CLIENT, "perform", taking_lost_closing_for_success),
        "ClosingCloses",
    ),
    "success stays": (
        Etcd3Machine,
        success_overtakes_failure,
        (V3_CLIENT, "perform", dropping_a_failure),
        "ClosingCloses",
    ),
    "reads without a quorum": (
        EtcdMachine,
        lagging_member_is_asked,
        ("transport.etcd_http:EtcdHttp", "call", local_reads),
        "ClosedIsTold",
    ),
    "stale member closes": (EtcdMachine, stale_member_shuts_down, NEVER_LEFT_BEHIND, "ClosingCloses"),
    "closed_ttl too short": (EtcdMachine, closed, scaled_ttl('"closed"', 0.99), "ClosedIsFinal"),
    "closed_ttl too long": (EtcdMachine, closed, scaled_ttl('"closed"', 1.01), "ClosedExpires"),
}
IN_CI = ("registration overwrites", "no second endpoint", "closing gives up")


@pytest.mark.parametrize("case", slow_except(list(CASES), *IN_CI))
def test_an_example_holds_until_a_bug_is_planted(case, plant):
    machine, example, bug, invariant = CASES[case]
    play(machine, example, endpoints=2)
    plant(*bug)
    with pytest.raises(Violation) as raised:
        play(machine, example, endpoints=2)
    assert raised.value.invariant == invariant


def test_leaving_after_an_outage_does_not_wait_until_a_dead_node_counts_as_lost():
    def example(state):
        state.run.perform(Fault(FaultKind.CUT_STORE, "N0"))
        state.node_is_killed("N1", 0)
        state.run.perform(Wait(state.cluster.protocol.ttl_s + 1))
        state.run.perform(Recover("N0", FaultKind.CUT_STORE))
        state.run.perform(Leave("N0"))
        assert not state.cluster.protocol.has_lease(state.cluster.nodes["N0"].lease)

    play(EtcdV2Machine, example, (1, 2), late_nodes=1, heartbeat="default")


def test_a_registration_may_arrive_when_its_node_has_left_the_round_again():
    def example(state):
        state.calls_race_under_faults([(1, "next_rendezvous", 0, ["write: late by 1000 requests", "and so on"])])
        state.run.perform(Leave("N1"))
        state.old_writes_arrive(ROUND)

    play(EtcdMachine, example)


def test_what_is_left_of_a_race_ends_before_the_workers_gather():
    def example(state):
        gate, groups = state.cluster.nodes["N0"].gate, state.cluster.counts["groups"]
        state.run.perform(Begin("N0", Act.RENEW, faults="watch: lost, and so on", skipped=1000))
        state.run.perform(Fault(FaultKind.HANG_ENDPOINT, "N0"))
        assert gate.plan.faults
        assert gate.stalled_ports
        state.run.perform(Begin("N1", Act.JOIN))
        state.run.take_turns_while(lambda: state.cluster.counts["groups"] == groups)
        assert state.cluster.counts["groups"] > groups
        assert not gate.plan.faults
        assert not gate.stalled_ports

    play(EtcdMachine, example, endpoints=2, heartbeat="default")


def test_a_standby_does_not_flood_a_proxy_that_refuses_watches(monkeypatch):
    def play_standby():
        play(EtcdV2Machine, race((0, "12 s pass")), (1, 1), late_nodes=1, route="no watches")

    play_standby()
    monkeypatch.setattr(_load_program("", None).module("rallypoint.impl.store.v2"), "POLL_INTERVAL_S", 0.02)
    with pytest.raises(Violation, match="expected pauses between requests"):
        play_standby()


def test_a_standby_does_not_flood_etcd_if_a_lost_state_has_left_the_wake_up_key_of_its_round():
    def example(state):
        name = b64encode(b"torch.rendezvous.machine.0/rallypoint/over").decode()
        etcd_server = state.cluster.protocol.server
        etcd_server.perform_now(HttpRequest("PUT", f"/v2/keys/torch/elastic/store/{name}", "value="))
        state.node_joins(ROUND)
        state.run.perform(Wait(5))

    play(EtcdV2Machine, example, (1, 1))


def test_a_standby_that_loses_its_lease_must_not_end_the_round(monkeypatch):
    def example(state):
        state.node_is_paused_beyond_its_lease("N2", ROUND)

    play(EtcdMachine, example, (2, 2), late_nodes=1)
    missing_keys = etcd_worker._missing_keys  # The standby takes its own key for that of a member.
    monkeypatch.setattr(etcd_worker, "_missing_keys", lambda reply: tuple(f"{key}'" for key in missing_keys(reply)))
    with pytest.raises(Violation, match="expected the round to stay"):
        play(EtcdMachine, example, (2, 2), late_nodes=1)


def test_a_failure_must_end_a_wait_for_a_key(plant):
    def example(state):
        state.worker_waits_for_a_key("N1", 1800, 0)
        state.run_is_closed("N0", "failed")

    play(Etcd3Machine, example, (2, 2))
    plant("etcd3.rendezvous:Etcd3Rendezvous", "should_abort_wait", lambda *_: False)
    with pytest.raises(Violation, match="expected await_key"):
        play(Etcd3Machine, example, (2, 2))


def test_a_failure_must_end_a_wait_on_a_clone_of_the_store(plant):
    def example(state):
        state.worker_waits_for_a_key("N1", 1800, 0)
        state.run_is_closed("N0", "failed")

    def deaf_clone(clone, store):
        copy = clone(store)
        copy.should_abort = lambda: False
        return copy

    play(EtcdV2Machine, example, (2, 2))
    plant("dynamic.kv:RoundStore", "clone", deaf_clone)
    with pytest.raises(Violation, match="expected await_key"):
        play(EtcdV2Machine, example, (2, 2))


def test_a_former_member_of_a_mixed_round_must_remove_its_newer_lease(plant):
    def example(state):
        state.pytorch_node_joins(then=ROUND)
        state.node_runs_ahead(node="N0", requests=6, then=0)
        plant("etcd.rendezvous:EtcdRendezvous", "_revoke_lease", lambda *_: None)
        state.node_leaves(node="N0", then=0)

    with pytest.raises(Violation, match=r"expected node N0 to remove its lease.*/waiter_"):
        play(EtcdMachine, example)


@pytest.mark.parametrize("machine", [EtcdMachine, Etcd3Machine])
def test_a_round_without_faults_must_last_from_its_first_moment(plant, machine):
    with closing(machine()) as state:
        state.run_begins((1, 1), 0, 0, "simulated")
        plant(DRIVER, "renew", lambda *_: True)
        state.run.take_turns_while(lambda: not state.cluster.nodes["N0"].member)
        state.run.perform(Idle(7))
        with pytest.raises(Violation, match="expected the round to"):
            state.zero_promises_are_broken()


def test_a_failure_must_replace_a_success(monkeypatch):
    def example(state):
        state.run_is_closed("N0", "succeeded", fails=True)

    def gives_in(rules, worker, reply):
        closed = etcd3_worker.closed_marker(rules, reply.view)
        return etcd3_worker._end_as_closed(worker, closed.outcome) if closed else row.react(rules, worker, reply)

    play(Etcd3Machine, example, (2, 2))
    row = etcd3_worker.TABLE["close_read"]
    monkeypatch.setitem(etcd3_worker.TABLE, "close_read", row._replace(react=gives_in))
    with pytest.raises(Violation, match="expected the outcome 'failed'"):
        play(Etcd3Machine, example, (2, 2))


def test_nodes_that_are_alike_need_their_random_ids(monkeypatch):
    monkeypatch.setattr(_load_program("", None).module("rallypoint.impl.core.identity"), "secrets", NO_SECRETS)
    play(Etcd3Machine, lambda _: None)
    with pytest.raises(AssertionError):
        play(Etcd3Machine, lambda _: None, hosts="alike")


def test_a_departure_must_go_through_the_model_of_the_calls(plant):
    def example(state):
        node = next(iter(state.cluster.nodes.values()))
        state.cluster.call(node, "leave")
        state.cluster.call(node, "is_closed")

    play(Etcd3Machine, example)
    plant("core.rendezvous:Rendezvous", "leave", lambda _, run: run._withdraw())
    with pytest.raises(Violation, match="the model of the calls has the node as a member"):
        play(Etcd3Machine, example)


def test_the_keys_of_an_earlier_job_must_be_removed(plant):
    plant("store.v2:KeyValue", "remove_older", lambda *_: None)
    play(EtcdV2Machine, lambda _: None)
    with pytest.raises(AssertionError):
        play(EtcdV2Machine, lambda _: None, earlier_job="closed")


@pytest.mark.slow
def test_random_examples_find_a_registration_that_overwrites(plant):
    plant(*sends_instead(plain_registration))
    assert find_failure(EtcdMachine).invariant == "EventuallyFinal"
