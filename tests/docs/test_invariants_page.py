"""The manual defines every invariant, and names every exception to one."""

import re
from pathlib import Path

import pytest

from tools.invariants_page import TOPICS, as_markdown

DOCS = Path(__file__).resolve().parents[2] / "docs"
EXCUSES = dict.fromkeys(excuse for table in TOPICS.values() for promise in table.values() for excuse in promise.unless)


def read_section(link):
    """Return the text between this heading and the next one."""
    page, anchor = link.split("#")
    _, *parts = re.split(r"^#+ (.*)$", (DOCS / page).read_text(encoding="utf-8"), flags=re.M)
    anchors = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in parts[::2]]
    return " ".join(dict(zip(anchors, parts[1::2], strict=True))[anchor].split())


@pytest.mark.parametrize("excuse", EXCUSES, ids=lambda excuse: excuse.name)
def test_the_manual_has_the_words_that_an_exception_cites(excuse):
    assert excuse.words
    assert excuse.words in read_section(excuse.section)


def test_the_page_is_up_to_date():
    remedy = "run: python -m tools.invariants_page > docs/verification/invariants.md"
    assert (DOCS / "verification/invariants.md").read_text(encoding="utf-8") == as_markdown(), remedy
