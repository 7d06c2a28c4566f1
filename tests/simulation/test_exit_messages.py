"""A node that has trained and then gives up says what it has lost, and gives no advice on the launch line."""

import pytest
from scripted_jobs import C10D, EVERY_BACKEND, log_of, punctual_cluster, start

from rallypoint.model.job.messages import NO_NEW_ROUND, STORE_IS_LOST
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec


def log_after_losing(backend, lost, survivor):
    with punctual_cluster(JobSpec(backend, 2, 2, 3, conf={"join_timeout": "60"})) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.POWER_OFF, lost))
        assert cluster.wait_until(lambda: survivor in cluster.exit_codes(), 900), cluster.timeline()
        return log_of(cluster, survivor)


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_a_member_that_waits_in_vain_says_that_nodes_were_lost(backend):
    log = log_after_losing(backend, "B", "A")
    assert NO_NEW_ROUND in log
    assert "--rdzv-id" not in log


def test_a_member_says_that_the_host_of_its_store_is_gone():
    assert STORE_IS_LOST in log_after_losing(C10D, "A", "B")
