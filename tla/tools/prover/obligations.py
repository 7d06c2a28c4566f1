"""The proof by induction that a proof module describes, as questions for the solver.

A proof module extends a specification with ``Init`` and ``Next``, and defines:

* ``Given``: a conjunction that gives each constant a type (``c \\in S``) or a value, and may assume more about them.
* ``Invariant``: a conjunction of definitions. The first one gives each variable a type.
* ``Proved``: a conjunction of the promises. One of the form ``[][A]_v`` is proved of every step.
* ``ReliesOn``, if z3 needs the help: a record of sets. The proof that a step keeps one of these conjuncts uses only the
  types, the conjunct itself, and the conjuncts in its set. A primed one stands for an earlier conjunct after the step.
* ``ConstantLemmas`` and ``StateLemmas``, if definitions are to be hidden: conjunctions of lemmas. A lemma is
  ``D \\in S`` for a definition D without parameters, or a conjunction of definitions that begins with such a type. It
  is proved from ``Given``, or from the invariant. From then on, D is any value that satisfies the lemma. A state lemma
  hides D only in the state before a step. In ``ReliesOn``, an earlier conjunct of the same lemma is primed.
* ``OtherActions``, if the proof is to cover more steps than those of ``Next``.
* ``Small(n)``: values for the constants that make an instance of size n, in which counterexamples are searched.
  One such instance must satisfy ``Given`` and ``Init``: see ``vacuity``.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.expressions import Scope, State
from rallypoint.tla.tools.prover.operators import equal
from rallypoint.tla.tools.prover.solver import Attempt, ask
from rallypoint.tla.tools.prover.spaces import pick
from rallypoint.tla.tools.prover.syntax import Expression, Kind, Module, unsupported
from rallypoint.tla.tools.prover.terms import TRUE, Term, literal, negate
from rallypoint.tla.tools.prover.values import UnsupportedError, Value

GIVEN, INIT, PROMISES = "Given", "Init", "Proved"
ATTEMPTS = (
    Attempt(10**6, {"case_split": 3, "mbqi": False}),
    Attempt(10**6, {"case_split": 1, "mbqi": False}),
    *(Attempt(millions * 10**6, {"case_split": order}) for millions in (4, 16) for order in (3, 1)),
)
"""z3's luck varies with its seed and options, so several short attempts prove more than one long one."""


@dataclass(frozen=True)
class Case:
    """``Init``, one way through an action, or the step from the invariant to a lemma or to the promises.

    Each goal must follow from what is ``given``, the invariant ``before`` the step, and the goals before it.
    ``states`` has the state before the step, if there is one, and the state that the goals are about.
    """

    action: str
    given: tuple[Term, ...]
    before: Mapping[str, Term]
    goals: Mapping[str, Term]
    states: tuple[State, ...]
    relies_on: Mapping[str, frozenset[str]] = field(default_factory=dict)

    def refutation(self, conjunct: str, *, selected: bool = False) -> list[Term]:
        """Return formulas that can hold together only if this goal does not follow."""
        earlier = takewhile(lambda name: name != conjunct, self.goals)
        lemmas = {**self.before, **{f"{name}'": self.goals[name] for name in earlier}}
        if selected and conjunct in self.relies_on:
            wanted = {conjunct, *list(self.before)[:1], *self.relies_on[conjunct]}
            lemmas = {name: lemma for name, lemma in lemmas.items() if name in wanted}
        return [*self.given, *lemmas.values(), negate(self.goals[conjunct])]

    def is_trivial(self, conjunct: str) -> bool:
        return self.goals[conjunct] is TRUE or self.goals[conjunct] in self.before.values()

    def proves(self, conjunct: str, attempts: Sequence[Attempt] = ATTEMPTS) -> bool:
        return self.is_trivial(conjunct) or ask(self.refutation(conjunct, selected=True), attempts).satisfiable is False


def cases(module: Module, walk: Walk) -> Iterator[Case]:
    """Yield all cases of the induction. With a limit in ``walk``, they are those of the small instance."""
    constants = State(module, {}, walk.limit)
    if walk.limit:
        small = module.definition("Small")
        constants = declare(small.body, Scope(constants).bind(small.parameters[0], literal(walk.limit)), walk.limit)
    given = module.definition(GIVEN).body
    constants = declare(given, Scope(constants), walk.limit)
    if names := ", ".join(sorted(constants.values.keys() & module.variables())):
        todo = "give a variable its type in the first conjunct of Invariant, and its value in Init"
        raise UnusableError(f"Given or Small takes the variable {names} for a constant", given.place, todo)
    assumed: tuple[Term, ...] = (Scope(constants).holds(given),)
    relies_on = _reliances(module)
    constants, of_constants = yield from _lemmas("ConstantLemmas", Case(PROMISES, assumed, {}, {}, (constants,)), walk)
    assumed += tuple(of_constants.values())
    invariant, promises = _parts(module, "Invariant"), _parts(module, PROMISES)
    of_steps = {name: action for name, part in promises.items() if (action := _always_action(part))}

    if walk.only in (None, INIT):
        init = module.definition(INIT).body
        first = declare(init, Scope(constants), walk.limit)
        yield Case(INIT, (*assumed, Scope(first).holds(init)), {}, _claims(invariant, Scope(first)), (first,))
    before = declare(next(iter(invariant.values())), Scope(constants), walk.limit)
    start = Case(PROMISES, assumed, _claims(invariant, Scope(before)), {}, (before,), relies_on)
    before, lemmas = yield from _lemmas("StateLemmas", start, walk)
    if walk.only in (None, PROMISES):
        of_states = {name: part for name, part in promises.items() if name not in of_steps}
        yield Case(PROMISES, assumed, lemmas, _claims(of_states, Scope(before)), (before,), relies_on)
    variables = before.values.keys() - constants.values.keys()
    actions = ["Next", "OtherActions"] if module.defines("OtherActions") else ["Next"]
    for step in (one for name in actions for one in walk.steps(module.definition(name).body, before)):
        if step.primed.keys() != variables:
            names = ", ".join(sorted(variables ^ step.primed.keys()))
            raise UnusableError(
                f"{step.action} and the types disagree about {names}",
                str(module.path),
                "assign each variable, and give each a type",
            )
        after = State(module, {**constants.values, **step.primed}, walk.limit, constants.hidden)
        goals = _claims(invariant, Scope(after)) | _claims(of_steps, Scope(before, step.primed))
        yield Case(step.action, assumed + step.guards, lemmas, goals, (before, after), relies_on)


def _lemmas(name: str, start: Case, walk: Walk) -> Generator[Case, None, tuple[State, Mapping[str, Term]]]:
    """Yield the proof of each lemma. Return the state with their definitions hidden, and what holds there."""
    [state], known = start.states, start.before
    for lemma, body in _parts(state.module, name).items() if state.module.defines(name) else ():
        parts = _parts(state.module, lemma) if body.is_a("\\land") else {lemma: body}
        typing = next(iter(parts.values()))
        if not typing.is_a("\\in") or typing.operands[0].kind is not Kind.CALL or typing.operands[0].operands:
            raise unsupported("a lemma that does not begin with the type of a definition", typing.place)
        [definition] = typing.operands[0].definitions
        value, of = map(Scope(state).evaluate, typing.operands)
        opened = state.hiding(definition, value)
        if walk.only in (None, PROMISES):
            yield replace(start, before=known, goals=_claims(parts, Scope(opened)), states=(opened,))
        state = state.hiding(definition, _pick(of, walk.limit, typing))
        known = {**known, **_claims(parts, Scope(state))}
        if walk.limit:  # A counterexample is to show the value that the specification computes.
            known[definition.name] = equal(state.hidden[definition], value)
    return state, known


def _parts(module: Module, name: str) -> dict[str, Expression]:
    """Return the body of each definition in a conjunction."""
    parts = {}
    for part in module.definition(name).body.conjuncts():
        if part.kind is not Kind.CALL or part.operands:
            raise unsupported(f"a conjunct of {name} that is not the name of a definition", part.place)
        parts[part.name] = part.definitions[0].body
    return parts


def _reliances(module: Module) -> dict[str, frozenset[str]]:
    def name(lemma: Expression) -> str:
        return f"{lemma.operands[0].name}'" if lemma.is_a("'") else lemma.name

    pairs = module.definition("ReliesOn").body.operands if module.defines("ReliesOn") else ()
    return {pair.operands[0].name: frozenset(map(name, pair.operands[1].operands)) for pair in pairs}


def _claims(parts: Mapping[str, Expression], scope: Scope) -> dict[str, Term]:
    return {name: scope.holds(part) for name, part in parts.items()}


def _always_action(formula: Expression) -> Expression | None:
    """Return A if the formula is ``[][A]_v``."""
    is_boxed = formula.is_a("[]") and formula.operands[0].is_a("$SquareAct")
    return formula.operands[0].operands[0] if is_boxed else None


def declarations(conjunction: Expression, state: State) -> dict[str, Expression]:
    """Return the first conjunct ``name = value`` or ``name \\in set`` of each name that the state lacks."""
    found: dict[str, Expression] = {}
    for part in conjunction.conjuncts():
        if part.is_a("=", "\\in") and part.operands[0].kind is Kind.DECLARED:
            found.setdefault(part.operands[0].name, part)
    return {name: part for name, part in found.items() if name not in state.values}


def declare(conjunction: Expression, scope: Scope, limit: int | None) -> State:
    """Extend the state by the names that the conjunction declares."""
    state = scope.state
    for name, part in declarations(conjunction, state).items():
        value: Value = Scope(state, names=scope.names).evaluate(part.operands[1])
        value = value if part.name == "=" else _pick(value, limit, part)
        state = State(state.module, {**state.values, name: value}, limit, state.hidden)
    return state


def _pick(of: Value, limit: int | None, typing: Expression) -> Value:
    try:
        return pick(of, limit=limit)
    except UnsupportedError as error:
        raise unsupported(str(error), typing.place) from None
