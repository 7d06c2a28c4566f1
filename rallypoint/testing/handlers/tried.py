"""Which rules, values of their arguments and faults have taken effect in a run, and which have not.

``Result.effects`` counts them under names such as "node_joins", "node_joins then=3" and "race fault=late". A count of 0
means that an example could have drawn it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any
from unittest import mock

from hypothesis import currently_in_test_context, event
from hypothesis import strategies as st
from hypothesis.stateful import Rule

if TYPE_CHECKING:
    from rallypoint.testing.results import Result

MAX_NODES = 4
"""Some rules need so many nodes to take effect, and no round is larger."""
MAX_ATTEMPTS = 8
"""A value is preferred until it has taken effect, or has been drawn so often in vain."""


class Choice(st.SearchStrategy[Any]):
    """The values of an argument. One that is listed twice is drawn twice as often, and shrinking leads to the first.

    The real cluster has the ``real`` values, if any are given. ``suits`` gets the machine and a value, and says
    whether that value makes sense for it.
    """

    def __init__(
        self, *values: Any, real: Sequence[Any] = (), suits: Callable[[Any, Any], object] = lambda *_: True
    ) -> None:
        super().__init__()
        self.values, self._real, self._suits = values, real or values, suits

    def values_for(self, machine: Any) -> list[Any]:
        values = self._real if machine.session.kind == "real" else self.values
        return [value for value in values if self._suits(machine, value)]

    def do_draw(self, data: Any) -> Any:
        machine = data.draw(st.runner())
        effects, values = machine.effects, self.values_for(machine)
        arguments = [name for name, it in effects.choices.get(effects.drawn_rule, {}).items() if it is self]
        names = [[f"{effects.drawn_rule} {argument}={value}" for argument in arguments] for value in values]
        untried = [index for index, each in enumerate(names) if any(map(effects.wants, each))]
        index = draw_index(data, len(values), range(len(values)), untried)
        effects.attempts.update(names[index])
        return values[index]


def draw_index(data: Any, count: int, usual: Sequence[int], preferred: Sequence[int]) -> int:
    """Draw an index below ``count``. Half of the new draws take a preferred one, and the others a usual one.

    Only hypothesis's source of randomness is biased. It records the index as always, and replays and shrinks it.
    """
    provider, draw_integer = data.provider, data.provider.draw_integer

    def draw_biased(*_: object, **__: object) -> int:
        indexes = preferred if preferred and provider.draw_boolean() else usual
        return indexes[int(draw_integer(0, len(indexes) - 1))]

    with mock.patch.object(provider, "draw_integer", draw_biased):
        return int(data.draw_integer(0, count - 1))


class Effects:
    """The counts of one example. It shares the ``attempts`` of each value with the earlier examples."""

    def __init__(self, rules: Iterable[Rule], attempts: Counter[str]) -> None:
        self.choices = {
            rule.function.__name__: {name: it for name, it in rule.arguments.items() if isinstance(it, Choice)}
            for rule in rules
        }
        self.drawn_rule = "run_begins"
        self.attempts = attempts
        self.counts: Counter[str] = Counter()

    def offer(self, names: Iterable[str]) -> None:
        """Note that the example could draw these."""
        self.counts.update(dict.fromkeys(names, 0))

    def offer_values(self, rules: Iterable[str], machine: Any) -> None:
        for rule in rules:
            for name, choice in self.choices.get(rule, {}).items():
                self.offer(f"{rule} {name}={value}" for value in choice.values_for(machine))

    def note(self, name: str) -> None:
        self.counts[name] += 1
        self.attempts[name] = MAX_ATTEMPTS
        if "=" not in name and currently_in_test_context():
            event(f"{name} has taken effect")

    def note_values(self, rule: str, arguments: Mapping[str, Any]) -> None:
        for name in self.choices.get(rule, {}).keys() & arguments.keys():
            self.note(f"{rule} {name}={arguments[name]}")

    def wants(self, name: str) -> bool:
        return self.attempts[name] < MAX_ATTEMPTS

    def wants_rule(self, rule: str) -> bool:
        return any(self.wants(name) for name in self.counts if name.partition(" ")[0] == rule)


def find_rules_without_effect(results: Sequence[Result], devices: int = MAX_NODES) -> list[str]:
    """Return the rules that have never taken effect in an open run of at least two nodes.

    With fewer than ``MAX_NODES`` devices, the rounds are too small for that, and nothing is demanded.
    """
    rules = {name for result in results for name in result.effects if "=" not in name and devices >= MAX_NODES}
    return sorted(rule for rule in rules if not any(result.effects[rule] for result in results))
