"""No test falls between the parts of the slow suite, and CI keeps a case of every scenario."""

import os
import re
import subprocess
import sys

import pytest
from slow_parts import PARTS, TESTS, part_of


def collect(*arguments, slow=""):
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *arguments]
    environment = {**os.environ, "SLOW": slow, "RALLYPOINT_PROFILE": "", "PYTEST_ADDOPTS": ""}
    return subprocess.run(
        command, cwd=TESTS.parent, env=environment, capture_output=True, text=True, timeout=300, check=False
    )


def section(title):
    return (TESTS / "README.md").read_text().partition(f"# {title}\n")[2].partition("\n#")[0]


def test_the_map_has_each_folder():
    folders = {file.relative_to(TESTS).parts[0] for file in TESTS.glob("*/**/*.py")}
    assert set(re.findall(r"^\| `(\w+)` \|", section("Where tests live"), re.M)) == folders


def test_each_file_is_in_a_part_and_each_part_has_files():
    assert {part_of(file) for file in TESTS.rglob("test_*.py")} == set(PARTS)


def test_the_manual_lists_each_part_with_its_tests():
    rows = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", section("The slow suite"), re.M)
    assert {part: tuple(re.findall("`(.*?)`", tests)) for part, tests in rows} == PARTS


@pytest.mark.slow
def test_a_part_has_only_its_own_tests_and_a_new_seed_each_time():
    printed = collect(slow="graphs").stdout + collect(slow="graphs").stdout
    assert set(re.findall(r"^tests/(\S+?)::", printed, re.M)) == set(PARTS["graphs"])
    assert len(set(re.findall(r"--hypothesis-seed=(\d+)", printed))) == 2


@pytest.mark.ci
def test_an_unknown_part_is_an_error_that_names_the_parts():
    ended = collect(slow="graph")
    assert ended.returncode != 0
    assert all(part in ended.stderr for part in PARTS)


@pytest.mark.slow
def test_ci_runs_each_scenario_once_and_the_backends_take_turns():
    file = TESTS / "agent/simulation/test_next_round.py"
    printed = collect("-m", "not slow", file).stdout
    assert set(re.findall(r"::(test_\w+)", printed)) == set(re.findall(r"^def (test_\w+)", file.read_text(), re.M))
    assert printed.count("::test_of_several_newcomers") == 1
    assert {"c10d", "etcd3", "etcd"} <= set(re.findall(r"rallypoint-(\w+)", printed))
