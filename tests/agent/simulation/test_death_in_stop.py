"""A stop keeps its deadline if the agent dies, and no round starts beside its workers. All times are simulated."""

import pytest
from watched_job import C10D, ETCD3, Job, both, on_all, on_etcd

from rallypoint.testing.cluster import FaultKind, NodeSpec

pytestmark = pytest.mark.ci

SAVE_S = 20
"""It is longer than a dead agent keeps its heartbeat."""
SHUTDOWN_TIMEOUT_S = 30


def saving_job(backend, low, high, members, standbys="", stop_s=SAVE_S, **conf):
    """Only the workers of the last member take time to stop."""
    job = Job(backend, low, high, restarts=1, **conf)
    for name in members:
        job.start_node(name, NodeSpec(stop_s=stop_s if name == members[-1] else 0))
    job.trains(members, 10)
    for name in standbys:
        job.start_node(name)
    job.advance(5)
    return job


def kill_in_stop(job, node, after_s=1):
    """Return the node's worker, and the time of the signal."""
    [worker], began_at = [it for it in job.workers() if it.node == node], job.now
    job.hit(FaultKind.TERMINATE, node)
    job.advance(after_s)
    job.hit(FaultKind.KILL_AGENT, node)
    return worker, began_at


def assert_saved_alone(job, worker, began_at):
    assert began_at + SAVE_S < worker.ended_at < began_at + SAVE_S + 2, job.timeline()
    assert not job.overlaps(), job.timeline()
    assert not job.world.crashes, job.world.crashes


@on_all
def test_a_survivor_waits_for_the_save_of_a_dead_agents_worker(backend):
    with saving_job(backend, 1, 2, "AB") as job:
        worker, began_at = kill_in_stop(job, "B")
        job.advance(SAVE_S - 2)
        job.trains("A", 5)
        assert_saved_alone(job, worker, began_at)


@on_etcd
def test_a_standby_waits_for_that_save_and_not_for_the_lifetime(backend):
    with saving_job(backend, 1, 1, "A", "S") as job:
        worker, began_at = kill_in_stop(job, "A")
        job.trains("S", SAVE_S + 5)
        assert_saved_alone(job, worker, began_at)


@on_all
def test_a_new_agent_on_the_same_machine_waits_for_that_save(backend):
    with saving_job(backend, 1, 1, "A") as job:
        worker, began_at = kill_in_stop(job, "A")
        job.start_node("N", NodeSpec(host="A"))
        job.trains("N", SAVE_S + 15)
        assert_saved_alone(job, worker, began_at)


def test_survivors_get_no_new_store_before_the_worker_of_its_dead_host_has_saved():
    with Job(C10D, 1, 2, restarts=1) as job:
        job.start_node("A", NodeSpec(stop_s=SAVE_S))
        job.start_node("B")
        job.trains("AB", 10)
        worker, began_at = kill_in_stop(job, "A")
        job.start_node("N", NodeSpec(host="A"))
        job.trains("NB", SAVE_S + 30)
        assert_saved_alone(job, worker, began_at)


@both
def test_the_guard_sends_the_signal_that_the_agent_was_still_announcing(backend):
    with saving_job(backend, 1, 2, "AB") as job:
        worker, began_at = kill_in_stop(job, "B", after_s=0.02)
        job.advance(SAVE_S - 2)
        job.trains("A", 5)
        assert_saved_alone(job, worker, began_at)


@both
def test_a_stop_for_a_restart_keeps_its_deadline_too(backend):
    with saving_job(backend, 1, 2, "AB", hangs=True) as job:
        [worker], began_at = [it for it in job.workers() if it.node == "B"], job.now
        job.hit(FaultKind.FAIL_WORKER, "A")
        job.advance(5)
        job.hit(FaultKind.KILL_AGENT, "B")
        job.trains("A", SAVE_S + 5)
        assert worker.ended_at > began_at + SAVE_S, job.timeline()
        assert not job.overlaps(), job.timeline()


@both
def test_the_guard_kills_at_the_deadline_of_the_stop(backend):
    with saving_job(backend, 1, 2, "AB", stop_s=500) as job:
        worker, began_at = kill_in_stop(job, "B", after_s=10)
        job.advance(SHUTDOWN_TIMEOUT_S - 11)
        job.trains("A", 8)
        assert worker.ended_at == pytest.approx(began_at + SHUTDOWN_TIMEOUT_S, abs=1), job.timeline()
        assert not job.overlaps(), job.timeline()


def test_a_stop_that_begins_late_does_not_outlast_the_lifetime():
    """The agent was paused for most of the lifetime, and the standby cannot reach its guard."""
    with saving_job(ETCD3, 1, 1, "A", "S", stop_s=500, outage_timeout="40") as job:
        job.hit(FaultKind.ISOLATE, "A", 500)
        job.hit(FaultKind.PAUSE, "A", 62)
        job.advance(62)
        kill_in_stop(job, "A", after_s=4)
        assert job.workers()[0].is_running, job.timeline()
        job.trains("S", 40)
        assert not job.overlaps(), job.timeline()


def test_the_workers_of_a_stop_end_with_the_guard_of_their_dead_agent():
    with saving_job(ETCD3, 1, 1, "A") as job:
        worker, _ = kill_in_stop(job, "A")
        job.advance(3)
        assert worker.is_running
        job.hit(FaultKind.KILL_GUARD, "A")
        job.advance(0.1)
        assert not worker.is_running
