"""No test falls between the parts of the slow suite, and CI keeps a case of every scenario."""

import re

from slow_parts import PARTS, TESTS, part_of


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
