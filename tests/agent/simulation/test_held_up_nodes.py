"""A node is held up at each of its requests in turn, while the job goes on without it. It starts no stale workers."""

import pytest
from samples import sized, slow_except
from scripted_jobs import C10D, ETCD3, ETCD_V2, log_of, punctual_cluster, start

from rallypoint.testing.agent.run import replay
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.schedule import Schedule, Settle, Start, Wait
from rallypoint.testing.simulation import SimulatedCluster

pytestmark = pytest.mark.ci
REQUESTS = range(1, 64, sized(ci=6, slow=1))
"""A node sends fewer than these until its workers start."""


def violations(job, steps_for):
    found = {}
    for number in REQUESTS:
        cluster = SimulatedCluster(job)
        if violation := replay(Schedule(job, steps_for(number)), cluster)[1]:
            found[number] = f"{violation.invariant}: {violation.evidence}"
        if not any(fault.at_request for _, fault in cluster.struck):
            assert number > 1, "the node was never held up"
            break  # The node has sent fewer requests, so every higher number gives this same run.
    return found


@pytest.mark.parametrize(
    ("backend", "node"),
    [
        (C10D, "A"),
        pytest.param(ETCD_V2, "A", marks=pytest.mark.slow),
        pytest.param(ETCD_V2, "H", marks=pytest.mark.slow),
    ],
)
def test_the_others_start_a_later_round_and_delete_their_keys(backend, node):
    def steps(number):
        hold = Fault(FaultKind.PAUSE, node, 14, at_request=number)
        return *map(Start, "HAB"), Settle(), hold, Fault(FaultKind.FAIL_WORKER, "B"), Wait(1), Settle()

    assert violations(JobSpec(backend, 2, 3, 1, {"last_call_timeout": "1", "ports": "29500-29503"}), steps) == {}


@pytest.mark.parametrize("node", slow_except("AB", "A"))
@pytest.mark.parametrize(
    ("backend", "kind", "seconds"),
    [
        (C10D, FaultKind.CUT_STORE, 12),
        (ETCD3, FaultKind.LOSE_REPLY, 0),
    ],
)
def test_members_that_regroup_keep_their_workers(backend, kind, seconds, node):
    def steps(number):
        hold = Fault(kind, node, seconds, at_request=number, within="_regroup")
        return *map(Start, "ABC"), Settle(), hold, Fault(FaultKind.KILL, "C"), Wait(25)

    conf = {"last_call_timeout": "1", "node_unit": "2", "ports": "29500-29503", "outage_timeout": "40"}
    assert violations(JobSpec(backend, 2, 4, 3, conf), steps) == {}


def test_a_member_that_regroups_does_not_wait_for_a_lost_store_with_failed_workers():
    with punctual_cluster(JobSpec(C10D, 2, 4, 3, {"last_call_timeout": "1", "node_unit": "2"})) as cluster:
        start(cluster, "AB", standbys="C")
        hold = Fault(FaultKind.DELAY_REPLY, "B", 0.2, at_request=1, within="_exchange")
        cluster.inject(hold)
        cluster.inject(Fault(FaultKind.KILL, "C"))
        assert cluster.wait_until(lambda: any(fault == hold for _, fault in cluster.struck), 20)
        cluster.inject(Fault(FaultKind.KILL, "A"))
        cluster.advance(1)
        assert "for 900 s at most" in log_of(cluster, "B"), "B must wait for the next round by now"


@pytest.mark.parametrize(
    ("kind", "loss", "newcomers"),
    [
        (FaultKind.PAUSE, FaultKind.POWER_OFF, "C"),
        pytest.param(FaultKind.DELAY_REPLY, FaultKind.KILL, "C", marks=pytest.mark.slow),
        (FaultKind.DELAY_REPLY, FaultKind.KILL, ""),
    ],
)
def test_the_store_comes_back_empty_and_has_a_round_of_the_same_number(kind, loss, newcomers):
    def steps(number):
        hold = Fault(kind, "B", 4, at_request=number)
        relaunch = Fault(loss, "A"), Start("H", NodeSpec(host="A")), *map(Start, newcomers)
        return Start("A"), Start("B"), hold, Wait(1), *relaunch, Wait(20), Settle()

    assert violations(JobSpec(C10D, 2, 2, 1, {"ports": "29500-29503"}), steps) == {}


@pytest.mark.parametrize("backend", [C10D, ETCD3])
def test_a_signal_for_a_node_that_exits_with_an_error_frees_the_port_all_the_same(backend):
    def steps(number):
        nodes = Start("A"), Start("B"), Start("C", NodeSpec(conf="health_command=true"))
        failure = Fault(FaultKind.FAIL_HEALTH, "C"), Fault(FaultKind.FAIL_WORKER, "C")
        return *nodes, Settle(), *failure, Fault(FaultKind.TERMINATE, "C", at_request=number), Settle()

    assert violations(JobSpec(backend, 1, 3, 3, {"last_call_timeout": "1", "ports": "29500"}), steps) == {}
