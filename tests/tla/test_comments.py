"""A reader can follow each protocol from the text of its module."""

import re

import pytest

from rallypoint.tla import find_file


@pytest.mark.parametrize(
    "module",
    ["Job", "Dynamic", "Rendezvous3", "Rendezvous", "Register", "AtomicRegister", "Store", "AtomicStore", "Calls"],
)
def test_each_definition_has_a_sentence(module):
    """Definitions without an empty line between them share one comment."""
    paragraphs = (find_file(f"{module}.tla")).read_text(encoding="utf-8").split("\n\n")
    definitions = {found[1]: text for text in paragraphs if (found := re.search(r"^([A-Z]\w*).* ==", text, re.M))}
    assert len(definitions) > (10 if module.endswith(("Register", "Store", "Calls")) else 100)
    assert [name for name, text in definitions.items() if not re.search(r"^\\\* \S+ \S+ \S+", text, re.M)] == []
