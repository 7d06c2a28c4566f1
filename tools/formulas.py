"""The logical structure of a TLA+ module's formulas, from the XML that SANY writes.

The prover's reader refuses what it cannot translate. This one accepts any module, and treats the rest as atoms.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from xml.etree.ElementTree import Element

from rallypoint.model.errors import UnusableError
from rallypoint.tla import find_file
from rallypoint.tla.tools.modules import sources, uncommented
from rallypoint.tla.tools.prover.syntax import parse


class Shape(Enum):
    """What a formula is once its negation has been moved inwards."""

    AND = auto()
    OR = auto()
    IMPLIES = auto()
    ALL = auto()
    SOME = auto()
    ARMS = auto()  # IF or CASE
    LET = auto()
    CALL = auto()
    MEMBER = auto()
    EQUAL = auto()
    LEADS_TO = auto()
    ALWAYS = auto()
    STEP = auto()  # [A]_vars
    RECURS = auto()  # []<>
    ATOM = auto()


_SHAPES = {
    "\\land": (Shape.AND, Shape.OR),
    "$ConjList": (Shape.AND, Shape.OR),
    "\\lor": (Shape.OR, Shape.AND),
    "$DisjList": (Shape.OR, Shape.AND),
    "=>": (Shape.IMPLIES, Shape.AND),
    "$BoundedForall": (Shape.ALL, Shape.SOME),
    "$BoundedExists": (Shape.SOME, Shape.ALL),
    "$IfThenElse": (Shape.ARMS, Shape.ARMS),
    "$Case": (Shape.ARMS, Shape.ARMS),
    "\\in": (Shape.MEMBER, Shape.ATOM),
    "\\notin": (Shape.ATOM, Shape.MEMBER),
    "=": (Shape.EQUAL, Shape.ATOM),
    "/=": (Shape.ATOM, Shape.EQUAL),
    "~>": (Shape.LEADS_TO, Shape.ATOM),
    "$SquareAct": (Shape.STEP, Shape.ATOM),
    "[]": (Shape.ALWAYS, Shape.ATOM),
}
"""The shape of each built-in operator, and that of its negation."""


class Module:
    """A module and all that it extends. Raises UnusableError if SANY rejects it."""

    def __init__(self, folder: Path, name: str) -> None:
        self._path = find_file(f"{name}.tla", folder)
        tree = parse(self._path)
        texts = sources(folder, name)
        self.lines = {module: text.splitlines() for module, text in texts.items()}
        declarations = re.findall(r"RECURSIVE (.*)", uncommented("".join(texts.values())))
        self.recursive = set(re.findall(r"\w+", " ".join(declarations)))
        self._nodes = {entry[0].text or "": entry[1] for entry in tree.iterfind("context/entry")}
        self.local = {self.target(reference) for reference in tree.iterfind(".//LetInNode/opDefs/*")}
        extended = self._extended(name)
        self._definitions = {
            node.findtext("uniquename", ""): node
            for node in self._nodes.values()
            if node.tag == "UserDefinedOpKind" and node not in self.local and _file(node) in extended
        }

    def _extended(self, name: str) -> set[str]:
        found = re.search(r"EXTENDS (\w+(?:, *\w+)*)", uncommented("\n".join(self.lines.get(name, ()))))
        return {name}.union(*(self._extended(other) for other in re.findall(r"\w+", found[1] if found else "")))

    def target(self, reference: Element) -> Element:
        """Return the definition, declaration or parameter to which a reference points."""
        return self._nodes[reference.findtext("UID", "")]

    def formula(self, name: str) -> Formula:
        """Return the body of a definition. Raises UnusableError if there is none."""
        if name not in self._definitions:
            raise UnusableError(f"{name} is not defined", str(self._path), "define it, or correct the manifest")
        return Formula(self, self._definitions[name].findall("body/*")[0]).plain()

    def strings(self, roots: Iterable[str]) -> set[str]:
        """Return the strings that these definitions can put into a variable: all that are not just compared with."""
        todo = [self.formula(name).node for name in roots]
        found, seen = set(), set()
        while todo:
            node = todo.pop()
            if node in seen or (node.tag == "OpApplNode" and Formula(self, node).is_comparison):
                continue
            seen.add(node)
            if node.tag == "StringNode":
                found.add(node.findtext("StringValue", ""))
            todo += [self.target(node)] if node.tag == "UserDefinedOpKindRef" else list(node)
        return found


@dataclass(frozen=True)
class Formula:
    """An expression of a module, or its negation."""

    module: Module
    node: Element
    is_negated: bool = False

    def __invert__(self) -> Formula:
        return replace(self, is_negated=not self.is_negated)

    def plain(self) -> Formula:
        """Return the same formula without a negation as its outermost operator."""
        if self.name != "\\lnot":
            return self
        return replace(self.operands[0], is_negated=self.operands[0].is_negated == self.is_negated)

    def _child(self, node: Element, *, is_negated: bool = False) -> Formula:
        return Formula(self.module, node, is_negated).plain()

    @property
    def _operator(self) -> Element:
        """What is applied. Any other kind of expression stands for itself."""
        reference = self.node.find("operator/*") if self.node.tag == "OpApplNode" else None
        return self.node if reference is None else self.module.target(reference)

    @property
    def name(self) -> str:
        return self._operator.findtext("uniquename", "")

    @property
    def operands(self) -> list[Formula]:
        return [self._child(node) for node in self.node.iterfind("operands/*")]

    @property
    def shape(self) -> Shape:
        if self.node.tag == "LetInNode":
            return Shape.LET
        if self._operator.tag == "UserDefinedOpKind":
            return Shape.CALL if self._can_be_expanded() else Shape.ATOM
        if self.node.find("boundSymbols/bound/tuple") is not None:
            return Shape.ATOM
        shape = _SHAPES.get(self.name, (Shape.ATOM, Shape.ATOM))[self.is_negated]
        return Shape.RECURS if shape is Shape.ALWAYS and self.operands[0].name == "<>" else shape

    def _can_be_expanded(self) -> bool:
        is_ours = _file(self._operator.findall("body/*")[0]) in self.module.lines and "!" not in self.name
        has_operator_as_operand = self.node.find("operands/OpArgNode") is not None
        is_simple = self.name not in self.module.recursive and not (self.is_local and self.parameters)
        return is_ours and is_simple and not has_operator_as_operand

    @property
    def parts(self) -> list[Formula]:
        """The operands, or the body of a quantifier, a LET or a called definition. A negation is applied to them."""
        shape = self.shape
        if shape in (Shape.LET, Shape.CALL):
            return [self._child(self._operator.findall("body/*")[0], is_negated=self.is_negated)]
        if shape is Shape.RECURS:
            return self.operands[0].operands
        if not self.is_negated or shape in (Shape.MEMBER, Shape.EQUAL):
            return self.operands
        return [part if (self.name, index) == ("=>", 0) else ~part for index, part in enumerate(self.operands)]

    @property
    def arms(self) -> list[tuple[list[Formula], Formula | None, Formula]]:
        """For each arm: the conditions of those before it, its own unless it is ELSE or OTHER, and its value."""
        operands = self.operands
        pairs = [it.operands for it in operands] if self.name == "$Case" else [operands[:2], operands[2:]]
        guards = [pair[0] for pair in pairs if len(pair) == 2 and _file(pair[0].node)]  # OTHER has no location.
        values = [~pair[-1] if self.is_negated else pair[-1] for pair in pairs]
        return [(guards[:k], guards[k] if k < len(guards) else None, value) for k, value in enumerate(values)]

    @property
    def bound(self) -> list[tuple[list[str], Formula]]:
        """The names that a quantifier binds to each of its sets."""
        groups = self.node.iterfind("boundSymbols/bound")
        return [(self._names(names), self._child(of)) for *names, of in groups]

    @property
    def parameters(self) -> list[str]:
        return self._names(self._operator.iterfind("params//FormalParamNodeRef"))

    def _names(self, references: Iterable[Element]) -> list[str]:
        return [self.module.target(reference).findtext("uniquename", "") for reference in references]

    @property
    def subsets(self) -> list[Formula]:
        """The operands of a union, or the strings of a set of strings. Any other set has none."""
        if self.name == "\\union":
            return [subset for part in self.operands for subset in part.subsets or [part]]
        is_listed = self.name == "$SetEnumerate" and all(part.string is not None for part in self.operands)
        return self.operands if is_listed else []

    @property
    def string(self) -> str | None:
        return self.node.findtext("StringValue", "") if self.node.tag == "StringNode" else None

    @property
    def constant(self) -> bool | None:
        """The value, if it is written as TRUE or FALSE."""
        return (self.name == "TRUE") != self.is_negated if self.name in ("TRUE", "FALSE") else None

    @property
    def is_local(self) -> bool:
        """Whether it calls a definition of a LET."""
        return self._operator in self.module.local

    @property
    def has_variables(self) -> bool:
        """Whether its value can depend on the state: it has a variable, or a parameter that may stand for one."""
        return self.node.findtext("level") != "0" or self.node.find(".//FormalParamNodeRef") is not None

    @property
    def is_comparison(self) -> bool:
        """Whether it compares two values, and cannot be the assignment of a variable."""
        if self.name not in ("=", "\\in"):
            return self.name in ("/=", "\\notin")
        return self.operands[0].name != "'" and self.operands[0]._operator.tag != "OpDeclNode"

    @property
    def source(self) -> str:
        """The formula for use in another one. It keeps its columns, on which bulleted lists depend."""
        return f"{'~' * self.is_negated}(\n{self._text(self.node)}\n)"

    @property
    def definitions(self) -> str:
        """The definitions of a LET, in their columns."""
        return "".join(f"\n{self._text(self.module.target(it))}\n" for it in self.node.iterfind("opDefs/*"))

    @property
    def words(self) -> str:
        """The formula on one line."""
        text = " ".join(uncommented(self._text(self.node)).split())
        return f"~({text})" if self.is_negated else text

    @property
    def place(self) -> str:
        return f"{_file(self.node)}.tla, line {self.node.findtext('location/line/begin')}"

    def _text(self, node: Element) -> str:
        ends = ("line/begin", "column/begin", "line/end", "column/end")
        first, left, last, right = (int(node.findtext(f"location/{end}", "0")) for end in ends)
        lines = self.module.lines[_file(node)][first - 1 : last]
        lines[-1] = lines[-1][:right]
        return "\n".join([" " * (left - 1) + lines[0][left - 1 :], *lines[1:]])


def _file(node: Element) -> str:
    return node.findtext("location/filename", "")
