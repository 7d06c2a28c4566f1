"""A job keeps its identity and its store, at whichever request a newcomer arrives or a reply is lost."""

import pytest
from samples import slow_except
from scripted_jobs import (
    C10D,
    ETCD,
    ETCD3,
    log_of,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
    steady_cluster,
    with_rare_polls,
)

from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec, Outcome
from rallypoint.testing.schedule import Schedule, Settle, Start, Wait
from rallypoint.testing.simulation.kernel import current_process

pytestmark = pytest.mark.ci


@pytest.fixture
def b_runs_another_command(monkeypatch):
    launcher = installed_program().module("torch.distributed.launcher.api")
    launch = launcher.launch_agent

    def launch_agent(config, command, arguments):
        return launch(config, "/evaluate" if current_process().name == "B" else command, arguments)

    monkeypatch.setattr(launcher, "launch_agent", launch_agent)


@pytest.fixture
def job_whose_host_has_left(monkeypatch):
    """H has failed its health command, and hosts the store for A and B."""

    def fail(*_):
        raise installed_program().module("rallypoint.impl.agent.workers.health").UnhealthyNodeError("it has failed")

    monkeypatch.setattr(installed_program().module("rallypoint.impl.agent.elastic_agent"), "check_health", fail)
    with punctual_cluster(JobSpec(C10D, 2, 3, 3, {"last_call_timeout": "3", "join_timeout": "60"})) as cluster:
        cluster.start_node("H", rdzv_configs={"health_command": "false"})
        start(cluster, "AB")
        yield cluster


def start_b_while_a_is_cut_off(cluster):
    """A has no lease when B starts, and then goes on in the same round."""
    cluster.inject(Fault(FaultKind.CUT_STORE, "A", 16))
    cluster.advance(13)
    cluster.start_node("B")
    cluster.advance(20)
    assert cluster.training_nodes() == ["A"]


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


@pytest.mark.parametrize("backend", [ETCD3, ETCD])
def test_a_node_that_starts_during_an_outage_of_the_only_member_keeps_the_count_of_failures(backend):
    with punctual_cluster(JobSpec(backend, 1, 1, 1)) as cluster:
        start(cluster, "A")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        seconds_until_training(cluster, "A")
        start_b_while_a_is_cut_off(cluster)
        cluster.inject(Fault(FaultKind.KILL, "A"))
        seconds_until_training(cluster, "B")
        assert cluster.workers()[-1].environment["RALLYPOINT_FAILURE_COUNT"] == "1"


def test_another_job_that_starts_during_an_outage_does_not_take_the_success_for_its_own(b_runs_another_command):
    with punctual_cluster(JobSpec(ETCD3, 1, 1)) as cluster:
        start(cluster, "A")
        start_b_while_a_is_cut_off(cluster)
        cluster.finish_training()
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": 0, "B": 1}, 5), cluster.timeline()


def test_another_job_that_starts_before_the_run_is_closed_does_not_take_the_success_for_its_own(b_runs_another_command):
    with punctual_cluster(JobSpec(ETCD3, 1, 1)) as cluster:
        start(cluster, "A")
        cluster.inject(Fault(FaultKind.PAUSE, "A", 1, at_request=1, within="conclude"))
        cluster.finish_training()
        assert cluster.wait_until(lambda: cluster.struck, 1)
        cluster.start_node("B")
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": 0, "B": 1}, 5), cluster.timeline()


@pytest.mark.parametrize("loss", [FaultKind.KILL, FaultKind.POWER_OFF])
def test_a_node_of_the_next_job_waits_while_the_last_host_waits_for_a_lost_member(loss):
    with punctual_cluster(JobSpec(C10D, 2, 2, 0, {"last_call_timeout": "1"})) as cluster:
        cluster.start_node("A", NodeSpec(finish_s=5), shutdown_timeout=5)
        cluster.start_node("B", shutdown_timeout=5)
        assert cluster.wait_until(cluster.training_nodes, 20)
        cluster.finish_training()
        cluster.advance(2)
        cluster.inject(Fault(loss, "B"))
        assert cluster.wait_until(lambda: "the job has succeeded" in log_of(cluster, "A"), 60)
        cluster.advance(0.5)
        cluster.start_node("C", shutdown_timeout=5)
        assert cluster.wait_until(lambda: "A" in cluster.exit_codes(), 60)
        cluster.start_node("H", NodeSpec(host="A"), shutdown_timeout=5)
        assert cluster.wait_until(lambda: {"C", "H"} <= {worker.node for worker in cluster.workers()}, 30)


def test_a_node_of_the_next_job_waits_for_the_last_store_to_end_although_a_reply_is_lost():
    with punctual_cluster(JobSpec(C10D, 3, 3)) as cluster:
        start(cluster, "HAB", H=NodeSpec(finish_s=2))
        cluster.finish_training()
        cluster.advance(1)
        cluster.inject(Fault(FaultKind.CUT_STORE, "A", 15))
        assert cluster.wait_until(lambda: "B" in cluster.exit_codes(), 10)
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "N", at_request=2, within="wait_for_previous_job"))
        cluster.start_node("N", NodeSpec(host="B"))
        cluster.advance(30)
        assert (len(cluster.struck), cluster.exit_codes()) == (2, dict.fromkeys("HAB", 0))


@pytest.mark.parametrize(
    "fault",
    [pytest.param(Fault(FaultKind.LOSE_REPLY, "H"), marks=pytest.mark.slow), Fault(FaultKind.CUT_STORE, "A", 12)],
)
@with_rare_polls
def test_a_host_that_has_left_keeps_the_store_through_a_fault_that_passes(job_whose_host_has_left, fault):
    cluster = job_whose_host_has_left
    cluster.advance(70)
    cluster.inject(fault)
    cluster.advance(70)
    assert (cluster.exit_codes(), round_sizes(cluster), cluster.training_nodes()) == ({}, [2], ["A", "B"])


@with_rare_polls
def test_a_host_that_has_left_ends_the_job_when_too_few_nodes_have_remained_for_a_minute(job_whose_host_has_left):
    cluster = job_whose_host_has_left
    cluster.inject(Fault(FaultKind.KILL, "A"))
    assert not cluster.wait_until(lambda: "H" in cluster.exit_codes(), 59)
    assert cluster.wait_until(lambda: cluster.exit_codes() == {"H": 1, "A": -9, "B": 1}, 5), cluster.timeline()


def test_a_host_that_has_left_exits_at_once_when_all_others_have(job_whose_host_has_left):
    cluster = job_whose_host_has_left
    for name in "AB":
        cluster.inject(Fault(FaultKind.TERMINATE, name))
    assert cluster.wait_until(lambda: cluster.exit_codes() == dict.fromkeys("HAB", 1), 3), cluster.timeline()


def test_a_finished_host_that_got_a_signal_keeps_the_store_although_a_reply_is_lost():
    with punctual_cluster(JobSpec(C10D, 2, 2, 3)) as cluster:
        start(cluster, "HA", A=NodeSpec(finish_s=20))
        cluster.finish_training()
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.TERMINATE, "H"))
        cluster.advance(5)
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "H", at_request=1, within="announce_departure"))
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"H": 1, "A": 0}, 20), cluster.timeline()


@pytest.mark.parametrize("request_number", [1, 2])
def test_a_standby_learns_of_the_success_although_a_reply_is_lost(request_number):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        start(cluster, "HA", standbys="S")
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "S", at_request=request_number, within="accept_closed_run"))
        cluster.finish_training()
        assert cluster.wait_until(lambda: cluster.exit_codes() == dict.fromkeys("HAS", 0), 5), cluster.timeline()


def test_a_standby_stops_waiting_when_all_members_of_a_finishing_round_are_lost():
    with punctual_cluster(JobSpec(ETCD3, 2, 4, 3, {"node_unit": "2", "last_call_timeout": "2"})) as cluster:
        start(cluster, "AB", standbys="C", B=NodeSpec(finish_s=100))
        cluster.advance(3)
        cluster.finish_training()
        cluster.advance(3)
        for name in "AB":
            cluster.inject(Fault(FaultKind.KILL, name))
        cluster.start_node("D", NodeSpec(host="A"))
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": -9, "B": -9, "C": 0, "D": 0}, 20)


def test_the_time_as_a_standby_does_not_count_towards_the_timeout_of_the_rank_exchange():
    with steady_cluster(JobSpec(ETCD3, 1, 1, 3, {"join_timeout": "60"})) as cluster:
        cluster.inject(Fault(FaultKind.PAUSE, "A", 15, at_request=1, within="_start_round"))
        cluster.start_node("A")
        cluster.advance(2)
        start(cluster, "B")
        cluster.advance(100)
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        seconds_until_training(cluster, "A")


def test_a_relaunch_finds_the_lost_member_on_its_machine_although_the_store_was_away_at_first():
    with punctual_cluster(JobSpec(ETCD3, 1, 1, 1)) as cluster:
        start(cluster, "A")
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 3, at_request=1, within="report_local_losses"))
        cluster.start_node("B", NodeSpec(host="A"))
        seconds_until_training(cluster, "B", 30)


def test_a_node_that_was_blocked_does_not_give_up_on_the_store_for_one_lost_reply():
    with punctual_cluster(JobSpec(C10D, 1, 2, conf={"last_call_timeout": "1"})) as cluster:
        start(cluster, "HA")
        for kind, seconds in ((FaultKind.BLOCK, 16), (FaultKind.LOSE_REPLY, 0)):
            cluster.inject(Fault(kind, "H", seconds, at_request=1, within="replace_record"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "H"))
        cluster.advance(20)
        assert "for 10 s at most" in log_of(cluster, "H")
        assert "the store is lost" not in log_of(cluster, "H")


@pytest.mark.parametrize("pause_s", slow_except([32, 62, 92], 62))
@with_rare_polls
def test_two_short_cuts_do_not_repeat_a_round_that_is_finishing(pause_s):
    with steady_cluster(JobSpec(ETCD3, 2, 2, 3)) as cluster:
        start(cluster, "AB", B=NodeSpec(finish_s=200))
        cluster.finish_training()
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 14))
        cluster.advance(pause_s)
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 12))
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 2, 500)
        assert (cluster.exit_codes(), round_sizes(cluster)) == ({"A": 0, "B": 0}, [2])


@pytest.mark.parametrize(
    ("backend", "saver", "is_agent_killed"), [(C10D, "A", False), (ETCD3, "A", False), (ETCD3, "B", True)]
)
@with_rare_polls
def test_a_last_save_outlasts_the_failure_of_its_job_and_the_workers_lifetime(backend, saver, is_agent_killed):
    """On rallypoint-c10d, the store ends with A, and B then stops its workers."""
    (other,) = set("AB") - {saver}
    with steady_cluster(JobSpec(backend, 2, 2, max_restarts=0)) as cluster:
        start(cluster, "AB", **{saver: NodeSpec(finish_s=200), other: NodeSpec(finish_s=10)})
        cluster.finish_training()
        cluster.advance(2)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, other))
        cluster.advance(20)
        assert cluster.exit_codes() == {other: 1}, cluster.timeline()
        if is_agent_killed:
            cluster.inject(Fault(FaultKind.KILL_AGENT, saver))
        cluster.advance(200)
        assert [it.outcome for it in cluster.workers() if it.node == saver] == [Outcome.FINISHED], cluster.timeline()
        assert is_agent_killed or cluster.exit_codes()[saver] == 1


@pytest.mark.parametrize("backend", [C10D, ETCD3])
@with_rare_polls
def test_a_last_save_outlasts_the_grace_period_for_a_lost_node(backend):
    with steady_cluster(JobSpec(backend, 2, 2)) as cluster:
        start(cluster, "AB", A=NodeSpec(finish_s=100), B=NodeSpec(finish_s=10))
        cluster.finish_training()
        cluster.advance(2)
        cluster.inject(Fault(FaultKind.KILL, "B"))
        cluster.advance(100)
        assert [it.outcome for it in cluster.workers() if it.node == "A"] == [Outcome.FINISHED], cluster.timeline()
