"""The manual and the help texts use torchrun's words: a node joins a round, and a worker is a training process."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rallypoint.cli.main import SUB_COMMANDS, main
from rallypoint.defects.scenarios import DEFECTS

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(page for folder in ("docs/**", "spec", "model", "tla") for page in ROOT.glob(f"{folder}/*.md"))
CODE = re.compile(r"```.*?```|`[^`\n]*`|^    .*?$", re.S | re.M)
UNWANTED = re.compile(r"\b(?:play(?:s|ed)?|judge[sd]?|drawn|spare|meets?|met|for ever)\b", re.I)
"""Write run, validate or check, random or generated, standby, join, and forever."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_has_the_standard_terms(page: Path) -> None:
    assert UNWANTED.findall(CODE.sub("", page.read_text(encoding="utf-8"))) == []


@pytest.mark.parametrize("name", SUB_COMMANDS)
def test_a_help_text_has_the_standard_terms(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([name, "--help"]) == 0
    assert UNWANTED.findall(f"{SUB_COMMANDS[name].summary} {capsys.readouterr().out}") == []


def test_the_list_of_defects_has_the_standard_terms() -> None:
    texts = {defect.id: f"{defect.title}; {defect.required}" for defect in DEFECTS.values()}
    assert [text for text in texts.values() if UNWANTED.search(text)] == []
    assert [text for name, text in texts.items() if name.startswith("L-") and "worker" in text] == []
