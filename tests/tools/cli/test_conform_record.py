"""The record of ``rallypoint conform`` says what passed, what failed and what is missing, in each version."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from rallypoint.cli.conform.apis import APIS, BACKEND, FILES, HANDLER, SERVER
from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.plain import Transcript, run_unittest
from rallypoint.cli.conform.record import record_text
from rallypoint.cli.conform.report import COLUMNS, Report, as_json, cell
from rallypoint.cli.conform.run import Outcome, Run
from rallypoint.cli.conform.tests import API, NO_LOCAL_ADDR, TEST_BUG, Reason, TestFile
from rallypoint.cli.conform.words import Words
from rallypoint.cli.main import main

REAL, EMULATED = Npu(True, "CANN 8.5.0, 8 x Ascend910B4"), Npu(True, "CANN: emulated (1 devices)")
WITH_RENDEZVOUS = "test_etcd_server_with_rendezvous"
TEST_BUG_OUTCOME = Outcome(f"m.C.{WITH_RENDEZVOUS}", "error", reason=Reason(TEST_BUG, NO_LOCAL_ADDR))


def runs_of(file, *changed, without=""):
    """Return four runs in which each official test of the file has passed, unless its outcome is given."""
    methods = {test.method for tests in APIS.values() for test in tests if test.file == file.path.stem} - {without}
    methods |= {"test_etcd_server_start_stop"} if file.path.stem == SERVER else set()
    outcomes = {f"m.C.{method}": Outcome(f"m.C.{method}", "ok") for method in sorted(methods)}
    outcomes |= {outcome.test: outcome for outcome in changed if outcome.test in outcomes}
    return [Run(file, *column, tuple(outcomes.values())) for column in COLUMNS]


def report_of(*changed, names=FILES, npu=REAL, version="2.9.0", without=""):
    files = [TestFile(Path(f"{name}.py"), name) for name in names]
    runs = [run for file in files for run in runs_of(file, *changed, without=without)]
    return Report(files, runs, npu, {"OS": "Ubuntu 22.04", "torch": version, "torch-npu": version}, "2026-01-01")


def patched_report():
    report = report_of(TEST_BUG_OUTCOME, npu=EMULATED, version="2.7.1")
    repaired = TestFile(Path(f"{SERVER}.py"), "repaired", True, "-old\n+new\n")
    transcripts = [
        Transcript(SERVER, f"python -m unittest {SERVER}", "Ran 2 tests in 1s\n\nFAILED (errors=1)", False),
        Transcript(repaired.name, f"python -m unittest {SERVER}", "Ran 2 tests in 1s\n\nOK", True),
    ]
    runs = [*report.runs, *runs_of(repaired)]
    return replace(report, files=[*report.files, repaired], runs=runs, transcripts=transcripts)


def english(*reports):
    return record_text(reports, Words("en"))


def test_a_complete_record_lists_six_apis_and_concludes():
    report = report_of()
    text = english(report)
    assert report.holds
    assert text.splitlines()[0] == "# Verification record of the etcd rendezvous"
    assert text.count("| **passed** |") == 6
    for expected in ("CANN 8.5.0, 8 x Ascend910B4", "Ubuntu 22.04", "15/15 passed", "Verified by the official tests."):
        assert expected in text


@pytest.mark.parametrize(
    ("report", "api", "status", "chinese"),
    [
        (report_of(names=[BACKEND]), "EtcdRendezvousHandler", "missing", "缺失"),
        (report_of(names=[HANDLER, SERVER]), "EtcdRendezvousBackend.name", "missing", "缺失"),
        (report_of(without="test_get_state_returns_backend_state"), "EtcdRendezvousBackend", "missing", "缺失"),
        (report_of(Outcome("m.C.test_get_backend", "skipped")), "EtcdRendezvousHandler", "skipped", "跳过"),
        (
            report_of(Outcome("m.C.test_get_backend", "failed", reason=Reason(API, "1 != 2"))),
            "EtcdRendezvousHandler",
            "failed",
            "失败",
        ),
        (report_of(TEST_BUG_OUTCOME), "EtcdRendezvousHandler", "failed", "失败"),
    ],
)
def test_the_record_marks_missing_skipped_and_failed_tests(report, api, status, chinese):
    assert not report.holds
    assert f"| **`{api}`** |  | **{status}** |" in english(report)
    assert "Not verified." in english(report)
    assert f"| **`{api}`** |  | **{chinese}** |" in record_text([report], Words("zh"))


def test_a_run_without_a_pass_does_not_hold():
    run = Run(TestFile(Path(f"{SERVER}.py"), ""), *COLUMNS[0], (TEST_BUG_OUTCOME,))
    assert (run.verdict, cell(run, Words("zh"))) == ("not checked", "1 失败")


def test_a_version_that_needs_the_patch_shows_both_runs():
    report = patched_report()
    text = english(report)
    assert report.holds
    assert "| **`EtcdRendezvousHandler`** |  | **passed with the patch** |" in text
    assert f"FAILED (errors=1)\n\n$ patch {SERVER}.py {SERVER}.patch\n$ python -m unittest {SERVER}\nRan 2" in text
    assert "```diff\n-old\n+new\n```" in text


@pytest.mark.parametrize("file", ["", BACKEND])
def test_a_plain_command_that_fails_is_no_pass(file):
    report = replace(report_of(), transcripts=[Transcript(file, "python", "FAILED (errors=1)", False)])
    assert not report.holds
    assert "did not give the expected result" in english(report)


def test_the_summary_of_unittest_is_quoted_without_places(tmp_path):
    text = "import unittest\nclass T(unittest.TestCase):\n    def test_a(self): pass\n    def test_b(self): 1 / 0\n"
    transcript = run_unittest(TestFile(tmp_path / f"{SERVER}.py", text), Npu(False, ""))
    assert (transcript.command, transcript.succeeded) == (f"python -m unittest {SERVER}", False)
    error, ran, *rest = transcript.output.splitlines()
    assert (error[:13], ran[:14], rest) == ("ERROR: test_b", "Ran 2 tests in", ["", "FAILED (errors=1)"])


def test_stored_results_of_several_versions_give_one_record(tmp_path):
    reports, arguments = [patched_report(), report_of()], ["conform", "--record", str(tmp_path / "record.md")]
    for number, report in enumerate(reports):
        (tmp_path / str(number)).write_text(json.dumps(as_json(report)))
        arguments += ["--include", str(tmp_path / str(number))]
    assert main(arguments) == 0
    text = (tmp_path / "record.md").read_text()
    assert text == english(*reports)
    assert text.splitlines()[0].endswith("(EMULATED CANN, no real NPU, for torch 2.7.1, torch-npu 2.7.1)")
    assert "仿真" in record_text(reports[:1], Words("zh")).splitlines()[0]
    (tmp_path / "1").write_text(json.dumps(as_json(report_of(names=[BACKEND])) | {"holds": True}))
    assert main(arguments) == 1


@pytest.mark.parametrize("change", [{"runs": []}, {"files": 3}, {"environment": None}, {"files": [], "runs": []}])
def test_a_damaged_file_of_results_is_one_line(change, tmp_path, capsys):
    (tmp_path / "results").write_text(json.dumps(as_json(report_of()) | change))
    assert main(["conform", "--include", str(tmp_path / "results")]) == 2
    assert "no results of conform" in capsys.readouterr().err
