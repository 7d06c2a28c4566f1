"""On ``rallypoint-etcd-v2``, replies that take longer than a poll waits cost no living node, and keep no dead one."""

import pytest
from scripted_jobs import ETCD_V2, punctual_cluster, round_sizes, seconds_until_training, start

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec

pytestmark = pytest.mark.ci


def slow_down(cluster, overloads):
    """Each overload delays every reply by 1.1 s."""
    for _ in range(overloads):
        cluster.inject(Fault(FaultKind.STORE_SLOW, seconds=3000))


@pytest.mark.parametrize(("overloads", "limit_s"), [(2, 60), (3, 300)])
def test_a_dead_member_is_removed_when_replies_take_seconds(overloads, limit_s):
    """Both limits are below the outage timeout, after which the workers would be stopped anyway."""
    with punctual_cluster(JobSpec(ETCD_V2, 1, 2)) as cluster:
        start(cluster, "AB")
        slow_down(cluster, overloads)
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        assert cluster.wait_until(lambda: not any(it.is_running for it in cluster.workers()), limit_s)
        seconds_until_training(cluster, "A", limit_s=6 * limit_s)


def test_an_outage_of_a_slow_store_costs_no_member():
    with punctual_cluster(JobSpec(ETCD_V2, 1, 2)) as cluster:
        start(cluster, "AB")
        slow_down(cluster, 2)
        for seconds in 3, 8, 12, 30:
            cluster.advance(40)
            cluster.inject(Fault(FaultKind.STORE_PAUSE, seconds=seconds))
        cluster.advance(90)
        assert (round_sizes(cluster), sorted(cluster.training_nodes())) == ([2], ["A", "B"]), cluster.timeline()
