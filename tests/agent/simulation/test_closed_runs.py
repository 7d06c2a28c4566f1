"""Nobody has a heartbeat in a run that was closed from outside. A late node never closes the run of the next job."""

from functools import partial
from itertools import product

import pytest
from samples import slow_except
from scripted_jobs import (
    C10D,
    ETCD,
    ETCD3,
    ETCD_V2,
    log_of,
    punctual_cluster,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import BACKENDS
from rallypoint.testing.simulation.etcd2 import V2Api
from rallypoint.testing.simulation.etcd3 import V3Api
from rallypoint.testing.simulation.kernel import current_process

pytestmark = pytest.mark.ci
EXIT_BARRIER_S, LIFETIME_S = 300, 155


def close_the_run_before(action_name, monkeypatch, afterwards=lambda: None):
    """The first node that comes to this action closes the run, as a program with the handler can."""
    driver_class = installed_program().module("rallypoint.impl.agent.job.driver").Driver
    perform, is_closed = driver_class._perform_action, False

    def close_and_perform(driver, phase, action):
        nonlocal is_closed
        if type(action).__name__ == action_name and not is_closed:
            is_closed = True
            driver._handler.set_closed()
            afterwards()
        return perform(driver, phase, action)

    monkeypatch.setattr(driver_class, "_perform_action", close_and_perform)


def start_with_a_coordinator_that_closes_the_run(cluster, monkeypatch, fault_kind, seconds=0):
    """The coordinator gets the fault before it has published the ranks."""

    def inject():
        cluster.world.call_later(0, cluster.inject, Fault(fault_kind, current_process().name, seconds))
        installed_program().module("rallypoint.impl.agent.job.driver").time.sleep(0.1)

    close_the_run_before("PublishAssignments", monkeypatch, inject)
    for name in "AB":
        cluster.start_node(name)


@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_node_of_a_closed_run_gives_up_on_a_dead_coordinator(backend, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start_with_a_coordinator_that_closes_the_run(cluster, monkeypatch, FaultKind.KILL)
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 2, 70), cluster.timeline()
        assert "exits with 1: RendezvousClosedError" in cluster.timeline()


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_node_of_a_closed_run_waits_for_a_slow_coordinator(backend, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start_with_a_coordinator_that_closes_the_run(cluster, monkeypatch, FaultKind.BLOCK, 5)
        assert seconds_until_training(cluster, "AB") > 5


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_coordinator_of_a_closed_run_starts_no_workers_after_the_others_have_given_up(backend, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        start_with_a_coordinator_that_closes_the_run(cluster, monkeypatch, FaultKind.BLOCK, 70)
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": 1, "B": 1}, 70 + 70), cluster.timeline()
        assert not cluster.workers()


def finish_a_in_a_closed_run(cluster, monkeypatch):
    """A has rank 0, so it serves the store of B's workers, which go on for 800 s."""
    start(cluster, "AB", B=NodeSpec(finish_s=800))
    close_the_run_before("AwaitNews", monkeypatch)
    cluster.advance(15)
    cluster.finish_training()
    cluster.advance(10)


@pytest.mark.parametrize("kind", slow_except([FaultKind.KILL, FaultKind.POWER_OFF], FaultKind.POWER_OFF))
@pytest.mark.parametrize("backend", slow_except(BACKENDS, C10D))
@with_rare_polls
def test_a_finished_node_of_a_closed_run_gives_up_on_a_lost_member(backend, kind, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        finish_a_in_a_closed_run(cluster, monkeypatch)
        cluster.inject(Fault(kind, "B"))
        assert cluster.wait_until(lambda: cluster.exit_codes().get("A") == 1, EXIT_BARRIER_S + 2 * LIFETIME_S + 30), (
            cluster.timeline()
        )


@pytest.mark.parametrize("cut_after_s", slow_except([10, LIFETIME_S - 30], LIFETIME_S - 30))
@pytest.mark.parametrize("backend", slow_except(BACKENDS, C10D))
@with_rare_polls
def test_a_finished_node_of_a_closed_run_waits_for_a_member_through_an_outage(backend, cut_after_s, monkeypatch):
    with punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        finish_a_in_a_closed_run(cluster, monkeypatch)
        cluster.advance(EXIT_BARRIER_S + cut_after_s)
        cluster.inject(Fault(FaultKind.CUT_STORE, "B", 100))
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": 0, "B": 0}, 600), cluster.timeline()
        assert "too few nodes" not in log_of(cluster, "A")


@pytest.mark.parametrize("request_number", [1, 2, 3])
@pytest.mark.parametrize("outcome", ["success", "failure"])
def test_a_node_that_is_held_up_at_the_end_does_not_close_the_next_job(outcome, request_number):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.PAUSE, "B", 50, at_request=request_number, within="Concluding"))
        if outcome == "success":
            cluster.finish_training()
        else:
            cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: "A" in cluster.exit_codes(), 45)
        cluster.start_node("C", NodeSpec(host="A"))
        assert cluster.wait_until(lambda: "B" in cluster.exit_codes(), 60), cluster.timeline()
        assert cluster.exit_codes()["B"] == cluster.exit_codes()["A"]
        cluster.start_node("D")
        seconds_until_training(cluster, "CD")


def test_a_newcomer_that_is_held_up_at_the_end_does_not_close_the_next_job():
    with punctual_cluster(JobSpec(C10D, 2, 2, 1)) as cluster:
        start(cluster, "AB", B=NodeSpec(stop_s=20))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(4)
        cluster.start_node("S")
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.PAUSE, "S", 50, at_request=1, within="ShutOut"))
        cluster.inject(Fault(FaultKind.TERMINATE, "A"))
        assert cluster.wait_until(lambda: {"A", "B"} <= cluster.exit_codes().keys(), 30), cluster.timeline()
        cluster.start_node("C", NodeSpec(host="A"))
        assert cluster.wait_until(lambda: "S" in cluster.exit_codes(), 60), cluster.timeline()
        cluster.start_node("D")
        seconds_until_training(cluster, "CD")


@pytest.mark.parametrize(("kind", "seconds"), [(FaultKind.REJECT, 4.5), (FaultKind.PAUSE, 8.3)])
def test_a_standby_of_a_failed_job_does_not_take_the_success_of_the_next_job_for_its_own(kind, seconds):
    with punctual_cluster(JobSpec(C10D, 1, 1)) as cluster:
        start(cluster, "A", standbys="S")
        cluster.inject(Fault(kind, "S", seconds, at_request=1, within="ShutOut"))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        if kind is FaultKind.REJECT:
            cluster.inject(Fault(FaultKind.KILL, "A"))
        assert cluster.wait_until(lambda: "A" in cluster.exit_codes(), 30)
        for name, host in ("B", "A"), ("T", ""):
            cluster.start_node(name, NodeSpec(host=host))
            cluster.advance(1)
        cluster.inject(Fault(FaultKind.PAUSE, "T", 4))  # The second job's store stays until T has left.
        cluster.finish_training()
        cluster.advance(12)
        assert (cluster.exit_codes()["B"], cluster.exit_codes()["S"]) == (0, 1), cluster.timeline()


@pytest.mark.parametrize(
    ("role", "kind"),
    [
        *product(["member", "benched"], [FaultKind.PAUSE, FaultKind.REJECT]),
        *product(["standby", "standby from the start"], [FaultKind.PAUSE, FaultKind.REJECT, FaultKind.BLOCK]),
    ],
)
def test_a_node_that_has_missed_the_failure_and_the_whole_next_job_does_not_exit_with_0(role, kind):
    conf = {"node_unit": "2", "last_call_timeout": "1"} if role == "benched" else {}
    with punctual_cluster(JobSpec(C10D, 2, 4 if conf else 2, conf=conf)) as cluster:
        if role == "standby from the start":
            cluster.start_node("A")
            cluster.start_node("S")
            cluster.inject(Fault(FaultKind.PAUSE, "S", 2, at_request=1, within="Joining"))
            assert cluster.wait_until(lambda: not cluster.is_armed, 10)
            cluster.start_node("B")
        else:
            start(cluster, *(["AS"] if role == "member" else ["AB", "S"]))
        cluster.advance(5)
        cluster.inject(Fault(kind, "S", 40))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(33)
        for name, host in ("C", "A"), ("D", ""):
            cluster.start_node(name, NodeSpec(host=host))
        cluster.advance(3)
        cluster.start_node("T")
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.PAUSE, "T", 5))  # The second job's store stays until T has left.
        cluster.finish_training()
        cluster.advance(25)
        assert [cluster.exit_codes().get(name) for name in "ASCT"] == [1, 1, 0, 0], cluster.timeline()


@pytest.mark.parametrize("seed", range(4))
def test_a_standby_succeeds_with_the_job_that_the_restarted_host_has_begun_anew(seed):
    with punctual_cluster(JobSpec(C10D, 1, 1, seed=seed)) as cluster:
        start(cluster, "A", standbys="S")
        cluster.inject(Fault(FaultKind.PAUSE, "S", 0.1 + 2 * seed))
        cluster.inject(Fault(FaultKind.KILL_AGENT, "A"))
        cluster.advance(1)
        cluster.start_node("B", NodeSpec(host="A"))
        cluster.advance(30)
        cluster.finish_training()
        cluster.advance(10)
        assert [cluster.exit_codes().get(name) for name in "BS"] == [0, 0], cluster.timeline()


@pytest.mark.parametrize(("phase", "request_number"), [("Joining", 3), ("Exchanging", 1)])
def test_a_former_member_succeeds_as_a_standby_of_the_job_that_has_begun_anew(phase, request_number):
    with punctual_cluster(JobSpec(C10D, 2, 2, max_restarts=3)) as cluster:
        start(cluster, "AS")
        cluster.inject(Fault(FaultKind.PAUSE, "S", 6, at_request=request_number, within=phase))
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: not cluster.is_armed, 5)
        cluster.inject(Fault(FaultKind.KILL_AGENT, "A"))
        cluster.advance(0.5)
        for name, host in ("C", "A"), ("D", ""):
            cluster.start_node(name, NodeSpec(host=host))
        cluster.advance(30)
        cluster.finish_training()
        cluster.advance(12)
        assert [cluster.exit_codes().get(name) for name in "CDS"] == [0, 0, 0], cluster.timeline()


def test_a_node_that_was_held_up_before_it_could_join_a_failed_job_does_not_exit_with_0_for_the_next_one():
    with punctual_cluster(JobSpec(C10D, 1, 1)) as cluster:
        start(cluster, "A")
        cluster.start_node("S")
        cluster.inject(Fault(FaultKind.PAUSE, "S", 20, at_request=1, within="Joining"))
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        cluster.advance(15)
        for name, host in ("B", "A"), ("T", ""):
            cluster.start_node(name, NodeSpec(host=host))
            cluster.advance(1.5)
        cluster.inject(Fault(FaultKind.PAUSE, "T", 4))  # The second job's store stays until T has left.
        cluster.finish_training()
        cluster.advance(12)
        assert [cluster.exit_codes().get(name) for name in "ASBT"] == [1, 1, 0, 0], cluster.timeline()


def run_another_command_from_now_on(cluster, monkeypatch):
    monkeypatch.setattr(cluster, "_run_agent", partial(cluster._run_agent, script="evaluate.py"))


@pytest.mark.parametrize("number", [1, 2], ids=["before the record", "before the roster"])
@pytest.mark.parametrize("kind", [FaultKind.REJECT, FaultKind.PAUSE])
def test_a_standby_with_another_command_does_not_exit_with_0_because_the_next_store_is_empty(kind, number, monkeypatch):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        start(cluster, "AB")
        run_another_command_from_now_on(cluster, monkeypatch)
        cluster.start_node("S", NodeSpec(role="evaluator"))
        cluster.advance(3)
        cluster.inject(Fault(kind, "S", 4.5, at_request=number, within="ShutOut"))
        cluster.finish_training()
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.advance(0.5)
        cluster.start_node("C", NodeSpec(host="A"))
        cluster.advance(12)
        assert cluster.exit_codes().get("S") == 1, cluster.timeline()


def lose_the_data(cluster):
    """etcd starts again with an empty folder."""
    etcd = cluster.etcd
    etcd.stop()
    etcd.v2, etcd.v3 = V2Api(etcd), V3Api(etcd)
    etcd.start()


@pytest.mark.parametrize(
    ("node", "phase", "number"),
    [("S", "ShutOut", 1), ("S", "ShutOut", 2), ("A", "close_run", 1)],
    ids=["before the record is read", "before the roster is read", "before the run is closed"],
)
@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_standby_with_another_command_does_not_exit_with_0_when_etcd_loses_the_ended_job(
    backend, node, phase, number, monkeypatch
):
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start(cluster, "A")
        run_another_command_from_now_on(cluster, monkeypatch)
        cluster.start_node("S", NodeSpec(role="evaluator"))
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.PAUSE, node, 2, at_request=number, within=phase))
        if node == "A":
            cluster.inject(Fault(FaultKind.PAUSE, "S", 4))
        cluster.finish_training()
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        lose_the_data(cluster)
        cluster.advance(30)
        has_run_its_command = any(worker.node == "S" for worker in cluster.workers())
        assert cluster.exit_codes()["A"] == 0
        assert cluster.exit_codes().get("S") == 1 or has_run_its_command, cluster.timeline()


def test_a_standby_from_the_first_round_on_notices_that_etcd_has_lost_the_ended_job(monkeypatch):
    """It joins before there is a record, so only the thread that watches the members ever reads one."""
    with punctual_cluster(JobSpec(ETCD3, 1, 1)) as cluster:
        cluster.inject(Fault(FaultKind.PAUSE, "S", 3, at_request=1, within="next_rendezvous"))
        with monkeypatch.context() as patch:
            run_another_command_from_now_on(cluster, patch)
            cluster.start_node("S", NodeSpec(role="evaluator"))
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        start(cluster, "A")
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.PAUSE, "S", 2, at_request=1, within="ShutOut"))
        cluster.finish_training()
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        lose_the_data(cluster)
        cluster.advance(10)
        assert cluster.exit_codes() == {"A": 0, "S": 1}, cluster.timeline()


@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_node_that_arrives_while_the_last_member_closes_the_run_fails(backend):
    """It finds the success and an open run, and then no living member."""
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start(cluster, "A")
        cluster.inject(Fault(FaultKind.PAUSE, "A", 2, at_request=1, within="close_run"))
        cluster.finish_training()
        assert cluster.wait_until(lambda: not cluster.is_armed, 10)
        cluster.inject(Fault(FaultKind.PAUSE, "S", 4, at_request=1, within="read_round"))
        cluster.start_node("S")
        cluster.advance(10)
        assert cluster.exit_codes() == {"A": 0, "S": 1}, cluster.timeline()
