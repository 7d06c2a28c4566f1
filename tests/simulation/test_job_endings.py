"""A job keeps its identity and its store, whichever request a newcomer or a lost reply meets."""

import pytest
from scripted_jobs import C10D, ETCD3, log_of, punctual_cluster, seconds_until_training, start

from rallypoint.testing.campaign import simulate
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.schedule import Schedule, Settle, Start, Wait

pytestmark = pytest.mark.ci


def test_a_node_that_starts_while_the_only_member_has_no_lease_stays_in_that_job():
    def violation(request):
        between_rounds = Fault(FaultKind.PAUSE, "A", 0.5, at_request=request, within="next_rendezvous")
        restart = between_rounds, Fault(FaultKind.FAIL_WORKER, "A"), Wait(0.15), Start("B"), Settle()
        steps = Start("A"), Settle(), *restart, Fault(FaultKind.KILL, "A"), Settle()
        return simulate(Schedule(JobSpec(ETCD3, 1, 2, 1, {"last_call_timeout": "1"}), steps))

    assert [found.evidence for found in map(violation, range(1, 8)) if found] == []


@pytest.mark.parametrize("request_number", [1, 2, 3])
def test_the_host_keeps_the_store_for_a_finished_node_although_a_reply_is_lost(request_number):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        start(cluster, "HA", H=NodeSpec(finish_s=2))
        cluster.finish_training()
        cluster.advance(1)
        cluster.inject(Fault(FaultKind.CUT_STORE, "A", 15))
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "H", at_request=request_number, within="_wait_for_finished_nodes"))
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 2, 30), cluster.timeline()
        assert len(cluster.struck) == 2
        assert "the job has succeeded" in log_of(cluster, "A")


def test_the_others_learn_that_the_host_has_ended_the_job_although_a_reply_is_lost():
    with punctual_cluster(JobSpec(C10D, 1, 2, 3)) as cluster:
        start(cluster, "HA")
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "H", at_request=1, within="_end_job_for_all"))
        cluster.inject(Fault(FaultKind.TERMINATE, "H"))
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"H": 1, "A": 1}, 10), cluster.timeline()
        assert len(cluster.struck) == 2


def test_a_node_that_goes_silent_during_a_restart_adds_no_down_time_of_its_own():
    with punctual_cluster(JobSpec(ETCD3, 1, 2, 1)) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=5))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        down_s = 3 + seconds_until_training(cluster, "A")
        logged_s = float(log_of(cluster, "A").rpartition("; down ")[2].split()[0])
        assert logged_s == pytest.approx(down_s, abs=1)
