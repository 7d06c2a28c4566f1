"""Goes through an action as TLC does, and finds each way in which it can assign the primed variables.

A primed variable is replaced by the value that is assigned to it. It is never equated with a symbol of its declared
type, because then a step that leaves the type would vanish.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from rallypoint.tla.tools.prover.expressions import Scope, State, arms
from rallypoint.tla.tools.prover.operators import NOTHING_KNOWN, as_set, contains, equal
from rallypoint.tla.tools.prover.spaces import pick
from rallypoint.tla.tools.prover.syntax import Expression, Kind, unsupported
from rallypoint.tla.tools.prover.terms import FALSE, Known, Symbol, Term, all_of, negate
from rallypoint.tla.tools.prover.values import UnsupportedError, Value, cases

_Todo = tuple[tuple[Expression, Scope], ...]


@dataclass(frozen=True)
class Step:
    """One way through an action. ``action`` is the last definition that was entered before any conjunction."""

    action: str = ""
    guards: tuple[Term, ...] = ()
    primed: Mapping[str, Value] = field(default_factory=dict)
    known: Known = NOTHING_KNOWN
    is_named: bool = False

    def requiring(self, guard: Term) -> Step:
        return replace(self, guards=(*self.guards, guard), known=self.known.assuming(guard))

    def assigning(self, variable: str, value: Value) -> Step:
        if variable in self.primed:
            return self.requiring(equal(self.primed[variable], value))
        return replace(self, primed={**self.primed, variable: value})


@dataclass(frozen=True)
class Walk:
    """Enumerates the ways through an action.

    ``limit`` is as for ``Space.pick``. ``only`` selects one action. ``omitted`` is a conjunct to leave out.
    """

    limit: int | None = None
    only: str | None = None
    omitted: Expression | None = None

    def steps(self, action: Expression, state: State) -> Iterator[Step]:
        return self._walk(Step(), ((action, Scope(state)),))

    def _walk(self, step: Step, todo: _Todo) -> Iterator[Step]:
        if FALSE in step.guards or (self.only and (step.is_named or not todo) and step.action != self.only):
            return
        if not todo:
            yield step
            return
        expression, scope = todo[0]
        try:
            ways = list(self._ways(step, expression, replace(scope, primed=step.primed, known=step.known)))
        except UnsupportedError as error:
            raise unsupported(str(error), expression.place) from None
        for following, more in ways:
            yield from self._walk(following, more + todo[1:])

    def _ways(self, step: Step, expression: Expression, scope: Scope) -> Iterator[tuple[Step, _Todo]]:
        operands = expression.operands
        if expression is self.omitted:
            yield step, ()
        elif not expression.is_primed:
            yield step.requiring(scope.holds(expression)), ()
        elif expression.is_a("\\land"):
            yield replace(step, is_named=True), tuple((operand, scope) for operand in operands)
        elif expression.is_a("\\lor"):
            yield from ((step, ((operand, scope),)) for operand in operands)
        elif expression.is_a("$IfThenElse", "$Case"):
            yield from _branches(step, expression, scope)
        elif expression.is_a("$BoundedExists"):
            yield from _witnesses(step, expression, scope)
        elif expression.is_a("UNCHANGED"):
            for variable in _variables(operands[0]):
                step = step.assigning(variable.name, scope.evaluate(variable))
            yield step, ()
        elif (name := assigned_variable(expression)) and expression.name == "=":
            yield step.assigning(name, scope.evaluate(operands[1])), ()
        elif name and name not in step.primed:
            of = scope.evaluate(operands[1])
            value = pick(of, limit=self.limit)
            yield step.assigning(name, value).requiring(contains(of, value)), ()
        elif expression.kind is Kind.LET or (expression.kind is Kind.CALL and expression.definitions[0].body.is_primed):
            is_name = expression.kind is Kind.CALL and not step.is_named
            yield replace(step, action=expression.name) if is_name else step, (scope.enter(expression),)
        else:
            yield step.requiring(scope.holds(expression)), ()


def assigned_variable(expression: Expression) -> str | None:
    """Return x if the expression is ``x' = ...`` or ``x' \\in ...``."""
    if expression.is_a("=", "\\in") and expression.operands[0].is_a("'"):
        [variable] = expression.operands[0].operands
        return variable.name if variable.kind is Kind.DECLARED else None
    return None


def _branches(step: Step, expression: Expression, scope: Scope) -> Iterator[tuple[Step, _Todo]]:
    """A CASE may take any of its true arms, although TLC takes the first."""
    other = step
    for condition, result in arms(expression):
        if condition is None:
            yield other, ((result, scope),)
            return
        test = scope.holds(condition)
        yield step.requiring(test), ((result, scope),)
        other = other.requiring(negate(test))
    if FALSE not in other.guards:
        raise UnsupportedError("a CASE without OTHER as an action")


def _witnesses(step: Step, expression: Expression, scope: Scope, position: int = 0) -> Iterator[tuple[Step, _Todo]]:
    if position == len(expression.bound):
        yield step, ((expression.operands[0], scope),)
        return
    key, of = expression.bound[position]
    for piece in as_set(scope.evaluate(of)).pieces:
        guard, element = piece.instantiate([Symbol(one.sort)() for one in piece.variables])
        for case, value in cases(element):
            following = step.requiring(step.known.simplify(all_of([guard, case])))
            yield from _witnesses(following, expression, scope.bind(key, value), position + 1)


def _variables(expression: Expression) -> list[Expression]:
    if expression.kind is Kind.DECLARED:
        return [expression]
    if expression.kind is Kind.CALL and not expression.operands:
        return _variables(expression.definitions[0].body)
    if expression.is_a("$Tuple"):
        return [variable for operand in expression.operands for variable in _variables(operand)]
    raise UnsupportedError("UNCHANGED of anything but variables")
