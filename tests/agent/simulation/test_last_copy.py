"""No command destroys the last copy of the kept workers' state, unless it has to and says so."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from operator_calls import Call, program_with_commands
from samples import slow_except
from scripted_jobs import ETCD, ETCD3, ETCD_V2

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

pytestmark = pytest.mark.ci
INDEXES = st.integers(0, 3)


class OperatedJob(RuleBasedStateMachine):
    """An operator gives commands at any moment, while new nodes take long to build their model, and others are lost."""

    cluster = None
    sources = ()

    @initialize(
        size=st.sampled_from([(2, 2, 1), (1, 2, 1), (1, 1, 1), (2, 3, 1), (2, 4, 2)]),
        has_handler=st.booleans(),
        backend=st.sampled_from([ETCD3, ETCD, ETCD_V2]),
        workers=st.integers(1, 2),
        seed=st.integers(0, 1000),
    )
    def start_job(self, size=(2, 2, 1), has_handler=False, backend=ETCD3, workers=1, seed=0):
        low, high, unit = size
        conf = {"keep_workers": "true", "last_call_timeout": "2", "node_unit": str(unit)}
        self.cluster = SimulatedCluster(
            JobSpec(backend, low, high, 3, conf, seed=seed), program_with_commands(*self.sources)
        )
        self.script = {"workers": workers, "stop_s": 2 if has_handler else 0}
        self.protected = ()
        self.is_stopped = False
        nodes = "ABCD"[:high]
        for node in nodes:
            self.start_node(node)
        assert self.cluster.wait_until(lambda: len({each.record.node for each in self.holders()}) == high, 60)
        self.the_last_copy_stays()

    def start_node(self, name, build_s=0):
        self.cluster.start_node(name, NodeSpec(start_s=build_s, **self.script))

    def nodes(self):
        return [node for node in self.cluster.agents if node not in self.cluster.exit_codes()]

    def holders(self):
        """Return the living workers with a committed state, except those of standbys."""
        workers = self.cluster.worker_processes()
        rounds = [int(each.environment["RALLYPOINT_ROUND"]) for each in workers]
        latest = [each for each, number in zip(workers, rounds, strict=True) if number == max(rounds)]
        return [each for each in latest if each.state and each.exit_code is None]

    def call(self, kind, node="", **options):
        call = Call(self.cluster, kind, node, **{"timeout_s": 150, **options})
        call.result()
        self.cluster.advance(0.5)
        return call

    @rule(build_s=st.sampled_from([40, 0]))
    def add_node(self, build_s=40):
        if not self.is_stopped:
            self.start_node(f"N{len(self.cluster.agents)}", build_s)
            self.cluster.advance(5)

    @rule(index=INDEXES, is_replaced=st.booleans(), step_s=st.sampled_from([0, 45]))
    def drain(self, index=0, is_replaced=True, step_s=0):
        """Only a job of one node may have to rely on its handler."""
        if is_replaced:
            self.add_node()
        if self.is_stopped:
            return
        for worker in self.holders():
            if worker.begun_with is not None:
                worker.computes_until = self.cluster.now + step_s
        is_alone = len(self.cluster.training_nodes()) == 1 or self.cluster.job.max_nodes == 1
        self.last = self.call("drain", self.nodes()[index % len(self.nodes())])
        if is_alone and self.script["stop_s"] and self.last.step.progress.warning:
            self.protected = ()
        for worker in self.holders():
            worker.computes_until = 0

    @rule(kind=st.sampled_from(["restart", "restart", "stop"]))
    def end_all_workers(self, kind):
        if self.is_stopped:
            return
        holders, self.last = self.holders(), self.call(kind)
        if holders:
            self.last.succeeds()
            assert "discards" in self.last.step.progress.warning, self.cluster.timeline()
            can_save = any(each.signalled_at and each.begun_with is not None for each in holders)
            assert can_save or not self.script["stop_s"], self.cluster.timeline()
        self.protected, self.is_stopped = (), kind == "stop"

    @rule(index=INDEXES)
    def replace_killed_node(self, index):
        if not self.is_stopped:
            self.add_node()
            self.cluster.inject(Fault(FaultKind.KILL, self.nodes()[index % len(self.nodes())]))
            self.cluster.advance(20)
            self.protected = ()

    @rule(seconds=st.sampled_from([2, 45]))
    def wait(self, seconds):
        self.cluster.advance(seconds)

    @invariant()
    def the_last_copy_stays(self):
        """The latest commit is left out, because its vote may not have reached all members."""
        assert self.cluster.world.crashes == []
        assert {each.environment["RALLYPOINT_FAILURE_COUNT"] for each in self.cluster.workers()} == {"0"}
        newest = max((each.state for each in self.holders()), key=lambda state: state[-1].time, default=())
        is_kept = newest[: len(self.protected)] == self.protected
        assert is_kept, f"the last copy is lost\n{self.cluster.timeline()}"
        self.protected = newest[:-1]

    def teardown(self):
        if self.cluster is not None:
            self.cluster.close()


TestOperatedJob = OperatedJob.TestCase
TestOperatedJob.settings = settings(
    TestOperatedJob.settings, max_examples=max(1, settings().max_examples // 10), stateful_step_count=6
)


@pytest.fixture
def job():
    yield (job := OperatedJob())
    job.teardown()


def with_edit(file, old, new):
    source = (PACKAGE / file).read_text()
    assert old in source
    return ((file, source.replace(old, new)),)


def drain_both_nodes(job, **script):
    job.start_job(**script)
    for step_s in 45, 0:
        job.drain(step_s=step_s)
        job.last.succeeds()
        job.the_last_copy_stays()
        assert not job.last.step.progress.warning


@pytest.mark.parametrize("has_handler", slow_except([False, True], True))
def test_all_nodes_are_drained_in_turn_without_the_loss_of_a_step(job, has_handler):
    drain_both_nodes(job, has_handler=has_handler)


MISTAKES = {
    "no wait for the hand-over": (
        "model/agent/job/holders.py",
        "return any(node.has_any",
        "return False and any(node.has_any",
    ),
    "no wait for the step": ("model/agent/job/machine/obeying.py", "waited_s < order.patience_s", "False"),
    "a signal to all": ("model/agent/job/drain.py", "stop_signal=NO_SIGNAL", "stop_signal=15"),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_invariant_finds_a_careless_drain(job, mistake):
    job.sources = with_edit(*MISTAKES[mistake])
    with pytest.raises(AssertionError, match="the last copy is lost"):
        drain_both_nodes(job, has_handler=True)


def test_the_only_member_is_drained_only_by_force_if_it_cannot_save(job):
    job.start_job((1, 1, 1))
    job.drain()
    job.last.fails("state")
    job.the_last_copy_stays()
    forced = job.call("drain", "A", force=True)
    forced.succeeds()
    assert "discards" in forced.step.progress.warning


def test_a_node_that_never_gets_the_state_can_be_drained_but_the_holder_cannot(job):
    job.start_job()
    job.add_node(build_s=1000)
    job.call("drain", "A").succeeds()
    job.add_node()
    verdict, text = job.call("drain", "B", timeout_s=20).result()
    assert (verdict, "state" in text) == ("wait", True)
    job.call("drain", "N2").succeeds()
    job.the_last_copy_stays()


def test_a_drain_goes_on_if_a_step_never_ends_and_says_that_the_state_is_lost(job):
    job.start_job()
    job.drain(step_s=1000)
    job.last.succeeds()
    assert "was lost" in job.last.step.progress.warning


@pytest.mark.parametrize("kind", ["restart", "stop"])
def test_a_handler_gets_its_signal_only_after_the_hand_over(job, kind):
    job.start_job(has_handler=True)
    job.drain()
    job.end_all_workers(kind)


def test_a_stop_between_two_rounds_says_that_it_discards_the_state(job):
    job.start_job()
    assert "state" in job.call("drain", "B", force=True).step.progress.warning
    job.wait(10)
    assert job.holders()
    job.end_all_workers("stop")
