"""A lemma hides a definition only after it is proved, and only in the state of which it is proved."""

import shutil

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, VIOLATED
from rallypoint.tla import SPEC_DIR

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from rallypoint.tla.tools import proof
from rallypoint.tla.tools.prover.syntax import Module

pytestmark = pytest.mark.ci

COUNTER = """---- MODULE Counter ----
EXTENDS Integers, ProofTypes
CONSTANT N
VARIABLE x
Given == N \\in Nat
Small(n) == N = n
Following == x + 1
Step == N + 1
Init == x = 0
Next == x' = Following
Types == x \\in Nat
Typed == Following \\in Nat
{}
Proved == Types
====
"""


def verdicts(folder, *lines: str) -> dict[tuple[str, str], str]:
    shutil.copy(SPEC_DIR / "ProofTypes.tla", folder)
    (folder / "Counter.tla").write_text(COUNTER.format("\n".join(lines)))
    found = proof.prove(Module(folder / "Counter.tla"))
    return {(one.action, one.conjunct): one.verdict for one in found if one.verdict != HOLDS}


def test_a_false_lemma_is_violated_and_does_not_prove_itself(tmp_path):
    lines = ["Tiny == Following < 2", "About == Typed /\\ Tiny", "StateLemmas == About", "Invariant == Types"]
    assert verdicts(tmp_path, *lines) == {("Proved", "Tiny"): VIOLATED}


def test_a_false_lemma_about_constants_is_violated(tmp_path):
    lines = ["Wrong == Step \\in {0}", "ConstantLemmas == Wrong", "Invariant == Types"]
    assert verdicts(tmp_path, *lines) == {("Proved", "Wrong"): VIOLATED}


def test_a_state_lemma_says_nothing_of_the_state_after_the_step(tmp_path):
    lines = ["Tiny == Following < 2", "About == Typed /\\ Tiny", "StateLemmas == About", "Invariant == Types /\\ Tiny"]
    assert verdicts(tmp_path, *lines) == {("", "Tiny"): VIOLATED}


def test_a_state_lemma_is_not_assumed_of_the_first_state(tmp_path):
    lines = [
        "Large == Following > 1",
        "About == Typed /\\ Large",
        "StateLemmas == About",
        "Invariant == Types /\\ Large",
    ]
    assert verdicts(tmp_path, *lines) == {("Init", "Large"): VIOLATED}


@pytest.mark.parametrize(
    ("line", "message"),
    [("ConstantLemmas == Typed", "x without a type or a value"), ("StateLemmas == Types", "a lemma that does not")],
)
def test_a_lemma_of_the_wrong_form_is_an_error(tmp_path, line, message):
    with pytest.raises(UnusableError, match=message):
        verdicts(tmp_path, line, "Invariant == Types")
