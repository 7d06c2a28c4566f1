"""Our classes pass the scenario of each defect, and PyTorch's own classes fail it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from importlib.metadata import version
from multiprocessing import Pipe
from pathlib import Path

import pytest
from covered_ids import find_covered_ids
from samples import slow_except

from rallypoint.cli import defects
from rallypoint.cli.main import main
from rallypoint.defects import runner as runners
from rallypoint.defects.record import Defect
from rallypoint.defects.runner import Outcome, Runner
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.defects.stage import OURS, UPSTREAM
from rallypoint.testing.processes import namespaces


@pytest.fixture(scope="module")
def runner() -> Iterator[Runner]:
    with Runner() as one:
        yield one


COVERED = find_covered_ids()
FIRST_OF_AREA = {defect.area: defect for defect in reversed(DEFECTS.values())}
IN_CI = [defect for defect in DEFECTS.values() if defect.id not in COVERED or defect is FIRST_OF_AREA[defect.area]]
"""CI runs one scenario of each area, and that of each defect which no test names in its marker ``covers``."""


@pytest.mark.ci
@pytest.mark.parametrize("defect", slow_except(DEFECTS.values(), *IN_CI), ids=lambda defect: defect.id)
def test_our_class_passes_the_scenario(defect: Defect, runner: Runner) -> None:
    outcome = runner.run(defect.id, OURS, defect.bound)
    assert outcome.ok is not None, outcome.seen
    assert outcome.ok, f"{defect.required}: {outcome.seen}"


@pytest.mark.slow
@pytest.mark.parametrize("defect", [pytest.param(defect, id=defect.id) for defect in DEFECTS.values()])
def test_pytorchs_class_fails_the_scenario_unless_it_was_repaired(defect: Defect, runner: Runner) -> None:
    outcome = runner.run(defect.id, UPSTREAM, defect.bound)
    assert outcome.ok is not None, outcome.seen
    assert outcome.ok == defect.repaired_in(version("torch")), f"upstream: {outcome.seen}"


REPORTS = {
    "R05": "R05",
    "R11": "P-A",
    "R14": "L-A",
    "R15": "S-G",
    "R16": "E-K",
    "R18": "L-A",
    "R20": "today's torch constructs Python stores, and its backend makes the store before anybody joins",
    "R21": "PyTorch's store sets none of torch's attributes any more",
    "R22": "PyTorch's EtcdStore has no port, and waits for nobody either",
    "R24": "D-F",
    "R25": "an etcd outlives the clients of PyTorch's store, too",
    "R26": "S-I",
    "R27": "S-I",
    "R28": "S-B",
    "R30": "PyTorch names a round's store after the round by now, no longer after the agent's restarts",
    "R31": "D-B",
    "R32": "D-B",
    "R74": "R74",
    "R75": "E-A",
    "R76": "R76",
    "R77": "PyTorch ends a failed attempt by now, and takes other ports for the next",
    "R78": "P-A",
    "R79": "R79",
    "R80": "on etcd 3.4 and 3.5 the value survives a renewal by python-etcd",
    "R81": "PyTorch's store reads again, too",
    "R82": "S-L",
    "R83": "with urllib3 2, PyTorch's client checks the certificate, too",
    "R84": "R84",
    "R85": "B-K",
    "R86": "R86",
}
"""The public reports about the backend, the store, the server, etcd and python-etcd. Each maps to the defect whose
scenario reproduces it, or to the reason why there is none."""


def test_each_report_is_covered_by_a_test() -> None:
    assert REPORTS.keys() - COVERED == set()


def test_each_report_has_a_row_or_a_reason() -> None:
    assert [where for where in REPORTS.values() if where not in DEFECTS and " " not in where] == []
    for defect in DEFECTS.values():
        assert [one for one in defect.reports if REPORTS.get(one, defect.id) not in DEFECTS] == []


def test_a_scenario_is_ended_at_its_time_limit(runner: Runner) -> None:
    outcome = runner.run("L-A", OURS, 0.5)
    assert (outcome.ok, outcome.seen.startswith("ended after")) == (None, True)


@pytest.mark.ci
def test_the_command_gives_the_verdicts_of_both_sides(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = tmp_path / "report.json"
    assert main(["defects", "B-B", "--json", str(report)]) == 0
    assert "holds: no token created the state" in " ".join(capsys.readouterr().out.split())
    [row] = json.loads(report.read_text())["defects"]
    assert (row["id"], row["upstream"]["verdict"], row["ours"]["verdict"]) == ("B-B", "violated", "holds")


@pytest.mark.slow
def test_a_defect_that_pytorch_has_repaired_is_no_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """E-K, with a scenario that holds on both sides as it does from torch 2.15 on."""
    report = tmp_path / "report.json"
    held = lambda *_: Outcome(True, "runs", 0.1)  # noqa: E731
    monkeypatch.setattr(Runner, "start", lambda *_: None)
    monkeypatch.setattr(Runner, "result", held)
    for installed, code, verdict in (("2.14.1+cpu", 1, "not reproduced here"), ("2.15.0", 0, "repaired")):
        monkeypatch.setattr(defects, "version", lambda _, installed=installed: installed)
        assert main(["defects", "E-K", "--json", str(report)]) == code
        [row] = json.loads(report.read_text())["defects"]
        assert (row["upstream"]["verdict"], row["repaired"]) == (verdict, "2.15")


def test_without_a_network_of_its_own_a_row_is_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "NEW_NET", 1)  # no such flag: refused, as by a system that allows none
    orders, other_end = Pipe()
    with orders, other_end:
        outcome = runners._run_scenario("C-A", OURS, 30, orders)
    row = defects.Row(DEFECTS["C-A"], outcome, outcome)
    assert (row.on_ours, row.on_upstream, row.good) == ("not checked", "not checked", False)
    assert "allow user namespaces" in outcome.seen


def test_the_list_shows_only_the_chosen_area(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["defects", "--list", "--area", "server"]) == 0
    out = capsys.readouterr().out
    assert "E-A" in out
    assert "L-K" not in out


def test_an_unknown_id_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["defects", "L-K", "Z-Z"]) == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    assert "unknown defect Z-Z" in error
    assert all(one in error for one in DEFECTS)
