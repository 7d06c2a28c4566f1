"""The Markdown record of ``rallypoint conform``, for one version of torch or several, to be pasted into an issue."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from rallypoint.cli.conform.apis import APIS
from rallypoint.cli.conform.child import UPSTREAM
from rallypoint.cli.conform.report import Report, cell, conclusion, failures, heads
from rallypoint.cli.conform.run import differences
from rallypoint.cli.conform.tests import FOLDER
from rallypoint.cli.conform.words import Words
from rallypoint.cli.shared.console import markdown_table
from rallypoint.model.text import printable

# Markdown gives no meaning to an underscore within a word.
MARKDOWN = re.compile(r"[\\`*\[\]<>|&~$#]|(?<![^\W_])_|_(?![^\W_])")

# PyTorch's server looks for an etcd on PATH, or here.
ETCD = (
    "export TORCHELASTIC_ETCD_BINARY_PATH="
    "$(python -c 'from rallypoint.impl.etcd_server import find_etcd; print(find_etcd().path)')"
)


def record_text(reports: Sequence[Report], words: Words) -> str:
    return "\n\n".join(paragraphs(reports[0], words, *reports[1:])) + "\n"


def paragraphs(report: Report, words: Words, *more: Report) -> Iterator[str]:
    """Yield the record of one report, or of several with a column and a section for each."""
    reports = (report, *more)
    yield _title(reports, words)
    yield words("## Environment", "## 验证环境")
    yield _environment(reports, words)
    yield words("## APIs and their official tests", "## API 与官方用例")
    yield words(
        f"The tests are PyTorch's own, from `{FOLDER}`. They ran on PyTorch's modules, with torch_npu loaded wherever "
        "it is installed.",
        f"用例均为 PyTorch 官方用例，位于 `{FOLDER}`。"
        "下表是在 PyTorch 自身模块上的结果；凡已安装 torch_npu 的环境均已将其加载。",
    )
    yield _apis(reports, words)
    for each in reports:
        yield f"## {_escape(each.versions)}"
        yield from _commands(each, words)
        yield from _results(each, words)
    yield words("## Conclusion", "## 结论")
    for each in reports:
        yield f"**{_escape(each.versions)}**"
        yield _list(conclusion(each, words))


def _title(reports: Sequence[Report], words: Words) -> str:
    title = words("# Verification record of the etcd rendezvous", "# etcd rendezvous 验证记录")
    emulated = [report for report in reports if report.npu.emulated]
    if len(emulated) == len(reports):
        return title + words(" (EMULATED CANN, no real NPU)", "（CANN 为仿真，未使用真实 NPU）")
    if emulated:
        versions = _escape("; ".join(report.versions for report in emulated))
        return title + words(
            f" (EMULATED CANN, no real NPU, for {versions})", f"（{versions} 的 CANN 为仿真，未使用真实 NPU）"
        )
    if not any(run.with_npu and run.ran for report in reports for run in report.runs):
        return title + words(" (without torch_npu)", "（未加载 torch_npu）")
    return title


def _environment(reports: Sequence[Report], words: Words) -> str:
    columns = [{"date": report.date, "CANN and NPUs": report.npu.text, **report.environment} for report in reports]
    names = dict.fromkeys(name for column in columns for name in column)
    rows = ([words.item(name), *(column.get(name, "") for column in columns)] for name in names)
    return _table([words("item", "项目"), *(report.versions for report in reports)], rows)


def _apis(reports: Sequence[Report], words: Words) -> str:
    rows = []
    for api, tests in APIS.items():
        verdicts = (words[report.api_status(api, UPSTREAM)] for report in reports)
        rows.append([f"**`{api}`**", "", *(f"**{verdict}**" for verdict in verdicts)])
        for test in tests:
            statuses = (words[report.test_status(test, UPSTREAM)] for report in reports)
            rows.append(["", f"{test.file}: {test.method}", *statuses])
    versions = (_escape(report.versions) for report in reports)
    return markdown_table(["API", words("official test", "官方用例"), *versions], rows)


def _commands(report: Report, words: Words) -> Iterator[str]:
    patches = {file.name: file for file in report.files if file.patch}
    if report.transcripts:
        yield words("### Commands", "### 执行命令")
        yield words(
            "Start them in the folder of the tests. The first line is needed only if PATH has no `etcd` with the "
            "v2 API. Of their output, only the summary is shown.",
            "在用例所在目录中执行。若 PATH 中已有支持 v2 API 的 `etcd`，可省略第一行。输出仅保留汇总行。",
        )
        lines = [f"$ {ETCD}", ""]
        for transcript in report.transcripts:
            if file := patches.get(transcript.file):
                lines.append(f"$ patch {file.path.name} {file.path.stem}.patch")
            lines += [f"$ {transcript.command}", transcript.output, ""]
        yield _code("console", "\n".join(lines))
    for file in patches.values():
        yield words("### Patch: ", "### 补丁：") + _escape(f"{file.path.stem}.patch")
        yield words(
            "The test lacks the argument `local_addr`. Its prefix also needs a leading slash: without one, PyTorch's "
            "store finds none of its keys, and the test fails after 300 s. "
            'Below, the patched file is called "repaired".',
            "该用例缺少参数 `local_addr`。其 prefix 还须以斜杠开头，否则 PyTorch 的 store 找不到自己写入的键，"
            "用例会在 300 秒后失败。下文以“repaired”表示打过补丁的文件。",
        )
        yield _code("diff", file.patch)


def _results(report: Report, words: Words) -> Iterator[str]:
    yield words("### Results", "### 结果汇总")
    yield words(
        "`rallypoint conform --tests PATH` ran each file on PyTorch's etcd modules and on rallypoint's.",
        "`rallypoint conform --tests PATH` 分别在 PyTorch 和 rallypoint 的 etcd 模块上执行了每个文件。",
    )
    rows = [[file.name, *(cell(run, words) for run in report.runs_of(file)), file.sha256[:16]] for file in report.files]
    rows += [[name, *[words["missing"]] * 4, ""] for name in report.missing_files]
    yield _table([*heads(words), "SHA-256"], rows)
    for title, lines in (
        (words("What did not pass, and why", "未通过的用例及原因"), failures(report, words)),
        (words("Differences between the columns", "各列结果的差异"), map(words.difference, differences(report.runs))),
    ):
        if items := _list(lines):
            yield f"### {title}"
            yield items


def _list(lines: Iterable[str]) -> str:
    return "\n".join(f"* {_escape(line)}" for line in lines)


def _table(first: list[str], rows: Iterable[Iterable[str]]) -> str:
    return markdown_table(list(map(_escape, first)), (map(_escape, row) for row in rows))


def _code(language: str, text: str) -> str:
    """Return a code block whose fence is longer than any run of backticks in it."""
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
    return "\n".join([fence + language, printable(text.rstrip("\n"), "\n"), fence])


def _escape(text: str) -> str:
    """Return the text on one line, with Markdown and HTML escaped, so that a test's message is shown literally."""
    return MARKDOWN.sub(r"\\\g<0>", printable(" ".join(text.split())))
