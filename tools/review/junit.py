"""Reads the results of the project's tests, which count only if they were made from today's sources."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import cache
from pathlib import Path
from xml.etree import ElementTree

from rallypoint.cli.review.evidence import FAILED, PASSED, SKIPPED, Outcomes
from rallypoint.model.errors import UnusableError
from rallypoint.spec.sources import ROOT, checksum_files

_TESTED_FOLDERS = ("model", "impl", "spec", "tla", "rallypoint", "tests", "tools", "examples")
_TESTED_SUFFIXES = {".py", ".tla", ".cfg", ".toml", ".c", ".h", ".yaml", ".sbatch"}


@cache
def tests_checksum() -> str:
    """Return the checksum of the package and its tests. The clauses are left out, because they only name tests."""
    files = (file for folder in _TESTED_FOLDERS for file in (ROOT / folder).rglob("*"))
    return checksum_files(file for file in files if file.suffix in _TESTED_SUFFIXES and file.name != "clauses.toml")


def read_tests(file: Path) -> Outcomes:
    """Read a JUnit file, without the tests that ran on other sources. Raises UnusableError if it is none."""
    todo = "write it with `pytest --junitxml FILE`"
    try:
        cases = list(ElementTree.parse(file).getroot().iter("testcase"))
    except (ElementTree.ParseError, OSError) as error:
        raise UnusableError("no results of tests", f"{file}: {error}", todo) from error
    if not cases:
        raise UnusableError("no results of tests", f"{file} names no test", todo)
    outcomes: dict[str, Counter[str]] = defaultdict(Counter)
    for case in cases:
        if case.find(f"properties/property[@name='sources'][@value='{tests_checksum()}']") is not None:
            tags = {child.tag for child in case}
            outcome = FAILED if tags & {"failure", "error"} else SKIPPED if "skipped" in tags else PASSED
            outcomes[_test_name(case)][outcome] += 1
    return dict(outcomes)


def _test_name(case: ElementTree.Element) -> str:
    """Return FILE::TEST. The tests of a class count as one, under the name of the class."""
    module, _, last = case.get("classname", "").replace(".", "/").rpartition("/")
    if last[:1].isupper():
        return f"{module}.py::{last}"
    return f"{module}/{last}.py::{case.get('name', '').partition('[')[0]}"
