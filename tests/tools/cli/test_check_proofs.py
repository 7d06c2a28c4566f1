"""The column "proved" of ``rallypoint check``."""

import os
import subprocess
import sys

import pytest

from rallypoint.cli.check import formal, proof_cache
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.model.errors import UnusableError

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from rallypoint.tla.tools import proof


@pytest.mark.ci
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


def test_a_module_that_cannot_be_translated_fails_only_its_own_row(monkeypatch):
    def load(name):
        raise UnusableError("the prover does not support this", "Job.tla, line 1", "write it in another way")

    monkeypatch.setattr(proof, "load", load)
    [row] = formal.check_proof("job").rows
    assert row.verdict == "harness failed"
    assert "Job.tla, line 1" in row.detail


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["prove"], ["check", "--only", "proof"]], ids=" ".join)
def test_a_z3_that_cannot_load_its_library_is_reported(arguments, tmp_path):
    (tmp_path / "z3.py").write_text("print('a page of advice')\nraise Exception('libz3.so not found.')\n")
    command, environment = [sys.executable, "-m", "rallypoint", *arguments], {**os.environ, "PYTHONPATH": str(tmp_path)}
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    said = " ".join((ran.stdout + ran.stderr).split())
    assert ran.returncode != 0
    assert "glibc 2.34" in said
    assert "Traceback" not in said


def test_a_proof_is_reused_only_while_it_holds_and_nothing_has_changed(monkeypatch, tmp_path):
    def is_reused(verdict="holds"):
        monkeypatch.setattr(formal, "check_proof", lambda name: Checked([Row("proof", name, "any size", verdict)]))
        [row] = proof_cache.prove_unless_unchanged("job").rows
        assert (row.what, row.verdict) == ("job", verdict)
        return proof_cache.REUSED in row.size

    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(proof_cache, "SPEC_DIR", tmp_path)
    (tmp_path / "tools").mkdir()
    assert [is_reused("not checked"), is_reused("violated"), is_reused(), is_reused()] == [False, False, False, True]
    for text in ("new", "changed"):
        for file in ("Job.tla", "tools/proof.py", "rallypoint-proof-job.json"):
            (tmp_path / file).write_text(text)
            assert [is_reused(), is_reused()] == [False, True], file
    monkeypatch.setattr("rallypoint.tla.tools.prover.solver.VERSION", "another")
    assert not is_reused()
