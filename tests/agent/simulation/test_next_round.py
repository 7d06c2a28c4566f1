"""The next round waits for every member that lives and acts, and for nobody else."""

import pytest
from samples import sized, slow_except
from scripted_jobs import (
    C10D,
    ETCD3,
    ETCD_V2,
    EVERY_BACKEND,
    log_of,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster

HEARTBEAT_TIMEOUT_S = 10
STOP_TIMEOUT_S = 30


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_a_member_that_stops_more_slowly_than_the_last_call_is_waited_for(backend):
    with SimulatedCluster(JobSpec(backend, 2, 3, conf={"last_call_timeout": "3"})) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=8))
        cluster.start_node("C", NodeSpec(stop_s=8))
        seconds_until_training(cluster, "ABC", 8 + 4)
        assert round_sizes(cluster) == [2, 3]


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_node_that_comes_between_two_rounds_leaves_a_stopping_member_its_place(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2, conf={"last_call_timeout": "1"}, collectives_hang=True)) as cluster:
        start(cluster, "AB", standbys="S", A=NodeSpec(stop_s=15))
        cluster.inject(Fault(FaultKind.TERMINATE, "B"))
        cluster.advance(5)
        cluster.start_node("T")
        seconds_until_training(cluster, "AS", 10 + 2)


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("seed", range(6))
def test_of_several_newcomers_only_as_many_enter_as_there_is_room_for(backend, seed):
    with SimulatedCluster(JobSpec(backend, 2, 3, conf={"last_call_timeout": "1"}, seed=seed)) as cluster:
        start(cluster, "AB")
        for name in "STU":
            cluster.start_node(name)
        assert cluster.wait_until(lambda: not cluster.training_nodes(), 3), cluster.timeline()
        assert cluster.wait_until(lambda: len(cluster.training_nodes()) == 3, 1.5), cluster.timeline()
        assert cluster.training_nodes()[:2] == ["A", "B"]


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_the_loss_of_one_standby_gives_no_other_the_place_of_a_member(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2, 1, {"last_call_timeout": "1"}, True)) as cluster:
        start(cluster, "AB", standbys="STU", B=NodeSpec(stop_s=20))
        cluster.inject(Fault(FaultKind.POWER_OFF, "S"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "AB", 20 + 2)


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_nodes_that_have_missed_a_round_still_leave_its_members_their_places(seed):
    conf = {"last_call_timeout": "1", "ports": "29500", "outage_timeout": "15"}
    with SimulatedCluster(JobSpec(C10D, 2, 3, 1, conf, True, seed)) as cluster:
        start(cluster, "ABC", standbys="S")
        cluster.inject(Fault(FaultKind.BLOCK, "C", 16, at_request=1, within="_swap"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(70)
        assert cluster.training_nodes()[:2] == ["A", "B"], cluster.timeline()


@pytest.mark.parametrize("backend", [C10D, ETCD_V2])
@pytest.mark.parametrize("seed", range(3))
def test_the_last_call_starts_anew_after_a_round_that_broke_before_it_began(backend, seed):
    with SimulatedCluster(JobSpec(backend, 1, 4, 1, {"last_call_timeout": "1"}, seed=seed)) as cluster:
        start(cluster, "ABCD")
        cluster.inject(Fault(FaultKind.POWER_OFF, "D", at_request=1, within="_set_round_keys"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "ABC")
        assert round_sizes(cluster) == [4, 3]


@pytest.mark.ci
@pytest.mark.parametrize("request_number", range(2, 11, 3))
def test_a_standby_that_misses_its_assignment_keeps_the_place_that_it_was_given(request_number):
    with SimulatedCluster(JobSpec(C10D, 3, 3)) as cluster:
        start(cluster, "ABC", standbys="S")
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "S", at_request=request_number, within="_exchange"))
        cluster.inject(Fault(FaultKind.KILL, "C"))
        seconds_until_training(cluster, "ABS", 2)


@pytest.mark.ci
@pytest.mark.parametrize(("backend", "standbys"), [(C10D, "S"), (ETCD3, "")])
def test_a_member_keeps_its_place_for_its_whole_shutdown_timeout(backend, standbys):
    with SimulatedCluster(JobSpec(backend, 2, 3, max_restarts=1, collectives_hang=True)) as cluster:
        for name in "AB":
            cluster.start_node(name)
        cluster.start_node("C", NodeSpec(stop_s=70), shutdown_timeout=80)
        seconds_until_training(cluster, "ABC")
        for name in standbys:
            cluster.start_node(name)
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert 70 < seconds_until_training(cluster, "ABC") < 73
        assert round_sizes(cluster) == [3, 3]


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_a_node_that_dies_during_a_restart_costs_a_heartbeat_timeout_and_no_last_call(backend):
    with SimulatedCluster(JobSpec(backend, 2, 3, max_restarts=1, collectives_hang=True)) as cluster:
        start(cluster, "ABC", C=NodeSpec(stop_s=20))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(4)
        cluster.inject(Fault(FaultKind.KILL, "C"))
        seconds_until_training(cluster, "AB", HEARTBEAT_TIMEOUT_S + 4)


def restart_with_a_slow_node(cluster):
    start(cluster, "ABC", C=NodeSpec(stop_s=5))
    cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
    cluster.advance(4)


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("at_request", [0, 4], ids=["while it stops", "while it joins"])
@with_rare_polls
def test_a_blocked_agent_is_left_behind_and_joins_again_later(backend, at_request):
    job = JobSpec(backend, 2, 3, max_restarts=1, conf={"last_call_timeout": "5"}, collectives_hang=True)
    with SimulatedCluster(job) as cluster:
        restart_with_a_slow_node(cluster)
        cluster.inject(Fault(FaultKind.BLOCK, "C", 80, at_request=at_request, within="next_rendezvous"))
        seconds_until_training(cluster, "AB", STOP_TIMEOUT_S + 45)
        seconds_until_training(cluster, "ABC", 80)


@pytest.mark.ci
def test_an_agent_that_is_blocked_before_it_starts_its_workers_is_left_behind():
    with SimulatedCluster(JobSpec(C10D, 2, 3, max_restarts=1, collectives_hang=True)) as cluster:
        restart_with_a_slow_node(cluster)
        cluster.inject(Fault(FaultKind.BLOCK, "C", 370, at_request=1, within="forget_earlier_rounds"))
        seconds_until_training(cluster, "AB", 300 + STOP_TIMEOUT_S + 3 * HEARTBEAT_TIMEOUT_S)
        seconds_until_training(cluster, "ABC", 70)
        assert "this agent was blocked for" in log_of(cluster, "C")


@pytest.mark.ci
@pytest.mark.parametrize("backend", [C10D, ETCD3])
def test_a_blocked_agent_for_which_nobody_waits_restarts_nothing(backend):
    with SimulatedCluster(JobSpec(backend, 2, 3)) as cluster:
        start(cluster, "ABC")
        cluster.inject(Fault(FaultKind.BLOCK, "C", 70))
        cluster.advance(80)
        assert (cluster.training_nodes(), round_sizes(cluster)) == (list("ABC"), [3]), cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize(("backend", "standby_is_cut_s"), [*((backend, 18) for backend in BACKENDS), (ETCD3, 0)])
def test_a_standby_takes_no_place_of_members_that_come_back_after_it(backend, standby_is_cut_s):
    with SimulatedCluster(JobSpec(backend, 3, 3)) as cluster:
        start(cluster, "ABC", standbys="S")
        cluster.inject(Fault(FaultKind.CUT_STORE, "S", standby_is_cut_s))
        cluster.advance(4)
        for name in "BC" if backend == C10D else "ABC":
            cluster.inject(Fault(FaultKind.CUT_STORE, name, 30))
        cluster.advance(50)
        assert (cluster.training_nodes(), round_sizes(cluster)) == (list("ABC"), [3]), cluster.timeline()
        cluster.inject(Fault(FaultKind.KILL, "B"))
        seconds_until_training(cluster, "ACS", 2)


@pytest.mark.parametrize("max_nodes", [3, 4])
def test_all_nodes_keep_their_ranks_when_the_host_of_the_store_comes_back(max_nodes):
    with SimulatedCluster(JobSpec(C10D, 1, max_nodes, max_restarts=1, conf={"last_call_timeout": "10"})) as cluster:
        start(cluster, "ABC")
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.advance(2)
        cluster.start_node("A2", NodeSpec(host="A"))
        seconds_until_training(cluster, ["A2", "B", "C"], 2)
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A2", "B", "C"], [3, 3])


@pytest.mark.ci
def test_each_loss_of_the_store_starts_a_new_last_call():
    with SimulatedCluster(JobSpec(C10D, 2, 3, max_restarts=1, conf={"last_call_timeout": "10"})) as cluster:
        start(cluster, "ABC")
        cluster.inject(Fault(FaultKind.KILL, "C"))
        for lost, relaunched in ("AD", "DE"):
            cluster.inject(Fault(FaultKind.KILL, lost))
            cluster.start_node(relaunched, NodeSpec(host="A"))
            cluster.advance(7)
        assert cluster.training_nodes() == []
        assert 3 <= seconds_until_training(cluster, "BE") <= 3 + 2


@pytest.mark.ci
def test_a_member_of_a_round_that_was_lost_with_the_store_does_not_move_the_members_of_the_next():
    with SimulatedCluster(JobSpec(C10D, 2, 2, max_restarts=1, collectives_hang=True)) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=5))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "AB")
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.start_node("H", NodeSpec(host="A"))
        cluster.start_node("C")
        seconds_until_training(cluster, "HC")
        cluster.advance(10)
        cluster.inject(Fault(FaultKind.BLOCK, "H", 1000))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "C"))
        seconds_until_training(cluster, "BC")
        assert cluster.training_nodes() == ["B", "C"]


@pytest.mark.ci
def test_standbys_that_form_a_round_before_the_members_are_back_do_not_stop_their_workers():
    leaders = set()
    for seed in range(4):  # The standbys do not always get there first.
        with SimulatedCluster(JobSpec(ETCD3, 2, 2, seed=seed)) as cluster:
            start(cluster, "AB", standbys="ST")
            cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=12))
            for name in "AB":
                cluster.inject(Fault(FaultKind.PAUSE, name, 14))
            cluster.inject(Fault(FaultKind.PAUSE, seconds=4, at_request=1, within="collect_offers"))
            cluster.advance(40)
            leaders.add(cluster.struck[-1][1].node)
            assert round_sizes(cluster) == [2], cluster.timeline()
            assert cluster.training_nodes() == ["A", "B"]
    assert leaders & set("ST")


@pytest.mark.ci
def test_a_member_that_stops_slowly_after_a_failed_regrouping_is_waited_for():
    with SimulatedCluster(JobSpec(ETCD3, 2, 4, conf={"last_call_timeout": "1", "node_unit": "2"})) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=8))
        cluster.start_node("C")
        cluster.advance(0.5)  # The members have begun to regroup, to make C a standby.
        cluster.start_node("D")
        seconds_until_training(cluster, "ABCD", 8 + 8)
        assert round_sizes(cluster) == [2, 4]


@pytest.mark.ci
@pytest.mark.parametrize("min_nodes", [1, 2])
@pytest.mark.parametrize("seed", range(8))
def test_a_round_that_breaks_while_it_starts_keeps_its_places_for_its_members(min_nodes, seed):
    with SimulatedCluster(JobSpec(C10D, min_nodes, 2, 1, {"last_call_timeout": "1"}, seed=seed)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "A", at_request=1, within="replace_ports"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        assert cluster.wait_until(lambda: len(cluster.struck) == 2, 5)
        cluster.start_node("S")
        seconds_until_training(cluster, "AB", 5)
        assert round_sizes(cluster) == [2, 2]


@pytest.mark.ci
@pytest.mark.parametrize("backend", slow_except(BACKENDS, C10D, ETCD3))
@pytest.mark.parametrize("last_call", ["1", "30"])
def test_a_newcomer_that_is_paused_while_it_becomes_a_standby_stops_no_workers(backend, last_call):
    conf = {"last_call_timeout": last_call, "node_unit": "2", "outage_timeout": "15"}
    for request in range(1, 20, sized(ci=9, slow=3)):
        with SimulatedCluster(JobSpec(backend, 2, 4, conf=conf)) as cluster:
            start(cluster, "AB")
            cluster.inject(Fault(FaultKind.PAUSE, "S", 50, at_request=request, within="_wait_for_change"))
            cluster.start_node("S")
            cluster.advance(70)
            assert round_sizes(cluster) == [2], cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_newcomer_that_is_paused_while_it_waits_causes_one_restart(backend):
    with SimulatedCluster(JobSpec(backend, 2, 3, conf={"last_call_timeout": "1"})) as cluster:
        start(cluster, "AB", A=NodeSpec(stop_s=2))
        cluster.start_node("S")
        assert cluster.wait_until(lambda: any(not worker.is_running for worker in cluster.workers()), 5)
        cluster.inject(Fault(FaultKind.PAUSE, "S", 8))
        cluster.advance(20)
        assert round_sizes(cluster) in ([2, 3], [2, 2, 3]), cluster.timeline()


@pytest.mark.ci
def test_the_wait_for_a_dead_newcomer_ends_before_a_short_join_timeout():
    with SimulatedCluster(JobSpec(C10D, 2, 3, conf={"last_call_timeout": "1", "join_timeout": "8"})) as cluster:
        start(cluster, "AB", A=NodeSpec(stop_s=2))
        cluster.start_node("S")
        assert cluster.wait_until(lambda: any(not worker.is_running for worker in cluster.workers()), 5)
        cluster.inject(Fault(FaultKind.KILL, "S"))
        cluster.advance(25)
        assert sorted(cluster.training_nodes()) == ["A", "B"]


@pytest.mark.ci
def test_a_regrouping_waits_for_a_member_until_its_last_moment():
    conf = {"last_call_timeout": "1", "join_timeout": "16", "outage_timeout": "100"}
    with SimulatedCluster(JobSpec(ETCD3, 1, 2, 1, conf)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 14 + 14.3))
        cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=14))
        cluster.advance(50)
        assert (round_sizes(cluster), cluster.exit_codes()) == ([2], {})


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("seed", range(3))
def test_a_standby_that_has_missed_a_short_round_leaves_a_stopping_member_its_place(backend, seed):
    with SimulatedCluster(JobSpec(backend, 2, 2, 3, {"last_call_timeout": "1"}, True, seed)) as cluster:
        start(cluster, "AB", standbys="ST", B=NodeSpec(stop_s=5))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "AB", 5 + 2)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: {"S", "T"} & set(cluster.training_nodes()), 5 + 2)
        members = cluster.training_nodes()
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "S" if "S" in members else "T"))
        seconds_until_training(cluster, members, 5 + 2)


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_node_that_gives_up_its_place_does_so_although_a_reply_is_lost(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2, 3, {"last_call_timeout": "1"})) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AB", 2)
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "B", at_request=1, within="leave"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AS", 3)


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(4))
def test_members_that_are_cut_off_together_keep_their_round_although_a_standby_reads_the_heartbeats(seed):
    with punctual_cluster(JobSpec(C10D, 3, 3, 3, {"last_call_timeout": "1"}, True, seed)) as cluster:
        start(cluster, "ABC", standbys="S")
        cluster.inject(Fault(FaultKind.DELAY_REPLY, "A", seconds=4.5, at_request=1, within="_tick_if_due"))
        for name in "BC":  # All members are too late for the leader's lease.
            cluster.inject(Fault(FaultKind.PAUSE, name, seconds=4.5))
        cluster.advance(11)
        for name in "BC":
            cluster.inject(Fault(FaultKind.CUT_STORE, name, seconds=9))
        cluster.advance(25)
        assert round_sizes(cluster) == [3]


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("backend", [C10D, ETCD3, ETCD_V2])
def test_only_one_standby_comes_for_a_place_that_becomes_vacant_during_the_restart(backend, seed):
    """On rallypoint-etcd, standbys have no lease between two rounds, so they cannot see each other."""
    with SimulatedCluster(JobSpec(backend, 3, 3, 1, seed=seed)) as cluster:
        start(cluster, "ABC", standbys="ST", B=NodeSpec(stop_s=8))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(2)
        cluster.inject(Fault(FaultKind.TERMINATE, "C"))
        assert cluster.wait_until(lambda: len(cluster.training_nodes()) == 3, 12), cluster.timeline()
        assert {"A", "B"} < set(cluster.training_nodes()), cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("standby", ["is admitted", "comes late"])
def test_a_member_that_is_back_from_a_pause_as_a_standby_comes_displaces_nobody(backend, standby):
    with SimulatedCluster(JobSpec(backend, 3, 3, 1, {"last_call_timeout": "1"}, True)) as cluster:
        start(cluster, "ABC", standbys="S" if standby == "is admitted" else "", B=NodeSpec(stop_s=15))
        cluster.inject(Fault(FaultKind.PAUSE, "C", 16))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(15)
        if standby == "comes late":
            cluster.start_node("S")
        assert cluster.wait_until(lambda: len(round_sizes(cluster)) == 2, 30), cluster.timeline()
        cluster.advance(2)
        assert cluster.training_nodes()[:2] == ["A", "B"], cluster.timeline()
