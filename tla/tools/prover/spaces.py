"""The sets that types are made of, and how an arbitrary element of one becomes a value of new symbols.

A picked value can be each element of its set, and maybe more. Whoever picks one assumes its membership separately.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rallypoint.tla.tools.prover.functions import domain, function
from rallypoint.tla.tools.prover.operators import (
    MEMBER,
    apply,
    as_set,
    contains,
    each,
    either,
    equal,
    is_subset,
    places,
)
from rallypoint.tla.tools.prover.sets import counted, filtered
from rallypoint.tla.tools.prover.terms import (
    FALSE,
    TRUE,
    ZERO,
    Known,
    Sort,
    Symbol,
    Term,
    all_of,
    any_of,
    at_most,
    ite,
    literal,
    state_fact,
    variable,
)
from rallypoint.tla.tools.prover.values import (
    Function,
    Piece,
    Set,
    Space,
    UnsupportedError,
    Value,
    boxed,
    is_flat,
    unknown,
)


class Choice(Symbol):
    """A symbol of a picked value. Any other stands for what the translation computes or leaves open."""


def whole_sort(sort: Sort) -> Set:
    element = variable(sort)
    return Set((Piece((element,), TRUE, element),), finite=FALSE)


def naturals() -> Set:
    return filtered(
        whole_sort(Sort.INT), lambda number, _: at_most(ZERO, number) if isinstance(number, Term) else FALSE
    )


def pick(of: Value, variables: Sequence[Term] = (), limit: int | None = None) -> Value:
    """Return an arbitrary element, as ``Space.pick`` does."""
    if isinstance(of, Space):
        return of.pick(variables, limit)
    elements = [one.instantiate([Choice(v.sort)(*variables) for v in one.variables])[1] for one in as_set(of).pieces]
    value = elements.pop() if elements else ()
    for element in elements:
        value = either(Choice(Sort.BOOL)(*variables), element, value)
    return value


def records(fields: Mapping[str, Value]) -> Space:
    def has(value: Value) -> Term:
        if not isinstance(value, dict):
            return _undecided(value, *fields.values())
        if value.keys() != fields.keys():
            return FALSE
        return all_of(contains(of, value[name]) for name, of in fields.items())

    return Space(has, lambda variables, limit: {name: pick(of, variables, limit) for name, of in fields.items()})


def functions(keys: Value, values: Value) -> Space:
    def has(value: Value) -> Term:
        return all_of([_is_function(value), equal(domain(value), keys), _all_values_in(value, values)])

    def new(variables: Sequence[Term], limit: int | None) -> Value:
        def value(key: Value, _: Term) -> Value:
            if not isinstance(key, Term) or key.op != "variable":
                raise UnsupportedError("a type of functions whose keys are not all numbers, all strings or all Any")
            return pick(values, [*variables, key], limit)

        return function(keys, value)

    return Space(has, new)


def sequences(items: Value) -> Space:
    def has(value: Value) -> Term:
        is_sequence = isinstance(value, tuple) or (isinstance(value, Function) and value.length)
        return _all_values_in(value, items) if is_sequence else _undecided(value, items)

    def new(variables: Sequence[Term], limit: int | None) -> Value:
        key, count = variable(Sort.INT), Choice(Sort.INT)(*variables)
        if not limit:
            state_fact(count, lambda: at_most(ZERO, count))
        small = ZERO
        for k in range(1, (limit or 0) + 1):
            small = ite(at_most(literal(k), count), literal(k), small)
        return Function(key, places(small if limit else count), pick(items, [*variables, key], limit))

    return Space(has, new)


def subsets(of: Value, *, finite: bool = False) -> Space:
    """``SUBSET of``, or only its finite elements."""

    def has(value: Value) -> Term:
        is_finite = as_set(value).finite if finite else TRUE
        return all_of([any_of([is_finite, unknown(Sort.BOOL, value)]), is_subset(value, of)])

    def new(variables: Sequence[Term], limit: int | None) -> Value:
        if limit:
            return Set(
                tuple(Piece((), Choice(Sort.BOOL)(*variables), pick(of, variables, limit)) for _ in range(limit))
            )
        if isinstance(of, Set) and len(of.pieces) == 1 and is_flat(of.pieces[0].element):
            whole = of.pieces[0].renamed()
            own, element = whole.variables, whole.element
        else:
            own = (variable(Sort.ANY),)
            element = pick(of, [*variables, *own])
        return counted([Piece(own, Choice(Sort.BOOL)(*variables, *own), element)], literal(finite))

    def elements() -> Set:
        part = variable(Sort.ANY)
        whole = as_set(of)
        if finite and whole.finite is not TRUE:
            raise UnsupportedError("going through the finite subsets of a set that may be infinite")
        return Set((Piece((part,), TRUE, filtered(whole, lambda it, _: MEMBER(part, boxed(it)))),), finite=FALSE)

    return Space(has, new, elements)


def _is_function(value: Value) -> Term:
    return TRUE if isinstance(value, tuple | dict | Function) else unknown(Sort.BOOL, value)


def _all_values_in(value: Value, of: Value) -> Term:
    return each(domain(value), lambda key, guard: contains(of, apply(value, key, Known().assuming(guard))))


def _undecided(value: Value, *parts: Value) -> Term:
    """Return an unknown truth value for the membership of a value whose shape does not fit the space.

    It depends on the value, and on everything that membership in the ``parts`` depends on.
    """
    anything = unknown(Sort.ANY)
    return unknown(Sort.BOOL, value, *(contains(part, anything) for part in parts))
