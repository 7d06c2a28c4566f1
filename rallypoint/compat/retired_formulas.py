"""The interface of ``rallypoint.tla.formulas`` in earlier releases, and the names of ``tla.proof`` that return it.

``moved.txt`` leads here. No proof of rallypoint uses this module: they all use ``tla/tools/prover``.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeAlias
from xml.etree import ElementTree

import z3

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.toolchain import find_jar, find_java

Formula: TypeAlias = Any
Value: TypeAlias = Any
Claim: TypeAlias = Callable[[Value], Formula]
Node: TypeAlias = ElementTree.Element
Scope: TypeAlias = Mapping[str, Value]
"""What parameters and bound variables stand for, by the parser's number of each."""


@dataclass(frozen=True, eq=False)
class Set:
    """``has``: is this value in it; ``some``: is a claim true of one of its elements; ``new(name, *where)``: any
    element of it, as a free variable that depends on ``where``."""

    has: Claim
    some: Callable[[Claim], Formula]
    new: Callable[..., Value] | None = None

    def all(self, claim: Claim) -> Formula:
        return z3.Not(self.some(lambda value: z3.Not(claim(value))))


@dataclass(frozen=True, eq=False)
class Function:
    """``length``: of a sequence, whose domain is 1 .. length."""

    domain: Set
    at: Callable[[Value], Value]
    length: Formula = None


# ------------------------------------------------------------------------------------------------------------- values


def equal(one: Value, other: Value) -> Formula:
    if isinstance(one, dict):
        return z3.And([equal(one[name], other[name]) for name in one])
    if isinstance(one, Set):
        return z3.And(one.all(other.has), other.all(one.has))
    if isinstance(one, Function):
        if EMPTY in (one, other):
            return one.length == other.length
        same = one.domain.all(lambda key: equal(one.at(key), other.at(key)))
        return same if one.length is None else z3.And(one.length == other.length, same)
    return one == other


def either(choice: Formula, one: Value, other: Value) -> Value:
    """The first value if the choice is true, else the second."""
    if isinstance(one, dict):
        return {name: either(choice, one[name], other[name]) for name in one}
    return z3.If(choice, one, other)


def changed(value: Value, path: Sequence[Value], new: Callable[[Value], Value]) -> Value:
    """The value with ``new`` of what is at the end of the path in its place."""
    if not path:
        return new(value)
    if isinstance(value, dict):
        return {**value, path[0]: changed(value[path[0]], path[1:], new)}
    there = changed(value.at(path[0]), path[1:], new)
    return Function(value.domain, lambda key: either(key == path[0], there, value.at(key)), value.length)


def terms(sort: z3.SortRef, has: Claim = lambda _: z3.BoolVal(True)) -> Set:
    """All terms of a sort of which this is true."""

    def some(claim: Claim) -> Formula:
        value = z3.FreshConst(sort)
        return z3.Exists(value, z3.And(has(value), claim(value)))

    return Set(has, some, partial(_free, sort))


def elements(values: Sequence[Value], new: Callable[..., Value] | None = None) -> Set:
    return Set(
        lambda value: z3.Or([equal(value, one) for one in values]),
        lambda claim: z3.Or([claim(one) for one in values]),
        new,
    )


def union(one: Set, other: Set) -> Set:
    return Set(
        lambda value: z3.Or(one.has(value), other.has(value)), lambda claim: z3.Or(one.some(claim), other.some(claim))
    )


def subsets(of: Set) -> Set:
    def new(name: str, *where: Value) -> Set:
        has = partial(_free, z3.BoolSort(), name, *where)
        return Set(has, lambda claim: of.some(lambda value: z3.And(has(value), claim(value))))

    return Set(lambda value: value.all(of.has), _too_many, new)


def records(of: Mapping[str, Set]) -> Set:
    def new(name: str, *where: Value) -> dict[str, Value]:
        return {field: any_of(kind, f"{name}.{field}", *where) for field, kind in of.items()}

    return Set(lambda value: z3.And([kind.has(value[field]) for field, kind in of.items()]), _too_many, new)


def functions(domain: Set, to: Set) -> Set:
    def new(name: str, *where: Value) -> Function:
        return Function(domain, partial(any_of, to, name, *where))

    return Set(lambda value: domain.all(lambda key: to.has(value.at(key))), _too_many, new)


def any_of(kind: Set, name: str, *where: Value) -> Value:
    """A free variable, or one for each of the values ``where``."""
    if kind.new is None:
        raise NotImplementedError(f"any element of the type of {name}")
    return kind.new(name, *where)


def _free(sort: z3.SortRef, name: str, *where: Value) -> Formula:
    return z3.Function(name, *(value.sort() for value in where), sort)(*where) if where else z3.Const(name, sort)


def _too_many(claim: Claim) -> Formula:
    raise NotImplementedError("a quantifier over sets, lists, records or functions")


INTEGERS = terms(z3.IntSort())
NATURALS = terms(z3.IntSort(), lambda value: value >= 0)
TRUTHS = terms(z3.BoolSort())
JOINTS = {"$ConjList": "and", "\\land": "and", "$DisjList": "or", "\\lor": "or"}
EMPTY = Function(elements(()), _too_many, z3.IntVal(0))


def interval(numbers: Set, low: Formula, high: Formula) -> Set:
    def has(value: Value) -> Formula:
        return z3.And(low <= value, value <= high)

    return Set(has, lambda claim: numbers.some(lambda value: z3.And(has(value), claim(value))))


def sequences(numbers: Set, of: Set) -> Set:
    def new(name: str, *where: Value) -> Function:
        length = any_of(INTEGERS, f"{name}.length", *where)
        return Function(interval(numbers, z3.IntVal(1), length), partial(any_of, of, name, *where), length)

    def has(value: Function) -> Formula:
        sized = z3.And(value.length >= 0, numbers.has(value.length))
        return z3.And(sized, value.domain.all(lambda place: of.has(value.at(place))))

    return Set(has, _too_many, new)


def operators(numbers: Set) -> dict[str, Callable[..., Value]]:
    """Those whose meaning depends on the values of their operands only."""
    return {
        "TRUE": lambda: z3.BoolVal(True),
        "FALSE": lambda: z3.BoolVal(False),
        "BOOLEAN": lambda: TRUTHS,
        "Nat": lambda: NATURALS,
        "Int": lambda: INTEGERS,
        "\\lnot": z3.Not,
        "\\land": z3.And,
        "\\lor": z3.Or,
        "$ConjList": z3.And,
        "$DisjList": z3.Or,
        "=>": z3.Implies,
        "=": equal,
        "/=": lambda one, other: z3.Not(equal(one, other)),
        ">": lambda one, other: one > other,
        "+": lambda one, other: one + other,
        "-": lambda one, other: one - other,
        "-.": lambda one: -one,
        "..": partial(interval, numbers),
        "\\in": lambda value, of: of.has(value),
        "\\subseteq": lambda one, other: one.all(other.has),
        "\\union": union,
        "SUBSET": subsets,
        "$SetEnumerate": lambda *values: elements(values),
        "$SetOfFcns": functions,
        "$FcnApply": lambda function, argument: function.at(argument),
        "$RcdSelect": lambda record, field: record[field],
        "DOMAIN": lambda function: function.domain,
        "Seq": partial(sequences, numbers),
        "Len": lambda sequence: sequence.length,
    }


# ------------------------------------------------------------------------------------------------------------- module


class Module:
    """The definitions of a module.

    ``numbers``: those that a list may have for its length, or that a quantifier goes through. With a few of them, and
    a few elements in each constant, no quantifier is left: then z3 finds an example of whatever is possible.
    ``states``: what the variables stand for, before a step and after it.
    """

    def __init__(self, path: Path, constants: Mapping[str, Value], numbers: Set) -> None:
        self._nodes = {str(entry[0].text): entry[1] for entry in _parsed(path).iterfind("context/entry")}
        defined = [node for node in self._nodes.values() if node.tag == "UserDefinedOpKind"]
        self._bodies = {_name(node): _one(node, "body/*") for node in defined}
        self._folder = path.parent
        self.constants = constants
        self._operators = operators(numbers)
        self.states: tuple[dict[str, Value], dict[str, Value]] = ({}, {})
        self._without: Node | None = None

    def declare(self, types: str) -> None:
        """Each variable as any value of the type that this definition gives it, before a step and after it."""
        for part in self.parts(types):
            variable, kind = part.iterfind("operands/*")
            name = self.symbol(variable)
            for state, mark in zip(self.states, ("", "'"), strict=True):
                state[name] = any_of(self._value(kind, {}, 0), name + mark)

    def formula(self, definition: str, *, after: bool = False, without: Node | None = None) -> Formula:
        """What it says of the state before a step, of that after it, or of the step; without one of its ``parts``."""
        self._without = without
        return self._value(self._bodies[definition], {}, int(after))

    def parts(self, definition: str) -> list[Node]:
        """What it joins by "and", or by "or", inside its quantifiers and local definitions."""
        return list(self._joined(self._bodies[definition]))

    def symbol(self, node: Node) -> str:
        """The operator or name that a part applies."""
        reference = node.findtext("operator/*/UID")
        return "" if reference is None else _name(self._nodes[reference])

    def assigns(self, part: Node) -> bool:
        """Does it say what variables are after the step? All else is a condition."""
        symbol, operands = self.symbol(part), part.findall("operands/*")
        if JOINTS.get(symbol) == "or":
            return all(map(self.assigns, operands))
        return symbol == "UNCHANGED" or (symbol == "=" and self.symbol(operands[0]) == "'")

    def text(self, part: Node) -> str:
        """As the module has it."""
        place = _one(part, "location")
        lines = (self._folder / f"{place.findtext('filename')}.tla").read_text(encoding="utf-8").splitlines()
        (first, last), (left, right) = (
            [int(place.findtext(f"{kind}/{end}", "")) for end in ("begin", "end")] for kind in ("line", "column")
        )
        lines = lines[first - 1 : last]
        lines[-1] = lines[-1][:right]
        return " ".join([lines[0][left - 1 :], *map(str.strip, lines[1:])])

    def _joined(self, node: Node, joint: str = "") -> Iterator[Node]:
        symbol = self.symbol(node)
        own = JOINTS.get(symbol, "")
        if own and joint in ("", own):
            for part in node.iterfind("operands/*"):
                yield from self._joined(part, own)
        elif not joint and node.tag == "LetInNode":
            yield from self._joined(_one(node, "body/*"))
        elif not joint and symbol == "$BoundedExists":
            yield from self._joined(_one(node, "operands/*"))
        else:
            yield node

    def _value(self, node: Node, scope: Scope, after: int) -> Value:
        """``after``: 1 where variables stand for their values after the step."""
        if node is self._without:
            return z3.BoolVal(True)
        if node.tag == "NumeralNode":
            return z3.IntVal(int(node.findtext("IntValue", "")))
        if node.tag == "StringNode":
            return node.findtext("StringValue")
        if node.tag == "AtNode":
            return scope["@"]
        if node.tag == "LetInNode":
            return self._value(_one(node, "body/*"), scope, after)
        operands = list(node.iterfind("operands/*"))
        number = node.findtext("operator/*/UID", "")
        target, symbol = self._nodes[number], self.symbol(node)
        if symbol in self._operators:
            return self._operators[symbol](*(self._value(operand, scope, after) for operand in operands))
        if target.tag == "FormalParamNode":
            return scope[number]
        if target.tag == "OpDeclNode":
            return self.constants[symbol] if symbol in self.constants else self.states[after][symbol]
        if target.tag == "UserDefinedOpKind":
            given = (self._value(operand, scope, after) for operand in operands)
            names = [str(name.text) for name in target.iterfind("params//UID")]
            return self._value(_one(target, "body/*"), {**scope, **dict(zip(names, given, strict=True))}, after)
        return self._special(symbol, node, operands, scope, after)

    def _special(self, symbol: str, node: Node, operands: Sequence[Node], scope: Scope, after: int) -> Value:
        """What speaks of the next state, names fields or binds variables."""
        if symbol == "'":
            return self._value(operands[0], scope, 1)
        if symbol in ("[]", "$SquareAct"):  # of a property of steps: what each step must do
            return self._value(operands[0], scope, after)
        if symbol == "UNCHANGED":
            same = operands[0].iterfind("operands/*") if self.symbol(operands[0]) == "$Tuple" else operands
            return z3.And([equal(self._value(one, scope, 1), self._value(one, scope, 0)) for one in same])
        if symbol == "$Tuple" and not operands:
            return EMPTY
        if symbol in ("$RcdConstructor", "$SetOfRcds"):
            pairs = (pair.iterfind("operands/*") for pair in operands)
            fields = {name.findtext("StringValue", ""): self._value(value, scope, after) for name, value in pairs}
            return fields if symbol == "$RcdConstructor" else records(fields)
        if symbol == "$Except":
            value = self._value(operands[0], scope, after)
            for pair in operands[1:]:
                path, new = pair.iterfind("operands/*")
                steps = [self._value(step, scope, after) for step in path.iterfind("operands/*")]
                value = changed(value, steps, partial(self._renewed, new, scope, after))
            return value
        return self._binding(symbol, node, operands[0], scope, after)

    def _renewed(self, new: Node, scope: Scope, after: int, old: Value) -> Value:
        return self._value(new, {**scope, "@": old}, after)

    def _binding(self, symbol: str, node: Node, body: Node, scope: Scope, after: int) -> Value:
        bound = [
            (str(name.findtext("UID")), self._value(of, scope, after))
            for *names, of in node.iterfind("boundSymbols/bound")
            for name in names
        ]
        name, of = bound[0]

        def claim(value: Value) -> Value:
            return self._value(body, {**scope, name: value}, after)

        if symbol == "$BoundedExists":
            return _some(bound, lambda values: self._value(body, {**scope, **values}, after))
        if symbol == "$BoundedForall":
            return z3.Not(_some(bound, lambda values: z3.Not(self._value(body, {**scope, **values}, after))))
        if symbol == "$FcnConstructor":
            return Function(of, claim)
        if symbol == "$SetOfAll":
            return Set(
                lambda value: of.some(lambda it: equal(value, claim(it))),
                lambda wanted: of.some(lambda it: wanted(claim(it))),
            )
        if symbol == "$SubsetOf":
            return Set(
                lambda value: z3.And(of.has(value), claim(value)),
                lambda wanted: of.some(lambda it: z3.And(claim(it), wanted(it))),
            )
        raise NotImplementedError(f"TLA+'s {symbol}")


def _some(bound: Sequence[tuple[str, Set]], claim: Callable[[Scope], Formula]) -> Formula:
    if not bound:
        return claim({})
    (name, of), *others = bound
    return of.some(lambda value: _some(others, lambda values: claim({name: value, **values})))


def _name(node: Node) -> str:
    return node.findtext("uniquename", "")


def _one(node: Node, path: str) -> Node:
    found = node.find(path)
    assert found is not None
    return found


@cache
def _parsed(path: Path) -> Node:
    java = [str(find_java().path), "-XX:TieredStopAtLevel=1", "-cp", str(find_jar().path)]
    command = [*java, "tla2sany.xml.XMLExporter", "-o", path.name]
    said = subprocess.run(command, cwd=path.parent, capture_output=True, text=True, timeout=60, check=False)
    if said.returncode or not said.stdout.startswith("<?xml"):
        raise UnusableError(f"TLC's parser does not take {path.name}", str(path), " ".join(said.stderr.split())[-400:])
    return ElementTree.fromstring(said.stdout)


# -------------------------------------------------------------------------------------------------------------- proof

STEPS = ("VersionNeverReused", "ClosedIsFinal")
"""The promises about steps; those about states are parts of the invariant."""
EFFORT = 5_000_000
"""At which z3 gives up: a count of its steps, so that the answer is the same on every machine."""


@cache
def meeting(few: int = 0) -> Module:
    """The definition and its invariant, for any number of workers or for a few, and for any sizes that they want."""
    if few:
        sort, each = z3.EnumSort(f"WorkerOf{few}", [f"w{i}" for i in range(few)])
        workers, numbers = elements(each, terms(sort).new), elements([z3.IntVal(i) for i in range(few + 1)])
    else:
        workers, numbers = terms(z3.DeclareSort("Worker")), INTEGERS
    sizes = any_of(functions(workers, subsets(NATURALS)), "Sizes")
    module = Module(SPEC_DIR / "MeetingProof.tla", {"Workers": workers, "Sizes": sizes}, numbers)
    module.declare("TypeOK")
    return module


def broken(module: Module, action: str, without: Node | None = None) -> str:
    """A part of the invariant, or a promise, that a step of this action can break; "" if there is none.

    RuntimeError if z3 gives up.
    """
    step = module.formula(action, without=without)
    names = [module.symbol(part) for part in module.parts("Invariant")]
    if action == "Init":
        before, wanted = [], {name: module.formula(name) for name in names}
    else:
        before = [module.formula("Invariant")]
        wanted = {name: module.formula(name) for name in STEPS}
        wanted |= {name: module.formula(name, after=True) for name in names}
    for name, promise in wanted.items():
        solver = z3.Solver()
        solver.set("rlimit", EFFORT)
        solver.add(*before, step, z3.Not(promise))
        answer = solver.check()
        if answer == z3.unknown:
            raise RuntimeError(f"z3 gives up: does {action} keep {name}? {solver.reason_unknown()}")
        if answer == z3.sat:
            return name
    return ""
