"""The column "proved" of ``rallypoint check``."""

import subprocess
import sys

import pytest

from rallypoint.cli.check import formal

pytest.importorskip("z3", reason="not checked: z3-solver is not installed")
from rallypoint.tla.tools import proof


def test_the_process_of_a_proof_does_not_import_torch():
    code = "import sys, rallypoint.cli.check.formal, rallypoint.tla.tools.proof; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=100, check=False).returncode == 0


@pytest.mark.parametrize("verdict", ["violated", "not checked"])
def test_one_obligation_without_a_proof_decides_the_row(monkeypatch, verdict):
    obligations = [proof.Obligation("Join", "Types", "holds"), proof.Obligation("Wait", "RankUnique", verdict)]
    monkeypatch.setattr(proof, "load", lambda name: None)
    monkeypatch.setattr(proof, "promises", lambda module: ["RankUnique"])
    monkeypatch.setattr(proof, "prove", lambda module: obligations)
    [row] = formal.check_proof("etcd3").rows
    assert (row.subject, row.verdict) == ("etcd v3", verdict)
    assert "Wait" in row.detail
    assert "`rallypoint prove etcd3`" in row.detail
