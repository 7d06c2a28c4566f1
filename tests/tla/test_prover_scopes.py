"""Names that the translator could bind wrongly are errors, so that no false claim is proved with them."""

import shutil

import pytest

from rallypoint.cli.main import main
from rallypoint.tla import SPEC_DIR

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
pytestmark = pytest.mark.ci

PROOF = """---- MODULE MeetingProof ----
EXTENDS Integers, Sequences, ProofTypes
CONSTANT N
VARIABLE x
{}
Given == N \\in Nat
Small(n) == N = n
Init == x = 0
Next == x' = x
Types == x \\in Int
Invariant == Types
Proved == Claim
====
"""
CASES = {
    "Claim == [<<1>> EXCEPT ![1] = LET G(b) == @ + b IN [<<2>> EXCEPT ![1] = G(0)][1]][1] = 2": "@ in a LET",
    "A == INSTANCE Other\nClaim == x = x": "an INSTANCE that defines Next, too",
}


@pytest.mark.parametrize("claim", CASES, ids=["at", "instance"])
def test_a_name_that_could_be_bound_wrongly_is_refused(claim, tmp_path, capsys):
    shutil.copy(SPEC_DIR / "ProofTypes.tla", tmp_path)
    (tmp_path / "Other.tla").write_text("---- MODULE Other ----\nVARIABLE x\nNext == x' = x\n====\n")
    (tmp_path / "MeetingProof.tla").write_text(PROOF.format(claim))
    assert main(["prove", "meeting", "--spec-dir", str(tmp_path)]) == 2
    assert CASES[claim] in capsys.readouterr().err
