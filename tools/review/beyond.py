"""The checks beyond the quick configurations: random walks with many nodes, further liveness, and new constants."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from rallypoint.cli.check.rows import Row, checking
from rallypoint.cli.shared import sampling, spaces
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED
from rallypoint.tla.tools.manifest import Config, Counts
from tools.review.impact import Impact
from tools.review.plan import Plan, size
from tools.review.results import Results

WALKS, LIVENESS, CONSTANTS = "random walks", "liveness", "new constants"
MAX_LIVENESS_STATES = 20_000


@dataclass(frozen=True)
class NewConstant:
    """A constant of the model and the specification that no configuration had before the change."""

    impact: Impact
    name: str
    default: Any

    @property
    def configs(self) -> list[Config]:
        """The configurations that must hold, and give it another value than its default."""
        holding = (config for config in self.impact.configs if not config.expected.property)
        return [config for config in holding if config.constants.get(self.name, self.default) != self.default]


def find_new_constants(impacts: Sequence[Impact]) -> Iterator[NewConstant]:
    for impact in impacts:
        old = {name for config in impact.old_configs for name in config.constants}
        today = {name for config in impact.configs for name in config.constants}
        for name, default in impact.protocol.twin.CONSTANTS.defaults().items():
            if name in today - old:
                yield NewConstant(impact, name, default)


def walk(impact: Impact, results: Results, on_progress: Callable[[str], None]) -> None:
    """Add the row of the random walks through a changed model."""
    protocol = impact.protocol
    if not (impact.python and protocol in sampling.SAMPLED):
        return
    on_progress(f"{protocol.title}: random walks")
    what, inputs = "drawn constants", results.memory.of_models(f"walks {protocol.name}", impact.configs)
    try:
        found = results.memory.call(inputs, lambda: sampling.sample(protocol), lambda it: it.verdict == HOLDS)
    except UnusableError as error:
        results.add(Row(WALKS, what, "", NOT_CHECKED, detail=str(error), subject=protocol.title))
    else:
        results.samples[protocol.name] = found
        results.add(Row(WALKS, what, found.size, found.verdict, found.seconds, found.detail, protocol.title))


def search_long_liveness(plan: Plan, results: Results, on_progress: Callable[[str], None]) -> None:
    """Let a changed model search the small configurations for liveness that are ``long`` only for TLC."""
    for config in plan.long if plan.impact.python else ():
        if config.properties and not config.expected.property and 0 < size(config) <= MAX_LIVENESS_STATES:
            on_progress(f"{plan.title}: searching {config.name}")
            found = None
            with checking(plan.title, LIVENESS, config.name) as row:
                if (found := _search(replace(config, counts=Counts()), results)) and found.runs:
                    row.detail = f"{found.verdict}; mend it, or its clause"
                    results.counterexamples.append(found)
            if found or row.detail:
                results.add(row)


def report_unset(constant: NewConstant, results: Results) -> None:
    """Add a row if no configuration gives the constant another value than its default."""
    if not constant.configs:
        todo = f"add a configuration that must hold with another value than {constant.default}"
        detail = f"TLA+ and the model are compared only at its default; {todo}"
        results.add(
            Row(CONSTANTS, constant.name, "", NOT_CHECKED, detail=detail, subject=constant.impact.protocol.title)
        )


def check_constant(constant: NewConstant, results: Results, on_progress: Callable[[str], None]) -> None:
    """Search the small configurations for liveness again, with each value that the manifest gives the constant.

    Its author would have to foresee which property the constant breaks, and with which faults. A new kind of fault is
    left out, because each configuration chooses the faults under which its property is promised.
    """
    protocol, name = constant.impact.protocol, constant.name
    if name in constant.impact.budgets:
        return
    for config in derived_configs(constant):
        on_progress(f"{protocol.title}: searching {config.name}")
        found = None
        with checking(protocol.title, LIVENESS, config.name) as row:
            found = _search(config, results)
            if found and found.runs:
                row.detail = f"{found.verdict}, but not with {name} = {constant.default}; mend it, or its clause"
        if found and found.runs:
            control = _search(replace(config, constants={**config.constants, name: constant.default}), results)
            if not control or control.runs:  # The property is not promised for these bounds.
                continue
            results.counterexamples.append(found)
        if found:
            results.searches[config.name] = found
        if found or row.detail:
            results.add(row)
        if results.has_failed:
            return


def _search(config: Config, results: Results) -> spaces.Found | None:
    """Return None if the constants do not fit together, or if the search would be long."""
    try:
        found = results.memory.explore(config, MAX_LIVENESS_STATES)
    except (UnusableError, ValueError):
        return None
    return found if found.complete else None


def derived_configs(constant: NewConstant) -> list[Config]:
    """Give each configuration for liveness each value: with the bounds that come with the value, and with its own."""
    impact, name = constant.impact, constant.name
    own = [it for it in impact.configs if it.module == impact.protocol.module and not it.expected.property]
    live = [it for it in own if it.properties and it.time != "long" and it not in constant.configs]
    derived = [
        _with_values(config, {key: source.constants[key] for key in keys if key in source.constants})
        for keys in ((name, "Min", "Max"), (name,))
        for source in constant.configs
        for config in live
    ]
    return list({config.name: config for config in derived}.values())


def _with_values(config: Config, values: Mapping[str, Any]) -> Config:
    changes = [f"{name}={value}" for name, value in values.items() if config.constants.get(name) != value]
    name = " --set ".join([config.name, *changes])
    return replace(config, name=name, constants={**config.constants, **values}, counts=Counts())
