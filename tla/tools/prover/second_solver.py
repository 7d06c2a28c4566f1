"""Asks cvc5 a question that z3 has answered, so that a proof does not rest on one solver alone."""

from __future__ import annotations

from collections.abc import Iterable
from importlib import metadata

import cvc5

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.prover.solver import Answer, to_smt_lib
from rallypoint.tla.tools.prover.terms import Term

VERSION = metadata.version("cvc5")
EFFORT = 200_000
"""cvc5's resource limit for one question. It counts steps, so the answer does not depend on the machine's speed."""

_OPTIONS = {
    "incremental": "false",
    "tlimit-per": "120000",  # In milliseconds. This is far beyond EFFORT, and only ends work that cvc5 does not count.
    "verbosity": "-1",  # Otherwise it warns of each hint that is meant for z3.
    # Instantiating quantifiers with all known terms proves what their patterns alone do not.
    "enum-inst": "true",
    "inst-when": "full",
    # These take more time than they save.
    "cbqi": "false",
    "simplification": "none",
    "static-learning": "false",
}


def ask(formulas: Iterable[Term]) -> Answer:
    """Say whether the formulas can hold together. Raises UnusableError if cvc5 does not take the question."""
    solver = cvc5.Solver(cvc5.TermManager())
    try:
        for name, value in {**_OPTIONS, "rlimit-per": str(EFFORT)}.items():
            solver.setOption(name, value)
        solver.setLogic("UFDTNIA")
        parser = cvc5.InputParser(solver)
        text = to_smt_lib(formulas).replace("(tuple ", "(pair ")  # cvc5 has a tuple of its own.
        parser.setStringInput(cvc5.InputLanguage.SMT_LIB_2_6, text, "question")
        while not (command := parser.nextCommand()).isNull():
            if complaint := command.invoke(solver, parser.getSymbolManager()).strip():
                raise RuntimeError(complaint)
        result = solver.checkSat()
    except RuntimeError as error:
        todo = "install the version that rallypoint's extra cvc5 names"
        raise UnusableError(f"cvc5 does not take a question: {error}", f"cvc5 {VERSION}", todo) from error
    return Answer(False if result.isUnsat() else True if result.isSat() else None)
