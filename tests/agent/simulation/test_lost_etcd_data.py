"""A run that is closed as a success has no recorded end if its job was mixed, or if etcd has lost the record."""

import pytest
from scripted_jobs import ETCD, ETCD3, ETCD_V2, log_of, punctual_cluster, seconds_until_training, start, steady_cluster
from test_closed_runs import lose_the_data, run_another_command_from_now_on

from rallypoint.model.agent.job.messages import MISSED_ROSTER
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

pytestmark = [pytest.mark.ci, pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])]


def pause(cluster, node, seconds, within):
    cluster.inject(Fault(FaultKind.PAUSE, node, seconds, at_request=1, within=within))


def await_the_pause(cluster):
    assert cluster.wait_until(lambda: not cluster.is_armed, 30), cluster.timeline()


def start_a_stranger(cluster, monkeypatch, pause_s):
    """S has another command, and is held up after it has found that there is no record."""
    pause(cluster, "S", pause_s, "next_rendezvous")
    with monkeypatch.context() as patch:
        run_another_command_from_now_on(cluster, patch)
        cluster.start_node("S", NodeSpec(role="evaluator"))
    await_the_pause(cluster)


def keep_standbys_from_reading_the_record(monkeypatch):
    """Slow down the standbys' polling, which would otherwise miss only a job shorter than a second."""
    monkeypatch.setattr(installed_program().module("rallypoint.impl.agent.job.standby"), "WATCH_INTERVAL_S", 3600)


def let_members_close_an_empty_store(monkeypatch):
    """On ``rallypoint-etcd-v2``, our members never do that by themselves."""
    dynamic = installed_program().module("rallypoint.impl.dynamic.rendezvous")
    monkeypatch.setattr(dynamic, "may_close_store", lambda *_, **__: True)


def expect_the_stranger_to_fail(cluster):
    assert cluster.wait_until(lambda: {"A", "S"} <= cluster.exit_codes().keys(), 60), cluster.timeline()
    assert "is not needed" not in log_of(cluster, "S"), cluster.timeline()
    assert (cluster.exit_codes()["A"], cluster.exit_codes()["S"]) == (0, 1), cluster.timeline()
    assert MISSED_ROSTER in log_of(cluster, "S")


def test_the_data_is_lost_after_a_stranger_has_heard_of_the_success(backend, monkeypatch):
    keep_standbys_from_reading_the_record(monkeypatch)
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start_a_stranger(cluster, monkeypatch, pause_s=15)
        start(cluster, "A")
        pause(cluster, "S", 2, "ShutOut")
        cluster.finish_training()
        await_the_pause(cluster)
        lose_the_data(cluster)
        expect_the_stranger_to_fail(cluster)


def test_a_stranger_finds_the_run_that_a_member_has_closed_in_the_empty_store(backend, monkeypatch):
    let_members_close_an_empty_store(monkeypatch)
    keep_standbys_from_reading_the_record(monkeypatch)
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start_a_stranger(cluster, monkeypatch, pause_s=15)
        start(cluster, "A")
        pause(cluster, "A", 2, "close_run")
        cluster.finish_training()
        await_the_pause(cluster)
        lose_the_data(cluster)
        expect_the_stranger_to_fail(cluster)


def test_a_stranger_arrives_between_the_loss_and_the_close(backend, monkeypatch):
    let_members_close_an_empty_store(monkeypatch)
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start(cluster, "A")
        pause(cluster, "A", 5, "close_run")
        cluster.finish_training()
        await_the_pause(cluster)
        lose_the_data(cluster)
        start_a_stranger(cluster, monkeypatch, pause_s=10)
        expect_the_stranger_to_fail(cluster)


def start_a_mixed_job(cluster, monkeypatch):
    """The members miss each other's offers, as they would miss that of a node of PyTorch."""
    exchange = installed_program().module("rallypoint.impl.agent.job.exchange").RankExchange
    monkeypatch.setattr(exchange, "has_offers", lambda *_: False)
    start(cluster, "AB", standbys="S")
    assert "PyTorch's rules apply" in log_of(cluster, "A")


@pytest.mark.parametrize(
    "fault",
    [
        None,
        Fault(FaultKind.PAUSE, "S", 3600),
        Fault(FaultKind.CUT_STORE, "S", 550),
        *(Fault(FaultKind.CUT_STORE, "S", 30, at_request=number, within="ShutOut") for number in (1, 3)),
    ],
    ids=["no fault", "long pause", "long outage", "outage at the record", "outage at the barrier"],
)
def test_a_standby_of_a_mixed_job_succeeds_with_it(backend, fault, monkeypatch):
    with steady_cluster(JobSpec(backend, 2, 2)) as cluster:
        start_a_mixed_job(cluster, monkeypatch)
        if fault is not None:
            cluster.inject(fault)
        cluster.finish_training()
        assert cluster.wait_for_change(lambda: len(cluster.exit_codes()) == 3, 4000), cluster.timeline()
        assert not cluster.is_armed
        assert cluster.exit_codes() == {"A": 0, "B": 0, "S": 0}, cluster.timeline()


def test_a_standby_that_has_missed_the_last_round_of_a_mixed_job_succeeds_with_it(backend, monkeypatch):
    with steady_cluster(JobSpec(backend, 2, 2, max_restarts=1)) as cluster:
        start_a_mixed_job(cluster, monkeypatch)
        cluster.inject(Fault(FaultKind.PAUSE, "S", 120))
        cluster.advance(40)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "AB", 60)
        cluster.finish_training()
        assert cluster.wait_for_change(lambda: len(cluster.exit_codes()) == 3, 120), cluster.timeline()
        assert cluster.exit_codes() == {"A": 0, "B": 0, "S": 0}, cluster.timeline()
