"""A proof holds only if some constants and some first state satisfy what it assumes."""

import json

import pytest

from rallypoint.cli.main import main
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from prover_comparison import write_module
from samples import slow_except

from rallypoint.tla.tools import proof
from rallypoint.tla.tools.prover import vacuity
from rallypoint.tla.tools.prover.solver import Attempt
from rallypoint.tla.tools.prover.syntax import Module

pytestmark = pytest.mark.ci


def written(folder, given="TRUE", init="x = 0", assume="TRUE", step="UNCHANGED x", types="Nat"):
    lines = ["CONSTANT N", "VARIABLE x", f"ASSUME {assume}", f"Given == N \\in Nat /\\ {given}", "Small(n) == N = n"]
    lines += [f"Init == {init}", f"Next == {step}", f"Types == x \\in {types}"]
    lines += ["Invariant == Types", "Proved == Types"]
    return write_module(folder, "MeetingProof", lines)


def failures(folder, **parts):
    found = proof.prove(Module(written(folder, **parts)))
    return [(one.action, one.verdict) for one in found if one.verdict != HOLDS]


CASES = {
    "a false ASSUME": ({"assume": "N < 0"}, [("Given", VIOLATED)]),
    "a false Init": ({"init": "x = 0 /\\ x > N"}, [("Init", VIOLATED)]),
    "an empty set in Init": ({"init": "x \\in 1 .. -N"}, [("Init", VIOLATED)]),
    "an Init for no nodes": ({"init": "x = 0 /\\ \\A i \\in 1 .. N : x > i"}, [("Init", NOT_CHECKED)]),
    "a contradiction that the translation hides": (
        {"given": "Len(SelectSeq([i \\in {1} |-> i], LAMBDA i : TRUE)) > N"},
        [("Given", NOT_CHECKED)],
    ),
    "a contradiction in a type": (
        {"init": "x \\in [a : {k \\in 1 .. N : k \\div 0 = 7}]", "types": "[a : Nat]"},
        [("Init", NOT_CHECKED)],
    ),
    "many nodes": ({"given": "N > 6"}, []),
    "a choice in Init": ({"init": "x \\in 1 .. N /\\ x > 1"}, []),
    "a CHOOSE in Init": ({"init": "x = CHOOSE i \\in 0 .. N : TRUE"}, []),
    "an ASSUME that is not supported": ({"assume": "N ^ 2 >= 0"}, []),
}


@pytest.mark.parametrize("case", slow_except(CASES, "a false Init", "a contradiction that the translation hides"))
def test_a_proof_needs_a_first_state(tmp_path, case):
    parts, expected = CASES[case]
    assert failures(tmp_path, **parts) == expected


def test_the_command_fails_if_Given_contradicts_itself(tmp_path, capsys):
    written(tmp_path, given="N \\in 1 .. (N - 1)")
    assert main(["prove", "meeting", "--spec-dir", str(tmp_path), "--json", str(tmp_path / "proof.json")]) == 1
    assert "there are no constants that satisfy Given" in capsys.readouterr().out
    assert json.loads((tmp_path / "proof.json").read_text())["holds"] is False


@pytest.mark.slow
def test_a_solver_that_cannot_tell_does_not_make_the_proof_hold(tmp_path, monkeypatch):
    monkeypatch.setattr(vacuity, "ATTEMPTS", [Attempt(1)])
    assert failures(tmp_path) == [("Given", NOT_CHECKED)]


@pytest.mark.slow
def test_Given_cannot_hold_a_variable_still(tmp_path):
    with pytest.raises(UnusableError, match="takes the variable x for a constant"):
        failures(tmp_path, given="x = 0", step="TRUE")


@pytest.mark.slow
def test_an_action_may_take_any_true_arm_of_a_case(tmp_path):
    assert failures(tmp_path, step="CASE x >= 0 -> x' = 0 [] x = 0 -> x' = -1 [] OTHER -> FALSE") == [("", VIOLATED)]
