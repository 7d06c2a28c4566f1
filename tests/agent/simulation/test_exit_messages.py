"""A node that gives up says why, and its first reminder has the same advice.

One that has trained says what it has lost, and gives no advice on the launch line.
"""

import re

import pytest
from scripted_jobs import C10D, EVERY_BACKEND, log_of, punctual_cluster, start

from rallypoint.model.agent.job.messages import CHECK_STORE, NO_NEW_ROUND, REPLACE_NODES, STORE_IS_LOST
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec


def find_first_reminder(log):
    return next(line for line, seconds in re.findall(r"(?m)^(.*) \((\d+) s\)$", log) if int(seconds) >= 30)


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
    assert REPLACE_NODES in find_first_reminder(log)
    assert "--rdzv-id" not in log


def test_a_member_says_that_the_host_of_its_store_is_gone():
    log = log_after_losing(C10D, "A", "B")
    assert STORE_IS_LOST in log
    assert CHECK_STORE in log.partition(STORE_IS_LOST)[0]


@pytest.mark.parametrize(("is_host", "advice"), [("1", "the same --rdzv-id.*hosts the store"), ("0", "is_host=1")])
def test_a_node_that_finds_no_other_names_the_likely_mistakes_in_its_first_reminder(is_host, advice):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        cluster.start_node("A", rdzv_configs={"is_host": is_host})
        cluster.advance(200)
        assert re.search(advice, find_first_reminder(log_of(cluster, "A")))
