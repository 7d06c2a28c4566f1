"""The line of the summary that names what a state machine has not tried."""

from collections import defaultdict
from collections.abc import Mapping


def describe_untried(effects: Mapping[str, int], most_rules: int = 8) -> str:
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
