"""cvc5 proves again what z3 has proved. Only its own proof counts as one, and its counterexample fails the proof."""

import json
import sys

import pytest

from rallypoint.cli.main import main

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
pytest.importorskip("cvc5", reason="not checked: the extra cvc5 is not installed")
from rallypoint.tla.tools import proof, prover
from rallypoint.tla.tools.prover import obligations, second_solver
from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.obligations import cases
from rallypoint.tla.tools.prover.solver import Answer

pytestmark = pytest.mark.ci


def prove(folder, *arguments):
    code = main(["prove", *arguments, "--cvc5", "--json", str(folder / "proof.json")])
    return code, json.loads((folder / "proof.json").read_text())["proofs"][0]


@pytest.mark.slow
def test_both_solvers_prove_all_of_meeting(tmp_path, capsys):
    code, found = prove(tmp_path, "meeting")
    assert (code, found["verdict"], found["not_proved_by_cvc5"]) == (0, "holds", [])
    assert 0 < found["proved_by_both"] == found["need_a_solver"] < found["obligations"]
    assert f"{found['proved_by_both']} of {found['need_a_solver']}" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in proof.PROOFS if name != "meeting"])
def test_cvc5_confirms_most_of_a_proof_and_refutes_nothing(name, tmp_path):
    code, found = prove(tmp_path, name)
    assert (code, found["failures"]) == (0, [])
    assert found["proved_by_both"] > len(found["not_proved_by_cvc5"])


@pytest.mark.slow
def test_what_cvc5_gives_up_is_proved_by_z3_alone(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(second_solver, "EFFORT", 1)
    code, found = prove(tmp_path, "meeting")
    assert (code, found["verdict"]) == (0, "holds")
    assert found["need_a_solver"] - found["proved_by_both"] == len(found["not_proved_by_cvc5"]) > 0
    assert "proved by z3 alone" in " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
@pytest.mark.parametrize("effort", [1, 10_000])
def test_cvc5_proves_nothing_false_when_it_runs_out_of_steps(effort, monkeypatch):
    """A step of Meeting can end in a state that satisfies the invariant."""
    monkeypatch.setattr(second_solver, "EFFORT", effort)
    steps = [[*one.given, *one.before.values(), *one.goals.values()] for one in cases(proof.load("meeting"), Walk())]
    assert steps
    assert False not in [second_solver.ask(formulas).satisfiable for formulas in steps]


def test_a_counterexample_of_cvc5_fails_a_proof_that_z3_has_accepted(tmp_path, monkeypatch, capsys):
    """This z3 proves everything, and the counter passes its bound."""
    (tmp_path / "MeetingProof.tla").write_text(
        "---- MODULE MeetingProof ----\nEXTENDS Integers\nCONSTANT N\nVARIABLE x\nGiven == N \\in Nat\n"
        "Init == x = 0\nCount == x' = x + 1\nNext == Count\nTypes == x \\in Int\nBounded == x <= N\n"
        "Invariant == Types /\\ Bounded\nProved == Bounded\n====\n"
    )
    monkeypatch.setattr(obligations, "ask", lambda formulas, attempts: Answer(False))
    code, found = prove(tmp_path, "meeting", "--spec-dir", str(tmp_path))
    assert (code, found["verdict"]) == (1, "violated")
    assert [one["conjunct"] for one in found["failures"]] == ["Bounded"]
    assert "cvc5 has found a counterexample" in capsys.readouterr().out


def test_without_cvc5_the_option_says_what_to_install(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "cvc5", None)
    monkeypatch.delitem(sys.modules, second_solver.__name__)
    monkeypatch.delattr(prover, "second_solver")
    assert main(["prove", "meeting", "--cvc5"]) == 2
    assert "[cvc5]" in capsys.readouterr().err
