"""CI does not run the matrix, so these tests keep it from going stale."""

import re
import subprocess
from unittest import mock

import pytest

from rallypoint.cli.main import main
from tools import libraries, matrix


def test_the_tests_that_it_names_exist():
    of_libraries = [test for each in libraries.list_libraries(matrix.ROOT / "pyproject.toml") for test in each.tests]
    for test in (*matrix.TESTS, *matrix.NPU_TESTS, *of_libraries):
        file, _, name = test.partition("[")[0].partition("::")
        assert re.search(rf"def {name or 'test_.*'}\(", (matrix.ROOT / file).read_text()), test


def test_each_lower_bound_that_applies_is_tried(tmp_path):
    (tmp_path / "pyproject.toml").write_text("""
        [project]
        dependencies = ["a>=1.2,!=2", "b", "c>=3; python_version < '3'"]
        optional-dependencies = { torch = ["torch>=2.7"], more = ["d>=4"] }
    """)
    assert libraries.read_lowest_versions(tmp_path / "pyproject.toml") == ["a==1.2", "d==4"]


def test_the_manual_names_the_versions_of_transformers_that_are_tried():
    manual = (matrix.ROOT / "docs/reference/versions.md").read_text()
    named = {version for pair in re.findall(r"\| ([\d.]+) to ([\d.]+) \|", manual) for version in pair}
    tried = {each.name for each in libraries.list_libraries(matrix.ROOT / "pyproject.toml")[1:]}
    assert tried == {f"transformers {version}" for version in named}


@pytest.mark.parametrize(
    ("code", "output", "verdict"),
    [
        (0, "2 passed", "holds"),
        (0, "SKIPPED [1] a.py", "not checked"),
        (1, "FAILED a.py", "violated"),
        (4, "", "harness failed"),
    ],
)
def test_only_tests_that_have_all_passed_hold(code, output, verdict, tmp_path):
    with mock.patch.object(matrix.Column, "run", return_value=subprocess.CompletedProcess([], code, output, "")):
        assert matrix._pytest(matrix.Column("2.9.0", tmp_path, {}), ["a.py"], with_npu=False).verdict == verdict


def test_a_missing_python_is_named(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(matrix, "DISK_GB", 0)
    assert main([f"--place={tmp_path}", "--versions=2.9.0@3.999"], command=matrix.command) == 2
    assert "no python3.999 (PATH)" in capsys.readouterr().err
