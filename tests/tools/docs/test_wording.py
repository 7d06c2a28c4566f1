"""The manual, help texts and docstrings use torchrun's words: a node joins a round, a worker is a training process."""

from __future__ import annotations

import ast
import io
import re
import tokenize
from pathlib import Path

import pytest

from rallypoint.cli.main import SUB_COMMANDS, main
from rallypoint.defects.scenarios import DEFECTS

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = (
    "docs/**",
    "spec/**",
    "model/**",
    "tla",
    "rallypoint/testing/invariants",
    "tests",
    "benchmarks",
    "examples/*",
)
PAGES = sorted(page for folder in FOLDERS for page in ROOT.glob(f"{folder}/*.md"))
CODE = re.compile(r"```.*?```|`[^`\n]*`|^    .*?$", re.S | re.M)
UNWANTED = re.compile(r"\b(?:play(?:s|ed)?|judge[sd]?|drawn|spare|meets?|met|for ever)\b", re.I)
"""Write run, validate or check, random or generated, standby, join, and forever."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_has_the_standard_terms(page: Path) -> None:
    assert UNWANTED.findall(CODE.sub("", page.read_text(encoding="utf-8"))) == []


def test_no_guide_or_reference_defines_a_term_of_the_glossary_again() -> None:
    """A page introduces a term of its own in italics."""
    glossary = (ROOT / "docs/README.md").read_text(encoding="utf-8").partition("## Terms")[2]
    terms = [term for term in re.findall(r"^\| (?:the )?([^|]+) \|", glossary, re.M) if term != "term"]
    assert len(terms) == len(set(terms)) > 20
    definition = re.compile(rf"(?<!\*)\*(?:{'|'.join(map(re.escape, terms))})s?\*", re.I)
    pages = (page for page in PAGES if page.parent.name in ("guides", "reference"))
    assert [(page.name, term) for page in pages for term in definition.findall(page.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize("name", SUB_COMMANDS)
def test_a_help_text_has_the_standard_terms(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([name, "--help"]) == 0
    assert UNWANTED.findall(f"{SUB_COMMANDS[name].summary} {capsys.readouterr().out}") == []


def test_the_list_of_defects_has_the_standard_terms() -> None:
    texts = {defect.id: f"{defect.title}; {defect.required}" for defect in DEFECTS.values()}
    assert [text for text in texts.values() if UNWANTED.search(text)] == []
    assert [text for name, text in texts.items() if name.startswith("L-") and "worker" in text] == []


SOURCES = (
    *("model/**/*.py", "impl/agent/*.py", "impl/agent/*/*.py"),
    *("rallypoint/cli/check/*.py", "tools/review/*.py"),
    "rallypoint/npu/*.py",
    *("tla/tools/**/*.py",),
    *("spec/etcd*.py", "spec/dynamic.py", "spec/members.py", "spec/liveness.py"),
    *(
        f"rallypoint/{folder}/*.py"
        for folder in ("cli", "cli/conform", "cli/[!c]*", "defects", "testing/traces", "testing/proxies")
    ),
    *("rallypoint/testing/model_walks/*.py", "tools/mutants/*.py", "tools/walks/*.py"),
    "tests/*.py",
    *sorted({f"{file.parent.relative_to(ROOT)}/*.py" for file in ROOT.glob("tests/*/**/*.py")}),
)
TERSE = re.compile(r"(?:May|Must not) live here|\bplain nodes?\b|^Who (?:has|is|waits)\b|^``\w+``: ", re.M)
"""Say what the module does, write "node of PyTorch", and begin a sentence with its subject."""

TERSE_ANYWHERE = re.compile(TERSE.pattern.replace("^", ""))


def wording_faults(source: str) -> list[str]:
    """Return the unwanted words in the docstrings and comments of a module. Code and quoted values are exempt."""
    if not (UNWANTED.search(source) or TERSE_ANYWHERE.search(source)):  # Most modules need not be parsed.
        return []
    statements = (node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Expr))
    docstrings = [node.value for node in statements if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    texts = [*docstrings, *(token.string for token in tokens if token.type == tokenize.COMMENT)]
    prose = re.sub(r'``.*?``|"\w+"', "", "\n".join(texts))
    return [word for word in UNWANTED.findall(prose) if not word.isupper()] + TERSE.findall("\n".join(texts))


@pytest.mark.ci
@pytest.mark.parametrize("pattern", SOURCES)
def test_docstrings_and_comments_have_the_standard_terms(pattern: str) -> None:
    faults = {file.name: wording_faults(file.read_text(encoding="utf-8")) for file in ROOT.glob(pattern)}
    assert faults
    if "spares.py" in faults:  # There, a "spare" is an idle process that becomes a worker, and no standby node.
        faults["spares.py"] = [word for word in faults["spares.py"] if word != "spare"]
    assert {name: words for name, words in faults.items() if words} == {}


def test_wording_faults_are_found_in_prose_only() -> None:
    source = 'meet = "a spare"  # All have met.\n"""May live here: ``judge``, and the state "spare"."""\n'
    assert wording_faults(source) == ["met", "May live here"]
