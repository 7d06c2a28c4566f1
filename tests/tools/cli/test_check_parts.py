"""``rallypoint check`` prints its verdicts as they arrive, and a part that gives no result never counts as a pass."""

import json
import os
import signal
from contextlib import redirect_stdout
from functools import partial

import pytest

from rallypoint.cli.check import command as check
from rallypoint.cli.check import parts as check_parts
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.cli.check.tasks import Part, Task
from rallypoint.cli.main import main
from rallypoint.spec.protocols import MODELLED
from rallypoint.testing.processes.child import wait_until
from rallypoint.tla.tools.manifest import load_manifest, select


def plan(monkeypatch, part, *tasks):
    monkeypatch.setitem(check_parts.PARTS, part, Part(lambda options: tasks))


def test_a_failure_is_printed_with_its_reason_while_other_tasks_still_run(monkeypatch, tmp_path):
    output = tmp_path / "output"

    def wait_for_the_reason():
        assert wait_until(lambda: "two nodes have rank 0" in output.read_text(), 60)
        return Checked([Row("live", "a job", "", "holds")])

    rows = [Row("model", "one", "", "holds"), Row("model", "two", "", "violated", detail="two nodes have rank 0")]
    plan(monkeypatch, "model", Task("late", wait_for_the_reason, "live"), Task("soon", partial(Checked, rows), "model"))
    with output.open("w") as file, redirect_stdout(file):
        assert main(["check", "--only", "model"]) == 1
    assert output.read_text().index("violated: soon (1 of 2)") < output.read_text().index("holds: late (1 of 1)")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("part", "how"),
    [
        pytest.param(partial(signal.raise_signal, signal.SIGKILL), "killed by SIGKILL", marks=pytest.mark.slow),
        (partial(os._exit, 0), "exit code 0"),
        pytest.param(partial(divmod, 1, 0), "exit code 1", marks=pytest.mark.slow),
    ],
)
def test_a_part_that_dies_has_failed_and_the_others_count(monkeypatch, capfd, tmp_path, part, how):
    good = partial(Checked, [Row("live", "another part", "", "holds")])
    plan(monkeypatch, "live", Task("live jobs", part, "live"), Task("others", good, "live"))
    plan(monkeypatch, "tlc", Task("TLC", partial(part), "TLC"))
    monkeypatch.setattr("rallypoint.cli.check.report.load_clauses", list)  # Their code is most of the page.
    files = ["--json", str(tmp_path / "check.json"), "--html", str(tmp_path / "check.html")]
    assert main(["check", "--only", "live", "--only", "tlc", *files]) == 1
    report = json.loads((tmp_path / "check.json").read_text())
    failed = [row for row in report["checks"] if row["verdict"] == "harness failed"]
    assert report["holds"] is False
    assert [row["part"] for row in failed] == ["TLC", "live"]
    assert all(f"gave no result ({how})" in row["detail"] for row in failed)
    assert [row["verdict"] for row in report["checks"] if row["what"] == "another part"][:1] == ["holds"]
    out = capfd.readouterr().out
    assert "harness failed: live, the part 'live jobs'" in out
    assert out.count("harness failed (1 of") == 2 * (len(MODELLED) + 1)  # The columns of TLC and of the live jobs.
    assert "gave no result" in (tmp_path / "check.html").read_text()


@pytest.fixture
def one_configuration(monkeypatch):
    monkeypatch.setattr(check_parts, "load_manifest", lambda: select(load_manifest(), ["crash"]))


def test_only_the_named_part_runs_and_nothing_is_claimed_for_the_others(one_configuration, monkeypatch, capfd):
    monkeypatch.setenv("JAVA", "/no/java")  # The model does not need it.
    assert main(["check", "--only", "model", "--json", "-"]) == 0
    report = json.loads(capfd.readouterr().out)
    assert (report["parts"], [row["part"] for row in report["checks"]]) == (["model"], ["model"])
    assert report["boundary"]["proved"] == report["boundary"]["sampled"] == "not checked"
    assert "--only leaves out (live, " in report["boundary"]["not checked"]


def test_proofs_without_z3_are_not_checked_in_the_headline_and_the_exit_code(one_configuration, monkeypatch, capfd):
    monkeypatch.setattr(check_parts, "CAN_PROVE", False)
    assert main(["check", "--only", "model", "--only", "proof"]) == 1
    out = capfd.readouterr().out
    assert out.splitlines()[-1].startswith("1 of 2 hold, 1 not checked, ")
    assert "pip install z3-solver" in out


def test_jobs_without_a_network_namespace_are_not_checked(monkeypatch):
    monkeypatch.setattr(check_parts.network, "why_unavailable", lambda: "no namespaces")
    options = check_parts.Options(5, 0, check.find_devices("cpu", None))
    planned = [step for part in check_parts.PARTS.values() for step in part.plan(options)]
    unchecked = {step.what for step in planned if isinstance(step, Row) and step.verdict == "not checked"}
    assert {"live jobs on rallypoint-c10d", "a job on rallypoint-c10d"} < unchecked
