"""Shares the steps of an example between the rules of ``RendezvousMachine`` and those that a subclass adds.

hypothesis prefers the rules with the fewest arguments, and its first example repeats the first rule that it may use.
So every added rule gets a limited number of uses, as ours have, and the example gets that many more steps. Half of
the steps of a simulated example are races.
"""

from __future__ import annotations

from typing import Any

from hypothesis.stateful import Rule, RuleStrategy

from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_base import LAST_REAL_RULES, RACE, USES
from rallypoint.testing.handlers.session import Session
from rallypoint.testing.handlers.tried import draw_index

SIMULATED_STEPS = 30
HYPOTHESIS_STEPS = 50
"""hypothesis's default of ``stateful_step_count``. Any other value is the user's choice."""
FILLER = RendezvousMachine.example_is_over.__name__


def find_added_rules(machine: type[RendezvousMachine]) -> list[Rule]:
    """Return the rules that do not count their own uses with ``has_effect``."""
    rules: list[Rule] = machine.setup_state().rules  # type: ignore[no-untyped-call]
    return [rule for rule in rules if not hasattr(rule.function, "effect") and rule.function.__name__ != FILLER]


def count_steps(machine: type[RendezvousMachine], session: Session, setting: int) -> int:
    """Return the number of steps of an example."""
    if setting != HYPOTHESIS_STEPS:
        return setting
    first_steps = len(machine.setup_state().initializers)  # type: ignore[no-untyped-call]
    our_steps = len(machine.rules_with_effect(session)) if session.kind == "real" else SIMULATED_STEPS
    return first_steps + our_steps + USES[session.kind] * len(find_added_rules(machine))


class LimitedRules(RuleStrategy):
    """Chooses the rules of one example, and counts each use of an added rule as an effect."""

    def __init__(self, machine: RendezvousMachine) -> None:
        super().__init__(machine)
        self._is_real = machine.session.kind == "real"
        self._added = find_added_rules(type(machine))
        self._uses_left = {id(rule): USES[machine.session.kind] for rule in self._added}
        machine.effects.offer(rule.function.__name__ for rule in self._added)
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
        effects = self._machine.effects
        if not (valid := [index for index, rule in enumerate(self.rules) if self.is_valid(rule)]):
            return super().do_draw(data)  # type: ignore[no-untyped-call]  # It raises the usual error.
        wanted = [index for index in valid if effects.wants_rule(self.rules[index].function.__name__)]
        drawn = draw_index(data, len(self.rules), valid, wanted)
        rule = self.rules[next((index for index in valid if index >= drawn), valid[0])]
        effects.drawn_rule = rule.function.__name__
        arguments = {name: data.draw(strategy) for name, strategy in rule.arguments_strategies.items()}
        if id(rule) in self._uses_left:
            self._uses_left[id(rule)] -= 1
            effects.note(effects.drawn_rule)
        return rule, arguments
