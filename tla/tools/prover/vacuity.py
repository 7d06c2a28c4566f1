"""Shows that ``Given``, each ``ASSUME`` and ``Init`` can be satisfied. Otherwise a proof would be about nothing.

A solution of z3 is not enough, because the translation leaves some values open, and z3 may choose them as it likes. So
z3 only proposes values for the constants and the variables, and must then prove that they satisfy each condition.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import NOT_CHECKED, VIOLATED
from rallypoint.tla.tools.prover.examples import printed_terms
from rallypoint.tla.tools.prover.expressions import Scope, State
from rallypoint.tla.tools.prover.obligations import GIVEN, INIT, declarations, declare
from rallypoint.tla.tools.prover.solver import Attempt, ask, find_example
from rallypoint.tla.tools.prover.spaces import Choice
from rallypoint.tla.tools.prover.syntax import Module
from rallypoint.tla.tools.prover.terms import Term, all_of, literal, negate, same
from rallypoint.tla.tools.prover.values import Space, Value

SIZES = range(2, 9)
"""These are the arguments of ``Small`` that are tried. An instance without two nodes would satisfy almost anything."""
ATTEMPTS = (Attempt(10**6),)


@dataclass(frozen=True)
class _Question:
    """Can the ``chosen`` names have values of their ``types`` that satisfy the ``conditions``?

    ``types`` has only those memberships in sets of records, functions or sets in which nothing is left open. The other
    names are defined by equations.
    """

    chosen: dict[str, Value]
    types: list[Term]
    conditions: list[Term]

    def is_refuted(self) -> bool:
        return ask([*self.types, *self.conditions], ATTEMPTS).satisfiable is False

    def has_witness(self) -> bool:
        found = find_example([*self.types, *self.conditions], ATTEMPTS, printed_terms(self.chosen))
        if found is None:
            return False
        fixed = [same(term, literal(value)) for term, value in found.items()]
        return ask([*self.types, *fixed, negate(all_of(self.conditions))], ATTEMPTS).satisfiable is False


def find_unsatisfied(module: Module) -> tuple[str, str] | None:
    """Return None if there is an initial state. Otherwise return ``Given`` or ``Init``, and a verdict.

    The verdict is "violated" if that formula is shown to be contradictory, and "not checked" if z3 cannot tell.
    """
    if _has_witness(module, INIT):
        return None
    for name in (GIVEN, INIT):
        if _question(module, name, None).is_refuted():
            return name, VIOLATED
    return INIT if _has_witness(module, GIVEN) else GIVEN, NOT_CHECKED


def _has_witness(module: Module, last: str) -> bool:
    return any(_question(module, last, size).has_witness() for size in SIZES)


def _question(module: Module, last: str, size: int | None) -> _Question:
    """Return the question about an instance of this size, or of any size, up to ``Given`` or up to ``Init``."""
    question, state = _Question({}, [], []), State(module, {}, size)
    for name in ["Small"] * bool(size and module.defines("Small")) + [GIVEN] + [INIT] * (last == INIT):
        definition = module.definition(name)
        names = dict.fromkeys(definition.parameters, literal(size or 0))
        declaring = {part: declared for declared, part in declarations(definition.body, state).items()}
        state = declare(definition.body, Scope(state, names=names), size)
        scope = Scope(state, names=names)
        for part in definition.body.conjuncts():
            if part not in declaring:
                question.conditions.append(scope.holds(part))
            elif part.is_a("\\in"):
                question.chosen[declaring[part]] = state.values[declaring[part]]
                membership = scope.holds(part)
                is_type = isinstance(scope.evaluate(part.operands[1]), Space) and _has_only_choices(membership)
                (question.types if is_type else question.conditions).append(membership)
        if name == GIVEN:
            question.conditions.extend(_assumed(scope))
    return question


def _has_only_choices(formula: Term) -> bool:
    """Do the picked values alone decide whether the formula is true?"""
    terms, seen = [formula], {formula}
    for term in terms:
        new = set(term.args) - seen
        seen |= new
        terms += new
    return all(isinstance(term.data, Choice) for term in terms if term.op == "apply")


def _assumed(scope: Scope) -> Iterator[Term]:
    """Yield each ASSUME that can be translated. The proof uses none of them, so the others do no harm."""
    for assumption in scope.state.module.assumptions():
        with suppress(UnusableError):
            yield scope.holds(assumption)
