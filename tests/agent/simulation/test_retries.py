"""An agent asks for no retry only if it knows that its job has ended for good."""

import sys

import pytest
from scripted_jobs import (
    C10D,
    ETCD3,
    EVERY_BACKEND,
    log_of,
    seconds_until_training,
    start,
    steady_cluster,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, Outcome

CONF = {"no_retry_exit_code": "64", "fatal_exit_codes": "42", "join_timeout": "60"}


@pytest.fixture(autouse=True)
def _keep_excepthook(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


def final_among(cluster, nodes):
    """Wait until these nodes have failed, and return those that ask for no retry."""
    assert cluster.wait_until(lambda: set(nodes) <= cluster.exit_codes().keys(), 600), cluster.timeline()
    assert all(cluster.exit_codes()[node] for node in nodes)
    return "".join(node for node in nodes if "64 (no_retry_exit_code)" in log_of(cluster, node))


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize(("restarts", "code"), [(0, 1), (5, 42)])
def test_a_failure_of_the_training_is_final_for_members_and_standbys(backend, restarts, code):
    with steady_cluster(JobSpec(backend, 2, 2, restarts, conf=CONF)) as cluster:
        start(cluster, "AB", "C")
        cluster.agents["B"].workers[0].end(Outcome.FAILED, code)
        assert final_among(cluster, "ABC") == "ABC"


def test_a_lost_node_is_not_final_until_a_retry_has_found_the_run_closed():
    with steady_cluster(JobSpec(ETCD3, 2, 2, 0, conf=CONF)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        cluster.agents["A"].workers[0].end(Outcome.FAILED, 1)
        assert final_among(cluster, "A") == ""
        assert "too few nodes remain" in log_of(cluster, "A")
        cluster.start_node("C")
        assert final_among(cluster, "C") == "C"


def test_a_signal_is_not_final_even_if_it_takes_the_store_away():
    with steady_cluster(JobSpec(C10D, 1, 3, 0, conf=CONF)) as cluster:
        start(cluster, "ABC")
        cluster.inject(Fault(FaultKind.TERMINATE, "C"))
        seconds_until_training(cluster, "AB")
        cluster.inject(Fault(FaultKind.TERMINATE, "A"))
        assert final_among(cluster, "ABC") == ""


def test_failed_workers_are_not_final_without_the_store():
    with steady_cluster(JobSpec(C10D, 2, 2, 0, conf=CONF)) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.POWER_OFF, "A"))
        cluster.agents["B"].workers[0].end(Outcome.FAILED, 1)
        assert final_among(cluster, "B") == ""


def test_a_timeout_is_not_final():
    with steady_cluster(JobSpec(ETCD3, 2, 2, 0, conf=CONF)) as cluster:
        cluster.start_node("A")
        assert final_among(cluster, "A") == ""
