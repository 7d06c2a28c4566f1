"""The times that docs/guides/jobs.md promises, on the simulated clock."""

import pytest
from scripted_jobs import (
    C10D,
    ETCD3,
    EVERY_BACKEND,
    heartbeat_timeout,
    log_of,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.model.agent.job.limits import Limits
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

TTL_S = 6
GRACE_S = 60
REACTION_S = 1
"""For the agents to notice an event and to act on it."""
every_backend = pytest.mark.parametrize("backend", EVERY_BACKEND)


def seconds_until(cluster, condition, limit_s=400):
    began = cluster.now
    assert cluster.wait_until(condition, limit_s), cluster.timeline()
    assert cluster.world.crashes == []
    return cluster.now - began


def has_workers(cluster, node):
    return any(worker.node == node and worker.is_running for worker in cluster.workers())


@pytest.fixture
def health_commands(monkeypatch):
    """How many seconds each health command takes."""
    durations, module = {}, installed_program().module

    def check_health(command, timeout):
        assert durations[command] < timeout
        module("time").sleep(durations[command])

    monkeypatch.setattr(module("rallypoint.impl.agent.elastic_agent"), "check_health", check_health)
    return durations


def seconds_to_replace_a_silent_member(backend, seed):
    job = JobSpec(backend, 2, 2, conf=heartbeat_timeout(backend, TTL_S), collectives_hang=True, seed=seed)
    with punctual_cluster(job) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.advance(seed * TTL_S / 9)
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        return seconds_until(cluster, lambda: has_workers(cluster, "S"))


@every_backend
@pytest.mark.parametrize("seed", range(3))
def test_a_silent_member_is_replaced_within_a_second_of_its_ttl_but_for_its_guard(backend, seed, monkeypatch):
    exchanging = installed_program().module("rallypoint.model.agent.job.machine.exchanging")
    monkeypatch.setattr(exchanging, "find_unaccounted", lambda last, offers: ())  # So no guard is asked.
    seconds = seconds_to_replace_a_silent_member(backend, seed)
    assert TTL_S * 2 / 3 <= seconds <= TTL_S + 1  # The TTL runs from the last of three heartbeats.


@every_backend
@pytest.mark.parametrize("seed", range(3))
def test_the_question_to_the_guard_of_a_silent_member_adds_half_a_second(backend, seed):
    assert TTL_S * 2 / 3 + 0.5 <= seconds_to_replace_a_silent_member(backend, seed) <= TTL_S + 1.5


@every_backend
@pytest.mark.parametrize("kind", [FaultKind.FAIL_WORKER, FaultKind.KILL, FaultKind.TERMINATE])
def test_a_recovery_waits_for_no_timer(backend, kind):
    """After a lost node, no failing worker alerts the agents."""
    job = JobSpec(backend, 1, 3, max_restarts=1, collectives_hang=kind is not FaultKind.FAIL_WORKER)
    with punctual_cluster(job) as cluster:
        start(cluster, "ABC")
        cluster.inject(Fault(kind, "B"))
        assert seconds_until(cluster, lambda: len(round_sizes(cluster)) == 2) <= REACTION_S, cluster.timeline()


@every_backend
def test_a_node_that_stays_alone_gives_up_at_its_join_timeout(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, conf={"join_timeout": "40", "last_call_timeout": "1"})) as cluster:
        cluster.start_node("A")
        assert 40 <= seconds_until(cluster, cluster.exit_codes) <= 40 + REACTION_S
        assert cluster.exit_codes() == {"A": 1}


@pytest.mark.ci
@every_backend
@with_rare_polls
def test_a_standby_outlasts_the_join_timeout(backend):
    with punctual_cluster(JobSpec(backend, 1, 2, conf={"join_timeout": "10"})) as cluster:
        start(cluster, "AB", standbys="S")
        assert not cluster.wait_until(cluster.exit_codes, 35), cluster.timeline()
        cluster.inject(Fault(FaultKind.KILL, "B"))
        seconds_until_training(cluster, "AS")


@pytest.mark.ci
@every_backend
@with_rare_polls
def test_healthy_workers_go_on_for_the_grace_period_while_too_few_nodes_remain(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.PAUSE, "B", 80))
        seconds_until(cluster, lambda: "too few nodes remain" in log_of(cluster, "A"))
        assert seconds_until(cluster, lambda: not has_workers(cluster, "A")) == pytest.approx(GRACE_S, abs=REACTION_S)
        seconds_until_training(cluster, "AB")


def lose_a_member_and_the_standby(cluster):
    start(cluster, "AB", standbys="S")
    for node in "SB":
        cluster.inject(Fault(FaultKind.KILL, node))


@every_backend
def test_a_job_without_restarts_fails_within_90_s_if_its_standby_is_lost_with_a_member(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        lose_a_member_and_the_standby(cluster)
        assert seconds_until(cluster, lambda: "A" in cluster.exit_codes()) <= 90 + REACTION_S, cluster.timeline()
        assert cluster.exit_codes()["A"] == 1
        assert "too few nodes remain" in log_of(cluster, "A")


@every_backend
@pytest.mark.parametrize("seed", range(3))
def test_a_job_without_restarts_fails_within_90_s_if_two_members_are_killed_together(backend, seed):
    with punctual_cluster(JobSpec(backend, 3, 4, collectives_hang=True, seed=seed)) as cluster:
        start(cluster, "ABCD")
        for node in "BC":
            cluster.inject(Fault(FaultKind.KILL, node))
        assert seconds_until(cluster, lambda: {"A", "D"} <= cluster.exit_codes().keys()) <= 90 + REACTION_S
        assert "too few nodes remain" in log_of(cluster, "A")


@every_backend
def test_a_slow_store_does_not_keep_a_job_without_restarts_waiting_for_its_join_timeout(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        lose_a_member_and_the_standby(cluster)
        cluster.advance(60)
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=60))
        assert cluster.wait_until(lambda: "A" in cluster.exit_codes(), 70), cluster.timeline()
        assert "too few nodes remain" in log_of(cluster, "A")


@every_backend
def test_a_standby_whose_health_command_outlasts_the_grace_period_is_waited_for(backend, health_commands):
    health_commands.update(quick=0, slow=0)
    conf = {"last_call_timeout": "1", "health_command": "quick", "health_timeout": "80"}
    with punctual_cluster(JobSpec(backend, 2, 2, conf=conf)) as cluster:
        start(cluster, "AB")
        cluster.start_node("S", rdzv_configs={"health_command": "slow"})
        cluster.advance(3)
        health_commands["slow"] = slow_s = GRACE_S + 10
        cluster.inject(Fault(FaultKind.KILL, "B"))
        assert slow_s <= seconds_until_training(cluster, "AS") <= slow_s + 2 * REACTION_S


@every_backend
def test_the_health_command_of_a_newcomer_may_take_longer_than_the_last_call(backend, health_commands):
    health_commands["slow"] = 10
    with punctual_cluster(JobSpec(backend, 1, 2, conf={"last_call_timeout": "2"})) as cluster:
        start(cluster, "A")
        cluster.start_node("B", rdzv_configs={"health_command": "slow"})
        assert 10 <= seconds_until_training(cluster, "AB") <= 10 + Limits.save_watch_s + 2 * REACTION_S
        assert round_sizes(cluster) == [1, 2]


@every_backend
def test_opening_the_workers_store_may_take_longer_than_a_heartbeat_lasts(backend, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2, conf=heartbeat_timeout(backend, TTL_S))) as cluster:
        module = cluster.program.module
        worker_store = module("rallypoint.impl.core.worker_store").WorkerStore
        open_store = worker_store.open_avoiding

        def open_slowly(store, avoided):
            module("time").sleep(3 * TTL_S)
            return open_store(store, avoided)

        monkeypatch.setattr(worker_store, "open_avoiding", open_slowly)
        start(cluster, "AB")
        assert cluster.now > 3 * TTL_S
        assert {worker.environment["RALLYPOINT_ROUND"] for worker in cluster.workers()} == {"1"}


@pytest.mark.ci
@pytest.mark.parametrize("backend", [C10D, ETCD3])
@pytest.mark.parametrize("then", ["finishes", "is lost"])
@with_rare_polls
def test_a_node_that_saves_outlasts_a_gap_and_a_dead_one_does_not(backend, then):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB", B=NodeSpec(finish_s=GRACE_S + 20))
        cluster.finish_training()
        cluster.advance(2)
        cluster.inject(Fault(FaultKind.PAUSE, "B", 15))
        cluster.advance(15 + GRACE_S)
        assert "too few nodes remain" in log_of(cluster, "A")
        assert has_workers(cluster, "B"), cluster.timeline()
        if then == "finishes":
            seconds_until(cluster, lambda: len(cluster.exit_codes()) == 2)
            assert (cluster.exit_codes(), round_sizes(cluster)) == ({"A": 0, "B": 0}, [2])
        else:
            cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
            seconds_until(cluster, lambda: "waiting for nodes" in log_of(cluster, "A"), 2 * GRACE_S)
            assert "A" not in cluster.exit_codes()


@pytest.mark.ci
@with_rare_polls
def test_a_finished_node_leaves_after_300_s_and_the_others_go_on():
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        start(cluster, "AB", A=NodeSpec(finish_s=315))
        cluster.finish_training()
        assert 300 <= seconds_until(cluster, cluster.exit_codes) <= 300 + 2 * REACTION_S
        seconds_until(cluster, lambda: len(cluster.exit_codes()) == 2)
        assert (cluster.exit_codes(), round_sizes(cluster)) == ({"A": 0, "B": 0}, [2])


@every_backend
def test_workers_that_ignore_their_signal_are_killed_after_the_shutdown_timeout(backend):
    with punctual_cluster(JobSpec(backend, 1, 2)) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=600))
        cluster.inject(Fault(FaultKind.TERMINATE, "B"))
        assert 30 <= seconds_until(cluster, lambda: not has_workers(cluster, "B")) <= 30 + REACTION_S


@every_backend
def test_healthy_workers_go_on_for_the_outage_timeout_without_the_store(backend):
    with punctual_cluster(JobSpec(backend, 2, 2, conf={"outage_timeout": "40"})) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=600))
        seconds = seconds_until(cluster, lambda: not has_workers(cluster, "B"))
        assert seconds == pytest.approx(40, abs=10 / 3), cluster.timeline()  # It counts from the last heartbeat.


@every_backend
def test_a_node_with_failed_workers_and_no_restart_waits_10_s_for_the_store(backend):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=600))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        assert 10 <= seconds_until(cluster, lambda: "the store is lost" in log_of(cluster, "B")) <= 10 + REACTION_S
        seconds_until(cluster, lambda: "B" in cluster.exit_codes(), 15)  # It still tries to give up its place.
        assert cluster.exit_codes()["B"] == 1


@pytest.mark.ci
def test_members_and_standbys_give_up_a_host_that_stays_away_after_the_join_timeout():
    with punctual_cluster(JobSpec(C10D, 2, 2, max_restarts=1, conf={"join_timeout": "40"})) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.KILL, "A"))
        assert not cluster.wait_until(lambda: len(cluster.exit_codes()) > 1, 40 - REACTION_S), cluster.timeline()
        assert seconds_until(cluster, lambda: len(cluster.exit_codes()) == 3) <= 2 * REACTION_S, cluster.timeline()
        for node in "BS":
            assert cluster.exit_codes()[node] == 1
            assert "cannot be reached" in log_of(cluster, node)
