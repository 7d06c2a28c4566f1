"""The proofs that the specifications keep their promises for any number of nodes.

Each ``NAMEProof.tla`` has an inductive invariant of ``NAME.tla``, and ``prover`` turns it into questions for z3.
``rallypoint prove`` runs them all. ``python -m rallypoint.tla.tools.proof`` prints the parts of Meeting's proof.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import groupby
from pathlib import Path
from typing import TypeAlias

from rallypoint.model.explorer import collector_off
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import MODELLED
from rallypoint.tla import SPEC_DIR, find_file
from rallypoint.tla.tools.prover.actions import Walk, assigned_variable
from rallypoint.tla.tools.prover.examples import find_counterexample
from rallypoint.tla.tools.prover.obligations import ATTEMPTS, GIVEN, INIT, PROMISES, Case, cases
from rallypoint.tla.tools.prover.solver import Answer
from rallypoint.tla.tools.prover.syntax import Expression, Kind, Module
from rallypoint.tla.tools.prover.terms import Term
from rallypoint.tla.tools.prover.vacuity import SIZES, find_unsatisfied

PROOFS = {"meeting": "Meeting", **{it.name: it.module for it in MODELLED if it.has_proof}}
"""The module that each proof is about."""
QUICK_ATTEMPTS = 3
"""After so many attempts at a proof, a counterexample is searched for before z3 gets more resources."""
SATISFIABLE = "satisfiable"
"""This stands for the conjunct in the obligation that ``Given`` or ``Init`` can be satisfied."""

Solver: TypeAlias = Callable[[Iterable[Term]], Answer]


@dataclass(frozen=True, slots=True)
class Obligation:
    """One conjunct after one way through an action. It is violated only if there is a counterexample."""

    action: str
    conjunct: str
    verdict: str
    counterexample: str = ""
    second_verdict: str = ""
    """What cvc5 says of z3's proof. It is "" if cvc5 was not asked, or if the obligation needs no solver."""

    @property
    def summary(self) -> str:
        if self.conjunct == SATISFIABLE and self.action in (GIVEN, INIT):
            return self._summary_of_vacuity()
        subject, verb = {INIT: ("Init", "establish"), PROMISES: ("the invariant", "imply")}.get(
            self.action, (self.action, "keep")
        )
        if self.verdict == NOT_CHECKED:
            return f"does {subject} {verb} {self.conjunct}? z3 found neither a proof nor a counterexample"
        if self.second_verdict == VIOLATED:
            return f"does {subject} {verb} {self.conjunct}? z3 has found a proof, but cvc5 has found a counterexample"
        return f"{subject} does {'not ' if self.verdict == VIOLATED else ''}{verb} {self.conjunct}"

    def _summary_of_vacuity(self) -> str:
        wanted = "constants that satisfy Given and each ASSUME" if self.action == GIVEN else "states that satisfy Init"
        if self.verdict == VIOLATED:
            return f"there are no {wanted}, so a proof would say nothing; remove the contradiction"
        return (
            f"are there {wanted}? z3 has confirmed none, so a proof might say nothing; remove any contradiction,"
            f" or let Small(n) give the constants values that fit, for some n from {SIZES[0]} to {SIZES[-1]}"
        )


@dataclass(frozen=True, slots=True)
class Finding:
    """One part of Meeting's proof, in words, and whether it is as it must be."""

    what: str
    good: bool


def load(name: str, folder: Path = SPEC_DIR) -> Module:
    return Module(find_file(f"{PROOFS[name]}Proof.tla", folder))


def promises(module: Module) -> list[str]:
    return [part.name for part in module.definition(PROMISES).body.conjuncts()]


def prove(module: Module, only: str | None = None, second_solver: Solver | None = None) -> Iterator[Obligation]:
    """Yield each obligation of the proof, or of one action, as soon as it is decided.

    A ``second_solver`` gets each question with which z3 has proved an obligation. If the module may have no
    initial state, the first obligation says so.
    """
    obligations = _decide_each(module, only, second_solver)
    while True:
        with collector_off():  # Scanning the terms again and again would take a third of the translation's time.
            obligation = next(obligations, None)
        if obligation is None:
            return
        yield obligation


def _decide_each(module: Module, only: str | None, second_solver: Solver | None) -> Iterator[Obligation]:
    if only in (None, INIT) and (unsatisfied := find_unsatisfied(module)):
        formula, verdict = unsatisfied
        yield Obligation(formula, SATISFIABLE, verdict)
        if verdict == VIOLATED:
            return
    refute = cache(partial(find_counterexample, module, shrinks=True))
    for case in cases(module, Walk(only=only)):
        for conjunct in case.goals:
            if case.proves(conjunct, ATTEMPTS[:QUICK_ATTEMPTS]):
                yield _confirm(case, conjunct, second_solver)
            elif example := refute(case.action, conjunct):
                yield Obligation(case.action, conjunct, VIOLATED, example.text)
            elif case.proves(conjunct, ATTEMPTS[QUICK_ATTEMPTS:]):
                yield _confirm(case, conjunct, second_solver)
            else:
                yield Obligation(case.action, conjunct, NOT_CHECKED)


def _confirm(case: Case, conjunct: str, second_solver: Solver | None) -> Obligation:
    """Return an obligation that z3 has proved. That proof stands unless the second solver contradicts it."""
    if second_solver is None or case.is_trivial(conjunct):
        return Obligation(case.action, conjunct, HOLDS)
    answer = second_solver(case.refutation(conjunct, selected=True))
    second_verdict = {False: HOLDS, True: VIOLATED, None: NOT_CHECKED}[answer.satisfiable]
    return Obligation(case.action, conjunct, VIOLATED if answer.satisfiable else HOLDS, second_verdict=second_verdict)


def overall_verdict(obligations: Iterable[Obligation]) -> str:
    verdicts = {one.verdict for one in obligations}
    return VIOLATED if VIOLATED in verdicts else HOLDS if verdicts == {HOLDS} else NOT_CHECKED


def proved() -> Iterator[Finding]:
    """Yield whether each action of Meeting keeps the invariant, for any number of workers."""
    for action, obligations in groupby(prove(load("meeting")), lambda one: one.action):
        failed = [one.summary for one in obligations if one.verdict != HOLDS]
        if failed or action != PROMISES:
            yield Finding("; ".join(failed) or f"{action} keeps the invariant", not failed)


def needed() -> Iterator[Finding]:
    """Yield whether each action of Meeting breaks the invariant when one of its conditions is left out."""
    module = load("meeting")
    for action in _disjuncts(module.definition("Next").body):
        for condition in _conditions(action.definitions[0].body):
            example = find_counterexample(module, action.name, omitted=condition)
            broken = example.conjunct if example else "nothing"
            yield Finding(f"{action.name} without {module.text(condition)} breaks {broken}", bool(example))


def _disjuncts(formula: Expression) -> list[Expression]:
    return [one for part in formula.operands for one in _disjuncts(part)] if formula.is_a("\\lor") else [formula]


def _conditions(action: Expression) -> Iterator[Expression]:
    if action.kind is Kind.LET or action.is_a("$BoundedExists", "\\land"):
        for part in action.operands:
            yield from _conditions(part)
    elif not all(part.is_a("UNCHANGED") or assigned_variable(part) for part in _disjuncts(action)):
        yield action


def main() -> int:
    findings = []
    for finding in (one for part in (proved, needed) for one in part()):
        print(finding.what, flush=True)
        findings.append(finding)
    return int(not all(finding.good for finding in findings))


if __name__ == "__main__":
    sys.exit(main())
