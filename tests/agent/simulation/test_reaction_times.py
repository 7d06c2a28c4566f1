"""Events end the waits of a recovery, and no poll does. All times are those of the simulated clock."""

from statistics import median
from traceback import walk_stack

import pytest
from scripted_jobs import C10D, ETCD3, punctual_cluster, start

from rallypoint.model.agent.job import limits
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec

pytestmark = pytest.mark.ci
with_notifier = pytest.mark.parametrize("backend", [C10D, ETCD3])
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
            cluster.inject(fault)
            cluster.advance(1)
            times = {line.node: line.time for line in cluster.logs() if line.text.startswith("sent SIGTERM")}
            assert times.keys() == {"A", "C"}, cluster.timeline()
            began = min(worker.gone_at for worker in cluster.worker_processes())  # No agent can know of it sooner.
            seconds.append(max(times.values()) - began)
    return median(seconds)


@with_notifier
def test_all_nodes_stop_their_workers_as_soon_as_one_has_failed(backend):
    assert seconds_until_all_stop(backend, Fault(FaultKind.FAIL_WORKER, "B")) < REQUESTS_S


def test_a_notification_connection_that_keeps_breaking_causes_no_flood_of_requests():
    with job(C10D) as cluster:
        start(cluster, "ABC")
        before, send = cluster.requests, cluster.network.before_send

        def break_notifier_soon(connection):
            send(connection)
            if any(frame.f_code.co_name == "watch_record" for frame, _ in walk_stack(None)):
                cluster.world.call_later(0.004, connection.reset)

        cluster.network.before_send = break_notifier_soon
        cluster.inject(Fault(FaultKind.RESET, "B"))
        cluster.advance(5)
        assert 1 < (cluster.requests - before) / (5 / limits.MIN_POLL_INTERVAL_S) < 6
        assert cluster.training_nodes() == ["A", "B", "C"]
