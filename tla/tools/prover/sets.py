"""The operators that build sets, and all that the proofs assume about Cardinality and CHOOSE.

The size of a listed set is computed. That of any other finite set is a new symbol, with these facts:

* It is not negative, and it is zero only for the empty set.
* A union has at most as many elements as its parts together, and an image at most as many as its source.
* A subset has at most as many elements as the whole, and a proper subset has fewer. This is stated for a filtered set
  and its source, for one filter with different parameters, and for the places that two uses of one SelectSeq keep.
* A product has as many elements as the sizes of its factors, multiplied.
* If one result of a UNION is a subset of another, it has at most as many elements. If it also has none from some part
  of the other, it is smaller by at least the size of that part.
* In a line without ties, at most n elements have fewer than n others ahead of them.

One more law is in ``functions.is_numbering``: n different numbers from 0 to n - 1 are all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial, reduce
from itertools import product

from rallypoint.tla.tools.prover.operators import (
    as_set,
    contains,
    each,
    either,
    equal,
    is_subset,
    named_pieces,
    on_numbers,
    open_pieces,
    size,
    some,
    truth,
)
from rallypoint.tla.tools.prover.terms import (
    FALSE,
    TRUE,
    ZERO,
    Sort,
    Term,
    all_of,
    always,
    any_of,
    at_most,
    exists,
    implies,
    in_order,
    less,
    negate,
    plus,
    same,
    state_fact,
    substitution,
    times,
    variable,
)
from rallypoint.tla.tools.prover.values import Piece, Set, Value, free_variables, map_terms, shape, undefined, unknown

CHOICE_WEIGHT = 5
"""Without this weight, z3 instantiates a CHOOSE inside a function with its own results, without end."""


def listed(*elements: Value) -> Set:
    return Set(tuple(Piece((), TRUE, element) for element in elements))


def counted(pieces: Iterable[Piece], finite: Term, bound: Callable[[Term], Term] = lambda _: TRUE) -> Set:
    """Return the set of these pieces. Where ``finite`` holds, it must be finite, and ``bound`` true of its size."""
    plain = Set(tuple(piece for piece in pieces if piece.guard is not FALSE))
    if plain.is_listed:
        return plain
    if finite is FALSE:
        return Set(named_pieces(plain.pieces), finite=FALSE)
    count = unknown(Sort.INT, plain)
    state_fact(count, lambda: implies(finite, all_of([at_most(ZERO, count), bound(count)])))
    state_fact(count, lambda: implies(finite, each(plain, lambda *_: less(ZERO, count))))
    if not count.free:  # Otherwise the element could be a new argument of the symbol, and so on without end.
        state_fact(count, lambda: implies(finite, any_of([same(count, ZERO), some(plain, lambda *_: TRUE)])))
    return Set(named_pieces(plain.pieces), count, finite)


def cardinality(value: Value) -> Value:
    of = as_set(value)
    return size(of) if of.finite is TRUE else either(of.finite, size(of), undefined(of))


def union(one: Value, other: Value) -> Set:
    a, b = as_set(one), as_set(other)
    return counted(a.pieces + b.pieces, all_of([a.finite, b.finite]), lambda n: at_most(n, plus(size(a), size(b))))


def union_of_all(sets: Value, family: object) -> Set:
    """``UNION sets``. Its size is related to those of the other unions in its family."""
    outer, pieces = as_set(sets), []
    finite = [outer.finite]
    for piece in open_pieces(outer):
        inner = as_set(piece.element)
        finite.append(TRUE if inner.finite is TRUE else FALSE)
        for part in open_pieces(inner):
            pieces.append(Piece(piece.variables + part.variables, all_of([piece.guard, part.guard]), part.element))
    whole = counted(pieces, all_of(finite))
    if whole.count:
        symbol = whole.count.data
        symbol.family, symbol.subject, symbol.relate = family, (whole, outer), partial(_compare_unions, whole)
    return whole


def _compare_unions(one: Set, other: tuple[Set, Set]) -> Term:
    whole, parts = _with_new_parameters(other)

    def fits_beside(part: Value, _: Term) -> Term:
        is_apart = each(part, lambda it, _: negate(contains(one, it)))
        return implies(is_apart, at_most(plus(size(one), size(as_set(part))), size(whole)))

    smaller = all_of([at_most(size(one), size(whole)), each(parts, fits_beside)])
    return always(implies(all_of([one.finite, whole.finite, is_subset(one, whole)]), smaller))


def _with_new_parameters(sets: tuple[Set, ...]) -> tuple[Set, ...]:
    variables = in_order(free_variables(tuple((one, one.finite, size(one)) for one in sets)))
    return map_terms(substitution(variables, [variable(old.sort) for old in variables]), sets)


def cartesian_product(*factors: Value) -> Set:
    sets = [as_set(factor) for factor in factors]
    pieces = (
        Piece(
            tuple(one for piece in row for one in piece.variables),
            all_of(piece.guard for piece in row),
            tuple(piece.element for piece in row),
        )
        for row in product(*map(open_pieces, sets))
    )
    return counted(pieces, all_of(one.finite for one in sets), lambda n: same(n, reduce(times, map(size, sets))))


def image(source: Value, body: Callable[[Value, Term], Value]) -> Set:
    """``{body : x \\in source}``."""
    of = as_set(source)
    pieces = [Piece(one.variables, one.guard, body(one.element, one.guard)) for one in open_pieces(of)]
    return counted(pieces, of.finite, lambda count: at_most(count, size(of)))


def filtered(source: Value, test: Callable[[Value, Term], Term]) -> Set:
    """``{x \\in source : test}``."""
    of = as_set(source)
    pieces = tuple(
        Piece(one.variables, all_of([one.guard, test(one.element, one.guard)]), one.element) for one in open_pieces(of)
    )

    def bound(count: Term) -> Term:
        is_whole, is_as_large = is_subset(of, Set(pieces)), same(count, size(of))
        return all_of([at_most(count, size(of)), (implies if count.free else same)(is_as_large, is_whole)])

    return counted(pieces, of.finite, lambda count: all_of([bound(count), _pigeonhole(pieces, count)]))


def _pigeonhole(pieces: tuple[Piece, ...], count: Term) -> Term:
    """Bound the size of a set whose test includes ``Cardinality(ahead) < limit``, where only ``ahead`` varies."""
    if len(pieces) != 1 or count.free:
        return TRUE
    [one], claims = pieces, []
    other = one.renamed()
    for test in _conjuncts(one.guard):
        if test.op == "not" and test.args[0].op == "<=":
            limit, number = test.args[0].args
            if not limit.free and (mine := _set_with_size(number)):
                theirs = map_terms(substitution(one.variables, other.variables), mine)
                in_line = any_of([_is_ahead(one.element, mine, theirs), _is_ahead(other.element, theirs, mine)])
                tie = all_of([one.guard, other.guard, negate(equal(one.element, other.element)), negate(in_line)])
                fits = any_of([at_most(count, limit), same(count, ZERO)])
                claims.append(any_of([exists(one.variables + other.variables, tie), fits]))
    return all_of(claims)


def _set_with_size(number: Term) -> Set | None:
    """Return the finite, filtered set of which this term is the size, if it is one."""
    subject = number.data.subject if number.op == "apply" else None
    if not isinstance(subject, Set) or subject.finite is not TRUE or not subject.count:
        return None
    return map_terms(substitution(subject.count.args, number.args), subject)


def _is_ahead(element: Value, smaller: Set, larger: Set) -> Term:
    """Return the claim that ``smaller`` is a subset of ``larger``, and that only ``larger`` has the element."""
    return all_of([_surely_subset(smaller, larger), contains(larger, element), negate(contains(smaller, element))])


def _conjuncts(claim: Term) -> list[Term]:
    return [one for part in claim.args for one in _conjuncts(part)] if claim.op == "and" else [claim]


def compare_with_others(of: Set, family: object) -> Set:
    """Relate the size of a new set to its size for other parameters, and to the sizes of the others in its family."""
    if of.count and of.count.op == "apply":
        symbol = of.count.data
        symbol.family, symbol.subject, symbol.relate = family, of, partial(_compare_sizes, of)
    return of


def _compare_sizes(one: Set, other: Set) -> Term:
    [other] = _with_new_parameters((other,))
    smaller = all_of([at_most(size(one), size(other)), any_of([less(size(one), size(other)), is_subset(other, one)])])
    return always(implies(all_of([one.finite, other.finite, _surely_subset(one, other)]), smaller))


def _surely_subset(one: Set, other: Set) -> Term:
    """Return a claim that implies that ``one`` is a subset of ``other``.

    If both filter the same source, only their tests are compared, so that z3 sees no new element of the source.
    """
    if [(it.variables, it.element) for it in one.pieces] != [(it.variables, it.element) for it in other.pieces]:
        return is_subset(one, other)
    claims = []
    for mine, theirs in zip(one.pieces, other.pieces, strict=True):
        own, wanted = (piece.guard.args if piece.guard.op == "and" else (piece.guard,) for piece in (mine, theirs))
        tests = all_of(it for it in own if it not in wanted), all_of(it for it in wanted if it not in own)
        claims.append(negate(exists(mine.variables, negate(implies(*tests)))))
    return all_of(claims)


def has_least(numbers: Set) -> Term:
    """A finite set of numbers is empty or has a least element. z3 cannot know that, because it takes induction."""
    least = unknown(Sort.INT, numbers)
    if any(shape(piece.element) is not Sort.INT for piece in numbers.pieces):
        return TRUE
    is_least = each(numbers, lambda it, _: all_of([contains(numbers, least), truth(on_numbers(at_most, least, it))]))
    return always(implies(numbers.finite, is_least))


def choose(source: Value, test: Callable[[Value, Term], Term], hint: Term = TRUE) -> Value:
    """``CHOOSE x \\in source : test`` is any element that passes the test. If there is none, it is undefined.

    ``hint`` is a true formula that helps to show that there is one.
    """
    candidates = filtered(source, test)
    result: Value = undefined(candidates)
    found = FALSE
    for piece in candidates.pieces:
        witnesses = [unknown(one.sort, candidates) for one in piece.variables]
        passes, element = piece.instantiate(witnesses)
        fact = cache(partial(always, implies(piece.guard, passes), CHOICE_WEIGHT if passes.free else 1))
        for witness in witnesses:
            witness.data.facts += [fact, lambda: hint]
        preferred = any_of([negate(found), unknown(Sort.BOOL, candidates)])
        result = either(all_of([passes, preferred]), element, result)
        found = any_of([found, passes])
    return result
