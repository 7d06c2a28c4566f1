"""Searches small instances for a step that breaks a conjunct, and prints its states in TLA+'s notation.

In a small instance nearly all sets are listed, so hardly a quantifier is left and z3 finds what there is to find. The
state before the step satisfies the invariant. It need not be reachable: then the invariant is too weak.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.expressions import State
from rallypoint.tla.tools.prover.obligations import Case, cases
from rallypoint.tla.tools.prover.operators import MAX_LISTED_INTERVAL, apply, contains
from rallypoint.tla.tools.prover.solver import Attempt, ask
from rallypoint.tla.tools.prover.syntax import Expression, Module
from rallypoint.tla.tools.prover.terms import FALSE, Known, Sort, Term, literal
from rallypoint.tla.tools.prover.values import Cases, Function, Set, Value

SIZES = (2, 3)
ATTEMPTS = (Attempt(10 * 10**6),)
UNTYPED = "?"

_Reader = Callable[[Term], bool | int | str | None]


@dataclass(frozen=True)
class Counterexample:
    conjunct: str
    text: str


def find_counterexample(
    module: Module, action: str, conjunct: str | None = None, omitted: Expression | None = None
) -> Counterexample | None:
    """Search for a step of the action that breaks this conjunct, or any conjunct."""
    for size in SIZES:
        for case in cases(module, Walk(size, action, omitted)):
            for name in (one for one in case.goals if conjunct in (None, one)):
                if not case.is_trivial(name) and (text := describe(case, case.refutation(name))):
                    return Counterexample(name, text)
    return None


def describe(case: Case, formulas: Sequence[Term]) -> str | None:
    """Return the states of a solution of the formulas: the first one in full, and then what the step changes."""
    wanted: dict[Term, None] = {}
    for state in case.states:
        _state_lines(state, wanted.setdefault)
    answer = ask(formulas, ATTEMPTS, [term for term in wanted if term.sort is not Sort.ANY and not term.height])
    if not answer.satisfiable:
        return None
    first, *after = (_state_lines(state, answer.values.get) for state in case.states)
    lines = ["before the step:" if after else "in the state:"]
    lines += [f"  {path} = {text}" for path, text in first.items() if text != UNTYPED]
    for second in after:
        changed = [f"  {path} = {text}" for path, text in second.items() if first.get(path) != text and text != UNTYPED]
        lines += ["the step changes:", *changed]
    return "\n".join(lines)


def _state_lines(state: State, read: _Reader) -> dict[str, str]:
    values = {**state.values, **{definition.name: value for definition, value in state.hidden.items()}}
    return dict(line for name, value in values.items() for line in _lines(name, value, read))


def _lines(path: str, value: Value, read: _Reader) -> Iterator[tuple[str, str]]:
    """A record or a function has a line for each of its parts."""
    if isinstance(value, dict):
        yield from ((f"{path}.{name}", _show(item, read)) for name, item in value.items())
    elif isinstance(value, Function) and not value.length:
        yield from ((f"{path}[{key}]", text) for key, text in _items(value, read))
    else:
        yield path, _show(value, read)


def _show(value: Value, read: _Reader) -> str:
    """Every term is read, whatever the others' values are. So a first pass finds all terms that the model needs."""
    if isinstance(value, Term):
        found = read(value)
        return UNTYPED if found is None else json.dumps(found).upper() if isinstance(found, bool) else json.dumps(found)
    if isinstance(value, tuple):
        return f"<<{', '.join(_show(item, read) for item in value)}>>"
    if isinstance(value, dict):
        fields = [(name, _show(item, read)) for name, item in value.items()]
        return f"[{', '.join(f'{name} |-> {text}' for name, text in fields if text != UNTYPED)}]"
    if isinstance(value, Cases):
        shown = [(read(guard), _show(item, read)) for guard, item in value.each]
        return next((text for holds, text in shown if holds), UNTYPED)
    if isinstance(value, Set) and value.is_listed:
        shown = [(read(piece.guard), _show(piece.element, read)) for piece in value.pieces]
        return f"{{{', '.join(sorted({text for holds, text in shown if holds}))}}}"
    if isinstance(value, Function):
        items = _items(value, read)
        if value.length:
            return f"<<{', '.join(text for _, text in items)}>>"
        return f"({' @@ '.join(f'{key} :> {text}' for key, text in items)})"
    return UNTYPED


def _items(function: Function, read: _Reader) -> list[tuple[str, str]]:
    keys: list[Value] = [
        literal(k) for k in range(max(SIZES) if function.domain.finite is FALSE else MAX_LISTED_INTERVAL)
    ]
    if function.domain.is_listed:
        keys = [piece.element for piece in function.domain.pieces]
    items = {}
    for key in keys:
        inside = contains(function.domain, key)
        name, text = _show(key, read), _show(apply(function, key, Known().assuming(inside)), read)
        if read(inside):
            items[name] = text
    return list(items.items())
