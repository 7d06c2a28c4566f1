"""Shares the steps of an example between the rules of ``RendezvousMachine`` and those that a subclass adds.

hypothesis prefers the rules with the fewest arguments, and its first example repeats the first rule that it may use.
So every added rule gets a limited number of uses, as ours have, and the example gets that many more steps. Half of
the steps of a simulated example are races.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from hypothesis.stateful import Rule, RuleStrategy

from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_base import LAST_REAL_RULES, RACE, USES
from rallypoint.testing.handlers.target import Session

SIMULATED_STEPS = 30
FILLER = RendezvousMachine.example_is_over.__name__


def find_added_rules(machine: type[RendezvousMachine]) -> list[Rule]:
    """Return the rules that do not count their own uses with ``has_effect``."""
    rules: list[Rule] = machine.setup_state().rules  # type: ignore[no-untyped-call]
    return [rule for rule in rules if not hasattr(rule.function, "effect") and rule.function.__name__ != FILLER]


def count_steps(machine: type[RendezvousMachine], session: Session) -> int:
    """Return the number of steps of an example."""
    first_steps = len(machine.setup_state().initializers)  # type: ignore[no-untyped-call]
    our_steps = len(machine.rules_with_effect(session)) if session.kind == "real" else SIMULATED_STEPS
    return first_steps + our_steps + USES[session.kind] * len(find_added_rules(machine))


class LimitedRules(RuleStrategy):
    """Chooses the rules of one example, and counts in ``calls`` how often each added rule has been chosen."""

    def __init__(self, machine: RendezvousMachine, calls: Counter[str]) -> None:
        super().__init__(machine)
        self.enabled_rules_strategy = machine._rules_strategy.enabled_rules_strategy
        self._is_real = machine.session.kind == "real"
        self._added = find_added_rules(type(machine))
        self._uses_left = {id(rule): USES[machine.session.kind] for rule in self._added}
        self._calls = calls
        self._machine = machine
        self._must_race = False

    def is_valid(self, rule: Rule) -> bool:
        if self._must_race:
            return bool(rule.function.__name__ == RACE)
        if id(rule) in self._uses_left:
            must_fill_steps = getattr(self._machine, FILLER) is None and not self._machine.uses_left
            if self._uses_left[id(rule)] <= 0 and not must_fill_steps:
                return False
        elif rule.function.__name__ == FILLER:
            return not any(self.is_valid(other) for other in self.rules if other is not rule)
        elif self._is_real and rule.function.__name__ in LAST_REAL_RULES and any(map(self.is_valid, self._added)):
            return False
        return bool(super().is_valid(rule))  # type: ignore[no-untyped-call]

    def do_draw(self, data: Any) -> Any:
        self._must_race = not self._is_real and RACE in self._machine.uses_left and data.draw_boolean()
        rule, arguments = super().do_draw(data)  # type: ignore[no-untyped-call]
        if id(rule) in self._uses_left:
            self._uses_left[id(rule)] -= 1
            self._calls[rule.function.__name__] += 1
        return rule, arguments
