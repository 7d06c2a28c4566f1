"""The operators that take values apart: IF, equality, membership, quantifiers, and the application of a function."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial, reduce

from rallypoint.tla.tools.prover.terms import (
    FALSE,
    ONE,
    TRUE,
    ZERO,
    Known,
    Sort,
    Symbol,
    Term,
    all_of,
    any_of,
    at_most,
    exists,
    ite,
    literal,
    minus,
    negate,
    plus,
    same,
    state_fact,
    substitution,
    variable,
)
from rallypoint.tla.tools.prover.values import (
    Cases,
    Function,
    Piece,
    Set,
    Space,
    UnsupportedError,
    Value,
    boxed,
    cases,
    free_variables,
    is_flat,
    map_terms,
    shape,
    undefined,
    unknown,
)

MAX_LISTED_INTERVAL = 16
NOTHING_KNOWN = Known()
MEMBER = Symbol(Sort.BOOL)
"""TLA+'s membership, for a set of the sort ANY and an element of that sort."""
APPLY = Symbol(Sort.ANY)
"""TLA+'s function application, for a function and a key of the sort ANY."""

# --- case distinctions ------------------------------------------------------------------------------------------------


def either(test: Term, then: Value, otherwise: Value) -> Value:
    """``IF test THEN then ELSE otherwise``."""
    if test is TRUE or then is otherwise:
        return then
    if test is FALSE:
        return otherwise
    if isinstance(then, tuple) and isinstance(otherwise, Function) and otherwise.length:
        then = as_sequence(then, otherwise)
    if isinstance(otherwise, tuple) and isinstance(then, Function) and then.length:
        otherwise = as_sequence(otherwise, then)
    if isinstance(then, Cases) or shape(then) != shape(otherwise):
        return merge([(test, then), (negate(test), otherwise)])
    if isinstance(then, Term) and isinstance(otherwise, Term):
        return ite(test, then, otherwise)
    if isinstance(then, tuple) and isinstance(otherwise, tuple):
        return tuple(map(partial(either, test), then, otherwise))
    if isinstance(then, dict) and isinstance(otherwise, dict):
        return {name: either(test, then[name], otherwise[name]) for name in then}
    if isinstance(then, Set) and isinstance(otherwise, Set):
        return _either_set(test, then, otherwise)
    if isinstance(then, Function) and isinstance(otherwise, Function):
        then = then.apart_from(otherwise.value)
        value = either(test, then.value, value_at(otherwise, then.key))
        if then.length and otherwise.length:
            return Function(then.key, places(ite(test, then.length, otherwise.length)), value)
        return Function(then.key, _either_set(test, then.domain, otherwise.domain), value)
    raise UnsupportedError("a choice between sets of records, functions or sets")


def _either_set(test: Term, then: Set, otherwise: Set) -> Set:
    """Evaluate an IF between two sets. Pieces that differ only in their guards are merged."""
    if then == otherwise:
        return then
    pieces, rest = [], list(otherwise.pieces)
    for piece in then.pieces:
        guard = FALSE
        for other in rest:
            if [one.sort for one in other.variables] == [one.sort for one in piece.variables]:
                other_guard, element = other.instantiate(piece.variables)
                if element == piece.element:
                    guard = other_guard
                    rest.remove(other)
                    break
        pieces.append(Piece(piece.variables, ite(test, piece.guard, guard), piece.element))
    pieces += [Piece(piece.variables, all_of([negate(test), piece.guard]), piece.element) for piece in rest]
    if then.is_listed and otherwise.is_listed:
        return Set(tuple(pieces))
    return Set(
        named_pieces(tuple(pieces)), ite(test, size(then), size(otherwise)), ite(test, then.finite, otherwise.finite)
    )


def merge(alternatives: Iterable[tuple[Term, Value]]) -> Value:
    """Join alternatives of which exactly one has a true guard."""
    by_shape: dict[Hashable, tuple[Term, Value]] = {}
    for outer, alternative in alternatives:
        for inner, value in cases(alternative):
            guard, earlier = all_of([outer, inner]), by_shape.get(shape(value))
            if guard is not FALSE:
                joined = (any_of([earlier[0], guard]), either(*earlier, value)) if earlier else (guard, value)
                by_shape[shape(value)] = joined
    found = tuple(by_shape.values())
    return Cases(found) if len(found) > 1 else found[0][1] if found else ()


def by_cases(operator: Callable[..., Value], *operands: Value) -> Value:
    """Apply the operator to each combination of its operands' cases."""
    for k, operand in enumerate(operands):
        if isinstance(operand, Cases):
            before, after = operands[:k], operands[k + 1 :]
            return merge((guard, by_cases(operator, *before, value, *after)) for guard, value in operand.each)
    return operator(*operands)


def on_numbers(operator: Callable[..., Value], *operands: Value) -> Value:
    """Apply the operator where all operands are numbers. Elsewhere the result is undefined.

    An undefined result depends on the operands alone, so the operator must not use any other value.
    """

    def apply(*plain: Value) -> Value:
        return operator(*plain) if all(shape(one) is Sort.INT for one in plain) else undefined(*plain)

    return by_cases(apply, *operands)


def truth(value: Value) -> Term:
    if isinstance(value, Cases):
        return any_of(all_of([guard, truth(one)]) for guard, one in value.each)
    return value if isinstance(value, Term) and value.sort is Sort.BOOL else same(boxed(value), boxed(TRUE))


# --- equality ---------------------------------------------------------------------------------------------------------


def equal(one: Value, other: Value) -> Term:
    return TRUE if one is other else truth(by_cases(_equal, one, other))


def _equal(one: Value, other: Value) -> Term:
    if isinstance(one, Term) and isinstance(other, Term) and one.sort is other.sort:
        return same(one, other)
    if isinstance(one, tuple) and isinstance(other, tuple):
        return all_of(map(equal, one, other)) if len(one) == len(other) else FALSE
    if isinstance(one, dict) and isinstance(other, dict):
        return all_of(equal(one[name], other[name]) for name in one) if one.keys() == other.keys() else FALSE
    if isinstance(one, Set) and isinstance(other, Set):
        return TRUE if one == other else all_of([is_subset(one, other), is_subset(other, one)])
    if isinstance(one, tuple) and isinstance(other, Function):
        one, other = other, one
    if isinstance(one, Function) and isinstance(other, tuple | Function):
        return _equal_functions(one, as_sequence(other, one) if isinstance(other, tuple) else other)
    if Sort.ANY in (shape(one), shape(other)) and is_flat((one, other)):
        return same(boxed(one), boxed(other))
    return unknown(Sort.BOOL, one, other)


def _equal_functions(one: Function, other: Function) -> Term:
    domains = same(one.length, other.length) if one.length and other.length else equal(one.domain, other.domain)

    def differs(key: Value, _: Term) -> Term:
        return negate(equal(_inside(one, key), _inside(other, key)))

    return all_of([domains, negate(some(other.domain, differs))])


# --- sets -------------------------------------------------------------------------------------------------------------


def interval(low: Term, high: Term) -> Set:
    """``low .. high``. It is listed if the form of both ends confines it to a few numbers."""
    count = ite(at_most(low, high), high if low is ONE else plus(minus(high, low), ONE), ZERO)
    return _interval(low, high, count, count if low is ONE else None)


def places(length: Term) -> Set:
    """``1 .. length``, for a length that is not negative."""
    return _interval(ONE, length, length, length)


def _interval(low: Term, high: Term, count: Term, last: Term | None) -> Set:
    def piece(variables: tuple[Term, ...], number: Term) -> Piece:
        return Piece(variables, all_of([at_most(low, number), at_most(number, high)]), number)

    if low.bounds and high.bounds and high.bounds[1] - low.bounds[0] < MAX_LISTED_INTERVAL:
        return Set(tuple(piece((), literal(k)) for k in range(low.bounds[0], high.bounds[1] + 1)), count, TRUE, last)
    number = variable(Sort.INT)
    return Set((piece((number,), number),), count, TRUE, last)


def as_set(value: Value) -> Set:
    """In TLA+ every value is a set, even if nothing is known of its elements."""
    if isinstance(value, Set):
        return value
    if isinstance(value, Cases):
        *others, (_, last) = value.each
        return reduce(lambda rest, case: _either_set(case[0], as_set(case[1]), rest), others, as_set(last))
    if isinstance(value, Space):
        if value.elements is None:
            raise UnsupportedError("going through a set of records or functions")
        return value.elements()
    element = variable(Sort.ANY)
    return Set((Piece((element,), MEMBER(boxed(value), element), element),), finite=FALSE)


def named_pieces(pieces: tuple[Piece, ...]) -> tuple[Piece, ...]:
    """Describe a compound set by one new predicate, where that can be done. It only keeps formulas small."""
    whole = Set(pieces)
    is_simple = len(pieces) == 1 and pieces[0].guard.op != "ite"
    if is_simple or whole.is_listed or not all(is_flat(piece.element) for piece in pieces):
        return pieces
    if len({_form(piece.element) for piece in pieces}) > 1 or free_variables(whole):
        return pieces
    variables: list[Term] = []

    def new_variable(term: Term) -> Term:
        variables.append(variable(term.sort))
        return variables[-1]

    element = map_terms(new_variable, pieces[0].element)
    named = Piece(tuple(variables), Symbol(Sort.BOOL)(*variables), element)
    state_fact(named.guard, lambda: equal(Set((named,)), whole))
    return (named,)


def _form(value: Value) -> Hashable:
    return tuple(map(_form, value)) if isinstance(value, tuple) else shape(value)


def size(of: Set) -> Term:
    """Return the number of elements. The result is meaningful only if the set is finite."""
    if of.count or not of.is_listed:
        return of.count or ZERO
    total = ZERO
    for k, piece in enumerate(of.pieces):
        is_new = all_of([piece.guard, negate(contains(Set(of.pieces[:k]), piece.element))])
        total = plus(total, ite(is_new, ONE, ZERO))
    return total


def open_pieces(of: Value) -> Iterator[Piece]:
    return (piece.renamed() for piece in as_set(of).pieces if piece.guard is not FALSE)


def some(of: Value, claim: Callable[[Value, Term], Term]) -> Term:
    """``\\E x \\in of : claim``. The claim is given the element, and a guard that it may assume."""
    return any_of(exists(one.variables, all_of([one.guard, claim(one.element, one.guard)])) for one in open_pieces(of))


def each(of: Value, claim: Callable[[Value, Term], Term]) -> Term:
    return negate(some(of, lambda element, guard: negate(claim(element, guard))))


def contains(of: Value, value: Value) -> Term:
    if isinstance(of, Space):
        return truth(by_cases(of.contains, value))
    pieces = as_set(of).pieces
    return truth(by_cases(lambda plain: any_of(_piece_contains(piece.renamed(), plain) for piece in pieces), value))


def _piece_contains(piece: Piece, value: Value) -> Term:
    """A variable that has to equal a part of the value is replaced by that part, which saves its quantifier."""
    solved: dict[Term, Term] = {}
    pairs = [(piece.element, value)]
    for mine, given in pairs:
        if isinstance(mine, tuple) and isinstance(given, tuple):
            pairs.extend(zip(mine, given, strict=False))
        elif isinstance(mine, Term) and mine in piece.variables:
            if isinstance(given, Term) and given.sort is mine.sort:
                solved[mine] = given
            elif mine.sort is Sort.ANY and mine is piece.element:
                guard, _ = piece.instantiate([boxed(value) if one is mine else one for one in piece.variables])
                return exists(piece.variables, guard)
    guard, element = piece.instantiate([solved.get(one, one) for one in piece.variables])
    return exists(piece.variables, all_of([guard, equal(value, element)]))


def is_subset(one: Value, other: Value) -> Term:
    return each(one, lambda element, guard: NOTHING_KNOWN.assuming(guard).simplify(contains(other, element)))


# --- functions --------------------------------------------------------------------------------------------------------


def as_sequence(items: tuple[Value, ...], like: Function) -> Function:
    """Return a tuple as a function. The empty one borrows the form of its values, which are never read."""
    key = variable(Sort.INT)
    value = items[-1] if items else value_at(like, key if like.key.sort is Sort.INT else unknown(like.key.sort))
    for k, item in enumerate(items[:-1], 1):
        value = either(same(key, literal(k)), item, value)
    return Function(key, places(literal(len(items))), value)


def value_at(function: Function, key: Term) -> Value:
    """Return the value for a key of the right sort. It means something only if the key is in the domain."""
    return function.value if key is function.key else map_terms(substitution([function.key], [key]), function.value)


def _inside(function: Function, key: Value) -> Value:
    if function.key.sort is Sort.ANY:
        return by_cases(lambda plain: value_at(function, boxed(plain)), key)
    return by_cases(
        lambda it: value_at(function, it) if shape(it) is function.key.sort else undefined(function, it), key
    )


def apply(function: Value, key: Value, known: Known = NOTHING_KNOWN) -> Value:
    """``function[key]``, also for a record or a tuple."""
    return by_cases(partial(_apply, known), function, key)


def _apply(known: Known, function: Value, key: Value) -> Value:
    if isinstance(function, Function):
        inside = known.simplify(contains(function.domain, key))
        return (
            _inside(function, key)
            if inside is TRUE
            else either(inside, _inside(function, key), undefined(function, key))
        )
    if not isinstance(function, tuple | dict):
        return APPLY(boxed(function), boxed(key))
    items: dict[Term, Value] = {literal(name): item for name, item in entries(function)}
    if isinstance(key, Term) and key in items:
        return items[key]
    result: Value = undefined(function, key)
    for name, item in items.items():
        result = either(equal(key, name), item, result)
    return result


def entries(value: tuple[Value, ...] | dict[str, Value]) -> list[tuple[int | str, Value]]:
    return [*value.items()] if isinstance(value, dict) else [*enumerate(value, 1)]
