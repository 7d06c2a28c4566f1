"""The text behind each name that a requirement gives: a function, a test, a definition in TLA+, a predicate.

May live here: cutting a definition out of its file. Must not live here: which names there are (``spec/clauses.toml``).
"""

from __future__ import annotations

import ast
import inspect
import re
from functools import cache

from rallypoint.spec.clauses import ROOT, Place, code


def python(place: Place) -> str:
    """The definition that begins at this line of a Python file, with its decorators."""
    lines, ends = _parsed(place.file)
    first, last = ends[place.line]
    return inspect.cleandoc("\n".join(["", *lines[first - 1 : last]]))


@cache
def _parsed(file: str) -> tuple[list[str], dict[int, tuple[int, int]]]:
    """The file's lines, and for the line of each definition where it begins and ends."""
    text = (ROOT / file).read_text(encoding="utf-8")
    found = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Assign | ast.AnnAssign):
            decorators = [one.lineno for one in getattr(node, "decorator_list", ())]
            found[node.lineno] = min([node.lineno, *decorators]), node.end_lineno or node.lineno
    return text.splitlines(), found


def tla(place: Place) -> str:
    """The definition that begins at this line of a module, with its comment: up to the next unindented line."""
    lines = (ROOT / place.file).read_text(encoding="utf-8").splitlines()
    first = last = place.line - 1
    while first and lines[first - 1].startswith("\\*"):
        first -= 1
    while last + 1 < len(lines) and not re.match(r"\S", lines[last + 1]):
        last += 1
    return "\n".join(lines[first : last + 1]).rstrip()


def predicate(place: Place) -> str:
    """The functions that the line at which a property gets its name mentions; the line itself if it has none."""
    line = _parsed(place.file)[0][place.line - 1]
    found = (code(f"{place.file}:{name}") for name in dict.fromkeys(re.findall(r"\w+", line)))
    return "\n\n\n".join(python(one) for one in found if one and one.line != place.line) or line.strip()
