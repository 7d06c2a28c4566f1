"""Symbolic TLA+ values: structures whose leaves are terms. Tuples are Python's tuples, and records are dicts.

A term of the sort ANY can be any TLA+ value at all. It stands for what has no declared type, and for what TLA+ leaves
undefined, such as a missing field.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import TypeAlias, TypeGuard, TypeVar, Union, cast

from rallypoint.tla.tools.prover.terms import TRUE, Sort, Symbol, Term, construct, in_order, substitution, variable

Value: TypeAlias = Union[Term, tuple["Value", ...], dict[str, "Value"], "Function", "Set", "Space", "Cases"]
_Value = TypeVar("_Value", bound=Value)


class UnsupportedError(Exception):
    """The translation has no meaning for a piece of TLA+."""


@dataclass(frozen=True)
class Piece:
    """The set of ``element`` for all values of the ``variables`` that satisfy ``guard``."""

    variables: tuple[Term, ...]
    guard: Term
    element: Value

    def instantiate(self, terms: Sequence[Term]) -> tuple[Term, Value]:
        substitute = substitution(self.variables, terms)
        return (substitute(self.guard), map_terms(substitute, self.element)) if terms else (self.guard, self.element)

    def renamed(self) -> Piece:
        """Return the same set with new variables, so that they can be used beside the old ones."""
        variables = tuple(variable(one.sort) for one in self.variables)
        return Piece(variables, *self.instantiate(variables))


@dataclass(frozen=True)
class Set:
    """The union of its pieces. Where ``finite`` is true, it is finite and has ``count`` elements.

    A set whose pieces have no variables is *listed*, and needs no ``count``. ``last`` is n if the set is 1 .. n.
    """

    pieces: tuple[Piece, ...]
    count: Term | None = None
    finite: Term = TRUE
    last: Term | None = None

    @property
    def is_listed(self) -> bool:
        return not any(piece.variables for piece in self.pieces)


@dataclass(frozen=True)
class Function:
    """``[key \\in domain |-> value]``. Only a sequence has a ``length``."""

    key: Term
    domain: Set
    value: Value

    def __post_init__(self) -> None:
        if _binds(self.value, self.key):  # The inner function would capture the outer one's key: see ``apart_from``.
            raise UnsupportedError("a function inside itself")

    @property
    def length(self) -> Term | None:
        return self.domain.last

    def apart_from(self, value: Value) -> Function:
        """Return the same function with a key that no function in the value has, so that none can capture it."""
        if not _binds(value, self.key):
            return self
        key = variable(self.key.sort)
        return Function(key, self.domain, map_terms(substitution([self.key], [key]), self.value))


@dataclass(frozen=True)
class Space:
    """A set of records, functions or sets, as types have them.

    ``pick(variables, limit)`` returns a value of new symbols that can be each element, and another one for each value
    of the variables. With a ``limit``, no set or sequence in it has more elements than that. ``elements`` is there if
    a quantifier can range over the space.
    """

    contains: Callable[[Value], Term]
    pick: Callable[[Sequence[Term], int | None], Value]
    elements: Callable[[], Set] | None = None


@dataclass(frozen=True)
class Cases:
    """Values of different shapes, each with a guard. Exactly one guard is true."""

    each: tuple[tuple[Term, Value], ...]


def cases(value: Value) -> tuple[tuple[Term, Value], ...]:
    return value.each if isinstance(value, Cases) else ((TRUE, value),)


def shape(value: Value) -> Hashable:
    """Return the value's shape. Two values of the same shape can be merged part by part."""
    if isinstance(value, Term):
        return value.sort
    if isinstance(value, tuple):
        return len(value)
    if isinstance(value, dict):
        return frozenset(value)
    return (value.key.sort, value.length is None) if isinstance(value, Function) else type(value).__name__


def map_terms(change: Callable[[Term], Term], value: _Value) -> _Value:
    """Apply ``change`` to each term, except for the variables that the value binds."""
    return cast(_Value, _map_terms(change, value))


def _map_terms(change: Callable[[Term], Term], value: Value) -> Value:
    if isinstance(value, Term):
        return change(value)
    if isinstance(value, tuple):
        return tuple(_map_terms(change, item) for item in value)
    if isinstance(value, dict):
        return {name: _map_terms(change, item) for name, item in value.items()}
    if isinstance(value, Function):
        return Function(value.key, map_terms(change, value.domain), _map_terms(change, value.value))
    if isinstance(value, Cases):
        return Cases(tuple((change(guard), _map_terms(change, item)) for guard, item in value.each))
    if isinstance(value, Space):
        raise UnsupportedError("a set of records, functions or sets inside another value")
    pieces = tuple(Piece(one.variables, change(one.guard), _map_terms(change, one.element)) for one in value.pieces)
    return Set(pieces, value.count and change(value.count), change(value.finite), value.last and change(value.last))


def _binds(value: Value, key: Term) -> bool:
    if isinstance(value, Term | Space):
        return False
    if isinstance(value, Function):
        return value.key is key or _binds(value.value, key)
    if isinstance(value, Set):
        return any(_binds(piece.element, key) for piece in value.pieces)
    parts = value.each if isinstance(value, Cases) else value.values() if isinstance(value, dict) else value
    return any(_binds(part, key) for part in parts)


def free_variables(value: Value) -> frozenset[Term]:
    if isinstance(value, Term):
        return value.free
    if isinstance(value, Function):
        return free_variables(value.domain) | (free_variables(value.value) - {value.key})
    if isinstance(value, Set):
        inside = (free_variables((one.guard, one.element)).difference(one.variables) for one in value.pieces)
        return frozenset().union(*inside)
    if isinstance(value, Space):
        raise UnsupportedError("a set of records, functions or sets as an operand of this operator")
    parts = value.each if isinstance(value, Cases) else value.values() if isinstance(value, dict) else value
    return frozenset().union(*map(free_variables, parts))


def unknown(sort: Sort, *operands: Value) -> Term:
    """Return a new symbol for a result that depends on these operands, and on nothing else."""
    return Symbol(sort)(*in_order(free_variables(operands)))


def undefined(*operands: Value) -> Term:
    return unknown(Sort.ANY, *operands)


def is_number(value: Value) -> TypeGuard[Term]:
    return shape(value) is Sort.INT


def is_flat(value: Value) -> bool:
    return all(map(is_flat, value)) if isinstance(value, tuple) else isinstance(value, Term)


def boxed(value: Value) -> Term:
    """Return the value as a term of the sort ANY. Only terms and tuples keep their structure."""
    if isinstance(value, Term):
        return value if value.sort is Sort.ANY else construct(f"of{value.sort.value}", value)
    if isinstance(value, tuple):
        return construct("tuple", boxed(value[0]), boxed(value[1:])) if value else construct("empty")
    return undefined(value)
