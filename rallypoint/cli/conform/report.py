"""All runs of one ``rallypoint conform``, and what they come to.

May live here: counts, reasons and the conclusion, in a language's words. Must not live here: tables and files.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from rallypoint.cli.conform.child import OURS, UPSTREAM
from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.run import Run, differences
from rallypoint.cli.conform.tests import TEST_BUG, Reason, TestFile
from rallypoint.cli.conform.words import Words
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS

COLUMNS = ((UPSTREAM, False), (OURS, False), (UPSTREAM, True), (OURS, True))


@dataclass(frozen=True)
class Report:
    """``runs``: of each file in the order of ``COLUMNS``. ``date``: UTC."""

    files: list[TestFile]
    runs: list[Run]
    npu: Npu
    environment: Mapping[str, str]
    date: str

    def runs_of(self, file: TestFile) -> list[Run]:
        return [one for one in self.runs if one.file == file]

    @property
    def asked(self) -> list[Run]:
        """The runs that count: those with torch_npu only where it is installed."""
        return [one for one in self.runs if self.npu.installed or not one.with_npu]

    @property
    def holds(self) -> bool:
        """Whether every run that counts holds."""
        return bool(self.asked) and all(one.verdict == HOLDS for one in self.asked)


def heads(words: Words) -> list[str]:
    return [words("test file", "用例文件"), *(words.column(*column) for column in COLUMNS)]


def cell(run: Run, words: Words) -> str:
    """ "15/15 holds", or the verdict alone if nothing ran."""
    return f"{run.ok}/{run.ran} {words[run.verdict]}" if run.ran else words[run.verdict]


def failures(report: Report, words: Words) -> Iterator[str]:
    """A line for each reason: the file, the runs that have it (none named if all have), the tests that it explains."""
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
    """Whether it holds, what torch_npu changes, and what all this cannot show."""
    asked, files = report.asked, len(report.files)
    ran, ok = sum(run.ran for run in asked), sum(run.ok for run in asked)
    bugs = sum(one.reason.kind == TEST_BUG for run in asked for one in run.outcomes if one.reason)
    if bad := sum(run.verdict != HOLDS for run in asked):
        yield words(
            f"Not everything holds: {bad} of {len(asked)} runs of a file do not. See the reasons above.",
            f"并非全部成立：{len(asked)} 次文件执行中有 {bad} 次不成立，原因见上文。",
        )
    else:
        yield words(
            f"Everything that was asked holds: {files} files, {ran} test runs, {ok} ok, "
            f"{bugs} failed by bugs of the tests.",
            f"所检查的内容全部成立：{files} 个文件，执行 {ran} 次，通过 {ok} 次，{bugs} 次失败属于用例自身缺陷。",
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
    yield words(
        "The rendezvous is the control plane: these tests touch no device, so they say nothing about training on one.",
        "rendezvous 属于控制面：这些用例不涉及设备，因此不能说明在设备上训练的情况。",
    )


def as_json(report: Report) -> dict[str, Any]:
    """The report with every test of every run; its words are English."""
    return {
        "holds": report.holds,
        "date": report.date,
        "environment": dict(report.environment),
        "cann": report.npu.text,
        "files": [{"name": file.name, "sha256": file.sha256, "repaired": file.repaired} for file in report.files],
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
