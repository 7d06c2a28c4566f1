"""Which rules, values of their arguments and faults have taken effect in a run, and which have not.

An example counts each of them under a name such as "node_joins", "node_joins then=3" or "race fault=late", followed by
``EFFECT``. A count of 0 means that the example could have drawn it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from unittest import mock

from hypothesis import currently_in_test_context, event
from hypothesis import strategies as st
from hypothesis.stateful import Rule

if TYPE_CHECKING:
    from rallypoint.testing.results import Result

MAX_NODES = 4
"""Some rules need so many nodes to take effect, and no round is larger."""
EFFECT = " has taken effect"
MAX_ATTEMPTS = 8
"""A value that has been drawn so often in vain is no longer preferred."""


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

    def __repr__(self) -> str:
        return f"Choice{self.values}"

    def values_for(self, machine: Any) -> list[Any]:
        values = self._real if machine.session.kind == "real" else self.values
        return [value for value in values if self._suits(machine, value)]

    def do_draw(self, data: Any) -> Any:
        machine = data.draw(st.runner())
        effects, values = machine.effects, self.values_for(machine)
        arguments = [name for name, it in effects.choices.get(effects.drawn_rule, {}).items() if it is self]
        names = [[f"{effects.drawn_rule} {argument}={value}" for argument in arguments] for value in values]
        untried = [index for index, each in enumerate(names) if any(map(effects.is_wanted, each))]
        index = draw_index(data, len(values), range(len(values)), untried)
        effects.tried.attempts.update(names[index])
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


@dataclass
class Tried:
    """What the examples of one run have drawn so far, and what of it has taken effect."""

    attempts: Counter[str] = field(default_factory=Counter)
    effects: set[str] = field(default_factory=set)


class Effects:
    """The counts of one example."""

    def __init__(self, rules: Iterable[Rule], tried: Tried) -> None:
        self.choices = {
            rule.function.__name__: {name: it for name, it in rule.arguments.items() if isinstance(it, Choice)}
            for rule in rules
        }
        self.drawn_rule = "run_begins"
        self.tried = tried
        self._counts: Counter[str] = Counter()

    def offer(self, names: Iterable[str]) -> None:
        """Note that the example could draw these."""
        self._counts.update({name + EFFECT: 0 for name in names})

    def offer_values(self, rules: Iterable[str], machine: Any) -> None:
        for rule in rules:
            for name, choice in self.choices.get(rule, {}).items():
                self.offer(f"{rule} {name}={value}" for value in choice.values_for(machine))

    def note(self, name: str) -> None:
        self._counts[name + EFFECT] += 1
        if "=" not in name and currently_in_test_context():
            event(name + EFFECT)

    def note_values(self, rule: str, arguments: Mapping[str, Any]) -> None:
        for name in self.choices.get(rule, {}).keys() & arguments.keys():
            self.note(f"{rule} {name}={arguments[name]}")

    def is_wanted(self, name: str) -> bool:
        is_untried = not (self._counts[name + EFFECT] or name + EFFECT in self.tried.effects)
        return is_untried and self.tried.attempts[name] < MAX_ATTEMPTS

    def wants_rule(self, rule: str) -> bool:
        return any(
            self.is_wanted(name.removesuffix(EFFECT))
            for name in self._counts
            if name.startswith(f"{rule} ") and "=" in name
        )

    def conclude(self) -> Counter[str]:
        self.tried.effects.update(+self._counts)
        return self._counts


def count_effects(results: Iterable[Result]) -> dict[str, int]:
    """Return how often each rule, value and fault has taken effect."""
    counts: Counter[str] = Counter()
    for result in results:
        counts.update(result.counts)
    return {name.removesuffix(EFFECT): count for name, count in counts.items() if name.endswith(EFFECT)}


def find_rules_without_effect(results: Iterable[Result], devices: int = MAX_NODES) -> list[str]:
    """Return the rules that have never taken effect in an open run of at least two nodes.

    With fewer than ``MAX_NODES`` devices, the rounds are too small for that, and nothing is demanded.
    """
    idle = sorted(name for name, count in count_effects(results).items() if not count and "=" not in name)
    return idle if devices >= MAX_NODES else []


def describe_untried(effects: dict[str, int], most_rules: int = 8) -> str:
    """Say how much has taken effect, and name the rest, as in "node_joins(then=3|5)"."""
    untried: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name in (name for name, count in effects.items() if not count):
        rule, _, setting = name.partition(" ")
        argument, _, value = setting.partition("=")
        untried[rule][argument].append(value)
    rules = [
        rule if "" in arguments else f"{rule}({', '.join(f'{name}=' + '|'.join(it) for name, it in arguments.items())})"
        for rule, arguments in sorted(untried.items())
    ]
    text = f"{sum(map(bool, effects.values()))} of {len(effects)} rules, values and faults have taken effect"
    more = f", and values of {left} more rule{'s' * (left > 1)}" if (left := len(rules) - most_rules) > 0 else ""
    return f"{text}; not tried: {', '.join(rules[:most_rules])}{more}" if rules else text
