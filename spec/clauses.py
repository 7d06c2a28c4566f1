"""The requirements as data (``clauses.toml``), and where each name in them leads.

May live here: reading the clauses, finding what they name. Must not live here: how they are shown (``cli/review.py``).
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import rallypoint.model
from rallypoint.model.errors import UnusableError
from rallypoint.spec.protocols import MODELLED, Protocol, of_module
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.tables import read, typed

CLAUSES = Path(__file__).with_name("clauses.toml")
ROOT = Path(rallypoint.model.__path__[0]).resolve().parent
"""The folder that holds ``model/``, ``impl/`` and, in a checkout, ``tests/``."""


@dataclass(frozen=True, slots=True)
class Clause:
    """One requirement. ``properties``: names in TLA+ and in ``spec/``; ``code``: FILE:NAME; ``tests``: FILE::TEST;
    ``defects``: ids of the track record."""

    id: str
    api: str
    statement: str
    why: str
    sources: tuple[str, ...]
    properties: tuple[str, ...] = ()
    code: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    defects: tuple[str, ...] = ()

    @property
    def protocol(self) -> Protocol:
        """The first whose model it names. A property that several protocols state is looked up there."""
        return min(MODELLED, key=lambda it: not any(name.startswith(f"model/{it.name}/") for name in self.code))


@dataclass(frozen=True, slots=True)
class Place:
    """A line of a file, the file below ``ROOT``."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


def load_clauses(file: Path = CLAUSES) -> list[Clause]:
    """The clauses in their order. Raises UnusableError for a file that is none, and for an id that comes twice."""
    todo = "see spec/clauses.py for what a clause has"
    try:
        clauses = list(typed("clause", read(file).get("clause"), tuple[Clause, ...], file.name))
    except UnusableError as error:
        raise UnusableError("no clauses", f"{file}: {error.what}", todo) from error
    ids = [clause.id for clause in clauses]
    if twice := {name for name in ids if ids.count(name) > 1}:
        raise UnusableError("a clause comes twice", f"{file}: {', '.join(sorted(twice))}", todo)
    return clauses


@cache
def source(name: str) -> str:
    """What a clause's source says, as far as the file of the clauses tells it: a sentence, or a public report."""
    told = read(CLAUSES)["sources"].get(name)
    return name if told is None else f"{name}: {told}"


def spelled(reference: str) -> str:
    """FILE:NAME as the comments of the TLA+ modules have it: "worker.reenter" for "model/etcd/worker.py:reenter"."""
    file, _, name = reference.partition(":")
    return f"{Path(file).stem}.{name.lstrip(':')}"


def predicate(name: str, first: Protocol = MODELLED[0]) -> Place | None:
    """Where ``spec/`` states this property; None: nowhere."""
    for protocol in (first, *MODELLED):
        if name in {**protocol.properties.INVARIANTS, **protocol.properties.LIVENESS}:
            file = f"spec/{protocol.name}.py"
            text = (ROOT / file).read_text(encoding="utf-8")
            return Place(file, text[: text.index(f'"{name}"')].count("\n") + 1)
    return None


@cache
def in_tla(name: str, first: Protocol = MODELLED[0]) -> Place | None:
    """Where TLA+ defines it."""
    for module in sorted(SPEC_DIR.glob("*.tla"), key=lambda it: (of_module(it.stem) != first, it)):
        found = re.search(rf"^{re.escape(name)} ==", module.read_text(encoding="utf-8"), re.M)
        if found:
            return Place(f"tla/{module.name}", found.string[: found.start()].count("\n") + 1)
    return None


def code(reference: str) -> Place | None:
    """FILE:NAME, or FILE::TEST: where the function, class, method or constant is."""
    file, _, name = reference.partition(":")
    line = _names(file).get(name.lstrip(":"))
    return None if line is None else Place(file, line)


@cache
def _names(file: str) -> dict[str, int]:
    """Qualified name -> line, of everything that a module defines."""
    if not (ROOT / file).is_file():
        return {}
    return dict(_defined(ast.parse((ROOT / file).read_text(encoding="utf-8")), ""))


def _defined(tree: ast.AST, prefix: str) -> Iterator[tuple[str, int]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef):
            yield prefix + node.name, node.lineno
        elif isinstance(node, ast.ClassDef):
            yield prefix + node.name, node.lineno
            yield from _defined(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.Assign):
            yield from ((prefix + target.id, node.lineno) for target in node.targets if isinstance(target, ast.Name))
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            yield prefix + node.target.id, node.lineno
