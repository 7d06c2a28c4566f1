"""The manual's pictures exist, and the diagram shows the counterexample that the model finds today."""

from __future__ import annotations

import re

from pictures import PLACE, counterexample


def test_the_picture_of_the_counterexample_is_up_to_date() -> None:
    assert (PLACE / "counterexample.svg").read_text() == counterexample(), (
        "run python tests/tools/cli/pages/pictures.py"
    )


def test_the_manual_shows_each_picture() -> None:
    pages = [PLACE.parents[1] / "README.md", *PLACE.parent.rglob("*.md")]
    shown = [page.parent / name for page in pages for name in re.findall(r'(?:src|srcset)="([^"]+)"', page.read_text())]
    assert {file.resolve() for file in shown} == set(PLACE.iterdir())
