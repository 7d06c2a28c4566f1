"""Reads a TLA+ module with SANY, the parser that TLC uses, into a tree of expressions."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.toolchain import archive_options, find_jar, find_java

PARSER_TIMEOUT_S = 300
STANDARD_MODULES = frozenset({"Naturals", "Integers", "Sequences", "FiniteSets", "TLC", "Bags", "Reals", "ProofTypes"})
"""Their operators are built in, or unsupported. Many of their bodies are only placeholders."""
NODES = frozenset({"NumeralNode", "StringNode", "AtNode", "LetInNode", "OpApplNode", "OpArgNode"})
"""The kinds of expressions in SANY's output that are supported."""
OTHER = "$Other"
_KIND_OF_VARIABLES = "3"
SYNONYMS = {"$ConjList": "\\land", "$DisjList": "\\lor", "$RcdSelect": "$FcnApply"}


class Kind(Enum):
    NUMBER = auto()
    STRING = auto()
    DECLARED = auto()  # a constant or a variable
    LOCAL = auto()  # a parameter, a bound variable, or @
    BUILT_IN = auto()
    CALL = auto()
    OPERATOR = auto()  # a definition or a LAMBDA as an operand
    LET = auto()


@dataclass(frozen=True, eq=False)
class Definition:
    name: str
    key: str
    parameters: tuple[str, ...]
    body: Expression


@dataclass(frozen=True, eq=False)
class Expression:
    """``bound`` has the key and the set of each variable that it binds. Keys are unique in a module.

    ``definitions`` has the one that is called or passed, or those of a LET. ``span`` is the first line, the first
    column, the last line and the last column in the module ``file``.
    """

    kind: Kind
    name: str
    file: str
    span: tuple[int, ...]
    operands: tuple[Expression, ...] = ()
    bound: tuple[tuple[str, Expression], ...] = ()
    definitions: tuple[Definition, ...] = ()

    def is_a(self, *built_ins: str) -> bool:
        return self.kind is Kind.BUILT_IN and self.name in built_ins

    @property
    def place(self) -> str:
        return f"{self.file}.tla, line {self.span[0]}"

    @cached_property
    def is_primed(self) -> bool:
        """Whether it speaks of the next state, other than through a parameter."""
        return self.is_a("'", "UNCHANGED") or any(part.is_primed for part in self._parts())

    @cached_property
    def local_names(self) -> frozenset[str]:
        """The keys of all local names and definitions that occur in it, or in what it calls."""
        own = [self.name] if self.kind is Kind.LOCAL else [one.key for one in self.definitions]
        return frozenset(own).union(*(part.local_names for part in self._parts()))

    def _parts(self) -> tuple[Expression, ...]:
        return (*self.operands, *(of for _, of in self.bound), *(one.body for one in self.definitions))

    def conjuncts(self) -> Iterator[Expression]:
        if self.is_a("\\land"):
            for operand in self.operands:
                yield from operand.conjuncts()
        else:
            yield self


_INSTEAD = {
    "IsFiniteSet": "leave it out, and give the set the type FiniteSubsets(S) in the proof's module",
    "^": "write the power as a product",
    ":>": "write the function as [x \\in S |-> ...], or change it with EXCEPT",
    "@@": "write the function as [x \\in S |-> IF ... THEN ... ELSE ...]",
    "FcnSpec": "define it as f == [x \\in S |-> ...], without recursion",
    "recursive definition": "say it without recursion: with Cardinality, CHOOSE, SelectSeq or a quantifier",
    "several bound variables": "bind one variable at a time, as in UNION {{... : y \\in T} : x \\in S}",
    "bound variable without a set": "bind one name to a set, as in \\E p \\in S : ..., with p[1] and p[2] for a pair",
    "as a parameter": "write a definition of its own for each operator that is passed",
    "records or functions": "quantify over each field or value by itself",
    "records, functions or sets": "use such a set only on the right of \\in",
    "a prime": "assign the variable first, as in x' = ..., and prime only variables",
    "CASE without OTHER": "add an arm OTHER -> FALSE",
    "UNCHANGED": "list only variables, or tuples of them",
    "not the name of a definition": "give the conjunct a name with a definition of its own",
}
"""What an author can write instead, by a part of the description of what is not supported."""


def unsupported(what: str, place: str, todo: str = "") -> UnusableError:
    """Return the error for an expression that cannot be translated. It says what the author can do."""
    todo = todo or next((instead for part, instead in _INSTEAD.items() if part in what), "")
    otherwise = "say it with the operators that docs/verification/proofs.md lists, or add it to tla/tools/prover/"
    return UnusableError(f"the prover does not support {what}", place, todo or otherwise)


class Module:
    """A module and all that it extends. A definition is read when it is first asked for."""

    def __init__(self, path: Path) -> None:
        self.path = path
        tree = parse(path, is_strict=True)
        self._nodes = {entry[0].text or "": entry[1] for entry in tree.iterfind("context/entry")}
        local = {uid.text for uid in tree.iterfind(".//LetInNode/opDefs/*/UID")}
        self._keys: dict[str, list[str]] = {}
        for key, node in self._nodes.items():
            if node.tag == "UserDefinedOpKind" and key not in local:
                self._keys.setdefault(node.findtext("uniquename", ""), []).append(key)
        self._definitions: dict[str, Definition | None] = {}

    def defines(self, name: str) -> bool:
        return name in self._keys

    def definition(self, name: str) -> Definition:
        if name not in self._keys:
            raise UnusableError(f"{name} is not defined", str(self.path), "define it: the proof needs it")
        if len(self._keys[name]) > 1:
            raise unsupported(f"an INSTANCE that defines {name}, too", self.path.name)
        return self._definition(self._keys[name][0])

    def variables(self) -> set[str]:
        declared = (node for node in self._nodes.values() if node.tag == "OpDeclNode")
        return {node.findtext("uniquename", "") for node in declared if node.findtext("kind") == _KIND_OF_VARIABLES}

    def assumptions(self) -> Iterator[Expression]:
        """Yield the formula of each ASSUME whose syntax is supported."""
        for node in self._nodes.values():
            if node.tag == "AssumeNode":
                with suppress(UnusableError):
                    yield self._read(node.findall("body/*")[0])

    def is_global(self, definition: Definition) -> bool:
        return definition.key in self._keys.get(definition.name, ())

    def text(self, expression: Expression) -> str:
        """Return the expression as the module has it, on one line."""
        first, left, last, right = expression.span
        source = self.path.with_name(f"{expression.file}.tla").read_text(encoding="utf-8")
        lines = source.splitlines()[first - 1 : last]
        lines[-1] = lines[-1][:right]
        return " ".join([lines[0][left - 1 :], *map(str.strip, lines[1:])])

    def _definition(self, key: str) -> Definition:
        node = self._nodes[key]
        name = node.findtext("uniquename", "")
        if key not in self._definitions:
            self._definitions[key] = None
            try:
                parameters = tuple(uid.text or "" for uid in node.iterfind("params//UID"))
                self._definitions[key] = Definition(name, key, parameters, self._read(node.findall("body/*")[0]))
            finally:
                if self._definitions[key] is None:
                    del self._definitions[key]
        if (definition := self._definitions[key]) is None:
            raise unsupported(f"the recursive definition {name}", f"{node.findtext('location/filename')}.tla")
        return definition

    def _read(self, node: Element) -> Expression:
        file = node.findtext("location/filename", self.path.stem)
        ends = ("line/begin", "column/begin", "line/end", "column/end")
        span = tuple(int(node.findtext(f"location/{end}", "0")) for end in ends)
        place = f"{file}.tla, line {span[0]}"
        if node.tag not in NODES:
            raise unsupported("INSTANCE" if node.tag == "SubstInNode" else node.tag, place)
        if node.tag == "NumeralNode":
            return Expression(Kind.NUMBER, node.findtext("IntValue", ""), file, span)
        if _is_other(node):
            return Expression(Kind.BUILT_IN, OTHER, file, span)
        if node.tag == "StringNode":
            return Expression(Kind.STRING, node.findtext("StringValue", ""), file, span)
        if node.tag == "AtNode":
            return Expression(Kind.LOCAL, "@", file, span)
        if node.tag == "LetInNode":
            definitions = tuple(self._definition(uid.text or "") for uid in node.iterfind("opDefs/*/UID"))
            if any(one.parameters and "@" in one.body.local_names for one in definitions):
                raise unsupported("@ in a LET definition with parameters", place)
            return Expression(Kind.LET, "LET", file, span, (self._read(node.findall("body/*")[0]),), (), definitions)
        if node.find("boundSymbols/unbound") is not None or node.find("boundSymbols/bound/tuple") is not None:
            raise unsupported("a bound variable without a set, or a tuple of bound variables", place)
        key = node.findtext("operator/*/UID" if node.tag == "OpApplNode" else "argument/*/UID", "")
        target = self._nodes[key]
        name = target.findtext("uniquename", "")
        operands = tuple(map(self._read, node.iterfind("operands/*")))
        if target.tag == "UserDefinedOpKind" and target.findtext("body/*/location/filename") not in STANDARD_MODULES:
            kind = Kind.CALL if node.tag == "OpApplNode" else Kind.OPERATOR
            return Expression(kind, name, file, span, operands, (), (self._definition(key),))
        if node.tag == "OpArgNode" or (operands and target.tag in ("FormalParamNode", "OpDeclNode")):
            raise unsupported(f"the operator {name} as a parameter", place)
        if target.tag == "FormalParamNode":
            return Expression(Kind.LOCAL, key, file, span)
        if target.tag == "OpDeclNode":
            return Expression(Kind.DECLARED, name, file, span)
        bound = tuple(
            (one.findtext("UID", ""), self._read(of))
            for *names, of in node.iterfind("boundSymbols/bound")
            for one in names
        )
        return Expression(Kind.BUILT_IN, SYNONYMS.get(name, name), file, span, operands, bound)


def _is_other(node: Element) -> bool:
    """Is this the OTHER of a CASE? SANY writes it as a string without a location, newer versions inside a child."""
    return node.tag == "StringNode" and "".join(node.itertext()).strip() == OTHER and node.find("location") is None


def parse(path: Path, *, is_strict: bool = False) -> Element:
    """Return the XML that SANY makes of a module and of all that it uses. Raises UnusableError.

    Of two definitions with one name, SANY keeps the first, and only complains. ``is_strict`` makes that an error.
    """
    java, jar = find_java(), find_jar()
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *archive_options(java, jar)]
    jvm = [str(java.path), *options, "-cp", str(jar.path)]
    try:
        # SANY unpacks the standard modules into Java's temporary folder, so two parsers must not share one.
        with tempfile.TemporaryDirectory(prefix="rallypoint-sany-") as folder:
            command = [*jvm, f"-Djava.io.tmpdir={folder}", "tla2sany.xml.XMLExporter", "-o", path.name]
            done = subprocess.run(
                command, cwd=path.parent, capture_output=True, text=True, timeout=PARSER_TIMEOUT_S, check=False
            )
    except subprocess.TimeoutExpired as error:
        raise UnusableError(f"SANY did not finish in {PARSER_TIMEOUT_S} s", str(path), "try again") from error
    complaint = done.stderr.partition("\n*** ")[2]
    if done.returncode or (is_strict and complaint) or not done.stdout.startswith("<?xml"):
        said = " ".join((complaint or done.stdout + done.stderr).split())[:600]
        raise UnusableError(f"SANY rejects {path.name}: {said}", str(path), "correct the module")
    return ElementTree.fromstring(done.stdout)
