"""A newcomer with other options than the job's gets the error, and the members go on."""

import re

import pytest
from scripted_jobs import (
    ETCD,
    ETCD3,
    ETCD_V2,
    EVERY_BACKEND,
    log_of,
    round_sizes,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.model.agent.job.planning import REFUSE, plan_round
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import INTERRUPTED, Member, Record
from rallypoint.model.agent.job.rules import Rules
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import SimulatedCluster


def job(backend, node_unit, **conf):
    return SimulatedCluster(JobSpec(backend, 2, 4, 0, {"last_call_timeout": "1", "node_unit": str(node_unit), **conf}))


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize(("of_job", "of_node"), [(2, 1), (1, 2)])
@with_rare_polls
def test_another_node_unit_restarts_nobody(backend, of_job, of_node):
    with job(backend, of_job) as cluster:
        start(cluster, "AB")
        cluster.start_node("X", rdzv_configs={"node_unit": str(of_node)})
        cluster.advance(20)
        assert re.search(f"the job has node_unit={of_job}.* node_unit={of_node}", cluster.timeline())
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A", "B"], [2])


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_another_nnodes_does_not_take_the_run_over_between_two_rounds(backend):
    with job(backend, 1) as cluster:
        start(cluster, "AB")
        cluster.start_node("X", min_nodes=3, max_nodes=3)
        cluster.advance(2)
        cluster.start_node("C")
        cluster.advance(20)
        assert re.search("the run is for --nnodes=2:4.* --nnodes=3:3", cluster.timeline())
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A", "B", "C"], [2, 3])


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_killed_job_can_be_launched_again_with_other_options_at_once(backend):
    with job(backend, 2, outage_timeout="15") as cluster:
        start(cluster, "AB")
        for name in "AB":
            cluster.inject(Fault(FaultKind.KILL, name))
        for name in "XYZ":
            cluster.start_node(name, min_nodes=3, max_nodes=3, rdzv_configs={"node_unit": "3"})
        seconds_until_training(cluster, "XYZ")


def test_a_member_whose_last_round_broke_before_it_got_its_ranks_is_not_refused():
    first = Record(job_id="1", round_id="1", round=1, phase=INTERRUPTED)
    member = Offer(Member("a", "a", "a", 0, "a"), node_rank=1, known=first, last_rank=1)
    newcomer = Offer(Member("x", "x", "x", 0, "x"), node_rank=1)
    plan = plan_round(Rules(1, 2), first._replace(round_id="2", round=2), None, [member, newcomer], "3")
    assert (plan.action, plan.nodes) == (REFUSE, (newcomer,))


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize(("host_of_b", "host_of_c", "warnings"), [("A", "", 1), ("", "", 0), ("A", "A", 0)])
def test_a_standby_on_an_idle_host_points_out_two_nodes_on_one_host(backend, host_of_b, host_of_c, warnings):
    with SimulatedCluster(JobSpec(backend, 2, 2, 0)) as cluster:
        start(cluster, "AB", B=NodeSpec(host=host_of_b))
        cluster.start_node("C", NodeSpec(host=host_of_c))
        cluster.advance(10)
        assert len(re.findall("2 nodes.* --ntasks-per-node=1", log_of(cluster, "C"))) == warnings
