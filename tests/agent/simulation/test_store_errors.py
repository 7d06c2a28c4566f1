"""An error of the store that can pass ends no node, and is named in the log."""

import pytest
from scripted_jobs import C10D, ETCD, ETCD3, ETCD_V2, EVERY_BACKEND, log_of, round_sizes, seconds_until_training, start

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster


@pytest.mark.parametrize("backend", [*EVERY_BACKEND, pytest.param("rallypoint", marks=pytest.mark.ci)])
def test_a_node_that_starts_during_an_outage_waits_for_the_store(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2)) as cluster:
        cluster.start_node("A")
        cluster.start_node("B")
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 40))
        assert 40 < seconds_until_training(cluster, "AB") < 40 + 5
        assert "trying again" in log_of(cluster, "B")


@pytest.mark.parametrize("backend", ["rallypoint", ETCD3, ETCD, ETCD_V2])
def test_a_node_that_finds_no_etcd_gives_up_after_the_join_timeout(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2, conf={"join_timeout": "20"})) as cluster:
        cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=100))
        cluster.start_node("A")
        cluster.advance(1)
        assert "trying again for 20 s" in log_of(cluster, "A")
        assert ("--rdzv-backend=rallypoint-c10d" in log_of(cluster, "A")) == (backend == "rallypoint")
        assert cluster.wait_until(cluster.exit_codes, 20)
        assert cluster.now > 20
        assert "RendezvousConnectionError" in log_of(cluster, "A")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("backend", "overload", "conf"),
    [*((backend, 1, {}) for backend in BACKENDS), (ETCD3, 2, {}), (ETCD, 2, {}), (ETCD3, 5, {"keep_alive_ttl": "40"})],
)
def test_a_job_starts_restarts_and_ends_on_a_slow_store(backend, overload, conf):
    """Each overload delays every reply by 1.1 s."""
    with SimulatedCluster(JobSpec(backend, 2, 3, max_restarts=1, conf=conf)) as cluster:
        cluster.start_node("A")
        cluster.advance(0.3)
        for _ in range(overload):
            cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=3000))
        cluster.start_node("B")
        seconds_until_training(cluster, "AB", 200 * overload)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AB", 200 * overload)
        cluster.finish_training()
        cluster.wait_until(lambda: len(cluster.exit_codes()) == 2, 200 * overload)
        assert (cluster.exit_codes(), round_sizes(cluster)) == ({"A": 0, "B": 0}, [2, 2]), cluster.timeline()


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "limit_s"), [(ETCD3, 130), (ETCD, 150)])
def test_a_large_job_restarts_on_a_slow_etcd_without_reading_the_keys_of_its_nodes_one_by_one(backend, limit_s):
    """One more request for each node would add 26 s."""
    names = [f"N{number}" for number in range(24)]
    with SimulatedCluster(JobSpec(backend, 24, 24, max_restarts=1)) as cluster:
        start(cluster, names)
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=3000))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "N20"))
        seconds_until_training(cluster, names, limit_s)


@pytest.mark.ci
def test_heartbeats_that_share_one_value_slow_down_with_the_store():
    with SimulatedCluster(JobSpec(ETCD_V2, 4, 4)) as cluster:
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=3000))
        for name in "ABCD":
            cluster.start_node(name)
        seconds_until_training(cluster, "ABCD", 300)


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("names", ["AB", pytest.param("ABCD", marks=pytest.mark.slow)])
def test_no_node_loses_every_race_for_a_heartbeat_on_a_slow_store(names, seed):
    with SimulatedCluster(JobSpec(ETCD_V2, len(names), len(names), seed=seed)) as cluster:
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=3000))
        for name in names:
            cluster.start_node(name)
        seconds_until_training(cluster, names, 300)
        cluster.advance(300)
        assert "is lost" not in cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize("when", ["start", "restart"])
def test_a_full_etcd_is_waited_for(when):
    with SimulatedCluster(JobSpec(ETCD3, 2, 2, max_restarts=1)) as cluster:
        if when == "restart":
            start(cluster, "AB")
            cluster.inject(Fault(FaultKind.FAIL_WORKER, "B", at_request=1))
            cluster.inject(Fault(FaultKind.STORE_FULL, seconds=30, at_request=1, within="next_rendezvous"))
        else:
            cluster.inject(Fault(FaultKind.STORE_FULL, seconds=30))
            cluster.start_node("A")
            cluster.start_node("B")
        assert 30 < seconds_until_training(cluster, "AB") < 35
        assert "etcd's database is full" in log_of(cluster, "A")


def test_a_lease_whose_grant_is_answered_late_is_renewed_in_time():
    with SimulatedCluster(JobSpec(ETCD3, 3, 3, conf={"keep_alive_ttl": "6"})) as cluster:
        for name in "AB":
            cluster.start_node(name)
        cluster.advance(1)
        cluster.start_node("C")
        cluster.inject(Fault(FaultKind.DELAY_REPLY, "C", 4.9, at_request=1, within="_lease"))
        assert seconds_until_training(cluster, "ABC") > 4.9
        cluster.advance(5)
        assert "lost" not in cluster.timeline()


@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_standby_exits_if_the_members_of_a_failed_job_could_not_close_its_run(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=40, at_request=1, within="close_run"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 3, 40 + 15), cluster.timeline()
        assert cluster.exit_codes() == {"A": 1, "B": 1, "S": 1}
        assert "the job has failed in round 1" in log_of(cluster, "S")


@pytest.mark.ci
def test_a_node_gives_its_place_to_a_standby_although_the_store_is_too_slow_for_it_to_withdraw():
    with SimulatedCluster(JobSpec(C10D, 2, 2, max_restarts=2, collectives_hang=True)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AB")
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=1000))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        assert cluster.wait_until(cluster.training_nodes, 230), cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(6))
def test_a_short_outage_of_a_member_does_not_put_off_its_next_heartbeat(seed):
    with SimulatedCluster(JobSpec(ETCD_V2, 2, 2, seed=seed)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.advance(seed / 2)
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 4))
        cluster.advance(20)
        assert len(cluster.workers()) == 2, cluster.timeline()


def test_the_keys_of_a_round_that_went_on_after_an_outage_are_deleted_with_the_next():
    with SimulatedCluster(JobSpec(C10D, 2, 2, max_restarts=1)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 15))
        cluster.advance(25)
        assert "round 1 goes on" in log_of(cluster, "A")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "AB")
        assert [key for key in cluster.store_keys() if ".job.0/rallypoint/job/offer" in key] == []
