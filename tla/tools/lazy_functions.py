"""Finds what can trigger a bug with which TLC 2.15 calls a false invariant true (tlaplus/tlaplus#1302).

TLC computes a function at once if it has the domain as a list of elements or as an interval. Otherwise it keeps the
function *lazy*, and only notes each EXCEPT. It damages these notes when it computes the function later, and with them
every function that another EXCEPT has derived from it. ``has_bug`` tries that on the TLC in use.

``find_hazards`` reports each EXCEPT that may get a lazy function. It follows values through definitions, parameters,
variables, instances and containers. It does not tell the calls of an operator apart, so it can report too much.
Whatever their domain, TLC also keeps functions lazy while it evaluates the ``f`` of some ``f[x]``. That is followed
through the definitions that ``f`` uses, but not through its parameters.
"""

from __future__ import annotations

import re
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, TypeAlias
from xml.etree.ElementTree import Element

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.modules import uncommented
from rallypoint.tla.tools.prover.syntax import STANDARD_MODULES, parse
from rallypoint.tla.tools.tlc import Job, run

BUG = "tlaplus/tlaplus#1302"
NEWER_TLC = "set TLA2TOOLS_JAR to a newer tla2tools.jar, and TLA2TOOLS_SHA256 to its checksum"

_TRIAL = r"""---- MODULE Trial ----
EXTENDS TLC
VARIABLES first, second
Init ==
    /\ first = [[set \in SUBSET {1} |-> 0] EXCEPT ![{}] = ({} :> 0)]
    /\ second = [first EXCEPT ![{1}] = 0]
Next == UNCHANGED <<first, second>>
Wrong == {1} \notin DOMAIN second
====
"""


def has_bug() -> bool:
    """Let the TLC in use check an invariant that is false in the first state. Raises UnusableError."""
    with tempfile.TemporaryDirectory(prefix="rallypoint-trial-") as folder:
        Path(folder, "Trial.tla").write_text(_TRIAL, encoding="utf-8")
        result = run(Job(Path(folder), "Trial", "INIT Init NEXT Next INVARIANT Wrong", timeout_s=60, coverage=False))
    if result.verdict == "harness failed":
        raise UnusableError("TLC fails on a small module", result.reason, "check Java and the jar")
    return result.verdict == "holds"


class Hazard(NamedTuple):
    """The place of an EXCEPT, and that of the set or the definition because of which its function may be lazy."""

    place: str
    cause: str

    def __str__(self) -> str:
        return f"{self.place}: this EXCEPT may change a function that TLC keeps lazy because of {self.cause}"


def find_hazards(module: Path, cfg: str = "") -> list[Hazard]:
    """Search a module and all that it uses, with the replacements of a cfg file. Raises UnusableError."""
    flow = _Flow(parse(module), re.findall(r"(\w+)\s*<-\s*(\w+)", uncommented(cfg)))
    return sorted(flow.find_hazards())


class _Lazy(NamedTuple):
    """A lazy set or function within a value, and the expression that has made it.

    ``path`` leads there from outside. Each step is a field of a record, or "" for any element of any container.
    """

    path: tuple[str, ...]
    cause: Element


_Parts: TypeAlias = frozenset[_Lazy]
"""All that may be lazy in a value."""

_NOTHING: _Parts = frozenset()
_ANYWHERE = ("",) * 8  # This stands for every path that is as long or longer.
_PASSED_OPERATORS = "the parameters of all operators that are passed as arguments"

_LAZY_SETS = {"$SetOfFcns", "$SetOfRcds", "$CartesianProd", "SUBSET", "Seq", "Nat", "Int", "Real", "STRING"}
_FUNCTIONS = {"$FcnConstructor", "$NonRecursiveFcnSpec", "$RecursiveFcnSpec"}
_CONTAINERS = {"$SetEnumerate", "$SetOfAll", "$Tuple", ":>"}
_SELECTIONS = {"$FcnApply", "Head", "UNION", "RandomElement"}
_COMBINATIONS = {"'", "$Case", "\\union", "\\o", "@@", "Tail", "SubSeq", "SelectSeq", "SortSeq", "Print"}


def _wrapped(parts: _Parts, field: str = "") -> _Parts:
    return frozenset(
        _Lazy((field, *path) if len(path) + 1 < len(_ANYWHERE) else _ANYWHERE, cause) for path, cause in parts
    )


def _selected(parts: _Parts, field: str = "") -> _Parts:
    inner = frozenset(_Lazy(path[1:], cause) for path, cause in parts if path and (not field or path[0] in ("", field)))
    return inner | {part for part in parts if part.path == _ANYWHERE}


def _outermost(parts: _Parts) -> _Parts:
    return frozenset(part for part in parts if not part.path)


def _field(node: Element) -> str:
    """Return the name of the field that a step selects, or "" if it is computed."""
    return node.findtext("StringValue", "")


def _place(node: Element) -> str:
    return f"{node.findtext('location/filename')}.tla, line {node.findtext('location/line/begin')}"


def _key(node: Element) -> str:
    """Return the key of the name that an application or an operator argument refers to."""
    return node.findtext("operator/*/UID" if node.tag == "OpApplNode" else "argument/*/UID", "")


class _Flow:
    """Computes what may be lazy in the value of each name, by evaluating all definitions until nothing is added."""

    def __init__(self, tree: Element, replacements: Iterable[tuple[str, str]]) -> None:
        self._names = {entry[0].text or "": entry[1] for entry in tree.iterfind("context/entry")}
        self._bodies = {
            key: node.findall("body/*")[0]
            for key, node in self._names.items()
            if node.tag == "UserDefinedOpKind" and node.findtext("body/*/location/filename") not in STANDARD_MODULES
        }
        keys = defaultdict(list)
        for key, node in self._names.items():
            if node.tag != "FormalParamNode":
                keys[node.findtext("uniquename")].append(key)
        self._replacements = [(key, other) for old, new in replacements for key in keys[old] for other in keys[new]]
        self._applied = self._find_applied()
        self._values: dict[str, _Parts] = defaultdict(frozenset)
        self._hazards: set[Hazard] = set()

    def find_hazards(self) -> set[Hazard]:
        known = None
        while known != self._values:
            known = dict(self._values)
            for key, body in self._bodies.items():
                self._add(key, self._evaluate(body, _NOTHING))
            for old, new in self._replacements:
                self._add(old, self._call(new, [self._values[key] for key in self._parameters(old)]))
                if self._names[old].tag == "OpDeclNode":
                    self._pass_as_argument(new)
        return self._hazards

    def _find_applied(self) -> set[Element]:
        """Return the expressions that TLC evaluates for the ``f`` of some ``f[x]``."""
        nodes = (node for body in self._bodies.values() for node in body.iter("OpApplNode"))
        todo = [node.findall("operands/*")[0] for node in nodes if self._name(node) == "$FcnApply"]
        found: set[Element] = set()
        while todo:
            for node in set(todo.pop().iter("OpApplNode")) - found:
                found.add(node)
                if _key(node) in self._bodies:
                    todo.append(self._bodies[_key(node)])
        return found

    def _name(self, node: Element) -> str:
        return self._names[_key(node)].findtext("uniquename", "")

    def _parameters(self, key: str) -> list[str]:
        return [uid.text or "" for uid in self._names[key].iterfind("params//UID")]

    def _add(self, key: str, parts: _Parts) -> None:
        self._values[key] |= parts

    def _call(self, key: str, arguments: list[_Parts]) -> _Parts:
        for parameter, argument in zip(self._parameters(key), arguments, strict=False):
            self._add(parameter, argument)
        return self._values[key]

    def _pass_as_argument(self, key: str) -> _Parts:
        return self._call(key, [self._values[_PASSED_OPERATORS]] * len(self._parameters(key)))

    def _evaluate(self, node: Element, at: _Parts) -> _Parts:
        """``at`` is the value of ``@``."""
        if node.tag == "AtNode":
            return at
        if node.tag == "OpArgNode":
            return self._pass_as_argument(_key(node))
        if node.tag != "OpApplNode":  # This is a literal, a LET, a label or an instance.
            for declared, value in node.iterfind("substs/Subst"):
                self._add(declared.findtext("UID", ""), self._evaluate(value, at))
            return _NOTHING.union(*(self._evaluate(body, at) for body in node.iterfind("body/*")))
        key, operands = _key(node), node.findall("operands/*")
        if self._name(node) == "$Except":
            return self._evaluate_except(node, at)
        domains = _NOTHING.union(*self._bind(node, at))
        values = [self._evaluate(operand, at) for operand in operands]
        if key in self._bodies:
            return self._call(key, values)
        if self._names[key].tag in ("FormalParamNode", "OpDeclNode"):
            self._add(_PASSED_OPERATORS, _NOTHING.union(*values))
            return self._values[key]
        if self._name(node) in ("=", "\\in") and (variable := self._find_variable(operands[0])):
            self._add(variable, values[1] if self._name(node) == "=" else _selected(values[1]))
        return self._evaluate_built_in(node, values, domains) | self._values[key]

    def _bind(self, node: Element, at: _Parts) -> Iterator[_Parts]:
        """Give the bound variables their values, and yield the sets over which they range."""
        for bound in node.iterfind("boundSymbols/bound"):
            domain = self._evaluate(bound[-1], at)
            element = _selected(domain) if bound.find("tuple") is None else _selected(_selected(domain))
            for uid in bound.iterfind("FormalParamNodeRef/UID"):
                self._add(uid.text or "", element)
            yield domain

    def _find_variable(self, node: Element) -> str:
        """Return the key of ``x`` if the expression is ``x`` or ``x'``, to which TLC may assign a value, or else ""."""
        if node.tag != "OpApplNode":
            return ""
        if self._name(node) == "'":
            return self._find_variable(node.findall("operands/*")[0])
        return _key(node) if self._names[_key(node)].tag == "OpDeclNode" else ""

    def _evaluate_built_in(self, node: Element, values: list[_Parts], domains: _Parts) -> _Parts:
        name, operands, itself = self._name(node), _NOTHING.union(*values), frozenset({_Lazy((), node)})
        if name in _FUNCTIONS:
            is_lazy = name == "$RecursiveFcnSpec" or node in self._applied
            function = _wrapped(operands) | domains | (itself if is_lazy else _NOTHING)
            for uid in node.iterfind("boundSymbols/unbound//UID"):  # A recursive function refers to itself.
                self._add(uid.text or "", function)
            return function
        if name in _LAZY_SETS:
            return itself | _wrapped(operands - _outermost(operands))
        if name in _CONTAINERS:
            return _wrapped(operands)
        if name in _SELECTIONS:
            return _selected(values[0])
        if name in _COMBINATIONS:
            return operands
        match name:
            case "$RcdConstructor":
                fields = (_field(pair.findall("operands/*")[0]) for pair in node.iterfind("operands/*"))
                return _NOTHING.union(*map(_wrapped, values, fields))
            case "$RcdSelect":
                return _selected(values[0], _field(node.findall("operands/*")[1]))
            case "$Pair":  # This is a field of a record, or an arm of a CASE.
                return values[1]
            case "$IfThenElse":
                return values[1] | values[2]
            case "DOMAIN" | "\\":
                return values[0]
            case "\\intersect":
                return operands if all(map(_outermost, values)) else operands - _outermost(operands)
            case "$SubsetOf":
                return domains
            case "$BoundedChoose":
                return _selected(domains)
            case "Append":
                return values[0] | _wrapped(values[1])
        return _NOTHING

    def _evaluate_except(self, node: Element, at: _Parts) -> _Parts:
        base, *changes = node.findall("operands/*")
        result = self._evaluate(base, at)
        for change in changes:
            path, value = change.findall("operands/*")
            steps, replaced = path.findall("operands/*"), result
            for step in steps:
                self._evaluate(step, at)
                self._hazards.update(
                    Hazard(_place(node), _place(cause))
                    for _, cause in _outermost(replaced)
                    if self._is_lazy_in(cause, node)
                )
                replaced = _selected(replaced, _field(step))
            new = self._evaluate(value, replaced)
            for step in reversed(steps):
                new = _wrapped(new, _field(step))
            result |= new
        return result

    def _is_lazy_in(self, cause: Element, user: Element) -> bool:
        """A function that is lazy only as a part of an application is computed at once everywhere else."""
        return self._name(cause) not in ("$FcnConstructor", "$NonRecursiveFcnSpec") or user in self._applied
