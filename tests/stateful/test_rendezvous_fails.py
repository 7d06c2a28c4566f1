"""The state machine of test_rendezvous.py can fail, its failures repeat, and others can point it at their classes."""

import importlib
import re
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from handler_jobs import with_warm_nodes
from planted_machines import PLANTED_RANKS, find_failure, invariant_that_failed, story_of, with_bug
from samples import sized, slow_except
from torch.distributed.elastic.rendezvous import etcd_rendezvous as pytorch

from rallypoint.cli import replay
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import membership
from rallypoint.testing import (
    CreateBackendMachine,
    Etcd3Machine,
    EtcdMachine,
    PyTorchEtcdMachine,
    RendezvousMachine,
    Violation,
    run_machine,
)
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.handlers.tried import find_rules_without_effect
from rallypoint.testing.results import defect_of

pytestmark = pytest.mark.ci


class ForgetfulHandler(EtcdRendezvousHandler):
    def get_run_id(self):
        return "another run"


class DeafHandler(pytorch.EtcdRendezvousHandler):
    def num_nodes_waiting(self):
        return 0


def derive(machine, **attributes):
    return type(machine.__name__, (machine,), attributes)


def paste(text, machine):
    """Run a printed example, and return its violation."""
    names = {machine.__name__: machine}
    with pytest.raises(Violation) as raised:
        exec(text, names)
    names["state"].close()
    return raised.value


@with_warm_nodes
def test_a_simulated_failure_shrinks_and_repeats_on_real_etcd_with_one_word_changed():
    machine = derive(RendezvousMachine, handler_class=ForgetfulHandler, calls_race_under_faults=None)
    found = find_failure(machine, shrinks=True)
    assert "another run" in found.evidence
    assert story_of(found).count("then=") == 1
    assert paste(story_of(found), machine).evidence == found.evidence
    real = paste(story_of(found).replace("simulated", "real"), machine)
    assert "another run" in real.evidence
    assert not real.schedule.is_simulated


def test_pytorchs_handler_shows_a_known_defect_whose_schedule_can_be_replayed(tmp_path):
    found = find_failure(PyTorchEtcdMachine)
    (tmp_path / "failure").write_text(str(found))
    assert defect_of(found)
    assert found.summary in CliRunner().invoke(replay.command, [str(tmp_path / "failure")]).output


def test_a_stored_example_still_shows_its_defect():
    text = """state = PyTorchEtcdMachine()
(nodes_0,) = state.run_begins(nnodes=(1, 3), late_nodes=0, then='complete a round')
state.reply_is_lost(node=nodes_0, then='complete a round', write=2)
state.zero_promises_are_broken()"""
    assert defect_of(paste(text, PyTorchEtcdMachine)) == "L-M"


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    return importlib.import_module("fixed_handler")


@pytest.mark.parametrize("cluster", slow_except(["simulated", "real"], "simulated"))
def test_a_defect_of_pytorch_can_be_fixed_in_a_subclass_or_passed_over(example, cluster):
    def lose_reply_of_counter(**attributes):
        state = derive(example.FixedMachine, **attributes)()
        (node,) = state.run_begins((1, 1), 0, 0, cluster)
        state.reply_is_lost(node, 2, ROUND)
        state.teardown()
        return state.session.results[0].counts

    with pytest.raises(Violation, match=r"\[L-L\]"):
        lose_reply_of_counter(handler_class=None)
    assert lose_reply_of_counter(handler_class=None, known_defects={"L-L"})["stopped at L-L"]
    assert lose_reply_of_counter()["groups"]


def test_known_defects_do_not_excuse_a_handler_that_counts_nobody(example):
    assert find_failure(derive(example.FixedMachine, handler_class=DeafHandler)).invariant == "EventuallyTold"


@pytest.mark.slow
def test_a_fix_of_pytorchs_handler_gets_the_machine_further(example):
    fixed = example.FixedMachine
    assert defect_of(find_failure(derive(fixed, handler_class=None))) in ("L-L", "L-O")
    example.test_only_known_defects_remain()
    assert defect_of(find_failure(derive(fixed, known_defects=fixed.known_defects - {"L-C"}))) == "L-C"


@pytest.mark.parametrize(
    ("machine", "attributes", "advice"),
    [
        (PyTorchEtcdMachine, {"handler_class": ForgetfulHandler}, "derive it from torch"),
        (EtcdMachine, {"handler_class": type("f.<locals>.Handler", (EtcdRendezvousHandler,), {})}, "top level"),
        (PyTorchEtcdMachine, {"known_defects": "L-M"}, "give a set"),
        (EtcdMachine, {"handler_cls": ForgetfulHandler}, "write handler_class"),
        (EtcdMachine, {"handler_class": EtcdRendezvousHandler}, "into a subclass"),
        (RendezvousMachine, {"backend": "c10d"}, "name one of"),
    ],
)
def test_a_machine_that_would_not_test_what_it_names_is_refused(machine, attributes, advice):
    with pytest.raises(UnusableError, match=advice):
        run_machine(derive(machine, **attributes), 1)


@pytest.mark.parametrize("backend", slow_except(list(MACHINES)[:3], "rallypoint-etcd3"))
@pytest.mark.parametrize(("bug", "invariant"), PLANTED_RANKS)
def test_a_wrong_rank_or_world_size_is_found(backend, bug, invariant):
    machine = with_bug(MACHINES[backend], bug)
    for cluster in sized(ci=["simulated"], slow=["simulated", "real"]):
        assert invariant_that_failed(find_failure(machine, cluster=cluster)) == invariant


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "invariant"), [("last_call_skipped", "WorldBounds"), ("deadline_ignored", "BoundedCalls")]
)
def test_other_planted_bugs_are_found(bug, invariant):
    assert find_failure(with_bug(EtcdMachine, bug)).invariant == invariant


@pytest.mark.slow
def test_a_node_that_never_leaves_is_found_as_a_member_or_as_a_waiter():
    assert find_failure(with_bug(Etcd3Machine, "never_left")).invariant in ("LeavingLeaves", "CountMatchesWaiters")


def test_a_failure_is_reported_even_if_it_recurs_at_another_step():
    class Unsteady(EtcdMachine):
        steps, limit = 0, 2

        def check_invariants(self, *_):
            self.steps += 1
            if self.steps >= Unsteady.limit:
                Unsteady.limit = 1
                raise AssertionError("a fault of the test")

    assert "a fault of the test" in str(find_failure(Unsteady))


@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["simulated", "real"])
@pytest.mark.parametrize("machine", [EtcdMachine, CreateBackendMachine])
def test_a_compare_and_set_without_its_comparison_is_found(machine, cluster):
    """Which invariant objects first depends on who overwrites whom."""
    assert find_failure(with_bug(machine, "compare_dropped"), cluster=cluster)


def test_a_bug_that_the_model_and_the_live_code_share_is_found(monkeypatch):
    monkeypatch.setattr(membership, "count_waiting", lambda rules, document, keys: document.num_workers_waiting)
    state = EtcdMachine()
    state.run_begins((1, 2), 0, ROUND, "simulated")
    state.newcomers_wait_in_vain(1, "die")
    with pytest.raises(Violation, match="CountMatchesWaiters"):
        state.teardown()


def test_a_failure_of_our_own_node_says_what_was_expected_and_names_no_defect_of_pytorch():
    with closing(with_bug(EtcdMachine, "never_told")()) as state:
        (node,) = state.run_begins((1, 1), 0, ROUND, "simulated")
        state.node_is_paused_beyond_its_lease(node, ROUND)
        with pytest.raises(Violation) as raised:
            state.zero_promises_are_broken()
    assert raised.value.summary.startswith("Told: expected at least 1, as the node's round is over")
    assert "num_nodes_waiting() of node N0 has returned 0" in raised.value.summary
    assert "the run is final in round" in raised.value.summary
    assert not defect_of(raised.value)


def test_a_deviation_from_the_model_names_the_node_and_both_results():
    with closing(with_bug(Etcd3Machine, "ranks_rotated")()) as state:
        state.run_begins((2, 2), 0, 0, "simulated")
        state.run.checker.stop_checking("OneAddress", "Group")
        state.complete_round()
        first_line = state.run.compare_with_model().splitlines()[0]
    assert re.fullmatch(
        r"expected node N0 to return rank \d of 2 .*, but .* has returned rank \d of 2 in round \d+", first_line
    )


def test_a_fault_that_strikes_a_lone_node_has_no_effect():
    state = EtcdMachine()
    (node,) = state.run_begins((1, 2), 0, ROUND, "simulated")
    state.etcd_restarts(ROUND)
    state.node_joins(ROUND)
    state.reply_is_lost(node, 1, ROUND)
    state.teardown()
    without_effect = find_rules_without_effect(state.session.results)
    assert "etcd_restarts" in without_effect
    assert "reply_is_lost" not in without_effect
