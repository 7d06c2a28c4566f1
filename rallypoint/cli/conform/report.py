"""Sums up all runs of one ``rallypoint conform``: the counts, the reasons of failures, and the conclusion."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from rallypoint.cli.conform.apis import APIS, FILES, OfficialTest
from rallypoint.cli.conform.child import OURS, UPSTREAM
from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.plain import Transcript
from rallypoint.cli.conform.run import NOT_RUN, OK, SKIPPED, Run, differences
from rallypoint.cli.conform.tests import TEST_BUG, Reason, TestFile
from rallypoint.cli.conform.words import Words
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS

COLUMNS = ((UPSTREAM, False), (OURS, False), (UPSTREAM, True), (OURS, True))
PASSED, PATCHED, FAILED, MISSING = "passed", "passed with the patch", "failed", "missing"
STATUSES = (PASSED, PATCHED, SKIPPED, NOT_RUN, MISSING, FAILED)
"""The statuses of an official test, from the best to the worst. An API has the worst status of its tests."""


@dataclass(frozen=True)
class Report:
    """The results of one command. Each file's ``runs`` are in the order of ``COLUMNS``, and ``date`` is in UTC."""

    files: list[TestFile]
    runs: list[Run]
    npu: Npu
    environment: Mapping[str, str]
    date: str
    transcripts: list[Transcript] = field(default_factory=list)

    def runs_of(self, file: TestFile) -> list[Run]:
        return [one for one in self.runs if one.file == file]

    @property
    def asked(self) -> list[Run]:
        """The runs that count. Those with torch_npu count only if it is installed."""
        return [one for one in self.runs if self.npu.installed or not one.with_npu]

    @property
    def versions(self) -> str:
        """The name of this report in a record of several."""
        torch = f"torch {self.environment.get('torch')}"
        return f"{torch}, torch-npu {self.environment.get('torch-npu')}" if self.npu.installed else torch

    @property
    def missing_files(self) -> list[str]:
        """The official test files that the user's folder lacks."""
        return [name for name in FILES if name not in {file.name for file in self.files}]

    def test_status(self, test: OfficialTest, side: str) -> str:
        """Return one of ``STATUSES``, for the run with torch_npu if that is installed."""
        runs = [run for run in self.asked if (run.side, run.with_npu) == (side, self.npu.installed)]
        statuses = {run.file.repaired: _status(run, test) for run in runs if run.file.path.stem == test.file}
        original = statuses.get(False, MISSING)
        return PATCHED if original == FAILED and statuses.get(True) == PASSED else original

    def api_status(self, api: str, side: str) -> str:
        return max((self.test_status(test, side) for test in APIS[api]), key=STATUSES.index)

    @property
    def contradictions(self) -> list[Transcript]:
        """The plain commands whose result is not that of the single tests."""
        runs = [run for run in self.asked if (run.side, run.with_npu) == (UPSTREAM, self.npu.installed)]
        expected = {"": True} | {run.file.name: run.ok == run.ran for run in runs if run.ran}
        return [plain for plain in self.transcripts if plain.succeeded != expected.get(plain.file, plain.succeeded)]

    @property
    def holds(self) -> bool:
        """Whether every run that counts holds, and all six APIs pass. A folder of other tests needs no API."""
        statuses = {self.api_status(api, side) for api in APIS for side in (UPSTREAM, OURS)}
        is_complete = statuses <= {PASSED, PATCHED} or len(self.missing_files) == len(FILES)
        runs_hold = bool(self.asked) and all(one.verdict == HOLDS for one in self.asked)
        return runs_hold and is_complete and not self.contradictions


def _status(run: Run, test: OfficialTest) -> str:
    if run.broken or run.odd:
        return NOT_RUN
    outcome = next((found.outcome for found in run.outcomes if found.test.endswith(f".{test.method}")), MISSING)
    if outcome == OK:
        return PASSED
    return outcome if outcome in STATUSES else FAILED


def heads(words: Words) -> list[str]:
    return [words("test file", "用例文件"), *(words.column(*column) for column in COLUMNS)]


def cell(run: Run, words: Words) -> str:
    """Return a text such as "1/2 passed, 1 failed", or the verdict if the run is no evidence."""
    if run.broken or not run.outcomes:
        return words[run.verdict]
    outcomes = [found.outcome for found in run.outcomes]
    others = {FAILED: run.ran - run.ok, SKIPPED: outcomes.count(SKIPPED), NOT_RUN: outcomes.count(NOT_RUN)}
    parts = [f"{count} {words[status]}" for status, count in others.items() if count]
    if run.ok:
        parts.insert(0, f"{run.ok}/{len(outcomes)} {words[PASSED]}")
    return words(", ", "，").join(parts)


def failures(report: Report, words: Words) -> Iterator[str]:
    """Yield a line for each reason of a failure, with its file and its tests, and its runs unless all have it."""
    found: dict[tuple[str, str, str, str], list[str]] = {}
    for run in report.asked:
        for reason, tests in _reasons(run):
            key = (run.file.name, words[reason.kind], words.reason(reason.text), _some(tests, words))
            found.setdefault(key, []).append(words.column(run.side, run.with_npu))
    columns = len(report.asked) // len(report.files)
    for (file, kind, text, explained), places in found.items():
        where = words(f" ({'; '.join(places)})", f"（{'；'.join(places)}）") if len(places) < columns else ""
        yield words(": ", "：").join([file + where, kind, text + explained])


def _reasons(run: Run) -> Iterator[tuple[Reason, list[str]]]:
    if run.broken:
        yield Reason(HARNESS_FAILED, run.broken), []
    elif run.odd:
        yield run.odd, []
    for reason in dict.fromkeys(one.reason for one in run.outcomes):
        if reason:
            yield reason, [one.test.rpartition(".")[2] for one in run.outcomes if one.reason == reason]


def _some(tests: list[str], words: Words) -> str:
    more = len(tests) - 3
    named = ", ".join(tests[:3]) + (words(f", and {more} more", f", 等另外 {more} 条") if more > 0 else "")
    return words(f" ({named})", f"（{named}）") if tests else ""


def conclusion(report: Report, words: Words) -> Iterator[str]:
    """Yield the sentences that say whether all holds, what torch_npu changes, and what the tests cannot show."""
    asked = report.asked
    yield _headline(report, words)
    for side in (UPSTREAM, OURS):
        yield _apis_line(report, side, words)
    if report.missing_files:
        names = ", ".join(f"{name}.py" for name in report.missing_files)
        yield words(f"Official test files that are missing: {names}.", f"缺失的官方用例文件：{names}。")
    if bad := sum(run.verdict != HOLDS for run in asked):
        yield words(
            f"{bad} of {len(asked)} runs of a file do not hold. See the reasons above.",
            f"{len(asked)} 次文件执行中有 {bad} 次不成立，原因见上文。",
        )
    for plain in report.contradictions:
        yield words(
            f"This command did not give the expected result: {plain.command}",
            f"以下命令的结果与预期不符：{plain.command}",
        )
    bugs = {one.test for run in asked for one in run.outcomes if one.reason and one.reason.kind == TEST_BUG}
    if bugs:
        yield words(
            f"Tests that failed because of a bug in the test itself: {len(bugs)}.",
            f"有 {len(bugs)} 条用例因其自身缺陷而失败。",
        )
    compared = all(run.ran for run in asked)
    if not report.npu.installed:
        yield words(
            "torch_npu is not installed: nothing is said about it.", "未安装 torch_npu：本记录不对其作任何结论。"
        )
    elif compared and any(one.by_npu for one in differences(report.runs)):
        yield words(
            "Loading torch_npu changes the outcome of tests: see the differences.",
            "加载 torch_npu 后有用例的结果发生变化，见差异部分。",
        )
    elif compared:
        yield words(
            "Loading torch_npu changes the outcome of no test.", "加载 torch_npu 后没有任何用例的结果发生变化。"
        )
    if report.npu.emulated:
        yield words("CANN was emulated. No real NPU was used.", "CANN 为仿真，未使用真实 NPU。")
    yield words(
        "The rendezvous is the control plane: these tests touch no device, so they say nothing about training on one.",
        "rendezvous 属于控制面：这些用例不涉及设备，因此不能说明在设备上训练的情况。",
    )


def _headline(report: Report, words: Words) -> str:
    if not report.holds:
        return words("Not verified.", "验证未通过。")
    if report.missing_files:
        return words(
            "The given tests hold, but they are not the official tests of the six APIs.",
            "所给用例成立，但它们不是这六个 API 的官方用例。",
        )
    return words("Verified by the official tests.", "官方用例验证通过。")


def _apis_line(report: Report, side: str, words: Words) -> str:
    statuses = {api: report.api_status(api, side) for api in APIS}
    passed = sum(status in (PASSED, PATCHED) for status in statuses.values())
    column = words.column(side, report.npu.installed)
    line = words(f"{column}: {passed} of {len(APIS)} APIs pass.", f"{column}：{len(APIS)} 个 API 中 {passed} 个通过。")
    for status in STATUSES[1:]:
        if names := ", ".join(api for api in APIS if statuses[api] == status):
            line += words(f" {status.capitalize()}: {names}.", f"{words[status]}：{names}。")
    return line


def as_json(report: Report) -> dict[str, Any]:
    """Return the report in English, with every test of every run."""
    return {
        "holds": report.holds,
        "date": report.date,
        "environment": dict(report.environment),
        "cann": report.npu.text,
        "emulated": report.npu.emulated,
        "apis": {api: {side: report.api_status(api, side) for side in (UPSTREAM, OURS)} for api in APIS},
        "unittest": [asdict(transcript) for transcript in report.transcripts],
        "files": [
            {"name": file.name, "sha256": file.sha256, "repaired": file.repaired, "patch": file.patch}
            for file in report.files
        ],
        "runs": [_run_as_json(run) for run in report.runs],
        "differences": [Words("en").difference(one) for one in differences(report.runs)],
    }


def _run_as_json(run: Run) -> dict[str, Any]:
    return {
        "file": run.file.name,
        "side": run.side,
        "torch_npu": run.with_npu,
        "verdict": run.verdict,
        "ran": run.ran,
        "ok": run.ok,
        "seconds": run.seconds,
        "command": run.command,
        "versions": run.versions,
        "modules": run.modules,
        "reason": asdict(run.odd) if run.odd else None,
        "broken": run.broken,
        "tests": [asdict(outcome) for outcome in run.outcomes],
    }
