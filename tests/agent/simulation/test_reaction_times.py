"""Events end the waits of a recovery, and no poll does. All times are those of the simulated clock."""

from statistics import median
from traceback import walk_stack

import pytest
from scripted_jobs import C10D, ETCD3, log_of, punctual_cluster, seconds_until_training, start

from rallypoint.model.agent.job import limits
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec

pytestmark = pytest.mark.ci
with_bell = pytest.mark.parametrize("backend", [C10D, ETCD3])
REQUESTS_S = 0.04  # The requests between an event and the reaction to it take less than half a poll interval.
PHASES = 7


def job(backend, seed=0):
    """Its collectives hang, so that only the agents can tell each other of a fault."""
    return punctual_cluster(JobSpec(backend, 2, 3, 1, collectives_hang=True, seed=seed))


def seconds_until_all_stop(backend, fault):
    """Return the median over the phases of a poll."""
    seconds = []
    for phase in range(PHASES):
        with job(backend, phase) as cluster:
            start(cluster, "ABC")
            cluster.advance(phase / PHASES * limits.MIN_POLL_INTERVAL_S)
            began = cluster.now
            cluster.inject(fault)
            cluster.advance(1)
            times = {line.node: line.time for line in cluster.logs() if line.text.startswith("sent SIGTERM")}
            assert times.keys() == {"A", "C"}, cluster.timeline()
            if fault.kind is FaultKind.FAIL_WORKER:  # No agent can know of it before the process has ended.
                began = min(worker.gone_at for worker in cluster.worker_processes())
            seconds.append(max(times.values()) - began)
    return median(seconds)


@with_bell
def test_all_nodes_stop_their_workers_as_soon_as_one_has_failed(backend):
    assert seconds_until_all_stop(backend, Fault(FaultKind.FAIL_WORKER, "B")) < REQUESTS_S


@with_bell
def test_only_the_deadline_of_the_probe_passes_after_a_node_is_killed(backend):
    probe_s = limits.MIN_POLL_INTERVAL_S + limits.Limits.probe_s
    assert probe_s < seconds_until_all_stop(backend, Fault(FaultKind.KILL, "B")) < probe_s + 2 * REQUESTS_S


@with_bell
def test_the_logged_down_time_includes_the_probe(backend):
    with job(backend) as cluster:
        start(cluster, "ABC")
        began = cluster.now
        cluster.inject(Fault(FaultKind.KILL, "B"))
        seconds_until_training(cluster, "AC")
        logged_s = float(log_of(cluster, "A").rpartition("; down ")[2].split()[0])
        stopped_at = max(worker.ended_at or 0 for worker in cluster.workers())
        assert round(stopped_at - began - REQUESTS_S, 1) <= logged_s <= round(cluster.now - began, 1)


def test_a_notification_connection_that_keeps_breaking_causes_no_flood_of_requests():
    with job(C10D) as cluster:
        start(cluster, "ABC")
        before, send = cluster.requests, cluster.network.before_send

        def break_bell_soon(connection):
            send(connection)
            if any(frame.f_code.co_name == "watch_record" for frame, _ in walk_stack(None)):
                cluster.world.call_later(0.004, connection.reset)

        cluster.network.before_send = break_bell_soon
        cluster.inject(Fault(FaultKind.RESET, "B"))
        cluster.advance(5)
        assert 1 < (cluster.requests - before) / (5 / limits.MIN_POLL_INTERVAL_S) < 6
        assert cluster.training_nodes() == ["A", "B", "C"]
