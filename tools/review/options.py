"""Finds the new options of ``--rdzv-conf`` that no machine of the property test sets."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rallypoint.cli.check.rows import Row
from rallypoint.impl.core.options import OPTION_TABLE
from rallypoint.model.verdicts import NOT_CHECKED
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED
from tools.review.beyond import NewConstant
from tools.review.changes import Change
from tools.review.chosen_tests import machines_of
from tools.review.results import Results

OPTIONS = "impl/core/options.py:Options"
MACHINES_FILE = "rallypoint/testing/handlers/machines.py"


def report_unset(changes: Sequence[Change], constants: Sequence[NewConstant], results: Results) -> None:
    """Say what the property test leaves out. For the option of a new constant, that keeps the review from passing."""
    options = _find_new_options(changes)
    rules = [it for it in constants if it.name not in it.impact.budgets and machines_of(it.impact.protocol)]
    if rules and not options:
        names = ", ".join(f"`{constant.name}`" for constant in rules)
        results.left_out.append(f"No new option sets {names}, so the property test has only the live code's own value.")
    detail = f"no machine of the property test sets this new option; give it another value in {MACHINES_FILE}"
    for protocol in dict.fromkeys(constant.impact.protocol for constant in rules):
        for name in (name for name in options if _is_unset(name, [protocol])):
            results.add(Row("stateful", name, "", NOT_CHECKED, detail=detail, subject=protocol.title))
    for name in () if rules else options:
        if _is_unset(name, MODELLED):
            results.left_out.append(f"`{name}`: {detail}.")


def _find_new_options(changes: Sequence[Change]) -> list[str]:
    old_texts = [change.before.text for change in changes if change.reference == OPTIONS and change.before]
    return [name for text in old_texts for name in OPTION_TABLE if not re.search(rf"^ +{name}:", text, re.M)]


def _is_unset(name: str, protocols: Sequence[Protocol]) -> bool:
    """Return whether the option has an effect on some machines of these protocols, but only its default in all."""
    option, machines = OPTION_TABLE[name], (it for protocol in protocols for it in machines_of(protocol).values())
    obeying = [machine for machine in machines if machine.backend.removeprefix("rallypoint-") in option.backends]
    values = (machine.conf[key] for machine in obeying for key in (name, *option.aliases) if key in machine.conf)
    return bool(obeying) and all(option.read(name, value) == option.default for value in values)
