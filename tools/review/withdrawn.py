"""Find what the base revision's manifests and proofs have checked, and today's no longer do. Nothing is run here."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from rallypoint.spec import clauses
from rallypoint.tla.tools.manifest import Config, Counts
from tools.review.cautions import list_some
from tools.review.changes import Change
from tools.review.formulas import meaning
from tools.review.impact import Impact, checked_by
from tools.review.results import Weakening


def find_withdrawn(impact: Impact) -> Iterator[Weakening]:
    """Yield each property, configuration and bound that is checked less than before. Another name is no loss."""
    configs: dict[tuple[str, str], list[str]] = defaultdict(list)
    for old in impact.old_configs:
        new = successor(old, impact)
        for loss in (*_lost_runs(old, new, impact), *_lost_properties(old, new)) if new else [(old.name, "it is gone")]:
            configs[loss].append(old.name)
    for (name, reason), places in configs.items():
        yield Weakening(name, reason if places == [name] else f"{reason} in {list_some(places)}")
    for name in sorted(impact.changed_formulas - impact.changed_predicates - {"TypeOK"}):
        if clauses.predicate(name, impact.protocol):
            yield Weakening(name, "only its formula has changed, and no search can compare that with its predicate")


def find_unproved(changes: Iterable[Change]) -> Iterator[Weakening]:
    for change in changes:
        if change.is_tla and change.name == "Proved" and change.before:
            for name in sorted(change.before.uses - {"Proved", *(change.after.uses if change.after else ())}):
                yield Weakening(name, f"`{change.file}` no longer proves it")


def successor(old: Config, impact: Impact) -> Config | None:
    """Return today's configuration that checks all that the old one did, or else the one of the same name."""
    namesakes = [new for new in impact.configs if new.name == old.name]
    whole = (it for it in (*namesakes, *impact.configs) if has_all_runs(old, it, impact))
    return next((new for new in whole if not any(_lost_properties(old, new))), namesakes[0] if namesakes else None)


def has_all_runs(old: Config, new: Config, impact: Impact) -> bool:
    return not any(_lost_runs(old, new, impact))


def _lost_runs(old: Config, new: Config, impact: Impact) -> Iterator[tuple[str, str]]:
    """Yield a name and a reason for each way in which the new configuration may leave out runs of the old one."""
    if old.expected.verdict != new.expected.verdict:
        yield old.name, f"it was expected to {_expectation(old)}, and is now expected to {_expectation(new)}"
    for key in ("module", "specification", "constraint", "view", "symmetry", "deadlock"):
        if getattr(old, key) != getattr(new, key):
            yield old.name, f"its {key} was `{getattr(old, key)}`, and is now `{getattr(new, key)}`"
    if {*old.without} != {*new.without} or bool(old.replaced) != bool(new.replaced):
        yield old.name, "it checks another variant of the protocol"
    if new.time == "long" != old.time:
        yield old.name, "it is now marked long, so neither CI nor a review runs it"
    if new.counts == Counts() != old.counts and not new.expected.property:
        yield old.name, "its number of states is no longer compared"
    if not (old.expected.property and old.name == new.name):  # A violation counts with any bounds.
        yield from _lost_values(old, new, impact)


def _expectation(config: Config) -> str:
    return f"violate `{config.expected.property}`" if config.expected.property else "hold"


def _lost_values(old: Config, new: Config, impact: Impact) -> Iterator[tuple[str, str]]:
    """Only a budget may grow. Any other value, even a larger number of nodes, gives other runs."""
    for name, before in old.constants.items():
        after = new.constants.get(name)
        if name == "Rules":
            for rule in sorted(({*before} ^ {*(after or ())}) & _rules(impact.old_configs) & _rules(impact.configs)):
                yield rule, f"this rule is now {'off' if rule in before else 'on'}"
        elif after is None:
            yield from [(name, f"it was {before}, and is gone")] if before else []
        elif after < before if name in impact.budgets else after != before:
            yield name, f"it was {before}, and is now {after}"


def _rules(configs: Iterable[Config]) -> set[str]:
    return {rule for config in configs for rule in config.constants.get("Rules", ())}


def _lost_properties(old: Config, new: Config) -> Iterator[tuple[str, str]]:
    before, after = (_decisive(config) for config in (old, new))
    for name in sorted(before - after) if old.expected.verdict == new.expected.verdict else ():
        if all(meaning(old, name) != meaning(new, other) for other in after):
            yield name, "it is no longer checked"


def _decisive(config: Config) -> frozenset[str]:
    """Return the properties on which the verdict rests."""
    return frozenset([config.expected.property]) if config.expected.property else checked_by([config])


def revived(old: Config, impact: Impact) -> Config:
    """Return a configuration of the base revision for today's modules, with the constants and rules that are new."""
    constants = {**impact.protocol.twin.CONSTANTS.defaults(), **old.constants}
    constants["Rules"] = sorted({*old.constants.get("Rules", ()), *_rules(impact.configs) - _rules(impact.old_configs)})
    return replace(old, spec_dir=impact.spec_dir, constants=constants)
