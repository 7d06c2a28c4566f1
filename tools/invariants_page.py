"""Generates docs/verification/invariants.md. Run ``python -m tools.invariants_page`` to print it."""

from __future__ import annotations

from typing import Any

from rallypoint.testing.handlers.invariants import HANDLER_INVARIANTS
from rallypoint.testing.invariants.catalog import POLICIES_BY_TOPIC
from rallypoint.testing.invariants.definition import Promise
from rallypoint.testing.invariants.history import simulated, simulated_to_its_end
from rallypoint.testing.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.invariants.promises.protocol import recorded_to_its_end
from rallypoint.testing.invariants.regressions.costs import has_budget

TOPICS = {"Every rendezvous": INVARIANTS, **POLICIES_BY_TOPIC, "Bare handlers": HANDLER_INVARIANTS}
SIMULATION_CONDITIONS = (simulated, simulated_to_its_end, has_budget, recorded_to_its_end)
INTRODUCTION = """\
# Invariants

The property tests check these invariants on whole jobs, and those of the last section on
[handlers without an agent](tests.md#jobs-of-handlers). A *group* is the workers that have formed one process group.
Invariants marked † are checked only [under simulation](simulation.md), never on real agents.

An invariant that never applied is reported as "not checked".
`rallypoint simulate --json FILE` counts checked and excused situations,
and `rallypoint check` demands a minimum.
Raised numbers link to exceptions. `python -m tools.invariants_page` generates this page.
"""


def _define(promise: Promise[Any, Any]) -> str:
    sentence = (promise.find_violations.__doc__ or "").partition("\n")[0].replace("``", "`")
    sections = dict.fromkeys(excuse.section for excuse in promise.unless)
    links = ",".join(f"[{number}](../{section})" for number, section in enumerate(sections, 1))
    mark = "†" if promise.when in SIMULATION_CONDITIONS else ""
    return f"* `{promise.name}`{mark}: {sentence}" + (f"<sup>{links}</sup>" if links else "")


def as_markdown() -> str:
    """An invariant that handlers share with whole jobs is defined only once."""
    parts, defined = [INTRODUCTION], set[str]()
    for title, promises in TOPICS.items():
        lines = "\n".join(_define(promise) for name, promise in promises.items() if name not in defined)
        parts.append(f"## {title}\n\n{lines}\n")
        defined.update(promises)
    return "\n".join(parts)


if __name__ == "__main__":
    print(as_markdown(), end="")
