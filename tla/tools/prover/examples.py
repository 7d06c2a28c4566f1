"""Searches small instances for a step that breaks a conjunct, and prints its states in TLA+'s notation.

In a small instance nearly all sets are listed, so hardly a quantifier is left and z3 finds what there is to find. The
state before the step satisfies the invariant. It need not be reachable: then the invariant is too weak.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.expressions import State
from rallypoint.tla.tools.prover.obligations import Case, cases
from rallypoint.tla.tools.prover.operators import MAX_LISTED_INTERVAL, apply, contains
from rallypoint.tla.tools.prover.solver import Attempt, find_example
from rallypoint.tla.tools.prover.syntax import Expression, Module
from rallypoint.tla.tools.prover.terms import FALSE, Known, Sort, Term, all_of, at_most, literal
from rallypoint.tla.tools.prover.values import Cases, Function, Set, Value

SIZES = (2, 3)
ATTEMPTS = (Attempt(10 * 10**6),)
UNTYPED = "?"
PREFERRED_RANGES = ((-1, 9), (0, 3))
LINE_WIDTH = 120

_Reader = Callable[[Term], bool | int | str | None]


@dataclass(frozen=True)
class Counterexample:
    conjunct: str
    text: str


def find_counterexample(
    module: Module,
    action: str,
    conjunct: str | None = None,
    omitted: Expression | None = None,
    *,
    shrinks: bool = False,
) -> Counterexample | None:
    """Search for a step of the action that breaks this conjunct, or any conjunct.

    With ``shrinks``, z3 takes more time to find small numbers.
    """
    for size in SIZES:
        for case in cases(module, Walk(size, action, omitted)):
            for name in (one for one in case.goals if conjunct in (None, one)):
                if not case.is_trivial(name) and (text := describe(case, case.refutation(name), shrinks)):
                    return Counterexample(name, text)
    return None


def describe(case: Case, formulas: Sequence[Term], shrinks: bool) -> str | None:
    """Return the states of a solution of the formulas: the first one in full, and then what the step changes."""
    terms = printed_terms(*map(_variables, case.states))
    found = find_example(formulas, ATTEMPTS, terms, _prefer_small_numbers(terms) if shrinks else ())
    if found is None:
        return None
    read = found.get
    first, *after = case.states
    lines = ["before the step:" if after else "in the state:", *_fill_lines(_state_lines(_variables(first), read))]
    for second in after:
        old, new = (dict(_leaves("", _variables(state), read)) for state in (first, second))
        changes = {path: text for path, text in new.items() if old.get(path) != text}
        lines += ["the step changes:", *_fill_lines(changes)]
    return "\n".join(lines)


def printed_terms(*states: Mapping[str, Value]) -> list[Term]:
    """Return the terms whose values describe these states."""
    wanted: dict[Term, None] = {}
    for state in states:
        _state_lines(state, wanted.setdefault)
    return [term for term in wanted if term.sort is not Sort.ANY and not term.height]


def _prefer_small_numbers(terms: Sequence[Term]) -> list[Term]:
    numbers = [term for term in terms if term.sort is Sort.INT and term.op == "apply"]
    return [
        all_of([at_most(literal(low), number), at_most(number, literal(high))])
        for low, high in PREFERRED_RANGES
        for number in numbers
    ]


def _fill_lines(values: dict[str, str]) -> list[str]:
    lines: list[str] = []
    for entry in (f"  {path} = {text}" for path, text in values.items() if text != UNTYPED):
        if lines and len(lines[-1] + entry) < LINE_WIDTH:
            lines[-1] += f",{entry}"
        else:
            lines.append(entry)
    return lines


def _variables(state: State) -> dict[str, Value]:
    return {**state.values, **{definition.name: value for definition, value in state.hidden.items()}}


def _state_lines(state: Mapping[str, Value], read: _Reader) -> dict[str, str]:
    return dict(line for name, value in state.items() for line in _lines(name, value, read))


def _leaves(path: str, value: Value, read: _Reader) -> Iterator[tuple[str, str]]:
    """Take records and functions apart at every depth, so that a change of one field shows only that field."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _leaves(f"{path}.{name}" if path else name, item, read)
    elif isinstance(value, Function) and not value.length:
        for key, inside, item in _entries(value):
            if read(inside):
                yield from _leaves(f"{path}[{_show(key, read)}]", item, read)
    elif isinstance(value, Cases):
        yield from next((_leaves(path, item, read) for guard, item in value.each if read(guard)), ())
    else:
        yield path, _show(value, read)


def _lines(path: str, value: Value, read: _Reader) -> Iterator[tuple[str, str]]:
    """Yield a path and a text for each part of a record or a function, or one pair for any other value."""
    if isinstance(value, dict):
        yield from ((f"{path}.{name}", _show(item, read)) for name, item in value.items())
    elif isinstance(value, Function) and not value.length:
        yield from ((f"{path}[{key}]", text) for key, text in _items(value, read))
    else:
        yield path, _show(value, read)


def _show(value: Value, read: _Reader) -> str:
    """Format a value as TLA+. This reads every term unconditionally, so a first pass finds all that are needed."""
    if isinstance(value, Term):
        found = read(value)
        return UNTYPED if found is None else json.dumps(found).upper() if isinstance(found, bool) else json.dumps(found)
    if isinstance(value, tuple):
        return f"<<{', '.join(_show(item, read) for item in value)}>>"
    if isinstance(value, dict):
        fields = [(name, _show(value[name], read)) for name in sorted(value)]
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
    shown = [(_show(key, read), read(inside), _show(item, read)) for key, inside, item in _entries(function)]
    return list({name: text for name, is_inside, text in shown if is_inside}.items())


def _entries(function: Function) -> Iterator[tuple[Value, Term, Value]]:
    """Yield each possible key, whether it is in the domain, and its value."""
    keys: list[Value] = [
        literal(k) for k in range(max(SIZES) if function.domain.finite is FALSE else MAX_LISTED_INTERVAL)
    ]
    if function.domain.is_listed:
        keys = [piece.element for piece in function.domain.pieces]
    for key in keys:
        inside = contains(function.domain, key)
        yield key, inside, apply(function, key, Known().assuming(inside))
