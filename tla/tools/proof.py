"""The proof that ``Meeting.tla`` keeps its promises, for any number of workers.

``MeetingProof.tla`` says what is true at first and stays true in each step. z3 proves that no step breaks it, whatever
the state before; and it finds a step that does as soon as one condition of an action is left out.
``python -m rallypoint.tla.tools.proof`` prints each part.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

import z3
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.formulas import (
    INTEGERS,
    NATURALS,
    Module,
    Node,
    any_of,
    elements,
    functions,
    subsets,
    terms,
)

STEPS = ("VersionNeverReused", "ClosedIsFinal")
"""The promises about steps; those about states are parts of the invariant."""
EFFORT = 5_000_000
"""At which z3 gives up: a count of its steps, so that the answer is the same on every machine."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One part of the proof, in words, and whether it is as it must be."""

    what: str
    good: bool


@cache
def meeting(few: int = 0) -> Module:
    """The definition and its invariant, for any number of workers or for a few, and for any sizes that they want."""
    if few:
        sort, each = z3.EnumSort(f"WorkerOf{few}", [f"w{i}" for i in range(few)])
        workers, numbers = elements(each, terms(sort).new), elements([z3.IntVal(i) for i in range(few + 1)])
    else:
        workers, numbers = terms(z3.DeclareSort("Worker")), INTEGERS
    sizes = any_of(functions(workers, subsets(NATURALS)), "Sizes")
    module = Module(SPEC_DIR / "MeetingProof.tla", {"Workers": workers, "Sizes": sizes}, numbers)
    module.declare("TypeOK")
    return module


def broken(module: Module, action: str, without: Node | None = None) -> str:
    """A part of the invariant, or a promise, that a step of this action can break; "" if there is none.

    RuntimeError if z3 gives up.
    """
    step = module.formula(action, without=without)
    names = [module.symbol(part) for part in module.parts("Invariant")]
    if action == "Init":
        before, wanted = [], {name: module.formula(name) for name in names}
    else:
        before = [module.formula("Invariant")]
        wanted = {name: module.formula(name) for name in STEPS}
        wanted |= {name: module.formula(name, after=True) for name in names}
    for name, promise in wanted.items():
        solver = z3.Solver()
        solver.set("rlimit", EFFORT)
        solver.add(*before, step, z3.Not(promise))
        answer = solver.check()
        if answer == z3.unknown:
            raise RuntimeError(f"z3 gives up: does {action} keep {name}? {solver.reason_unknown()}")
        if answer == z3.sat:
            return name
    return ""


def proved() -> Iterator[Finding]:
    """For any number of workers."""
    module = meeting()
    for action in ("Init", *map(module.symbol, module.parts("Next"))):
        bad = broken(module, action)
        yield Finding(f"{action} {f'breaks {bad}' if bad else 'keeps the invariant'}", not bad)


def needed() -> Iterator[Finding]:
    """Without any one of their conditions, the actions break something: two workers are enough to show it."""
    module = meeting(few=2)
    for action in map(module.symbol, module.parts("Next")):
        for part in module.parts(action):
            if not module.assigns(part):
                bad = broken(module, action, without=part)
                yield Finding(f"{action} without {module.text(part)} breaks {bad or 'nothing'}", bool(bad))


def main() -> int:
    findings = []
    for finding in (one for part in (proved, needed) for one in part()):
        print(finding.what, flush=True)
        findings.append(finding)
    return int(not all(finding.good for finding in findings))


if __name__ == "__main__":
    sys.exit(main())
