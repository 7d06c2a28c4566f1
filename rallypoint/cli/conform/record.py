"""The Markdown record of ``rallypoint conform``: environment, files, commands, results, conclusion."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from rallypoint.cli.conform.report import Report, cell, conclusion, failures, heads
from rallypoint.cli.conform.run import differences
from rallypoint.cli.conform.words import Words
from rallypoint.cli.shared.console import markdown_table
from rallypoint.model.text import printable

# An underscore within a word means nothing.
MARKDOWN = re.compile(r"[\\`*\[\]<>|&~$#]|(?<![^\W_])_|_(?![^\W_])")

# PyTorch's server looks for an etcd on PATH, or here.
ETCD = (
    "export TORCHELASTIC_ETCD_BINARY_PATH="
    "$(python -c 'from rallypoint.impl.etcd_server import find_etcd; print(find_etcd().path)')"
)


def paragraphs(report: Report, words: Words) -> Iterator[str]:
    yield words("# Conformance record of the etcd rendezvous", "# etcd rendezvous 一致性验证记录")
    yield words("## Environment", "## 验证环境")
    rows = [(words("date", "日期"), report.date), *report.environment.items(), ("NPU", report.npu.text)]
    yield _table([words("item", "项目"), words("value", "取值")], rows)
    yield words("## Test files", "## 用例文件")
    yield words(
        "PyTorch's own files, read where the user has them; the hash tells which version was run.",
        "PyTorch 自带的用例，取自用户指定的位置；哈希值标明所用版本。",
    )
    yield _table([heads(words)[0], "SHA-256"], [(file.name, file.sha256[:16]) for file in report.files])
    if any(file.repaired for file in report.files):
        yield words(
            "A repaired file is a copy with the missing argument local_addr, and a leading slash for its prefix: "
            "without the slash PyTorch's store finds no key of its own (defect L-H) and the test fails after 300 s.",
            "“repaired” 为修补后的副本：补上缺少的参数 local_addr，并给 prefix 加上开头的斜杠；"
            "若无斜杠，PyTorch 的 store 找不到自己写入的键（缺陷 L-H），用例会在 300 秒后失败。",
        )
    yield words("## Commands", "## 执行命令")
    yield words(
        "All of it: the first line. One file on one side, without torch_npu: the others, from a folder that holds it.",
        "第一行执行全部用例；其余各行在用例所在目录中执行单个文件，不加载 torch_npu。",
    )
    commands = dict.fromkeys(run.command for run in report.asked if not run.with_npu)
    yield "\n".join(["```", "rallypoint conform --tests PATH --record RECORD", ETCD, *commands, "```"])
    yield words("## Summary", "## 结果汇总")
    yield words("ok/ran and the verdict.", "通过数/执行数与结论。")
    yield _table(heads(words), ([it.name, *(cell(run, words) for run in report.runs_of(it))] for it in report.files))
    for title, lines in (
        (words("What did not pass, and why", "未通过的用例及原因"), failures(report, words)),
        (words("Differences between the sides", "两侧结果的差异"), map(words.difference, differences(report.runs))),
        (words("Conclusion", "结论"), conclusion(report, words)),
    ):
        yield f"## {title}"
        yield "\n".join(f"* {_plain(line)}" for line in lines) or words("Nothing.", "无。")
    yield words("## Each test", "## 逐条结果")
    yield _table([words("test", "用例"), *heads(words)[1:]], _each_test(report, words))


def _table(first: list[str], rows: Iterable[Iterable[str]]) -> str:
    return markdown_table(first, (map(_plain, row) for row in rows))


def _plain(text: str) -> str:
    """On one line, with nothing in it that is Markdown or HTML: what a test has said is shown as it said it."""
    return MARKDOWN.sub(r"\\\g<0>", printable(" ".join(text.split())))


def _each_test(report: Report, words: Words) -> Iterator[list[str]]:
    for file in report.files:
        outcomes = [{one.test: one for one in run.outcomes} for run in report.runs_of(file)]
        for test in dict.fromkeys(test for of_run in outcomes for test in of_run):
            found = [of_run.get(test) for of_run in outcomes]
            cells = [f"{words[one.outcome]}, {one.seconds:.2f} s" if one else "" for one in found]
            yield [f"{file.name}: {test.partition('.')[2] or test}", *cells]
