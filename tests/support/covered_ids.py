"""Finds the defects and public reports that tests name in their marker ``covers``."""

import re
from pathlib import Path


def find_covered_ids():
    """Read the sources, because a run of pytest may collect only some of the tests."""
    sources = "\n".join(file.read_text(encoding="utf-8") for file in Path(__file__).parents[1].rglob("test_*.py"))
    markers = re.findall(r"^@pytest\.mark\.covers\((.*)\)$", sources, re.M)
    return set(re.findall(r'"([^"]+)"', " ".join(markers)))
