"""A newcomer waits for a checkpoint, and the signal of one node reaches the workers of all."""

import pytest
from scripted_jobs import (
    C10D,
    ETCD3,
    EVERY_BACKEND,
    catch_signals,
    log_of,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
)

from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec

every_backend = pytest.mark.parametrize("backend", EVERY_BACKEND)


def worker_of(cluster, node):
    return cluster.agents[node].workers[0]


def join_during_save(cluster, newcomers="C"):
    start(cluster, "AB")
    worker_of(cluster, "B").is_saving = True
    for node in newcomers:
        cluster.start_node(node)
    cluster.advance(10)
    assert (cluster.training_nodes(), round_sizes(cluster)) == (["A", "B"], [2]), cluster.timeline()


@every_backend
def test_a_newcomer_waits_until_the_save_is_over(backend):
    with punctual_cluster(JobSpec(backend, 2, 3)) as cluster:
        join_during_save(cluster)
        assert log_of(cluster, "A").count(f"waits while workers on {cluster.host_name('B')} write a checkpoint") == 1
        worker_of(cluster, "B").is_saving = False
        assert seconds_until_training(cluster, "ABC") < 6
        assert not [key for key in cluster.store_keys() if "saving" in key]


@every_backend
def test_a_save_that_never_ends_keeps_nobody_out(backend):
    with punctual_cluster(JobSpec(backend, 2, 3, conf={"join_timeout": "40", "last_call_timeout": "1"})) as cluster:
        join_during_save(cluster)
        assert 10 < seconds_until_training(cluster, "ABC") < 16
        facts = cluster.host_name("B"), "checkpoint", "20 s", "join_timeout"
        assert any(all(fact in line.text for fact in facts) for line in cluster.world.warnings), cluster.timeline()


def test_a_newcomer_that_arrives_between_two_files_cuts_no_save():
    with punctual_cluster(JobSpec(ETCD3, 2, 3)) as cluster:
        start(cluster, "AB")
        worker = worker_of(cluster, "B")
        cluster.start_node("C")
        cluster.advance(0.8)
        worker.is_saving = True
        cluster.advance(5)
        assert worker.record.is_running


@pytest.mark.ci
def test_what_a_member_has_said_to_an_earlier_newcomer_does_not_count():
    with punctual_cluster(JobSpec(ETCD3, 2, 3)) as cluster:
        join_during_save(cluster)
        cluster.inject(Fault(FaultKind.TERMINATE, "C"))
        cluster.advance(2)
        worker_of(cluster, "A").is_saving, worker_of(cluster, "B").is_saving = True, False
        cluster.inject(Fault(FaultKind.BLOCK, "A", seconds=3))
        cluster.start_node("D")
        cluster.advance(10)
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A", "B"], [2])


@pytest.mark.ci
@pytest.mark.parametrize(("kind", "nodes"), [(FaultKind.KILL, "BC"), (FaultKind.FAIL_WORKER, "ABC")])
def test_a_restart_after_a_fault_waits_for_no_save(kind, nodes):
    with punctual_cluster(JobSpec(ETCD3, 2, 3, 1, collectives_hang=True)) as cluster:
        join_during_save(cluster)
        cluster.inject(Fault(kind, "A"))
        assert seconds_until_training(cluster, nodes) < 5


@every_backend
@pytest.mark.parametrize("leaving", ["C", "BC"])
def test_all_workers_get_one_signal_at_one_moment_and_have_not_finished(backend, leaving):
    with punctual_cluster(JobSpec(backend, 1, 3, 0)) as cluster:
        start(cluster, "ABC")
        times, began = catch_signals(cluster, "ABC"), cluster.now
        for node in leaving:
            cluster.inject(Fault(FaultKind.TERMINATE, node))
            cluster.advance(0.02)
        seconds_until_training(cluster, set("ABC") - set(leaving))
        assert times == pytest.approx([times[0]] * 3, abs=0.005)
        assert times[0] - began < 0.25


def test_a_worker_without_a_handler_stays_for_the_collectives_of_those_that_save():
    with punctual_cluster(JobSpec(ETCD3, 1, 2)) as cluster:
        start(cluster, "AB")
        catch_signals(cluster, "B", save_s=10)
        cluster.inject(Fault(FaultKind.TERMINATE, "B"))
        cluster.advance(9)
        assert [worker.is_running for worker in cluster.workers()] == [True, True]


@every_backend
def test_a_silent_store_delays_the_signal_by_less_than_a_second(backend):
    with punctual_cluster(JobSpec(backend, 1, 2)) as cluster:
        start(cluster, "AB")
        times, began = catch_signals(cluster, "B"), cluster.now
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", seconds=100))
        for _ in range(2):  # The second signal must not cut the announcement short, and must not get lost.
            cluster.inject(Fault(FaultKind.TERMINATE, "B"))
            cluster.advance(0.3)
        assert cluster.wait_until(lambda: "B" in cluster.exit_codes(), 60)
        assert times == pytest.approx([began + DEFAULT_LIMITS.announce_s] * 2, abs=0.1)
        assert cluster.world.crashes == []


def test_workers_that_have_exited_on_the_signal_are_no_success_when_the_store_is_lost():
    with punctual_cluster(JobSpec(C10D, 1, 2, 0)) as cluster:
        start(cluster, "AB")
        times = catch_signals(cluster, "AB")
        cluster.inject(Fault(FaultKind.TERMINATE, "A"))
        cluster.advance(1)
        cluster.inject(Fault(FaultKind.KILL, "A"))
        assert cluster.wait_until(lambda: "B" in cluster.exit_codes(), 60)
        assert (len(times), cluster.exit_codes()["B"], cluster.world.crashes) == (2, 1, [])
