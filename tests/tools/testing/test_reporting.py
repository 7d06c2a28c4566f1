"""Failures and errors in schedules are readable."""

import re
import traceback
from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import Phase, settings

from rallypoint.cli.main import main
from rallypoint.testing import BackendTests, Fault, FaultKind, JobMachine, JobSpec, NodeSpec, Start, Violation, Wait
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.reporting import NOT_REPEATED
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.schedule_reader import load_schedule


def run_jobs(folder, examples):
    class Mine(JobMachine):
        schedule_folder = folder
        faults = ()
        max_nodes = 2
        policies = False

    how = {"max_examples": examples, "phases": [Phase.generate], "derandomize": True, "database": None}
    Mine.TestCase.settings = settings(Mine.TestCase.settings, **how)
    Mine.TestCase().runTest()


@pytest.mark.ci
@pytest.mark.parametrize("repeats", [True, False])
def test_a_failure_has_the_promise_the_steps_and_the_place_of_the_logs(tmp_path, monkeypatch, repeats):
    evidence = ["planted"] if repeats else iter(["planted"])
    monkeypatch.setitem(INVARIANTS, "WorldAgree", lambda history: evidence)
    with pytest.raises(Violation, match="WorldAgree: planted") as failure:
        run_jobs(tmp_path, 1)
    notes, log = failure.value.__notes__, tmp_path / "Mine-WorldAgree.log"
    assert "state.is_a_rendezvous()" in notes or not repeats
    assert notes[notes.index("The steps of the job:") + 1 :][:4] == [
        "  start N1",
        "  start N2",
        "  settle",
        f"The logs of all nodes: {log}",
    ]
    assert (NOT_REPEATED in notes) != repeats
    assert "".join(traceback.format_exception(failure.value)).count("\n") < 40
    assert " N2 | " in log.read_text()
    assert load_schedule(log.with_suffix(".json").read_text()) == failure.value.schedule


@pytest.mark.ci
def test_a_test_that_passes_names_the_invariants_that_never_applied(tmp_path, monkeypatch):
    monkeypatch.setitem(INVARIANTS, "WorldAgree", replace(INVARIANTS["WorldAgree"], about=lambda history: ()))
    with pytest.warns(UserWarning, match="^8 of 9 invariants checked; not checked: WorldAgree$"):
        run_jobs(tmp_path, 1)


@pytest.mark.parametrize(
    ("old", "new", "field"),
    [
        ('"min_nodes": 1', '"min_nodes": 3', "job.min_nodes"),
        ('"min_nodes": 1,', "", "job.min_nodes"),
        ('"29500"', "29500", "job.conf['ports']"),
        ('"simulated"', "[]", "cluster"),
        ('"workers": 2', '"workers": 2000', "steps[0].start.spec.workers"),
        ('"workers"', '"wokers"', "steps[0].start.spec"),
        ('"seconds": 6', '"seconds": "6"', "steps[1].wait.seconds"),
        ('{"seconds": 6}', "6", "steps[1].wait"),
        ('"wait"', '"melt"', "steps[1]"),
        ('"kill"', '"melt"', "steps[2].fault.kind"),
    ],
)
def test_an_error_in_a_schedule_names_its_field(old, new, field):
    steps = (Start("A", NodeSpec(workers=2)), Wait(6), Fault(FaultKind.KILL, "A"))
    text = Schedule(JobSpec("c10d", 1, 2, conf={"ports": "29500"}), steps).dumps()
    with pytest.raises(ValueError, match=re.escape(f"{field}: ")):
        load_schedule(text.replace(old, new))


def test_a_misspelt_field_of_a_schedule_is_an_error_and_a_note_is_not():
    schedule = Schedule(JobSpec("c10d", 1, 2))
    with pytest.raises(ValueError, match="'policy' is unknown: write 'policies'"):
        load_schedule(schedule.dumps().replace("policies", "policy"))
    assert load_schedule(schedule.dumps().replace("{", '{"comment": "from a nightly run", ', 1)) == schedule
    assert load_schedule(schedule.dumps().replace("version", "torch_version")) == schedule


@pytest.mark.ci
def test_a_replay_says_that_it_has_skipped_the_fault_of_an_unknown_node(tmp_path, capfd):
    file = tmp_path / "schedule.json"
    file.write_text(Schedule(JobSpec("rallypoint-c10d", 1, 1), (Start("N1"), Fault(FaultKind.KILL, "n1"))).dumps())
    assert main(["replay", str(file)]) == 0
    assert "skipped the faults of 'n1'" in capfd.readouterr().out


def test_a_backend_whose_result_lacks_a_field_is_told_so():
    backend = SimpleNamespace(set_state=lambda state, token: (state, 1))
    with pytest.raises(AssertionError, match=r"set_state must return \(state, token, has_set\)"):
        BackendTests().test_the_first_state_is_set_without_a_token(lambda run_id: backend)


@pytest.mark.parametrize("conf", ["outage_timeout=soon", "outage_timeot=5", "hook", "node_unit=2"])
def test_an_invalid_option_names_its_field_unless_the_backend_is_foreign(conf):
    node = NodeSpec(conf=conf)
    with pytest.raises(ValueError, match=re.escape("steps[1].start.spec.conf: ")):
        load_schedule(Schedule(JobSpec("rallypoint-c10d", 1, 2), (Start("A"), Start("B", node))).dumps())
    with pytest.raises(ValueError, match=re.escape("job.conf: ")):
        load_schedule(Schedule(JobSpec("rallypoint", 1, 2, conf=node.options)).dumps())
    foreign = Schedule(JobSpec("c10d", 1, 2, conf=node.options))
    assert load_schedule(foreign.dumps()) == foreign
