"""Asks z3 whether formulas can hold together. Each question is a text of SMT-LIB, which depends on no earlier one."""

from __future__ import annotations

import ctypes
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import Any

from rallypoint.tla.tools.prover.terms import Sort, Symbol, Term

try:
    with redirect_stdout(None):  # z3 prints a page of advice if it cannot load its library.
        import z3
except ImportError:
    raise
except Exception as error:
    raise ImportError("z3 cannot load its library; on aarch64 it needs glibc 2.34 or later") from error

VERSION: str = z3.get_version_string()
MAX_DROPPED_PREFERENCES = 30
REMEMBERED_QUESTIONS = 512
KEPT_BYTES = 32 << 20
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # These are parameters of glibc's mallopt.

_BOXES = {"ofInt": "Int", "ofBool": "Bool", "ofText": "Text"}
"""The functions that turn a number, a Boolean or a string into a value of the sort ANY."""
_PRELUDE = """(declare-sort Text 0)
(declare-datatypes ((Value 0)) (({boxes} (empty) (tuple (first Value) (rest Value)) (other (serial Int)))))"""
_CONSTRUCTOR = "({box} (as{sort} {sort}))"
_INJECTION = """(declare-fun {box} ({sort}) Value) (declare-fun as{sort} (Value) {sort})
(assert (forall ((x {sort})) (! (= (as{sort} ({box} x)) x) :pattern (({box} x)))))"""


@dataclass(frozen=True)
class Attempt:
    """``effort`` is z3's resource limit. It counts steps, so the answer does not depend on the machine's speed."""

    effort: int
    options: Mapping[str, int | bool] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Answer:
    """``satisfiable`` is None if z3 gave up."""

    satisfiable: bool | None


def ask(formulas: Iterable[Term], attempts: Sequence[Attempt]) -> Answer:
    """Try each attempt until one decides. All facts about the symbols in the formulas are assumed.

    As in TLA+, it is open whether a number equals a string, a Boolean or a tuple.
    """
    return Answer(_is_satisfiable(to_smt_lib(formulas), tuple(attempts)))


@lru_cache(maxsize=REMEMBERED_QUESTIONS)
def _is_satisfiable(text: str, attempts: tuple[Attempt, ...]) -> bool | None:
    """Answer a question. Similar actions often lead to the same text, which z3 then gets only once."""
    return _solve(text, attempts)[0]


def find_example(
    formulas: Iterable[Term], attempts: Sequence[Attempt], wanted: Sequence[Term] = (), preferred: Sequence[Term] = ()
) -> Mapping[Term, bool | int | str] | None:
    """Search for a solution in which values of different types differ. That there is none proves nothing.

    Return the values of those wanted terms that a literal can express. ``preferred`` are claims about them, the most
    important first. They only choose among the solutions.
    """
    script = _write(_Script(types_differ=True), formulas, wanted, preferred)
    is_satisfiable, solver = _solve("\n".join(script.lines), attempts)
    return dict(_read_model(_choose_model(solver, len(preferred)), wanted, script.texts)) if is_satisfiable else None


def _solve(text: str, attempts: Sequence[Attempt]) -> tuple[bool | None, Any]:
    """Return whether the text is satisfiable and the solver that has decided it, or None twice if z3 gives up."""
    _keep_freed_memory()
    for seed, attempt in enumerate(attempts):
        solver = z3.SimpleSolver(ctx=z3.Context())
        solver.set(rlimit=attempt.effort, random_seed=seed, auto_config=False, ctrl_c=False, **attempt.options)
        solver.from_string(text)
        result = solver.check()
        if result != z3.unknown:
            return result == z3.sat, solver
    return None, None


def to_smt_lib(formulas: Iterable[Term]) -> str:
    """Return the text that ``ask`` gives to z3 for these formulas."""
    return "\n".join(_write(_Script(), formulas).lines)


def _write(
    script: _Script, formulas: Iterable[Term], wanted: Sequence[Term] = (), preferred: Sequence[Term] = ()
) -> _Script:
    for formula in _with_facts([*formulas], wanted):
        script.lines.append(f"(assert {script.name(formula)})")
    for k, term in enumerate(wanted):
        script.lines.append(f"(declare-const wanted{k} {term.sort.value}) (assert (= wanted{k} {script.name(term)}))")
    for k, term in enumerate(preferred):
        script.lines.append(f"(declare-const preferred{k} Bool) (assert (=> preferred{k} {script.name(term)}))")
    if len(script.texts) > 1:
        script.lines.append(f"(assert (distinct {' '.join(script.texts.values())}))")
    return script


@cache
def _keep_freed_memory() -> None:
    """Make malloc keep freed memory.

    Each context of z3 has tables of several MB. Getting them from the kernel anew takes a tenth of a proof's time.
    """
    if sys.platform == "linux" and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(M_MMAP_THRESHOLD, KEPT_BYTES)
        mallopt(M_TRIM_THRESHOLD, 4 * KEPT_BYTES)


def _choose_model(solver: Any, preferences: int) -> Any:
    """Drop the least important preference of each conflict. If z3 gives up, its first solution stands."""
    first = solver.model()
    kept = {f"preferred{k}": k for k in range(preferences)}
    for _ in range(min(preferences, MAX_DROPPED_PREFERENCES)):
        result = solver.check(*(z3.Bool(name, solver.ctx) for name in kept))
        if result != z3.unsat:
            return solver.model() if result == z3.sat else first
        del kept[max(map(str, solver.unsat_core()), key=kept.__getitem__)]
    return first


def _with_facts(formulas: Sequence[Term], wanted: Sequence[Term]) -> list[Term]:
    found, seen = dict.fromkeys(formulas), set[object]()
    families: dict[object, list[Symbol]] = defaultdict(list)
    todo = [*formulas, *wanted]
    for term in todo:
        if term in seen:
            continue
        seen.add(term)
        todo.extend(term.args)
        if term.op == "apply" and term.data not in seen:
            symbol: Symbol = term.data
            seen.add(symbol)
            facts = [fact() for fact in symbol.facts]
            if symbol.relate:
                family = families[symbol.family]
                facts += [other.relation_to(symbol) for other in family]
                facts += [symbol.relation_to(other) for other in (*family, *[symbol][: len(term.args)])]
                family.append(symbol)
            found.update(dict.fromkeys(facts))
            todo.extend(facts)
    return list(found)


class _Script:
    """Each closed term is defined once. A term with bound variables is named by a ``let`` inside its quantifier."""

    def __init__(self, *, types_differ: bool = False) -> None:
        constructors = (_CONSTRUCTOR.format(box=box, sort=sort) for box, sort in _BOXES.items() if types_differ)
        self.lines = [_PRELUDE.format(boxes=" ".join(constructors))]
        self._undeclared = {} if types_differ else dict(_BOXES)
        self.texts: dict[str, str] = {}
        self._symbols: dict[Symbol, str] = {}
        self._closed: dict[Term, str] = {}

    def name(self, term: Term) -> str:
        if term.free:
            raise ValueError("a question must not have free variables")
        if term not in self._closed:
            text = self._spell(term, [self.name(arg) for arg in term.args] if term.op != "exists" else [])
            if term.args:
                self.lines.append(f"(define-fun t{len(self._closed)} () {term.sort.value} {text})")
                text = f"t{len(self._closed)}"
            self._closed[term] = text
        return self._closed[term]

    def _spell(self, term: Term, args: Sequence[str]) -> str:
        head = term.op
        if head == "literal":
            return self._literal(term.data)
        if head == "binder":
            return f"x{term.data}{term.sort.value}"
        if head == "exists":
            return self._quantifier(term)
        if head == "construct":
            head = term.data
            if head in self._undeclared:
                self.lines.append(_INJECTION.format(box=head, sort=self._undeclared.pop(head)))
        elif head == "apply":
            if term.data not in self._symbols:
                self._symbols[term.data] = f"f{len(self._symbols)}"
                sorts = " ".join(arg.sort.value for arg in term.args)
                self.lines.append(f"(declare-fun {self._symbols[term.data]} ({sorts}) {term.sort.value})")
            head = self._symbols[term.data]
        return f"({head} {' '.join(args)})" if args else head

    def _literal(self, value: bool | int | str) -> str:
        if not isinstance(value, str):
            return str(value).lower() if value >= 0 else f"(- {-value})"
        if value not in self.texts:
            self.texts[value] = f"text{len(self.texts)}"
            self.lines.append(f"(declare-const {self.texts[value]} Text)")
        return self.texts[value]

    def _quantifier(self, term: Term) -> str:
        names: dict[Term, str] = {}
        lets: list[str] = []

        def name(part: Term) -> str:
            if not part.free:
                return self.name(part)
            if part not in names:
                text = self._spell(part, [name(arg) for arg in part.args] if part.op != "exists" else [])
                names[part] = f"l{len(lets)}"
                lets.append(f"(let (({names[part]} {text})) ")
            return names[part]

        binders, weight = term.data
        body = name(term.args[0])
        declared = " ".join(f"({self._spell(one, [])} {one.sort.value})" for one in binders)
        return f"(exists ({declared}) (! {''.join(lets)}{body}{')' * len(lets)} :weight {weight}))"


def _read_model(
    model: Any, wanted: Sequence[Term], texts: Mapping[str, str]
) -> Iterator[tuple[Term, bool | int | str]]:
    values = {declaration.name(): model[declaration] for declaration in model.decls() if not declaration.arity()}
    strings = {str(values[name]): text for text, name in texts.items() if name in values}
    for k, term in enumerate(wanted):
        value = values.get(f"wanted{k}")
        if value is not None and term.sort is Sort.INT:
            yield term, value.as_long()
        elif value is not None and term.sort is Sort.BOOL:
            yield term, z3.is_true(value)
        elif str(value) in strings:
            yield term, strings[str(value)]
