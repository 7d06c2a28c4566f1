"""Terms of first-order logic. Equal terms are one object, and the constructors simplify what is obvious.

This module knows neither TLA+ nor z3.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cache, lru_cache
from itertools import count
from typing import Any
from weakref import WeakValueDictionary


class Sort(str, Enum):  # A plain Enum is slow to hash.
    INT = "Int"
    BOOL = "Bool"
    TEXT = "Text"
    ANY = "Value"


@dataclass(eq=False)
class Symbol:
    """An uninterpreted function. Its ``facts`` are worked out only for a question in which it occurs.

    Symbols of one ``family`` are related in pairs: ``relate`` takes the ``subject`` of another one, and returns a fact.
    """

    sort: Sort
    facts: list[Callable[[], Term]] = field(default_factory=list)
    family: object = None
    subject: Any = None
    relate: Callable[[Any], Term] | None = None
    _relations: dict[Symbol, Term] = field(default_factory=dict)

    def relation_to(self, other: Symbol) -> Term:
        """Return the fact about this pair. It is kept, because most questions of a proof need it."""
        assert self.relate is not None
        if other not in self._relations:
            self._relations[other] = self.relate(other.subject)
        return self._relations[other]

    def __call__(self, *arguments: Term) -> Term:
        return _make("apply", self.sort, arguments, self)


class Term:
    """A term of first-order logic.

    ``free`` has the variables that no quantifier in it binds. ``height`` exceeds the index of every binder in it.
    ``bounds`` has the least and the greatest value of a number, if they follow from its form.
    """

    __slots__ = ("__weakref__", "args", "bounds", "data", "free", "height", "op", "sort")

    def __init__(self, op: str, sort: Sort, args: tuple[Term, ...], data: Any) -> None:
        self.op, self.sort, self.args, self.data = op, sort, args, data
        self.free: frozenset[Term] = frozenset([self]) if op in ("variable", "binder") else frozenset()
        self.height: int = 0
        for arg in args:
            self.free = self.free | arg.free if self.free else arg.free
            self.height = max(self.height, arg.height)
        if op == "exists":
            self.free = self.free.difference(data[0])
            self.height = max(self.height, data[0][-1].data + 1)
        self.bounds: tuple[int, int] | None = _bounds(op, args, data) if sort is Sort.INT else None


def _is_positive_literal(term: Term) -> bool:
    return term.op == "literal" and term.data > 0


def _bounds(op: str, args: tuple[Term, ...], data: Any) -> tuple[int, int] | None:
    if op == "literal":
        return data, data
    if op == "mod" and _is_positive_literal(args[1]):
        return 0, args[1].data - 1
    if op not in ("ite", "+", "-") or (a := args[-2].bounds) is None or (b := args[-1].bounds) is None:
        return None
    if op == "ite":
        return min(a[0], b[0]), max(a[1], b[1])
    return (a[0] + b[0], a[1] + b[1]) if op == "+" else (a[0] - b[1], a[1] - b[0])


_interned: WeakValueDictionary[object, Term] = WeakValueDictionary()
_serial = count()


def _make(op: str, sort: Sort, args: tuple[Term, ...] = (), data: object = None) -> Term:
    key = (op, sort, args, data)
    term = _interned.get(key)
    if term is None:
        term = _interned[key] = Term(op, sort, args, data)
    return term


@lru_cache(maxsize=None, typed=True)
def literal(value: bool | int | str) -> Term:
    return _make("literal", {bool: Sort.BOOL, int: Sort.INT, str: Sort.TEXT}[type(value)], data=value)


def variable(sort: Sort) -> Term:
    return _make("variable", sort, data=next(_serial))


def in_order(variables: Iterable[Term]) -> list[Term]:
    return sorted(variables, key=lambda one: one.data)


def construct(constructor: str, *parts: Term) -> Term:
    """Apply a constructor of the sort ANY. ``solver`` declares them, and each is injective."""
    return _make("construct", Sort.ANY, parts, constructor)


TRUE, FALSE, ZERO, ONE = literal(True), literal(False), literal(0), literal(1)


def negate(claim: Term) -> Term:
    if claim.op == "literal":
        return literal(not claim.data)
    return claim.args[0] if claim.op == "not" else _make("not", Sort.BOOL, (claim,))


def _join(op: str, neutral: Term, decisive: Term, claims: Iterable[Term]) -> Term:
    kept: dict[Term, None] = {}
    for claim in claims:
        if claim is decisive:
            return decisive
        if claim is not neutral:
            kept[claim] = None
    if any(claim.op == "not" and claim.args[0] in kept for claim in kept):
        return decisive
    return _make(op, Sort.BOOL, tuple(kept)) if len(kept) > 1 else next(iter(kept), neutral)


def all_of(claims: Iterable[Term]) -> Term:
    return _join("and", TRUE, FALSE, claims)


def any_of(claims: Iterable[Term]) -> Term:
    return _join("or", FALSE, TRUE, claims)


def implies(premise: Term, conclusion: Term) -> Term:
    return any_of([negate(premise), conclusion])


def ite(test: Term, then: Term, otherwise: Term) -> Term:
    if test is TRUE or then is otherwise:
        return then
    if test is FALSE:
        return otherwise
    if then.sort is Sort.BOOL and then.op == "literal":
        return any_of([test, otherwise]) if then.data else all_of([negate(test), otherwise])
    if then.sort is Sort.BOOL and otherwise.op == "literal":
        return implies(test, then) if otherwise.data else all_of([test, then])
    return _make("ite", then.sort, (test, then, otherwise))


@lru_cache(maxsize=1 << 16)
def same(one: Term, other: Term) -> Term:
    """Return the claim that two terms of the same sort are equal."""
    if one is other:
        return TRUE
    if one.op == "literal":
        return FALSE if other.op == "literal" else same(other, one)
    if other.op == "literal" and one.sort is Sort.BOOL:
        return one if other.data else negate(one)
    if other.op == "literal" and one.op == "ite" and one.sort is Sort.TEXT:
        return ite(one.args[0], same(one.args[1], other), same(one.args[2], other))
    return _make("=", Sort.BOOL, (one, other))


def at_most(one: Term, other: Term) -> Term:
    if one.bounds and other.bounds and (one.bounds[1] <= other.bounds[0] or one.bounds[0] > other.bounds[1]):
        return literal(one.bounds[1] <= other.bounds[0])
    return _make("<=", Sort.BOOL, (one, other))


def less(one: Term, other: Term) -> Term:
    return negate(at_most(other, one))


def plus(one: Term, other: Term) -> Term:
    if one.op == other.op == "literal":
        return literal(one.data + other.data)
    return one if other is ZERO else other if one is ZERO else _make("+", Sort.INT, (one, other))


def minus(one: Term, other: Term) -> Term:
    if one.op == other.op == "literal":
        return literal(one.data - other.data)
    return one if other is ZERO else _make("-", Sort.INT, (one, other))


def times(one: Term, other: Term) -> Term:
    if one.op == other.op == "literal":
        return literal(one.data * other.data)
    return one if other is ONE else other if one is ONE else _make("*", Sort.INT, (one, other))


def remainder(one: Term, divisor: Term) -> Term:
    """This is TLA+'s ``%`` only where the divisor is positive."""
    if one.op == "literal" and _is_positive_literal(divisor):
        return literal(one.data % divisor.data)
    return _make("mod", Sort.INT, (one, divisor))


def quotient(one: Term, divisor: Term) -> Term:
    """This is TLA+'s ``\\div`` only where the divisor is positive."""
    if one.op == "literal" and _is_positive_literal(divisor):
        return literal(one.data // divisor.data)
    return _make("div", Sort.INT, (one, divisor))


def exists(variables: Iterable[Term], claim: Term, weight: int = 1) -> Term:
    """A higher ``weight`` makes z3 slower to instantiate the quantifier.

    Binders are numbered above all binders inside, so none is captured, and the names of the variables do not matter.
    """
    used = [one for one in variables if one in claim.free]
    if not used:
        return claim
    binders = tuple(_make("binder", one.sort, data=claim.height + k) for k, one in enumerate(used))
    return _make("exists", Sort.BOOL, (substitution(used, binders)(claim),), (binders, weight))


def always(claim: Term, weight: int = 1) -> Term:
    """Quantify the claim universally over its free variables."""
    return negate(exists(in_order(claim.free), negate(claim), weight))


def state_fact(about: Term, claim: Callable[[], Term]) -> None:
    """Record a claim about a new symbol. It must be true for all values of its free variables."""
    about.data.facts.append(cache(lambda: always(claim())))


_CONSTRUCTORS: Mapping[str, Callable[..., Term]] = {
    "not": negate,
    "and": lambda *claims: all_of(claims),
    "or": lambda *claims: any_of(claims),
    "ite": ite,
    "=": same,
    "<=": at_most,
    "+": plus,
    "-": minus,
    "*": times,
    "mod": remainder,
    "div": quotient,
}


def _rebuild(term: Term, args: tuple[Term, ...]) -> Term:
    if args == term.args:
        return term
    if term.op == "exists" and args[0].op == "literal":
        return args[0]
    return _CONSTRUCTORS[term.op](*args) if term.op in _CONSTRUCTORS else _make(term.op, term.sort, args, term.data)


def substitution(variables: Sequence[Term], replacements: Sequence[Term]) -> Callable[[Term], Term]:
    """Return the function that replaces these variables in a term."""
    done, replaced = dict(zip(variables, replacements, strict=True)), frozenset(variables)

    def substitute(term: Term) -> Term:
        if replaced.isdisjoint(term.free):
            return term
        if term not in done:
            done[term] = _rebuild(term, tuple(map(substitute, term.args)))
        return done[term]

    return substitute


@dataclass(frozen=True)
class Known:
    """What is true at a place in a formula, such as a branch of an IF. It only serves to keep formulas small."""

    literals: Mapping[Term, Term] = field(default_factory=dict)

    def assuming(self, claim: Term) -> Known:
        literals, todo = dict(self.literals), [(claim, True)]
        for term, truth in todo:
            literals[term] = literal(truth)
            if term.op == "not":
                todo.append((term.args[0], not truth))
            elif term.op == ("and" if truth else "or"):
                todo.extend((arg, truth) for arg in term.args)
            elif truth and term.op == "=" and term.args[1].op == "literal" and term.args[1].sort is Sort.TEXT:
                literals[term.args[0]] = term.args[1]
        return Known(literals)

    def simplify(self, term: Term, depth: int = 5) -> Term:
        """Return a term that is equal to this one wherever the assumptions hold."""
        if term.op != "literal" and term in self.literals:
            return self.literals[term]
        if not depth or term.op not in ("not", "and", "or", "="):
            return term
        return _rebuild(term, tuple(self.simplify(arg, depth - 1) for arg in term.args))


def excludes(one: Term, other: Term) -> bool:
    """Return whether the form of two claims shows that they are never both true."""
    if one.op == "or":
        return all(excludes(part, other) for part in one.args)
    return one is FALSE or Known().assuming(one).simplify(other) is FALSE
