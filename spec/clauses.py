"""The requirements in ``clauses.toml``, and the places in the sources that their names refer to."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from rallypoint.layers import LAYERS
from rallypoint.model.errors import UnusableError
from rallypoint.spec.definitions import Definition, parse_definitions
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import IS_CLONE, ROOT, tla_modules
from rallypoint.tla.tools.tables import read, typed

CLAUSES = Path(__file__).with_name("clauses.toml")


@dataclass(frozen=True, slots=True)
class Clause:
    """One requirement."""

    id: str
    api: str
    """The class or part of rallypoint that must fulfil it."""
    statement: str
    why: str
    sources: tuple[str, ...]
    """Who asks for it: a page of PyTorch's documentation, or an entry of the table ``[sources]``."""
    properties: tuple[str, ...] = ()
    """The formulas that state it, by the names that they have both in TLA+ and in ``spec/``."""
    code: tuple[str, ...] = ()
    """The definitions that fulfil it, each as FILE:NAME."""
    tests: tuple[str, ...] = ()
    """Each as FILE::TEST, where TEST is a function or a class."""
    defects: tuple[str, ...] = ()
    """The ids in ``rallypoint defects`` of PyTorch's violations of it."""

    def names_model(self, protocol: Protocol) -> bool:
        return any(name.startswith(f"{protocol.model_folder}/") for name in self.code)

    @property
    def protocol(self) -> Protocol:
        """The protocol that its properties belong to: the one whose model it names, and which states them all."""
        named = [protocol for protocol in MODELLED if self.names_model(protocol)]
        stating = [protocol for protocol in named if all(in_tla(name, protocol) for name in self.properties)]
        return (stating or named or MODELLED)[0]


@dataclass(frozen=True, slots=True)
class Addition:
    """What a layer adds to a clause of the reference."""

    id: str
    code: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    defects: tuple[str, ...] = ()

    def add_to(self, it: Clause) -> Clause:
        return replace(it, code=it.code + self.code, tests=it.tests + self.tests, defects=it.defects + self.defects)


@dataclass(frozen=True, slots=True)
class Place:
    """A line of a file, the file below ``ROOT``."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


def load_clauses(file: Path = CLAUSES) -> list[Clause]:
    """Return the clauses of this file, and then those in the folders of the layers beside it.

    Raises UnusableError for a file that is none, and for an id that comes twice.
    """
    todo = "see spec/clauses.py for what a clause has"
    clauses: list[Clause] = []
    for path in (file, *filter(Path.is_file, (file.parent / layer / file.name for layer in LAYERS))):
        try:
            tables = read(path)
            clauses += typed("clause", tables.get("clause"), tuple[Clause, ...], path.name)
            added = typed("addition", tables.get("addition", []), tuple[Addition, ...], path.name)
        except UnusableError as error:
            raise UnusableError("no clauses", f"{path}: {error.what}", todo) from error
        for addition in added:
            if all(clause.id != addition.id for clause in clauses):
                raise UnusableError("an addition to no clause", f"{path}: {addition.id}", todo)
            clauses = [addition.add_to(clause) if clause.id == addition.id else clause for clause in clauses]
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
    """Return FILE:NAME as MODULE.NAME: "worker.reenter" for "model/etcd/worker.py:reenter"."""
    file, _, name = reference.partition(":")
    return f"{Path(file).stem}.{name.lstrip(':')}"


def predicate(name: str, first: Protocol = MODELLED[0]) -> Place | None:
    """Return the Python function that the protocol ``first`` checks under this name, or None if it has none."""
    liveness, of_steps = first.properties.LIVENESS.get(name), first.action_properties.get(name)
    function = liveness.due if liveness else of_steps.allows if of_steps else first.properties.INVARIANTS.get(name)
    if function is None:
        return None
    source = inspect.unwrap(getattr(function, "func", function)).__code__
    return Place(str(Path(source.co_filename).resolve().relative_to(ROOT)), source.co_firstlineno)


@cache
def in_tla(name: str, first: Protocol = MODELLED[0]) -> Place | None:
    """Return where the specification of the protocol ``first`` defines this name, or None if it does not."""
    places = (code(f"{file}:{name}") for file in tla_modules(first))
    return next(filter(None, places), None)


def code(reference: str) -> Place | None:
    """Return where FILE:NAME or FILE::TEST is defined, or None if it is not."""
    file, _, name = reference.partition(":")
    definition = definitions_in(file).get(name.lstrip(":"))
    return Place(file, definition.line) if definition else None


def definition_at(place: Place) -> Definition:
    """Return the definition that contains this place."""
    before = [definition for definition in definitions_in(place.file).values() if definition.line <= place.line]
    return max(before, key=lambda definition: definition.line)


def text_at(place: Place) -> str:
    """Return the source of the definition that contains this place."""
    return definition_at(place).text


@cache
def definitions_in(file: str) -> dict[str, Definition]:
    """Return the definitions of a file, which is named as in a clone. A file that does not exist has none."""
    path = ROOT / (file if IS_CLONE else file.removeprefix("rallypoint/"))
    return parse_definitions(file, path.read_text(encoding="utf-8")) if path.is_file() else {}
