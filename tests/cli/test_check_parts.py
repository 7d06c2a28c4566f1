"""A part of ``rallypoint check`` that gives no result never counts as a pass."""

import json
import os
import signal
from functools import partial

import pytest

from rallypoint.cli.check import command as check
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.cli.main import main
from rallypoint.spec.protocols import MODELLED


@pytest.mark.ci
@pytest.mark.parametrize(
    ("part", "how"),
    [
        (partial(signal.raise_signal, signal.SIGKILL), "killed by SIGKILL"),
        (partial(os._exit, 0), "exit code 0"),
        (partial(divmod, 1, 0), "exit code 1"),
    ],
)
def test_a_part_that_dies_has_failed_and_the_others_count(monkeypatch, capfd, tmp_path, part, how):
    run, good = check.run_as_completed, partial(Checked, [Row("live", "another part", "", "holds")])

    def run_with_two_dead(play, parts, *limits):
        dead = (part if at == 0 or it.func is check.check_tla else good for at, it in enumerate(parts))
        return run(play, dead, *limits)

    monkeypatch.setattr(check, "load_manifest", tuple)
    monkeypatch.setattr(check, "_proofs", dict)
    monkeypatch.setattr(check, "run_as_completed", run_with_two_dead)
    assert main(["check", "--json", str(tmp_path / "check.json"), "--html", str(tmp_path / "check.html")]) == 1
    report = json.loads((tmp_path / "check.json").read_text())
    failed = [row for row in report["checks"] if row["verdict"] == "harness failed"]
    assert report["holds"] is False
    assert [row["part"] for row in failed] == ["TLC", "live"]
    assert all(f"gave no result ({how})" in row["detail"] for row in failed)
    assert [row["verdict"] for row in report["checks"] if row["what"] == "another part"][:2] == ["holds"] * 2
    out = capfd.readouterr().out
    assert "harness failed: live, the part 'live jobs on " in out
    assert out.count("harness failed (1 of") == len(MODELLED) + 2  # The column of TLC, and one live protocol.
    assert "gave no result" in (tmp_path / "check.html").read_text()
