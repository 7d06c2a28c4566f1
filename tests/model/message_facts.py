"""Finds names and numbers in a message, so that a test does not depend on the words around them."""

from __future__ import annotations

import re


def mentions(text: str, *facts: object) -> bool:
    """Return whether the text contains each fact as a whole: 4 is not found in "47", in "4.5" or in "gpu4"."""
    return all(re.search(rf"(?<!\w)(?<!\d\.){re.escape(str(fact))}(?!\w|\.\d)", text) for fact in facts)
