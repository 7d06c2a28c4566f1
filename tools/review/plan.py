"""Decide which configurations of a protocol a review searches with the model, and which it gives to TLC.

The model searches every configuration that a change touches, unless it is marked ``long``. TLC checks all of those that
must hold, and the two graphs are compared. A violation that the manifest expects is left to the model, unless the
change is about that very configuration.

The crowded configurations come from the protocol's first one, with ``Min`` 1 and 2, and from each new one with
``Max = 2``. The register has no places, and gets three clients.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from rallypoint.cli.check.formal import is_refinement
from rallypoint.spec.definitions import REST
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.manifest import Config, Counts, changed
from rallypoint.tla.tools.modules import settable
from tools.review.changes import Change, module_files
from tools.review.impact import Impact, evaluates

MAX_GRAPH_STATES = 50_000
"""An edited ``long`` configuration of up to this size runs unasked. Of larger graphs, only the sizes are compared."""
PLACES = 2
"""A crowded configuration has one node more than this. With a single place, no node ever admits another one."""


@dataclass(frozen=True)
class Plan:
    """The configurations of one protocol, by what the review does with them."""

    impact: Impact
    old: Mapping[str, Config]
    """The configurations before the change, by name."""
    crowded: Sequence[Config]
    """They have more nodes than places, and are in no manifest. Both of the next lists include them."""
    for_model: Sequence[Config]
    for_tlc: Sequence[Config]
    too_long: Sequence[Config]
    """Their own entries have changed, but they run only with ``--all``. The review cannot pass without them."""
    long: Sequence[Config]
    """The other ``long`` configurations that the change touches."""

    @property
    def title(self) -> str:
        return self.impact.protocol.title


def size(config: Config) -> int:
    """Return how many states a search visits according to the manifest, or 0 if it does not say."""
    return config.counts.states or config.expected.states or 0


def make_plan(impact: Impact, *, everything: bool = False) -> Plan:
    """Return the plan for one protocol. With ``everything``, both sides check each touched configuration."""
    old = {config.name: config for config in impact.old_configs}
    touched = [config for config in impact.configs if _is_touched(config, impact)]
    usual = [config for config in touched if config.time != "long" and not config.expected.property]
    tried = {edit for config in usual for edit in _edits(config, old.get(config.name))}
    edited = [config for config in touched if _edits(config, old.get(config.name)) - tried]
    affordable = [config for config in edited if config.expected.property or 0 < size(config) <= MAX_GRAPH_STATES]
    run = [config for config in touched if everything or config.time != "long" or config in affordable]
    needed = [*edited, *_violations_to_repeat(impact, run, usual)]
    for_tlc = [it for it in run if everything or it in needed or is_refinement(it) or not it.expected.property]
    crowded = _crowded(impact, old) if impact.python or impact.tla else []
    return Plan(
        impact,
        old,
        crowded,
        for_model=[*crowded, *(config for config in run if not is_refinement(config))],
        for_tlc=[*crowded, *sorted(for_tlc, key=size)],
        too_long=[config for config in edited if config not in run],
        long=[config for config in touched if config not in run and config not in edited],
    )


def _violations_to_repeat(impact: Impact, configs: Sequence[Config], holding: Sequence[Config]) -> Iterator[Config]:
    """Yield the configurations that use a changed definition in a way in which the ``holding`` ones do not."""
    properties = impact.properties
    yield from (config for config in configs if config.expected.property in properties)
    for change in impact.tla:
        for uses in (evaluates, _mentions):
            if not any(uses(config, change) for config in holding):
                yield from (config for config in configs if uses(config, change))
        yield from (config for config in configs if _takes_own_branch(config, change, holding))
    if impact.tla:  # A module that extends a changed one may no longer parse.
        parsed = {config.module for config in holding}
        yield from {config.module: config for config in reversed(configs) if config.module not in parsed}.values()


def _takes_own_branch(config: Config, change: Change, holding: Sequence[Config]) -> bool:
    """Does the definition read a rule that the configuration lacks, or a constant with a value that is only its own?"""
    if change.after is None or change.name == REST:
        return False
    read = change.after.uses & config.constants.keys()
    has_own_value = any(all(it.constants.get(name) != config.constants[name] for it in holding) for name in read)
    return has_own_value or any(f'"{rule}"' in change.after.text for rule in config.without)


def _mentions(config: Config, change: Change) -> bool:
    """Does the configuration's cfg file name the definition? That also holds for one that is replaced, or is gone."""
    return change.name in (*config.replaced, *config.replaced.values(), *config.invariants, *config.tlc_properties)


def _is_touched(config: Config, impact: Impact) -> bool:
    modules = {of_module(config.module).path("tla", f"{config.module}.tla"), *module_files(config.module)}
    if config in impact.new_configs or any(change.file in modules for change in impact.tla):
        return True
    return bool(impact.python) and not is_refinement(config)


def _edits(config: Config, old: Config | None) -> set[str]:
    """Describe how an entry has changed.

    What the defaults or the variants can add to many entries at once is described without the entry's name, so that a
    run of any of them counts.
    """
    if old is None:
        return {f"the entry {config.name}"}
    shared = (config.constants.keys() & old.constants.keys()) - {"Rules"}

    def own_part(it: Config) -> Config:
        constants = {name: it.constants[name] for name in shared}
        return replace(it, spec_dir=old.spec_dir, about="", constants=constants, invariants=(), replaced={})

    edits = {f"the invariant {name}" for name in config.invariants if name not in old.invariants}
    edits |= {f"{name} = {value}" for name, value in config.constants.items() if name not in old.constants}
    edits |= {f"the rule {name}" for name in {*config.constants.get("Rules", ())} ^ {*old.constants.get("Rules", ())}}
    edits |= {f"{name} <- {other}" for name, other in config.replaced.items() ^ old.replaced.items()}
    return edits if own_part(config) == own_part(old) else {*edits, f"the entry {config.name}"}


def _crowded(impact: Impact, old: Mapping[str, Config]) -> list[Config]:
    """Return configurations with three nodes: the protocol's first one, and the new ones, with two places."""
    plain = [config for config in impact.configs if _is_plain(config, impact)]
    if not plain or "N" not in settable(plain[0].source()):
        return []
    if "Max" not in settable(plain[0].source()):  # Without places, it is enough that three nodes compete.
        smallest = min(plain, key=lambda config: size(config) or MAX_GRAPH_STATES)
        has_three = any(config.constants["N"] > PLACES and config.time != "long" for config in plain)
        return [] if has_three else [_with_numbers(smallest, {"N": PLACES + 1}, smallest.invariants)]
    invariants = [name for name in plain[0].invariants if name in impact.protocol.properties.INVARIANTS]
    crowd = {"N": PLACES + 1, "Max": PLACES, **dict.fromkeys(impact.budgets, 0)}
    found = [_with_numbers(plain[0], {**crowd, "Min": low}, invariants) for low in range(PLACES, 0, -1)]
    for config in plain:
        if config.name not in old and config.constants["Max"] == PLACES:
            derived = _with_numbers(config, crowd, [name for name in invariants if name in config.invariants])
            found += [derived] if all(derived.constants != other.constants for other in found) else []
    return found


def _is_plain(config: Config, impact: Impact) -> bool:
    """Does this configuration check invariants that must hold, under all rules of the protocol's own module?"""
    is_variant = config.module != impact.protocol.module or config.without or config.replaced
    return not (is_variant or config.expected.property or config.properties) and config.specification == "Spec"


def _with_numbers(config: Config, numbers: Mapping[str, int], invariants: Sequence[str]) -> Config:
    """Return a configuration with other numbers. Its name is what ``rallypoint tlc`` and ``explore`` take for it."""
    changes = [f"{name}={value}" for name, value in numbers.items() if config.constants.get(name, value) != value]
    name = " --set ".join([config.name, *changes]) if changes else f"{config.name} --set N={numbers['N']}"
    return replace(changed(config, changes), name=name, time="full", counts=Counts(), invariants=tuple(invariants))
