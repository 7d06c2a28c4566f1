"""Workers that follow the manual agree on a signal, save, and exit with 143, also those that have got no signal."""

import pytest
from scripted_jobs import EVERY_BACKEND, seconds_until_training, start
from test_commands import Call, failure_counts, job

from rallypoint.testing.cluster import Fault, FaultKind, Outcome

EVENTS = {
    "a node joins": (lambda cluster: cluster.start_node("D"), "ABCD", 0),
    "a node is pre-empted": (lambda cluster: cluster.inject(Fault(FaultKind.TERMINATE, "B")), "AC", 0),
    "a node is drained": (lambda cluster: Call(cluster, "drain", "B"), "AC", 0),
    "an operator restarts the job": (lambda cluster: Call(cluster, "restart"), "ABC", 0),
    "a worker alone gets the signal": (lambda cluster: cluster.agents["B"].workers[0].send_signal(15), "ABC", 1),
}


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("event", EVENTS)
def test_the_exit_uses_up_a_restart_only_if_no_agent_has_sent_the_signal(backend, event):
    cause, nodes, failures = EVENTS[event]
    with job(backend, 2, 4, restarts=failures) as cluster:
        start(cluster, "ABC")
        workers = cluster.worker_processes()

        def end_all(number):
            for worker in workers:
                worker.end(Outcome.STOPPED, 143)

        for worker in workers:
            worker.has_handler, worker.send_signal = True, end_all
        cause(cluster)
        seconds_until_training(cluster, nodes)
        assert max(failure_counts(cluster)) == str(failures)
