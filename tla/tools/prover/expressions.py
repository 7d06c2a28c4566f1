"""Evaluates a TLA+ expression to a symbolic value. An operator that is not in these tables is an error."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.prover import functions, operators, sets, spaces, terms
from rallypoint.tla.tools.prover.operators import contains, either, equal, on_numbers, truth
from rallypoint.tla.tools.prover.syntax import OTHER, Definition, Expression, Kind, Module, unsupported
from rallypoint.tla.tools.prover.terms import FALSE, ONE, TRUE, ZERO, Known, Sort, Term, literal, negate
from rallypoint.tla.tools.prover.values import UnsupportedError, Value, undefined, unknown


def _untyped(name: Expression, module: Module) -> UnusableError:
    todo = f"if it is a constant, add a conjunct such as `{name.name} \\in Nat` to Given in {module.path.name}"
    todo += "; if it is a variable, give it a type in the first conjunct of Invariant, and a value in Init"
    return unsupported(f"{name.name} without a type or a value", name.place, todo)


def _divide(operator: Callable[[Term, Term], Term], number: Term, divisor: Term) -> Value:
    """Evaluate ``%`` or ``\\div``, which TLA+ defines only for a positive divisor."""
    return either(terms.less(ZERO, divisor), operator(number, divisor), undefined(number, divisor))


_STRICT: Mapping[str, Callable[..., Value]] = {
    "TRUE": lambda: TRUE,
    "FALSE": lambda: FALSE,
    "\\lnot": lambda a: negate(truth(a)),
    "\\equiv": lambda a, b: terms.same(truth(a), truth(b)),
    "=": equal,
    "/=": lambda a, b: negate(equal(a, b)),
    "+": partial(on_numbers, terms.plus),
    "-": partial(on_numbers, terms.minus),
    "-.": partial(on_numbers, terms.minus, ZERO),
    "*": partial(on_numbers, terms.times),
    "%": partial(on_numbers, partial(_divide, terms.remainder)),
    "\\div": partial(on_numbers, partial(_divide, terms.quotient)),
    "<": partial(on_numbers, terms.less),
    "\\leq": partial(on_numbers, terms.at_most),
    ">": partial(on_numbers, lambda a, b: terms.less(b, a)),
    "\\geq": partial(on_numbers, lambda a, b: terms.at_most(b, a)),
    "..": partial(on_numbers, operators.interval),
    "\\in": lambda a, b: contains(b, a),
    "\\notin": lambda a, b: negate(contains(b, a)),
    "\\subseteq": operators.is_subset,
    "\\union": sets.union,
    "\\intersect": lambda a, b: sets.filtered(a, lambda it, _: contains(b, it)),
    "\\": lambda a, b: sets.filtered(a, lambda it, _: negate(contains(b, it))),
    "$SetEnumerate": sets.listed,
    "$CartesianProd": sets.cartesian_product,
    "Cardinality": sets.cardinality,
    "$Tuple": lambda *items: items,
    "DOMAIN": functions.domain,
    "Len": functions.length,
    "Head": lambda items: operators.apply(items, ONE),
    "Tail": functions.tail,
    "Append": lambda items, item: functions.concatenate(items, (item,)),
    "\\o": functions.concatenate,
    "SubSeq": functions.subsequence,
    "IsNumbering": functions.is_numbering,
    "Any": partial(spaces.whole_sort, Sort.ANY),
    "Int": partial(spaces.whole_sort, Sort.INT),
    "STRING": partial(spaces.whole_sort, Sort.TEXT),
    "BOOLEAN": partial(spaces.whole_sort, Sort.BOOL),
    "Nat": spaces.naturals,
    "$SetOfFcns": spaces.functions,
    "Seq": spaces.sequences,
    "SUBSET": spaces.subsets,
    "FiniteSubsets": partial(spaces.subsets, finite=True),
}
_BINDING_ONE = ("$SubsetOf", "$BoundedChoose", "$SetOfAll", "$FcnConstructor")
OPERATORS = frozenset({
    *_STRICT, *_BINDING_ONE, "$FcnApply", "\\land", "\\lor", "=>", "$IfThenElse", "$Case", "$RcdConstructor",
    "$SetOfRcds", "$Except", "'", "UNION", "SelectSeq", "$BoundedExists", "$BoundedForall",
})  # fmt: skip
"""All built-in operators that are translated. A test demands that the comparison with TLC generates each of them."""


@dataclass(frozen=True, eq=False)
class State:
    """The values of the constants and variables, and of the definitions that were evaluated in this state.

    ``limit`` is the size of a small instance, as for ``Space.pick``. ``hidden`` has the values that stand for
    definitions whose bodies are not to be read.
    """

    module: Module
    values: Mapping[str, Value]
    limit: int | None = None
    hidden: Mapping[Definition, Value] = field(default_factory=dict)
    evaluated: dict[Definition, Value] = field(default_factory=dict)

    def hiding(self, definition: Definition, value: Value) -> State:
        return State(self.module, self.values, self.limit, {**self.hidden, definition: value})


@dataclass(eq=False)
class _Deferred:
    """An operand or a LET definition. It is evaluated when it is needed, because it may read primed variables."""

    expression: Expression
    scope: Scope
    is_primed: bool
    value: Value | None = None

    def force(self, primed: Mapping[str, Value]) -> Value:
        if self.is_primed:
            return replace(self.scope, primed=primed).evaluate(self.expression)
        if self.value is None:
            self.value = self.scope.evaluate(self.expression)
        return self.value


@dataclass(frozen=True, eq=False)
class Scope:
    """``primed`` has the variables that the action has assigned so far. ``names`` has all local names, by key."""

    state: State
    primed: Mapping[str, Value] = field(default_factory=dict)
    names: Mapping[str, Value | _Deferred] = field(default_factory=dict)
    known: Known = operators.NOTHING_KNOWN

    def assuming(self, claim: Term) -> Scope:
        return self if claim is TRUE else Scope(self.state, self.primed, self.names, self.known.assuming(claim))

    def bind(self, key: str, value: Value | _Deferred) -> Scope:
        return Scope(self.state, self.primed, {**self.names, key: value}, self.known)

    def enter(self, expression: Expression) -> tuple[Expression, Scope]:
        """Return the body of a call or a LET, and the scope inside."""
        scope = self
        if expression.kind is Kind.LET:
            for definition in expression.definitions:
                if not definition.parameters:
                    scope = scope.bind(definition.key, scope._defer(definition.body))
            return expression.operands[0], scope
        [definition] = expression.definitions
        for key, operand in zip(definition.parameters, expression.operands, strict=True):
            scope = scope.bind(key, self._defer(operand))
        return definition.body, scope

    def _defer(self, expression: Expression) -> _Deferred:
        return _Deferred(expression, self, expression.is_primed or self._reads_primed_name(expression))

    def _reads_primed_name(self, expression: Expression) -> bool:
        names = (self.names.get(key) for key in expression.local_names)
        return any(isinstance(name, _Deferred) and name.is_primed for name in names)

    def holds(self, expression: Expression) -> Term:
        return self.known.simplify(truth(self.evaluate(expression)))

    def evaluate(self, expression: Expression) -> Value:
        """Raises UnusableError, with the place, for what is not supported."""
        try:
            return self._evaluate(expression)
        except UnsupportedError as error:
            raise unsupported(str(error), expression.place) from None

    def _evaluate(self, expression: Expression) -> Value:
        kind, name = expression.kind, expression.name
        if kind is Kind.BUILT_IN:
            if name not in OPERATORS:
                raise UnsupportedError(name.lstrip("$"))
            if name in _STRICT:
                return _STRICT[name](*map(self.evaluate, expression.operands))
            return self._special(expression)
        if kind in (Kind.NUMBER, Kind.STRING):
            return literal(int(name) if kind is Kind.NUMBER else name)
        if kind is Kind.DECLARED:
            if name not in self.state.values:
                raise _untyped(expression, self.state.module)
            return self.state.values[name]
        if kind is Kind.OPERATOR:
            raise UnsupportedError(f"the operator {name} as a parameter")
        if kind is Kind.CALL and not expression.operands:
            [definition] = expression.definitions
            if not self.state.module.is_global(definition):
                return self._local(definition.key)
            if definition in self.state.hidden:
                return self.state.hidden[definition]
            if not expression.is_primed:
                if definition not in self.state.evaluated:
                    self.state.evaluated[definition] = Scope(self.state).evaluate(definition.body)
                return self.state.evaluated[definition]
        if kind is Kind.LOCAL:
            return self._local(name)
        body, scope = self.enter(expression)
        return scope.evaluate(body)

    def _local(self, key: str) -> Value:
        value = self.names[key]
        return value.force(self.primed) if isinstance(value, _Deferred) else value

    def _special(self, expression: Expression) -> Value:
        """Evaluate an operator that does not simply evaluate all its operands first."""
        name, operands = expression.name, expression.operands
        if name == "$FcnApply":
            return operators.apply(self.evaluate(operands[0]), self.evaluate(operands[1]), self.known)
        if name == "\\land":
            return self._conjunction([(operand, True) for operand in operands])
        if name == "\\lor":
            return negate(self._conjunction([(operand, False) for operand in operands]))
        if name == "=>":
            return negate(self._conjunction([(operands[0], True), (operands[1], False)]))
        if name == "$IfThenElse":
            return self._if(*operands)
        if name == "$Case":
            return self._case(arms(expression))
        if name in ("$RcdConstructor", "$SetOfRcds"):
            fields = {pair.operands[0].name: self.evaluate(pair.operands[1]) for pair in operands}
            return fields if name == "$RcdConstructor" else spaces.records(fields)
        if name == "$Except":
            value = self.evaluate(operands[0])
            for path, new in (pair.operands for pair in operands[1:]):
                value = self._except(path.operands, new, value)
            return value
        if name == "'":
            if operands[0].kind is not Kind.DECLARED or operands[0].name not in self.primed:
                raise UnsupportedError("a prime, except on a variable that the action has assigned")
            return self.primed[operands[0].name]
        if name == "UNION":
            return sets.union_of_all(self.evaluate(operands[0]), expression)
        if name == "SelectSeq":
            [test] = operands[1].definitions
            passes = partial(self._holds_for, test.parameters[0], test.body)
            return functions.select(self.evaluate(operands[0]), passes, expression)
        if name in ("$BoundedExists", "$BoundedForall"):
            return self._quantify(operators.some if name == "$BoundedExists" else operators.each, expression, 0)
        if len(expression.bound) > 1:
            raise UnsupportedError(f"{name.lstrip('$')} with several bound variables")
        return self._comprehension(expression)

    def _conjunction(self, parts: Sequence[tuple[Expression, bool]]) -> Term:
        """Return the conjunction of the parts or their negations. Each is evaluated assuming those before it."""
        scope, claims = self, [TRUE]
        for part, positive in parts:
            scope = scope.assuming(claims[-1])
            claims.append(scope.holds(part) if positive else negate(scope.holds(part)))
            if claims[-1] is FALSE:
                break
        return terms.all_of(claims)

    def _if(self, condition: Expression, then: Expression, otherwise: Expression) -> Value:
        test = self.holds(condition)
        if test.op == "literal":
            return self.evaluate(then if test is TRUE else otherwise)
        second = self.assuming(negate(test)).evaluate(otherwise)
        return self._either(test, self.assuming(test).evaluate(then), second)

    def _case(self, all_arms: Sequence[tuple[Expression | None, Expression]]) -> Value:
        """CASE has the value of one of its true arms, and TLA+ does not say of which. Without any, it is undefined."""
        tested = [(self.holds(condition), result) for condition, result in all_arms if condition]
        possible = [(test, self.assuming(test).evaluate(result)) for test, result in tested if test is not FALSE]
        is_other = self.known.simplify(terms.all_of(negate(test) for test, _ in possible))
        condition, last = all_arms[-1]
        value: Value = undefined(*(test for test, _ in possible))
        if condition is None and is_other is not FALSE:
            value = self.assuming(is_other).evaluate(last)
        for k, (test, result) in reversed(list(enumerate(possible))):
            rivals = [later for later, _ in possible[k + 1 :] if not terms.excludes(test, later)]
            is_preferred = terms.implies(terms.any_of(rivals), unknown(Sort.BOOL, *possible)) if rivals else TRUE
            value = self._either(terms.all_of([test, is_preferred]), result, value)
        return value

    def _either(self, test: Term, then: Value, otherwise: Value) -> Value:
        return either(test if self.state.limit else named(test), then, otherwise)

    def _except(self, path: Sequence[Expression], new: Expression, old: Value) -> Value:
        if not path:
            return self.bind("@", old).evaluate(new)
        return functions.replace(old, self.evaluate(path[0]), partial(self._except, path[1:], new), self.known)

    def _holds_for(self, key: str, body: Expression, element: Value, guard: Term) -> Term:
        return self.bind(key, element).assuming(guard).holds(body)

    def _quantify(self, quantifier: Callable[..., Term], expression: Expression, position: int) -> Term:
        if position == len(expression.bound):
            return self.holds(expression.operands[0])
        key, of = expression.bound[position]

        def claim(element: Value, guard: Term) -> Term:
            return self.bind(key, element).assuming(guard)._quantify(quantifier, expression, position + 1)

        return quantifier(self.evaluate(of), claim)

    def _comprehension(self, expression: Expression) -> Value:
        [(key, of)], [body] = expression.bound, expression.operands
        source, test = self.evaluate(of), partial(self._holds_for, key, body)

        def value(scope: Scope, element: Value, guard: Term) -> Value:
            return scope.bind(key, element).assuming(guard).evaluate(body)

        if expression.name == "$SubsetOf":
            return sets.compare_with_others(sets.filtered(source, test), object())
        if expression.name == "$BoundedChoose":
            first, *others = body.conjuncts()  # The hint helps with the form "the least k such that ...".
            hint = sets.has_least(sets.filtered(source, partial(self._holds_for, key, first))) if others else TRUE
            return sets.choose(source, test, hint)
        if expression.name == "$SetOfAll":
            # The bound on an image's size is stated everywhere, so its body must not rest on what is known only here.
            return sets.image(source, partial(value, replace(self, known=operators.NOTHING_KNOWN)))
        return functions.function(source, partial(value, self))


def arms(expression: Expression) -> list[tuple[Expression | None, Expression]]:
    """Return the conditions and the results of an IF or a CASE. ELSE and OTHER have no condition."""
    operands = expression.operands
    if expression.name == "$IfThenElse":
        return [(operands[0], operands[1]), (None, operands[2])]
    return [(None if test.is_a(OTHER) else test, result) for test, result in (arm.operands for arm in operands)]


def named(claim: Term) -> Term:
    """Give a name to a closed condition with quantifiers, so that z3 opens them only once."""
    if claim.free or not claim.height:
        return claim
    name = unknown(Sort.BOOL)
    terms.state_fact(name, lambda: terms.same(name, claim))
    return name
