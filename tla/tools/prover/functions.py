"""The operators on functions, records and sequences, except for their application."""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.tla.tools.prover.operators import (
    apply,
    as_sequence,
    as_set,
    by_cases,
    contains,
    each,
    either,
    entries,
    equal,
    interval,
    places,
    size,
    some,
    value_at,
)
from rallypoint.tla.tools.prover.sets import compare_with_others, filtered, image, listed
from rallypoint.tla.tools.prover.terms import (
    ONE,
    TRUE,
    ZERO,
    Known,
    Sort,
    Term,
    all_of,
    at_most,
    implies,
    ite,
    less,
    literal,
    minus,
    plus,
    same,
    state_fact,
    variable,
)
from rallypoint.tla.tools.prover.values import (
    Function,
    Set,
    UnsupportedError,
    Value,
    is_number,
    shape,
    undefined,
    unknown,
)


def function(keys: Value, body: Callable[[Value, Term], Value]) -> Value:
    """``[x \\in keys |-> body]``. Nothing is known of a function whose keys are not terms of one sort."""
    of = as_set(keys)
    sort, *others = {shape(piece.element) for piece in of.pieces} or {Sort.INT}
    if others or not isinstance(sort, Sort):
        return undefined(image(of, lambda key, guard: (key, body(key, guard))))
    key = variable(sort)
    return Function(key, of, body(key, contains(of, key)))


def domain(value: Value) -> Value:
    def of(plain: Value) -> Value:
        if isinstance(plain, tuple | dict):
            return listed(*(literal(key) for key, _ in entries(plain)))
        return plain.domain if isinstance(plain, Function) else undefined(plain)

    return by_cases(of, value)


def is_numbering(value: Value) -> Value:
    """``IsNumbering`` of ProofTypes. By the pigeonhole principle, a numbering leaves out no number."""

    def of(plain: Value) -> Value:
        keys = as_set(domain(plain))
        if keys.finite is not TRUE:
            raise UnsupportedError("IsNumbering of a function that may have infinitely many keys")
        numbers = interval(ZERO, minus(size(keys), ONE))

        def at(key: Value, guard: Term) -> Value:
            return apply(plain, key, Known().assuming(guard))

        def is_unique(key: Value, guard: Term) -> Term:
            return each(keys, lambda other, own: implies(equal(at(key, guard), at(other, own)), equal(key, other)))

        meaning = each(keys, lambda key, guard: all_of([contains(numbers, at(key, guard)), is_unique(key, guard)]))
        uses_all = each(numbers, lambda number, _: some(keys, lambda key, guard: equal(at(key, guard), number)))
        name = unknown(Sort.BOOL, plain)
        state_fact(name, lambda: all_of([same(name, meaning), implies(name, uses_all)]))
        return name

    return by_cases(of, value)


def replace(value: Value, key: Value, new: Callable[[Value], Value], known: Known) -> Value:
    """``[value EXCEPT ![key] = new(@)]``."""

    def in_plain(old: Value, at: Value) -> Value:
        there = new(apply(old, at, known))
        if isinstance(old, Function):
            old = old.apart_from(there)
            return Function(old.key, old.domain, either(equal(old.key, at), there, old.value))
        if not isinstance(old, tuple | dict):
            return undefined(old, at, there)
        items = [either(equal(at, literal(name)), there, item) for name, item in entries(old)]
        return dict(zip(old, items, strict=True)) if isinstance(old, dict) else tuple(items)

    return by_cases(in_plain, value, key)


def _on_sequence(operator: Callable[[Function, Term], Value], value: Value, *others: Value) -> Value:
    """Apply the operator to a sequence and its length. The result for anything else also depends on ``others``."""

    def of(plain: Value) -> Value:
        if isinstance(plain, tuple):
            plain = as_sequence(plain, Function(variable(Sort.INT), places(ZERO), ZERO))
        if isinstance(plain, Function) and plain.length and plain.key.sort is Sort.INT:
            return operator(plain, plain.length)
        return undefined(plain, *others)

    return by_cases(of, value)


def _sequence(count: Term, item: Callable[[Term], Value]) -> Function:
    key = variable(Sort.INT)
    return Function(key, places(count), item(key))


def length(value: Value) -> Value:
    return _on_sequence(lambda _, count: count, value)


def concatenate(one: Value, other: Value) -> Value:
    def join(first: Function, m: Term, second: Function, n: Term) -> Value:
        if ZERO in (m, n):
            return second if m is ZERO else first
        return _sequence(plus(m, n), lambda k: either(at_most(k, m), value_at(first, k), value_at(second, minus(k, m))))

    if isinstance(one, tuple) and isinstance(other, tuple):
        return one + other
    return _on_sequence(lambda a, m: _on_sequence(lambda b, n: join(a, m, b, n), other, a), one, other)


def subsequence(value: Value, first: Value, last: Value) -> Value:
    """``SubSeq(value, first, last)``. An item from outside of the sequence is undefined."""

    def cut(low: Value, high: Value) -> Value:
        if not (is_number(low) and is_number(high)):
            return undefined(value, low, high)
        return _sequence(size(interval(low, high)), lambda k: apply(value, plus(k, minus(low, ONE))))

    return by_cases(cut, first, last)


def tail(value: Value) -> Value:
    def of(items: Function, count: Term) -> Value:
        rest = _sequence(ite(less(ZERO, count), minus(count, ONE), ZERO), lambda k: value_at(items, plus(k, ONE)))
        return either(less(ZERO, count), rest, undefined(items))

    return _on_sequence(of, value)


def select(value: Value, test: Callable[[Value, Term], Term], expression: object) -> Value:
    """Evaluate ``SelectSeq``.

    Unless the sequence is short, only the result's length and that its items pass the test are known, not their order.
    """

    def of(items: Function, _: Term) -> Value:
        kept = filtered(items.domain, lambda place, guard: test(apply(items, place, Known().assuming(guard)), guard))
        compare_with_others(kept, expression)
        return _sequence(size(kept), lambda k: value_at(items, _kth(kept, k)))

    return _on_sequence(of, value, filtered(undefined(), test))  # The last operand has the test's free variables.


def _kth(numbers: Set, k: Term) -> Term:
    """Return an element of the set, for k from 1 to its size. If the set is listed, return its k-th element."""
    if not numbers.is_listed:
        element = unknown(Sort.INT, numbers, k)
        state_fact(element, lambda: implies(contains(places(size(numbers)), k), contains(numbers, element)))
        return element
    element = count = ZERO
    for piece in numbers.pieces:
        assert isinstance(piece.element, Term)
        count = plus(count, ite(piece.guard, ONE, ZERO))
        element = ite(all_of([piece.guard, same(count, k)]), piece.element, element)
    return element
