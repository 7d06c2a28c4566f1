"""The column "proved" of ``rallypoint check``."""

import pytest
from rallypoint.cli.check import command
from rallypoint.cli.check.summary import MEETING

pytest.importorskip("z3", reason="not checked: z3-solver is not installed")
from rallypoint.tla.tools import proof


@pytest.mark.ci
def test_a_proof_runs_in_a_process_of_its_own(monkeypatch):
    monkeypatch.setattr(proof, "PROOFS", {"meeting": "Meeting"})
    rows = list(command._proofs(lambda text: None))
    assert [(row.part, row.subject, row.verdict) for row in rows] == [("proof", MEETING, "holds")] * 2


@pytest.mark.parametrize("verdict", ["violated", "not checked"])
def test_one_obligation_without_a_proof_decides_the_row(monkeypatch, verdict):
    obligations = [proof.Obligation("Join", "Types", "holds"), proof.Obligation("Wait", "RankUnique", verdict)]
    monkeypatch.setattr(proof, "load", lambda name: None)
    monkeypatch.setattr(proof, "promises", lambda module: ["RankUnique"])
    monkeypatch.setattr(proof, "prove", lambda module: obligations)
    [row] = command._proof_rows("etcd3")
    assert (row.subject, row.verdict) == ("etcd v3", verdict)
    assert "Wait" in row.detail
    assert "`rallypoint prove etcd3`" in row.detail
