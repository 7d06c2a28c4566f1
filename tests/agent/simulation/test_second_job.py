"""A second job of one node under the first one's id learns of that in time, and does not disturb the first."""

import itertools

import pytest
from scripted_jobs import ETCD3, EVERY_BACKEND, log_of, punctual_cluster, seconds_until_training, start

from rallypoint.model.agent.job.messages import SECOND_JOB
from rallypoint.testing.agent.invariants.promises.reports import read_accounts
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec


@pytest.fixture(autouse=True)
def each_node_has_its_own_argument(monkeypatch):
    launcher, seeds = installed_program().module("torch.distributed.launcher.api"), itertools.count()
    launch = launcher.launch_agent
    monkeypatch.setattr(launcher, "launch_agent", lambda config, script, _: launch(config, script, [next(seeds)]))


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("delay_s", [0, 20])
def test_on_the_same_machine_it_exits(backend, delay_s):
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        cluster.start_node("A")
        cluster.advance(delay_s)
        cluster.start_node("B", NodeSpec(host="A"))
        cluster.advance(10)
        [first] = cluster.training_nodes()
        [second] = set("AB") - {first}
        assert cluster.exit_codes() == {second: 1}, cluster.timeline()
        assert SECOND_JOB in log_of(cluster, second)
        cluster.finish_training()
        cluster.advance(20)
        assert (cluster.exit_codes()[first], len(cluster.workers()), cluster.world.crashes) == (0, 1, [])


def test_on_another_machine_it_warns_and_can_take_over():
    with punctual_cluster(JobSpec(ETCD3, 1, 1)) as cluster:
        start(cluster, "A", "B")
        assert SECOND_JOB in log_of(cluster, "B")
        cluster.inject(Fault(FaultKind.TERMINATE, "A"))
        seconds_until_training(cluster, "B")


def test_its_failure_is_no_part_of_the_first_ones_success():
    with punctual_cluster(JobSpec(ETCD3, 1, 1)) as cluster:
        start(cluster, "A", "B")
        cluster.advance(70)
        cluster.finish_training()
        cluster.advance(10)
        assert [(job.ending, *agents) for job, agents in read_accounts(cluster)] == [
            ("succeeded", "A"),
            ("failed", "B"),
        ]
