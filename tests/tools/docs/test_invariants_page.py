"""The manual defines every invariant, and has an entry for every exception. ``test_docs.py`` follows their links."""

from pathlib import Path

from tools.invariants_page import as_markdown, list_exceptions

PAGE = Path(__file__).resolve().parents[3] / "rallypoint/testing/invariants/README.md"


def test_each_exception_has_an_explanation_and_a_name_of_its_own():
    exceptions = list_exceptions()
    assert [each.name for each in exceptions if not each.applies.__doc__] == []
    assert len({each.name for each in exceptions}) == len(exceptions)


def test_the_page_is_up_to_date():
    remedy = "run: python -m tools.generate"
    assert PAGE.read_text(encoding="utf-8") == as_markdown(), remedy
