"""Simulated jobs with keep_workers keep all invariants of a job, and those of the workers' state."""

from collections import defaultdict

import pytest
from hypothesis import settings
from hypothesis.stateful import invariant

from rallypoint.testing import Fault, FaultKind, JobMachine, JobSpec, NodeSpec, Settle, Start, Wait
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.simulation import Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

pytestmark = pytest.mark.ci
ETCD3, KEEP = "rallypoint-etcd3", {"keep_workers": "true"}
LOSSES = FaultKind.KILL, FaultKind.KILL_AGENT, FaultKind.POWER_OFF, FaultKind.TERMINATE


def age(state):
    return state[-1].time if state else 0


def check_states(cluster):
    groups = defaultdict(list)
    for worker in cluster.worker_processes():
        if worker.begun_with is not None:
            groups[worker.record.token].append(worker)
        if worker.predecessor is not None:
            assert worker.predecessor.has_parked, "a worker was kept without its word"
            assert not worker.predecessor.signalled_at, "a worker was kept after a signal"
    for group in groups.values():
        newest = max((worker.brought for worker in group), key=age)
        assert all(worker.begun_with == newest for worker in group), "a member has not begun with the newest state"


def check_no_worker_is_left(cluster):
    cluster.advance(2)
    for worker in cluster.worker_processes():
        assert worker.exit_code is not None or not worker.agent.is_dead, "a worker has outlived its agent"


class Keeping(JobMachine):
    backend = ETCD3
    conf = KEEP

    @invariant()
    def members_begin_with_the_newest_state(self):
        check_states(self.cluster)

    def end_job(self):
        super().end_job()
        check_states(self.cluster)
        check_no_worker_is_left(self.cluster)


class KeepingOnC10d(Keeping):
    backend = "rallypoint-c10d"


TestKeeping = Keeping.TestCase
TestKeeping.settings = settings(TestKeeping.settings, max_examples=max(1, settings().max_examples // 10))
TestKeepingOnC10d = pytest.mark.slow(KeepingOnC10d.TestCase)


def train(nodes, program=None):
    """A and B train with two workers each, and any further nodes are standbys."""
    job = JobSpec(ETCD3, 2, 2, 3, {**KEEP, "hang_timeout": "5", "outage_timeout": "15"}, collectives_hang=True)
    run = JobRun(SimulatedCluster(job, program))
    for node in nodes:
        run.perform(Start(node, NodeSpec(workers=2)))
        if node != "A":
            run.perform(Settle())
    run.perform(Wait(3))
    return run


def assert_goes_on(run, steps, earlier):
    """No step is lost, and A still has its first processes."""
    assert run.play([*steps, Settle(), Wait(3)]) is None
    check_states(run.cluster)
    workers = [worker for worker in run.cluster.worker_processes() if worker.record.node == "A"]
    assert earlier
    assert workers[-1].begun_with[: len(earlier)] == earlier
    assert [worker.predecessor for worker in workers].count(None) == 2


def state_of(run, node):
    return next(worker.state for worker in run.cluster.worker_processes() if worker.record.node == node)


@pytest.mark.parametrize("kind", [*LOSSES, FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER, FaultKind.ISOLATE])
def test_no_fault_of_one_node_costs_a_step_or_the_processes_of_another(kind):
    run = train("ABC")
    with run.cluster as cluster:
        assert_goes_on(run, [Fault(kind, "B", seconds=50 * (kind not in LOSSES))], state_of(run, "B"))
        check_no_worker_is_left(cluster)


@pytest.mark.parametrize("kind", [FaultKind.KILL, FaultKind.POWER_OFF])
def test_a_receiver_that_is_lost_during_the_copy_costs_nothing(kind):
    run = train("ABCD")
    with run.cluster as cluster:
        earlier = state_of(run, "B")
        run.perform(Fault(FaultKind.KILL, "B"))
        assert cluster.wait_for_change(lambda: {"C", "D"} & set(cluster.training_nodes()), 60)
        receiver = cluster.worker_processes()[-1]
        assert receiver.begun_with is None
        assert_goes_on(run, [Fault(kind, cluster.training_nodes()[1])], earlier)


def test_parked_workers_wait_for_a_node_beyond_their_lifetime():
    run = train("AB")
    with run.cluster:
        assert_goes_on(run, [Fault(FaultKind.KILL, "B"), Wait(300), Start("C")], state_of(run, "B"))


def test_the_checks_find_an_agent_that_keeps_workers_that_have_not_parked():
    file = "model/agent/workers/parking.py"
    source, condition = (PACKAGE / file).read_text(), "if worker.word.is_parked:"
    assert condition in source
    run = train("ABC", Program(sources={file: source.replace(condition, "if worker.word.is_listening:")}))
    with run.cluster as cluster:
        assert run.play([Fault(FaultKind.POWER_OFF, "B"), Settle()]) is not None
        with pytest.raises(AssertionError, match="without its word"):
            check_states(cluster)
