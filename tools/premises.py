"""Derives the cases of a property's premises from its formula in TLA+.

A property says nothing about a state in which its premise is false. These parts of a formula are premises:

    P => Q                 P
    P \\/ Q                 ~P, unless both are about constants only
    \\A x, y \\in S : Q      S has two different elements, or one if only one name is bound
    IF and CASE            the condition of each arm, except that of OTHER -> FALSE
    P ~> Q                 P
    []<>Q                  ~Q
    [][A]_vars             those of A, which are about a step

A premise has a case for each disjunct, each arm, each operand of a union, and each string of a set such as
``pc \\in {"a", "b"}``. A disjunct counts only in a state in which those before it are false. Negations are moved
inwards and definitions are expanded, unless they are recursive or belong to an instantiated module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from .formulas import Formula, Module, Shape


@dataclass(frozen=True)
class Case:
    """``condition`` is a predicate in TLA+. ``words`` has the premises that lead to it, as the module writes them."""

    condition: str
    words: tuple[str, ...] = ()
    place: str = ""

    def __str__(self) -> str:
        return f"{'; '.join(self.words)} ({self.place})"


_ALWAYS = Case("TRUE")


class Premises:
    """Finds the cases of one module's properties. The ``replaced`` operators are not expanded."""

    def __init__(self, module: Module, replaced: Collection[str] = ()) -> None:
        self._module = module
        self._replaced = replaced
        self._operators: dict[str, str] = {}

    @property
    def definitions(self) -> list[str]:
        """The operators that the conditions of all cases so far use."""
        return [name + rest for rest, name in self._operators.items()]

    def cases(self, name: str) -> list[Case]:
        """Return the cases of a property. There are none if it has no premise."""
        found = {case.condition: case for case in self._of_claim(self._module.formula(name)) if case != _ALWAYS}
        return list(found.values())

    def _of_claim(self, claim: Formula) -> list[Case]:
        """Return the cases in which a claim says something."""
        parts = claim.parts
        match claim.shape:
            case Shape.AND | Shape.ALWAYS:
                return [case for part in parts for case in self._of_claim(part)]
            case Shape.STEP:
                return self._of_claim(parts[0])
            case Shape.OR if claim.has_variables:
                return _given([_whole(~part) for part in parts[:-1]], self._of_claim(parts[-1]))
            case Shape.IMPLIES | Shape.ARMS:
                arms = claim.arms if claim.shape is Shape.ARMS else [([], parts[0], parts[1])]
                return [case for arm in arms for case in self._of_arm(*arm)]
            case Shape.ALL:
                return _bound(claim, self._of_claim(parts[0]), distinct=True)
            case Shape.LEADS_TO:
                return self._named(parts[0])
            case Shape.RECURS:
                return self._named(~parts[0])
            case Shape.LET | Shape.CALL:
                return self._inside(claim, is_claim=True) or [_ALWAYS]
        return [_ALWAYS]

    def _of_arm(self, earlier: Sequence[Formula], guard: Formula | None, claim: Formula) -> list[Case]:
        skipped = [Case((~other).source) for other in earlier]
        if guard is None:
            is_forbidden = claim.constant is False and len(earlier) > 1
            return [] if is_forbidden else _given([_whole(~other) for other in earlier], self._of_claim(claim))
        inner = self._of_claim(claim)
        if not (cases := self._of_premise(guard)):
            return _given([*skipped, _whole(guard)], inner)
        something = _ALWAYS if _ALWAYS in inner else Case(" \\/ ".join(f"({case.condition})" for case in inner))
        of_guard = [_all([*skipped, _whole(guard), case, something]) for case in cases]
        return of_guard + _given([*skipped, _whole(guard)], inner if len(inner) > 1 else [])

    def _named(self, premise: Formula) -> list[Case]:
        return _given([_whole(premise)], self._of_premise(premise) or [_ALWAYS])

    def _of_premise(self, premise: Formula) -> list[Case]:
        """Return the ways in which a premise can be true, or [] if there is only one."""
        parts = premise.parts
        match premise.shape:
            case Shape.AND:
                plain = [Case(part.source) for part in parts]
                split = ((index, case) for index, part in enumerate(parts) for case in self._of_premise(part))
                return [_all([*plain[:index], case, *plain[index + 1 :]]) for index, case in split]
            case Shape.OR | Shape.IMPLIES:
                choices = parts if premise.shape is Shape.OR else [~parts[0], parts[1]]
                return list(self._choices((choices[:index], None, part) for index, part in enumerate(choices)))
            case Shape.ARMS:
                return list(self._choices(arm for arm in premise.arms if arm[2].constant is not False))
            case Shape.SOME:
                inner = self._of_premise(parts[0])
                has_cases = inner or any(of.subsets for _, of in premise.bound)
                return _bound(premise, inner or [Case(parts[0].source)], distinct=False) if has_cases else []
            case Shape.MEMBER:
                element, of = parts
                return [_in(element.source, element.words, subset) for subset in of.subsets]
            case Shape.LET | Shape.CALL:
                return self._inside(premise, is_claim=False)
        return []

    def _choices(self, arms: Iterable[tuple[Sequence[Formula], Formula | None, Formula]]) -> Iterator[Case]:
        for earlier, guard, choice in arms:
            before = [*(Case((~other).source) for other in earlier), *([_whole(guard)] if guard else [])]
            yield from _given(before, self._of_premise(choice) or [_whole(choice)])

    def _inside(self, formula: Formula, *, is_claim: bool) -> list[Case]:
        """Return the cases of a LET's body, or of the operator that is called, as conditions of the outer scope."""
        if formula.name in self._replaced:
            return []
        cases = (self._of_claim if is_claim else self._of_premise)(formula.parts[0])
        return [case if case == _ALWAYS else replace(case, condition=self._outside(formula, case)) for case in cases]

    def _outside(self, formula: Formula, case: Case) -> str:
        if formula.shape is Shape.LET:
            return f"LET {formula.definitions} IN ({case.condition})"
        if not formula.parameters:
            return case.condition if formula.is_local else self._define(f" == {case.condition}")
        name = self._define(f"({', '.join(formula.parameters)}) == {case.condition}")
        return f"{name}({', '.join(argument.source for argument in formula.operands)})"

    def _define(self, rest: str) -> str:
        return self._operators.setdefault(rest, f"PartOfPremise{len(self._operators)}")


def _whole(formula: Formula) -> Case:
    return Case(formula.source, (formula.words,), formula.place)


def _in(source: str, words: str, subset: Formula) -> Case:
    if subset.string is not None:
        return Case(f"{source} = {subset.source}", (f"{words} = {subset.words}",), subset.place)
    return Case(f"{source} \\in {subset.source}", (f"{words} \\in {subset.words}",), subset.place)


def _all(cases: Sequence[Case]) -> Case:
    cases = [case for case in cases if case != _ALWAYS]
    condition = " /\\ ".join(f"({case.condition})" for case in cases)
    places = [case.place for case in cases if case.place]
    return Case(condition, tuple(word for case in cases for word in case.words), places[-1] if places else "")


def _given(premises: Sequence[Case], cases: Sequence[Case]) -> list[Case]:
    return [_all([*premises, case]) for case in cases]


def _bound(formula: Formula, cases: Sequence[Case], *, distinct: bool) -> list[Case]:
    """Return that a quantifier has values for each of these cases, and values from each part of its sets."""
    sets = ", ".join(f"{', '.join(names)} \\in {of.source}" for names, of in formula.bound)
    words = ", ".join(f"{', '.join(names)} \\in {of.words}" for names, of in formula.bound)
    differ = [Case(f"{names[0]} # {names[1]}") for names, _ in formula.bound if distinct and len(names) > 1]
    something = Case(" \\/ ".join(f"({case.condition})" for case in cases))
    parts = [_in(names[0], names[0], subset) for names, of in formula.bound for subset in of.subsets]
    inner = [*(cases if len(cases) > 1 or not parts else ()), *(_all([part, something]) for part in parts)]
    found = _given([Case("TRUE", (words,), formula.place), *differ], inner)
    return [replace(case, condition=f"\\E {sets} : {case.condition}") for case in found]


def can_be_true(formula: Formula, strings: Collection[str]) -> bool:
    """Return False if a formula is false in each state that has only these strings. True means that it may be true."""
    parts = formula.parts
    match formula.shape:
        case Shape.AND:
            return all(can_be_true(part, strings) for part in parts)
        case Shape.OR | Shape.SOME | Shape.LET | Shape.CALL:
            return any(can_be_true(part, strings) for part in parts)
        case Shape.MEMBER:
            return any(it.string is None or it.string in strings for it in parts[1].subsets or parts[1:])
        case Shape.EQUAL:
            return all(part.string is None or part.string in strings for part in parts)
    return formula.constant is not False
