"""What a failure, a loss or a signal costs a job, which exit codes follow, and what the log says."""

import re

import pytest
from scripted_jobs import (
    C10D,
    ETCD,
    ETCD3,
    ETCD_V2,
    EVERY_BACKEND,
    heartbeat_timeout,
    log_of,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

pytestmark = pytest.mark.ci
every_backend = pytest.mark.parametrize("backend", EVERY_BACKEND)
on_etcd = pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])


def without_timers(backend):
    return {"last_call_timeout": "600", **heartbeat_timeout(backend, 600)}


def expect_exits(cluster, within_s=15, **codes):
    cluster.wait_until(lambda: codes.keys() <= cluster.exit_codes().keys(), within_s)
    assert codes.items() <= cluster.exit_codes().items(), cluster.timeline()
    assert cluster.world.crashes == []


def expect_round(cluster, nodes, failures):
    """Wait for a new round of these nodes, in this order of ranks."""
    seconds_until_training(cluster, nodes, 15)
    assert cluster.training_nodes() == list(nodes)
    assert cluster.workers()[-1].environment["RALLYPOINT_FAILURE_COUNT"] == str(failures)


def finish(cluster, nodes):
    cluster.finish_training()
    expect_exits(cluster, **dict.fromkeys(nodes, 0))


@every_backend
def test_a_restart_keeps_all_places_until_one_node_has_failed_twice(backend):
    with punctual_cluster(JobSpec(backend, 3, 3, 2, without_timers(backend))) as cluster:
        start(cluster, "ABC", standbys="S")
        for failures, nodes in enumerate(["ABC", "ASC"], 1):
            cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
            expect_round(cluster, nodes, failures)
            cluster.advance(3)
        assert f"{cluster.host_name('B')} (restart 2 of 2): rank 1, exit code " in log_of(cluster, "A")
        assert f"{cluster.host_name('B')} gave its place to a standby" in log_of(cluster, "A")
        cluster.inject(Fault(FaultKind.KILL, "S"))
        expect_round(cluster, "ABC", failures=2)
        finish(cluster, "ABC")


@every_backend
def test_too_few_nodes_without_a_restart_fail_the_job_and_name_the_lost_one(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, 0, without_timers(backend))) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.KILL, "B"))
        expect_exits(cluster, A=1)
        assert f"lost {cluster.host_name('B')} (connection reset); too few nodes remain" in log_of(cluster, "A")


@every_backend
def test_a_gap_restarts_nobody_while_no_other_round_could_form(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, 0, heartbeat_timeout(backend, 3))) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.PAUSE, "B", 8))
        cluster.advance(15)
        assert f"lost {cluster.host_name('B')}, and too few nodes remain" in log_of(cluster, "A")
        assert "round 1 goes on" in log_of(cluster, "A")
        finish(cluster, "AB")
        assert round_sizes(cluster) == [2]


def test_rounds_leave_no_keys_behind():
    with punctual_cluster(JobSpec(C10D, 2, 2, 20)) as cluster:
        start(cluster, "AB")
        for failures in range(1, 6):
            cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
            expect_round(cluster, "AB", failures)
        counts = list(dict(cluster.key_counts).values())
        assert 0 < counts[-1] <= counts[2], counts


@every_backend
def test_a_finished_node_leaves_without_disturbing_the_one_that_saves(backend):
    with punctual_cluster(JobSpec(backend, 3, 3)) as cluster:
        start(cluster, "ABC", standbys="S", B=NodeSpec(finish_s=25))
        cluster.finish_training()
        cluster.advance(2)
        for node in "CA":
            cluster.inject(Fault(FaultKind.TERMINATE, node))
        cluster.advance(15)
        assert cluster.exit_codes().keys() == {"C"}
        assert re.search("store.*signal", log_of(cluster, "A")), "A must say why it stays, and how to end it"
        expect_exits(cluster, B=0, S=0)
        assert round_sizes(cluster) == [3]


@every_backend
def test_a_finished_node_does_not_hide_a_later_failure(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB", B=NodeSpec(finish_s=100))
        cluster.finish_training()
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        expect_exits(cluster, A=1, B=1)


@on_etcd
def test_a_job_that_follows_a_preempted_one_has_all_its_restarts(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, 1)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        expect_round(cluster, "AB", failures=1)
        for node in "AB":
            cluster.inject(Fault(FaultKind.TERMINATE, node))
        expect_exits(cluster, A=1, B=1)
        cluster.start_node("C")
        cluster.advance(3)
        cluster.start_node("D")
        expect_round(cluster, "CD", failures=0)


def test_the_host_of_the_store_ends_the_job_for_all_when_it_is_terminated():
    with punctual_cluster(JobSpec(C10D, 1, 2)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.TERMINATE, "A"))
        expect_exits(cluster, A=1, B=1, S=1)
        for node in "BS":
            assert "the node that hosts the store has left" in log_of(cluster, node)


@every_backend
def test_a_node_that_is_terminated_before_its_first_workers_is_not_waited_for(backend):
    with punctual_cluster(JobSpec(backend, 3, 3, 0, heartbeat_timeout(backend, 600))) as cluster:
        for node in "AD":
            cluster.start_node(node)
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.TERMINATE, "D"))
        expect_exits(cluster, D=1)
        for node in "BC":
            cluster.start_node(node)
        expect_round(cluster, "ABC", failures=0)


@on_etcd
def test_a_node_that_gave_up_may_come_back_and_one_that_comes_after_the_success_fails(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        cluster.start_node("X", rdzv_configs={"timeout": "4"})
        expect_exits(cluster, X=1)
        assert re.search("rendezvous timed out .* 4 s", log_of(cluster, "X"))
        start(cluster, "AB", A=NodeSpec(host="X"))
        finish(cluster, "AB")
        cluster.start_node("C")
        expect_exits(cluster, C=1)
        assert "it had ended before this node came. Give this job its own --rdzv-id" in log_of(cluster, "C")


@every_backend
def test_all_end_when_one_node_has_failed_for_good(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, collectives_hang=True)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        expect_exits(cluster, A=1, B=1, S=1)
        for node in "BS":
            assert re.search(f"failed on {cluster.host_name('A')}.* --max-restarts is exhausted", log_of(cluster, node))


@on_etcd
def test_a_surplus_node_that_gives_up_does_not_end_the_others(backend):
    with punctual_cluster(JobSpec(backend, 1, 1, 1)) as cluster:
        start(cluster, "A", standbys="S")
        cluster.inject(Fault(FaultKind.TERMINATE, "S"))
        expect_exits(cluster, S=1)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        expect_round(cluster, "A", failures=1)
        finish(cluster, "A")


@pytest.mark.covers("G-A")
@on_etcd
@pytest.mark.parametrize("away_s", [2, 8])
def test_agents_and_workers_outlive_an_outage(backend, away_s):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=away_s))
        cluster.advance(away_s + 4)
        finish(cluster, "AB")
        assert round_sizes(cluster) == [2]


def test_nodes_whose_host_never_comes_say_what_to_do():
    with punctual_cluster(JobSpec(C10D, 2, 2, conf={"join_timeout": "5", "is_host": "false"})) as cluster:
        cluster.start_node("A")
        expect_exits(cluster, A=1)
        assert all(option in log_of(cluster, "A") for option in ("--rdzv-endpoint", "--master-addr", "is_host=1"))


def test_a_paused_store_host_causes_no_restart_and_a_replaced_one_causes_one():
    with punctual_cluster(JobSpec(C10D, 2, 2, collectives_hang=True)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.PAUSE, "A", 11))
        cluster.advance(15)
        assert (len(cluster.workers()), cluster.training_nodes()) == (2, ["A", "B"])
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.start_node("R", NodeSpec(host="A"))
        expect_round(cluster, "RB", failures=0)
        finish(cluster, "RB")
        assert len(cluster.workers()) == 4
