"""Generates rallypoint/testing/invariants/README.md. Run ``python -m tools.invariants_page`` to print it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rallypoint.testing.agent.invariants.catalog import PROMISES_BY_TOPIC, REGRESSION_CHECKS_BY_TOPIC
from rallypoint.testing.agent.invariants.history import simulated, simulated_to_its_end
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.invariants.promises.protocol import recorded_to_its_end
from rallypoint.testing.agent.invariants.regressions.costs import has_budget
from rallypoint.testing.handlers import checker
from rallypoint.testing.invariants.definition import Excuse, Promise, Promises

PROMISES = {"Every rendezvous": INVARIANTS, **PROMISES_BY_TOPIC}
TOPICS = PROMISES | REGRESSION_CHECKS_BY_TOPIC
SIMULATION_CONDITIONS = (simulated, simulated_to_its_end, has_budget, recorded_to_its_end)
PAGE = """\
# Invariants

The property tests check two kinds of invariants, and their reports keep them apart.
[Promises](#promises) are what you may rely on.
[Regression checks](#regression-checks) record today's speed and wording.
An invariant does not apply where one of its [exceptions](#exceptions) does.

A *group* is the workers that have formed one process group.
Invariants marked † are checked only [under simulation](../../../tests/README.md#the-simulation),
never on real agents.

An invariant that never applied is reported as "not checked".
`rallypoint simulate --json FILE` counts the situations that each invariant has checked and each exception has excused,
and `rallypoint check` demands a minimum. `python -m tools.generate` generates this page.

## Promises

A violation of a promise is a bug. Those of the last section are checked on
[handlers without an agent](../../../tests/README.md#the-parts-of-rallypoint-live), and all others on whole jobs.

{promises}

## Regression checks

The manual does not promise these exact times, counts and words. A violation shows that the agent has become
slower or logs something else, which a deliberate change may do.

{regression_checks}

## Exceptions

This is also the list of a job's rare cases. Each entry says what may happen and why, and links to the manual or to
the rule in the code. [Failures](../../../docs/guides/jobs.md) describes the ordinary cases.

{exceptions}
"""


def _link(excuse: Excuse[Any, Any]) -> str:
    return f"[`{excuse.name}`](#{excuse.name})"


def _define(promise: Promise[Any, Any], *, lists_exceptions: bool) -> str:
    sentence = (promise.find_violations.__doc__ or "").partition("\n")[0].replace("``", "`")
    mark = "†" if promise.when in SIMULATION_CONDITIONS else ""
    exceptions = f" Exceptions: {', '.join(map(_link, promise.unless))}." if promise.unless and lists_exceptions else ""
    return f"* `{promise.name}`{mark}: {sentence}{exceptions}"


def _define_topics(topics: Mapping[str, Promises]) -> Iterator[str]:
    """Exceptions that all invariants of a topic share are named once, above them."""
    for title, table in topics.items():
        yield f"### {title}"
        first, *others = (tuple(promise.unless) for promise in table.values())
        are_shared = bool(first) and set(others) == {first}
        if are_shared:
            yield f"Each of these has the exceptions {' and '.join(map(_link, first))}."
        yield "\n".join(_define(promise, lists_exceptions=not are_shared) for promise in table.values())


def _define_for_handlers() -> Iterator[str]:
    yield "### Bare handlers"
    yield (
        "[promises.py](../handlers/promises.py) checks these. "
        f"Each has the exceptions {' and '.join(map(_link, checker.EXCUSES))}."
    )
    sentences = {
        name: [it.check.__doc__ or "" for it in checker.PROMISES if it.invariant == name]
        for name in checker.HANDLER_INVARIANTS
    }
    yield "\n".join(f"* `{name}`: {' '.join(texts)}".replace("``", "`") for name, texts in sentences.items())


def list_exceptions() -> list[Excuse[Any, Any]]:
    found = {excuse for table in TOPICS.values() for promise in table.values() for excuse in promise.unless}
    return sorted(found.union(checker.EXCUSES), key=lambda excuse: excuse.name)


def _explain(excuse: Excuse[Any, Any]) -> str:
    text = " ".join((excuse.applies.__doc__ or "").split()).replace("``", "`")
    return f"### `{excuse.name}`\n\n{text} ([Details](../../../{excuse.section}))"


def as_markdown() -> str:
    return PAGE.format(
        promises="\n\n".join([*_define_topics(PROMISES), *_define_for_handlers()]),
        regression_checks="\n\n".join(_define_topics(REGRESSION_CHECKS_BY_TOPIC)),
        exceptions="\n\n".join(map(_explain, list_exceptions())),
    )


if __name__ == "__main__":
    print(as_markdown(), end="")
