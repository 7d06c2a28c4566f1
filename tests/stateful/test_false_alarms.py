"""Rare examples in which the handlers are right, and the state machine must not report a broken promise."""

from contextlib import closing

import pytest

from rallypoint.testing import Etcd3Machine, EtcdMachine, EtcdV2Machine, Fault, FaultKind, Wait
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.machines import CreateBackendMachine
from rallypoint.testing.schedule import (
    Act,
    Ask,
    Begin,
    Call,
    Conclude,
    Delay,
    Deliver,
    Idle,
    Leave,
    Method,
)

pytestmark = pytest.mark.ci


def test_a_trace_is_valid_if_more_than_three_late_keys_appear_at_once():
    state = EtcdMachine()
    nodes = list(state.run_begins((4, 4), 0, ROUND, "simulated", heartbeat="default"))
    for node in nodes:
        state.run.perform(Delay(node, writes=8, lag=1000))
    state.run.perform(Call(nodes[0], Method.JOIN))
    state.complete_round()
    for step in (*map(Leave, nodes), Deliver(), Ask(nodes[0])):
        state.run.perform(step)
    state.teardown()


def test_a_trace_is_valid_if_a_late_grant_has_revived_a_lease():
    state = Etcd3Machine()
    state.run_begins((1, 4), 3, 0, "simulated", timing=122)
    state.calls_race_under_faults([(2, "next_rendezvous", 0, []), ("same", "dies")], then=0)
    state.node_runs_ahead("N0", requests=5, then=0)
    state.node_is_killed("N0", then=3)
    closing = ("all", "set_closed", 1, ["write: held for 1 step", "next: late by 1000 requests"])
    state.calls_race_under_faults([(3, "leave", 0, []), (0, "dies"), closing], "silence", then=0)
    state.teardown()


def test_a_new_handler_with_one_endpoint_need_not_get_past_a_stalled_member():
    state = EtcdMachine()
    state.run_begins((1, 4), 0, ROUND, "simulated", members=3)
    state.calls_race_under_faults([("left behind", "shutdown", 0, ["next: member lags"])])
    state.teardown()


def test_no_late_creation_outlasts_the_state_that_it_has_tried_to_create():
    state = EtcdV2Machine()
    state.run_begins((1, 4), 0, 3, "simulated", endpoints=2, earlier_job="state lost")
    state.calls_race_under_faults([(0, "is_closed", 0, ["next: late by 3 requests"])])
    state.calls_race_under_faults([(0, "next_rendezvous", 0, ["next: held for 1 step"]), ("same", "the state expires")])
    state.teardown()


def test_chronic_faults_beside_a_stalled_member_still_let_some_attempts_pass():
    state = CreateBackendMachine()
    state.run_begins((1, 4), 2, ROUND, "simulated", endpoints=2)
    chronic = ("all", "next_rendezvous", 0, ["write: late by 5 requests", "and so on"])
    state.calls_race_under_faults(
        [chronic, ("same", "a member lags"), ("same", "the others complete a round")], "silence"
    )
    state.teardown()


def test_a_trace_is_valid_if_a_revived_lease_gets_one_key_before_a_late_write_creates_another():
    held, state = "write: held for 1 step", Etcd3Machine()
    state.run_begins((1, 4), 0, ROUND, "simulated", timing=168, endpoints=2, turns="newest first")
    for moves, losses, then in (
        (
            [
                ("new", "the same", 0, [held, "next: reply lost"]),
                ("all", "count_in_store", 0, []),
                ("new", "the same", 0, ["write: lost"]),
                ("new", "next_rendezvous", 0, []),
                ("all", "the same", 0, []),
            ],
            "reset",
            ROUND,
        ),
        (
            [
                ("new", "the same", 0, [held]),
                ("all", "the same", 0, [held]),
                (0, "next_rendezvous", 0, ["watch: lost", "watch: history forgotten", "next: held for 2 steps", held]),
                (0, "next_rendezvous", 0, []),
                ("same", "3 s pass"),
            ],
            "reset",
            ROUND,
        ),
        ([("all", "next_rendezvous", 0, ["write: late by 2 requests", "and so on"])], "reset", 3),
        ([(0, "renew", 0, ["next: late by 1 request", "next: late by 3 requests", "next: lost"])], "silence", 0),
        (
            [
                ("new", "leave", 0, [held, "write: reply lost", "next: held for 1 step"]),
                ("same", "loses its lease"),
                (1, "dies"),
                ("new", "count_in_store", 0, [held, "next: held for 1 step", "next: held for 2 steps"]),
                (0, "count_in_store", 0, []),
            ],
            "reset",
            3,
        ),
    ):
        state.calls_race_under_faults(moves, losses, then)
    state.teardown()


def test_a_trace_is_valid_if_a_departure_overtakes_a_question():
    state = EtcdMachine()
    state.run_begins((3, 4), 0, ROUND, "simulated", timing=12)
    question = ("all", "num_nodes_waiting", 0, ["next: held for 1 step", "next: held for 1 step", "next: reply lost"])
    state.calls_race_under_faults([("all", "leave", 0, ["next: held for 2 steps"]), question], then=0)
    state.teardown()


def test_a_restart_of_etcd_may_prolong_the_lease_of_a_node_that_has_left():
    state = Etcd3Machine()
    state.run_begins((2, 2), 0, ROUND, "simulated", endpoints=2)
    departure = (0, "leave", 0, ["write: late by 1000 requests", "next: held for 2 steps"])
    state.calls_race_under_faults([departure, (1, "etcd restarts")], losses="silence", then=0)
    state.etcd_has_an_outage(how="cut store", then=0)
    state.teardown()


def test_a_member_of_a_mixed_round_that_leaves_while_it_joins_again_lets_its_old_keep_alive_expire():
    state = EtcdMachine()
    first, _ = state.run_begins((2, 3), 0, ROUND, "simulated")
    state.pytorch_node_joins(then=ROUND)
    state.node_runs_ahead(node=first, requests=1, then=0)
    state.node_leaves(node=first, then=ROUND)
    state.teardown()


def test_a_round_need_not_outlast_an_idle_time_if_a_member_has_just_lost_its_heartbeats():
    state = Etcd3Machine()
    state.run_begins((2, 2), 0, ROUND, "simulated")
    state.run.perform(Begin("N1", Act.RENEW, "next: lost, next: lost, next: lost, next: lost, next: lost"))
    state.run.perform(Conclude())
    state.run.perform(Idle(3))
    state.teardown()


def test_an_interrupted_join_need_not_remove_the_lease_on_which_an_earlier_leave_has_given_up():
    state = EtcdMachine()
    state.run_begins((1, 4), 0, ROUND, "simulated", timing=1, heartbeat="default")
    moves = [(0, "leave", 0, ["write: lost"]), (0, "next_rendezvous", 0, ["write: lost"]), (0, "leave", 0, [])]
    state.calls_race_under_faults(moves, losses="silence", then=ROUND)
    state.teardown()


def test_a_join_of_pytorchs_handler_is_not_kept_from_its_turn_until_it_fails():
    state = CreateBackendMachine()
    state.run_begins((2, 3), 0, ROUND, "simulated", endpoints=2)
    newcomer = state.cluster.nodes[state.node_joins(0)]
    state.run.perform(Call(newcomer.name, Method.JOIN))
    assert newcomer.turn.held
    state.run.perform(Wait(90))
    assert newcomer.call == Method.JOIN
    state.teardown()


def test_the_failure_of_a_node_that_has_shut_down_need_not_become_the_outcome():
    state = Etcd3Machine()
    state.run_begins((2, 2), 0, ROUND, "simulated")
    name = next(it.node for it in state.assigned_ranks() if it.rank == 1)
    state.calls_race_under_faults([(name, "shutdown", 0, []), (name, "failed", 0, [])], then=0)
    assert (state.cluster.read_store().status, state.cluster.read_store().outcome) == ("closed", "")
    state.teardown()


def test_a_trace_is_valid_if_a_node_leaves_joins_and_dies_while_a_heartbeat_awaits_its_reply():
    for questions in range(12):  # The length of the trace decides where a search for the departure looks.
        state = EtcdMachine()
        state.run_begins((1, 1), 0, ROUND, "simulated", heartbeat="default")
        heartbeat = Begin("N0", Act.RENEW, "next: lost", losses="silence")
        departure = Call("N0", Method.LEAVE), Wait(1.2)
        join = Begin("N0", Act.JOIN, "next: held for 1 step"), Fault(FaultKind.KILL, "N0")
        for step in (*[Call("N0", Method.IS_CLOSED)] * questions, heartbeat, *departure, *join):
            state.run.perform(step)
        state.teardown()


def test_a_join_that_finds_the_run_closed_as_it_is_interrupted_may_leave_its_lease_to_the_ttl():
    with closing(EtcdMachine()) as state:
        *_, late = state.run_begins((2, 2), 1, 2, "simulated", turns="shuffled", endpoints=2, timing=0)
        state.all_nodes_are_asked()
        state.run_is_closed(after_pause=False, fails=True, how="set_closed", node=late)
        state.teardown()


def test_a_round_is_not_the_first_one_just_because_no_call_has_returned_the_one_before():
    with closing(EtcdV2Machine()) as state:
        state.run_begins((1, 2), 0, 1, "simulated", turns="oldest first", last_call="long", endpoints=2, timing=0)
        state.nodes_depart_down_to(are_new=False, bound="MIN", first=0, how="node_leaves", then=ROUND, turns=1)
        state.teardown()


def test_a_join_that_cannot_learn_the_fate_of_its_write_may_outlast_a_leave_that_gives_up():
    held, late = "next: held for 1 step", "next: late by 5 requests"
    with closing(EtcdV2Machine()) as state:
        world = {"timing": 253, "endpoints": 2, "route": "no watches", "turns": "newest first"}
        _, second, third = state.run_begins((2, 4), 1, ROUND, "simulated", **world)
        state.all_nodes_are_asked()
        state.all_nodes_are_asked()
        state.nothing_happens(seconds=3)
        state.node_runs_ahead(third, requests=11, then=5)
        state.etcd_has_an_outage(how="hang store", then=3)
        state.node_is_paused_beyond_its_lease(second, then=ROUND)
        state.calls_race_under_faults([("all", "leave", 0, [late, "write: held for 2 steps"])], "any", then=1)
        moves = [(1, "next_rendezvous", 2, ["next: passes"]), ("all", "renew", 0, [held, held, late, held])]
        state.calls_race_under_faults(moves, "any", then=0)
        state.nodes_depart_down_to(are_new=True, bound="MIN", first=1, how="node_is_killed", then=0, turns=5)
        state.teardown()
