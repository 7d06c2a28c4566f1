"""Chooses the rule for each step of an example.

hypothesis alone would switch off some rules in each example, prefer those with the fewest arguments, and repeat a
single rule in its first example. Here each rule has a few uses, and half of the simulated steps are races.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from hypothesis.stateful import Rule, RuleStrategy

from rallypoint.testing.handlers.tried import draw_index

USES = {"simulated": 3, "real": 1}
"""How often an example may use each rule. A real one is expensive, so it has as many steps as there are rules."""
SIMULATED_STEPS = 30
RACE = "calls_race_under_faults"
"""A simulated example may use this rule any number of times."""
FILLER = "example_is_over"
LAST_RULES = {"simulated": (FILLER,), "real": ("pytorch_node_joins", "run_is_closed", FILLER)}
"""Each of these waits until no earlier rule is left. After it, the model can check less, or little can happen."""


def find_added_rules(machine: Any) -> list[str]:
    """Return the rules that do not count their effect with ``has_effect``."""
    functions = (rule.function for rule in machine.setup_state().rules)
    return [each.__name__ for each in functions if not hasattr(each, "only_simulated") and each.__name__ != FILLER]


def count_steps(machine: Any, session: Any) -> int:
    """Return the number of steps of an example. An added rule gets steps of its own, so it displaces no fault."""
    our_steps = len(machine.rules_with_effect(session)) if session.kind == "real" else SIMULATED_STEPS
    return len(machine.setup_state().initializers) + our_steps + USES[session.kind] * len(find_added_rules(machine))


class LimitedRules(RuleStrategy):
    """Draws among the machine's ``usable_rules`` and the added ones, and prefers those that have untried values."""

    machine: Any

    def __init__(self, machine: Any) -> None:
        super().__init__(machine)
        self._added = find_added_rules(machine)
        self._uses: Counter[str] = Counter()
        machine.effects.offer(self._added)

    def do_draw(self, data: Any) -> tuple[Rule, dict[str, Any]]:
        machine, names = self.machine, [rule.function.__name__ for rule in self.rules]
        must_race = machine.session.kind != "real" and RACE in machine.usable_rules and data.draw_boolean()
        if not (possible := [names.index(RACE)] if must_race else self._find_possible(names)):
            return super().do_draw(data)  # type: ignore[no-untyped-call,no-any-return]
        drawn = draw_index(data, len(names), possible, [it for it in possible if machine.effects.wants_rule(names[it])])
        index = next((index for index in possible if index >= drawn), possible[0])  # Shrinking can lead to any index.
        machine.effects.drawn_rule = name = names[index]
        self._uses[name] += name != RACE or machine.session.kind == "real"
        if name in self._added:
            machine.effects.note(name)
        return self.rules[index], {key: data.draw(it) for key, it in self.rules[index].arguments_strategies.items()}

    def _find_possible(self, names: list[str]) -> list[int]:
        kind, usable = self.machine.session.kind, {*self.machine.usable_rules, *self._added}
        left = {name for name in usable if self._uses[name] < USES[kind]}
        left.update([FILLER] if FILLER in names else self._added)
        valid = [index for index, name in enumerate(names) if name in left and self.is_valid(self.rules[index])]  # type: ignore[no-untyped-call]
        turns = {name: turn for turn, name in enumerate(LAST_RULES[kind], 1)}
        first_turn = min((turns.get(names[index], 0) for index in valid), default=0)
        return [index for index in valid if turns.get(names[index], 0) == first_turn]
