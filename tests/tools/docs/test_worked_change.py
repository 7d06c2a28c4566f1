"""The worked changes of CONTRIBUTING.md, each applied to a clone: each of their commands ends as the page says.

A block ``diff`` has hunks below the names of their files. A block ``console`` has commands after "$ ", each with parts
of its output, in which "..." stands for any text. The last line of a hunk may be the beginning of a line.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
LAST = "rallypoint review --since main"


class Hunk(NamedTuple):
    file: str
    old: str
    new: str

    def apply(self, clone: Path) -> None:
        text = (clone / self.file).read_text(encoding="utf-8")
        assert text.count(self.old) == 1, f"CONTRIBUTING.md needs one place in {self.file} that has {self.old!r}"
        (clone / self.file).write_text(text.replace(self.old, self.new), encoding="utf-8")


class Command(NamedTuple):
    line: str
    code: int
    printed: list[str]

    def apply(self, clone: Path) -> None:
        program, *arguments = shlex.split(self.line)
        words = [sys.executable, *([] if program == "python" else ["-m", program]), *arguments]
        environment = {**os.environ, "PYTHONPATH": str(clone), "COLUMNS": "400"}
        done = subprocess.run(words, cwd=clone, env=environment, capture_output=True, text=True, check=False)
        output = done.stdout + done.stderr
        assert (done.returncode, "Traceback" in output) == (self.code, False), f"{self.line}\n{output}"
        for line in self.printed:
            assert re.search(".*".join(map(re.escape, line.split("..."))), output), f"{self.line}: {line}\n{output}"


def hunks(block: str) -> Iterator[Hunk]:
    for file, body in re.findall(r"^--- (\S+)\n((?:[-+ @](?!-- \S+\n).*\n|\n)*)", block, re.M):
        for lines in map(str.splitlines, body.split("@@\n")):
            old, new = ("".join(f"\n{line[1:]}" for line in lines if line[:1] != other) for other in "+-")
            yield Hunk(file, old, new)


def commands(block: str) -> Iterator[Command]:
    for first, *printed in map(str.splitlines, re.split(r"^\$ ", block, flags=re.M)[1:]):
        line, _, code = first.partition("# exits with ")
        yield Command(line.strip(), int(code or 0), printed)


def steps_of(heading: str) -> list[Hunk | Command]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"^```(diff|console)\n(.*?)^```$", section, re.M | re.S)
    return [step for language, block in blocks for step in (hunks(block) if language == "diff" else commands(block))]


SMALL_STEPS, STEPS = steps_of("A small protocol change"), steps_of("A protocol change, step by step")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A repository whose branch main has today's files, committed or not."""
    others = shutil.ignore_patterns(".git", ".venv", ".matrix", ".hypothesis", ".*_cache", "build", "*.egg-info")
    shutil.copytree(ROOT, tmp_path, symlinks=True, ignore=others, dirs_exist_ok=True)
    commit = "git init -qb main; git add .; git -c user.name=test -c user.email=test@localhost commit -qm before"
    subprocess.run(["sh", "-ec", f"{commit}; git switch -qc change"], cwd=tmp_path, check=True, timeout=60)
    return tmp_path


def test_the_page_leads_from_a_failing_review_to_a_passing_one() -> None:
    assert [step.code for step in STEPS if isinstance(step, Command) and step.line.startswith(LAST)] == [1, 0]
    assert (STEPS[-1].line.startswith(LAST), SMALL_STEPS[-1][:2]) == (True, (LAST, 0))


def test_the_first_change_applies_and_touches_at_most_five_files(tmp_path: Path) -> None:
    edits = [step for step in SMALL_STEPS if isinstance(step, Hunk)]
    files = {edit.file for edit in edits} | {"tla/manifest.toml"}  # The generator renews its numbers.
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, tmp_path / file)
    for edit in edits:
        edit.apply(tmp_path)
    assert len(files) <= 5


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_the_first_change_passes_its_review(clone: Path) -> None:
    for step in SMALL_STEPS:
        step.apply(clone)


@pytest.mark.ci
def test_the_second_change_applies_and_its_new_configurations_have_their_verdicts(clone: Path) -> None:
    for step in STEPS:
        if isinstance(step, Hunk):
            step.apply(clone)
    Command("python -m tools.generate --no-search", 0, []).apply(clone)
    Command("rallypoint explore whole-units without-whole-units", 0, ["every search as expected"]).apply(clone)


@pytest.mark.slow
def test_each_half_done_state_fails_with_its_message(clone: Path) -> None:
    for step in STEPS[:-1]:
        step.apply(clone)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_the_finished_change_passes_its_review_and_the_checks_that_it_leaves_to_ci(clone: Path) -> None:
    for step in STEPS:
        if isinstance(step, Hunk) or step.line.startswith("python -m tools.generate") or step is STEPS[-1]:
            step.apply(clone)
    tests = "tests/tla/test_side_by_side.py tests/tla/test_bites.py tests/tools/traces/test_trace_file.py tests/spec"
    for line in ("ruff check .", "ruff format --check .", f"pytest -n 0 -m 'not slow' {tests}"):
        Command(f"python -m {line}", 0, []).apply(clone)
