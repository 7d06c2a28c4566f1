"""What a class that derives from ``JobMachine`` overrides or disables has its effect, whichever release it is for."""

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule, run_state_machine_as_test
from samples import slow_except

from rallypoint import testing
from rallypoint.testing import Fault, FaultKind, Finish, JobMachine, NodeSpec, Opening, Settle, Violation, Wait
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.moves import MOVES, Move, fail_worker

pytestmark = pytest.mark.ci
RULES = """fail_worker lose_node add_node disturb_warm_job disturb_node disturb_store cut_members_from_store
    strike_during_a_change delay_a_write leave_alone end_training""".split()  # noqa: SIM905


class Small(JobMachine):
    max_nodes = 2
    max_workers = 1
    policies = False


def keeping_only(*names):
    return type("Few", (Small,), {name: None for name in RULES if name not in names})


def play(machine, examples=4, steps=3):
    """Return the schedules of the jobs."""
    schedules = []

    class Recorded(machine):
        def teardown(self):
            if hasattr(self, "run"):
                schedules.append(self.run.schedule)
            super().teardown()

    how = {"derandomize": True, "database": None, "deadline": None, "suppress_health_check": list(HealthCheck)}
    size = {"max_examples": examples, "stateful_step_count": steps, "phases": [Phase.generate]}
    run_state_machine_as_test(Recorded, settings=settings(report_multiple_bugs=False, **how, **size))
    return schedules


def faults_in(schedules):
    return {step.kind for schedule in schedules for step in schedule.steps if isinstance(step, Fault)}


@pytest.fixture(autouse=True)
def schedule_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(JobMachine, "schedule_folder", tmp_path)


def test_every_move_of_a_campaign_is_a_rule():
    names = {move.make.__name__ for move in MOVES} - {"race"} | {"race_changes", "make_move"}
    assert {each.function.__name__ for each in Small().rules} == names


def test_an_overridden_rule_takes_the_place_of_ours():
    class Mine(keeping_only()):
        @rule(node=st.integers(0, 3))
        def lose_node(self, node):
            Small.lose_node(self, FaultKind.KILL_AGENT, node, Settle(), comes_back=True)

    assert faults_in(play(Mine)) == {FaultKind.KILL_AGENT}


def test_each_rule_can_be_called_with_its_first_arguments():
    class Mine(Small):
        backend = "rallypoint-etcd3"
        max_nodes = 3

        def draw_job(self, nodes):
            return testing.JobSpec(self.backend, 1, 3, 9, {"last_call_timeout": "1"})

        @rule(data=st.data())
        def make_move(self, data):
            self.fail_worker(0, Settle())
            self.lose_node(FaultKind.TERMINATE, 1, Settle(), False)
            self.add_node(NodeSpec(), Settle())
            self.disturb_node(FaultKind.PAUSE, 0, 1, Settle())
            self.disturb_store(FaultKind.STORE_SLOW, 1, Settle())
            self.disturb_warm_job(None, 0, 1)
            self.cut_members_from_store(1, Settle())
            self.strike_during_a_change(data, 0, Settle())
            self.delay_a_write(data=data, node=0, afterwards=Settle())
            self.leave_alone(0, 0)
            self.is_a_rendezvous()
            self.keeps_rallypoints_promises()

    (schedule,) = play(Mine, examples=1, steps=2)
    faults = [step for step in schedule.steps if isinstance(step, Fault)]
    assert faults[0] == Fault(FaultKind.FAIL_WORKER, "N1")
    kinds = ["terminate", "pause", "store slow", "store restart", "cut store"]
    assert [fault.kind.value for fault in faults[1:6]] == kinds
    assert sum(bool(fault.at_request) for fault in faults) >= 2


@pytest.mark.parametrize(("fails", "last_step"), [(False, Finish()), (True, Fault(FaultKind.FAIL_WORKER, "N1"))])
def test_a_machine_can_be_called_by_hand(fails, last_step):
    machine = Small()
    machine.start_job(opening=Opening(testing.JobSpec(Small.backend, 1, 1), [NodeSpec()], Settle()))
    machine.end_training(Wait(0), 0, fails)
    machine.teardown()
    assert machine.run.schedule.steps[-1] == last_step
    assert machine.cluster.exit_codes() == {"N1": int(fails)}


def test_a_class_with_its_own_moves_makes_only_those():
    def pause(job):
        job.perform(Fault(FaultKind.PAUSE, job.pick(["N1", "N2"]), 1))

    class Mine(Small):
        moves = (Move(pause), Move(fail_worker))

    assert faults_in(play(Mine, examples=8)) == {FaultKind.PAUSE, FaultKind.FAIL_WORKER}


def test_a_class_without_make_move_has_only_its_own_rules():
    class Mine(Small):
        make_move = None

        @rule()
        def pause(self):
            self.perform(Fault(FaultKind.PAUSE, self.pick(["N1", "N2"]), 1))

    assert faults_in(play(Mine)) == {FaultKind.PAUSE}


class WithOwnConf(keeping_only("leave_alone")):
    def draw_conf(self, data):
        return {**super().draw_conf(data), "join_timeout": data.draw(st.sampled_from(["401", "402"]))}


class StartsWithData(WithOwnConf):
    @initialize(data=st.data())
    def start_job(self, data):
        super().start_job(data)


class StartsWithoutData(WithOwnConf):
    @initialize()
    def start_job(self):
        super().start_job()


@pytest.mark.parametrize("machine", slow_except([WithOwnConf, StartsWithData, StartsWithoutData], StartsWithData))
def test_hypothesis_draws_the_job_and_the_users_options(machine):
    jobs = [schedule.job for schedule in play(machine, examples=12, steps=2)]
    assert {job.conf["join_timeout"] for job in jobs} == {"401", "402"}
    assert len({job.seed for job in jobs}) > 1


@pytest.mark.parametrize("name", ["is_a_rendezvous", "keeps_its_promises", "check_promises"])
def test_an_overridden_check_takes_the_place_of_ours(name, monkeypatch):
    calls = []

    def check(self):
        calls.append(name)

    class WithoutEnd(Small):
        def end_job(self):
            """The end of a job checks everything."""

    monkeypatch.setitem(INVARIANTS, "WorldAgree", lambda history: ["planted"])
    with pytest.raises(Violation, match="planted"):
        play(WithoutEnd, examples=1, steps=1)
    play(type("Mine", (WithoutEnd,), {name: check if name == "check_promises" else invariant()(check)}), 1, 1)
    assert calls


def test_a_failure_is_a_story_of_rules_that_fails_again_when_it_is_pasted():
    class Mine(keeping_only("fail_worker", "leave_alone")):
        @invariant()
        def never_restarts(self):
            assert len(self.run.history.rounds) < 2, "restarted"

    with pytest.raises(AssertionError, match="restarted") as failure:
        play(Mine, examples=20)
    notes = "\n".join(failure.value.__notes__)
    story = notes[notes.index("state = ") : notes.index("state.teardown()")]
    assert "state.fail_worker(" in story
    names = {name: getattr(testing, name) for name in testing.__all__} | {"Recorded": Mine}
    with pytest.raises(AssertionError, match="restarted"):
        exec(story, names)
    names["state"].cluster.close()


class WithTheReleasedSignature(Small):
    @initialize()
    def start_job(self, data=None):
        super().start_job(data)


class WithDataOfItsOwn(Small):
    @initialize(data=st.data())
    def start_job(self, data):
        self.is_special = data.draw(st.booleans())
        super().start_job()


class WithAChoiceInItsConstructor(Small):
    def __init__(self):
        super().__init__()
        self.size = self.pick([1, 2])


@pytest.mark.parametrize("machine", [WithTheReleasedSignature, WithDataOfItsOwn, WithAChoiceInItsConstructor])
def test_a_class_that_begins_in_its_own_way_runs_different_jobs(machine):
    assert len({schedule.dumps() for schedule in play(machine)}) > 1
