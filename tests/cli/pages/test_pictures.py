"""The README's pictures are there, and the drawn one is what the model finds today."""

from __future__ import annotations

import re

from pictures import PLACE, counterexample


def test_the_drawn_counterexample_is_the_one_of_today() -> None:
    assert (PLACE / "counterexample.svg").read_text() == counterexample(), "run python tests/cli/pages/pictures.py"


def test_the_readme_shows_each_picture() -> None:
    root = PLACE.parents[1]
    shown = re.findall(r'(?:src|srcset)="([^"]+)"', (root / "README.md").read_text())
    assert sorted(shown) == sorted(str(file.relative_to(root)) for file in PLACE.iterdir())
