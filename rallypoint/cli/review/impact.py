"""What a change means: the protocols, properties and clauses that it concerns, and what a reviewer must not miss."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from rallypoint.cli.review.cautions import list_some
from rallypoint.cli.review.changes import Change
from rallypoint.cli.review.pairs import pairing, twins_of
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, definitions_in
from rallypoint.spec.definitions import REST, Definition
from rallypoint.spec.protocols import MODELLED, STORE, Protocol, of_module
from rallypoint.spec.sources import ROOT, module_files, protocol_files
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.graph import RESULTS
from rallypoint.tla.tools.manifest import Config, Counts

PROOF_ROOTS = (
    "Given",
    "Init",
    "Next",
    "OtherActions",
    "Invariant",
    "Proved",
    "ConstantLemmas",
    "StateLemmas",
    "ReliesOn",
    "Small",
)
"""The definitions with which the prover starts."""
TRACE_ROOTS = ("Started", "TraceNext", "Init", "Next", "StepInit", "StepNext")
"""The definitions with which TLC starts when it validates a trace."""


@dataclass(frozen=True)
class Impact:
    """What a change means for one protocol."""

    protocol: Protocol
    configs: Sequence[Config]
    """All its configurations."""
    python: Sequence[Change]
    """The changes of its model and predicates, and of the code that they import."""
    tla: Sequence[Change]
    """The changes of the TLA+ modules that its configurations use."""
    new_configs: Sequence[Config]
    """The configurations whose entries in the manifest are new or have changed."""
    new_properties: frozenset[str] = frozenset()
    """The properties that no configuration has checked before."""

    @property
    def changes_tla_steps(self) -> bool:
        """Can the state graphs of the specification have changed?"""
        return any(_affects_steps(change, self.configs) for change in self.tla)

    @property
    def properties(self) -> list[str]:
        """The properties whose own formula or predicate has changed."""
        return sorted({name for change in (*self.python, *self.tla) for name in self.properties_changed_by(change)})

    def properties_changed_by(self, change: Change) -> set[str]:
        names = _checked(self.configs)
        if change.is_tla and not _affects_steps(change, self.configs):
            modules = {config.module for config in self.configs}
            return {name for name in names if any(change.name in _tla_uses(module, name) for module in modules)}
        if change.file.startswith("spec/"):
            uses = {name: _predicate_uses(name, self.protocol) for name in names}
            in_table = set(re.findall(r'"(\w+)"', "\n".join(re.findall(r"^[+-].*", change.diff(), re.M))))
            return {name for name in names if (change.file, change.name) in uses[name] or name in in_table}
        return set()


def find_impacts(changes: Sequence[Change], manifest: Sequence[Config], old: Sequence[Config]) -> list[Impact]:
    """Return the impact on each protocol that the changes or the differences of the two manifests concern."""
    old_entries = {config.name: _entry(config) for config in old}
    impacts = []
    for protocol in MODELLED:
        configs = [config for config in manifest if of_module(config.module) == protocol]
        modules = {file for config in configs for file in module_files(config.module)}
        python = [change for change in changes if not change.is_tla and change.file in protocol_files(protocol)]
        tla = [change for change in changes if change.file in modules]
        new_configs = [config for config in configs if _entry(config) != old_entries.get(config.name)]
        if python or tla or new_configs:
            new_properties = _checked(configs) - _checked(it for it in old if of_module(it.module) == protocol)
            impacts.append(Impact(protocol, configs, python, tla, new_configs, new_properties))
    return impacts


def _checked(configs: Iterable[Config]) -> frozenset[str]:
    return frozenset(name for config in configs for name in (*config.invariants, *config.tlc_properties))


def _entry(config: Config) -> Config:
    return replace(config, spec_dir=SPEC_DIR, about="")


def has_same_size(config: Config, other: Config) -> bool:
    """Do two entries of manifests describe the same nodes, rules and faults?"""
    shared = config.constants.keys() & other.constants.keys()
    same_constants = all(config.constants[name] == other.constants[name] for name in shared)
    return same_constants and (config.specification, config.without) == (other.specification, other.without)


# --- which definition uses which --------------------------------------------------------------------------------------


def _used_by(roots: Iterable[Definition], known: Sequence[Definition]) -> list[Definition]:
    """Return the roots and all known definitions that they use, directly or not. Names are matched without types."""
    found = list(roots)
    for definition in found:  # The list grows while it is read.
        found += [other for other in known if _short_name(other.name) in definition.uses and other not in found]
    return found


def _short_name(name: str) -> str:
    return name.rpartition(".")[2]


@cache
def _tla_uses(module: str, name: str) -> frozenset[str]:
    known = [definition for file in module_files(module) for definition in definitions_in(file).values()]
    return frozenset(used.name for used in _used_by((root for root in known if root.name == name), known))


@cache
def _predicate_uses(name: str, protocol: Protocol) -> frozenset[tuple[str, str]]:
    place = clauses.predicate(name, protocol)
    if place is None:
        return frozenset()
    files = [file for file in protocol_files(protocol) if file.startswith("spec/")]
    known = [definition for file in files for definition in definitions_in(file).values()]
    return frozenset((used.file, used.name) for used in _used_by([clauses.definition_at(place)], known))


def _affects_steps(change: Change, configs: Iterable[Config]) -> bool:
    return any(_is_used(change, it.module, (it.specification, RESULTS, *it.replaced.values())) for it in configs)


def evaluates(config: Config, change: Change) -> bool:
    """Does TLC need this changed definition for the configuration?"""
    roots = (config.specification, *config.replaced.values(), *config.invariants, *config.tlc_properties, RESULTS)
    return change.name not in config.replaced and _is_used(change, config.module, roots)


def is_used_by_proof(module: str, change: Change) -> bool:
    """Does the prover need this changed definition for the proof in this module?"""
    return _is_used(change, module, PROOF_ROOTS)


def is_used_by_trace(module: str, change: Change) -> bool:
    """Does TLC need this changed definition to validate a trace with this module?"""
    return _is_used(change, module, TRACE_ROOTS)


def _is_used(change: Change, module: str, roots: Iterable[str]) -> bool:
    if change.file not in module_files(module):
        return False
    return change.name == REST or any(change.name in _tla_uses(module, root) for root in roots)


# --- clauses and twins ------------------------------------------------------------------------------------------------


def clauses_of(change: Change, impacts: Sequence[Impact], known: Sequence[Clause]) -> list[Clause]:
    """Return the clauses of the changed property, or else those that name the definition or its nearest callers."""
    properties = {(impact.protocol, name) for impact in impacts for name in _properties(impact, change)}
    if properties:
        return [clause for clause in known if any((clause.protocol, name) in properties for name in clause.properties)]
    folder = Path(change.file).parent
    files = [change.file] if change.is_tla else [str(file.relative_to(ROOT)) for file in (ROOT / folder).glob("*.py")]
    unvisited = [other for file in files for other in definitions_in(file).values() if other.name != REST]
    level = [definition for definition in (change.after or change.before,) if definition]
    while level:
        python = [twin for definition in level for twin in _in_python(definition, change)]
        if found := [clause for clause in known if any(_names(clause, definition) for definition in python)]:
            return found
        names = {_short_name(definition.name) for definition in level}
        level = [caller for caller in unvisited if caller.uses & names]
        unvisited = [other for other in unvisited if other not in level]
    return []


def _properties(impact: Impact, change: Change) -> set[str]:
    return impact.properties_changed_by(change) if change in (*impact.python, *impact.tla) else set()


def _in_python(definition: Definition, change: Change) -> list[Definition]:
    if not definition.is_tla:
        return [definition]
    return twins_of(definition, change.before if definition == change.after else None)


def _names(clause: Clause, definition: Definition) -> bool:
    """Return whether the clause names this definition. A clause that names a class names its methods, too."""
    references = {reference.replace("::", ":") for reference in (*clause.code, *clause.tests)}
    return any(f"{definition.file}:{name}" in references for name in (definition.name, definition.name.split(".")[0]))


def twin_of(definition: Definition) -> Definition | None:
    """Return the first twin of a definition: ``IsBroken`` for ``is_broken``, and the reverse."""
    return next(iter(twins_of(definition)), None)


# --- warnings ---------------------------------------------------------------------------------------------------------


def protocol_warnings(impact: Impact) -> Iterator[str]:
    title = impact.protocol.title
    for name in (name for name in impact.properties if name not in impact.new_properties):
        in_python, in_tla = (
            any(name in impact.properties_changed_by(change) for change in side) for side in (impact.python, impact.tla)
        )
        where = "in Python and in TLA+" if in_python and in_tla else f"only in {'TLA+' if in_tla else 'Python'}"
        yield f"{title}: the property `{name}` has changed, {where}. Make sure that it has not become weaker."
    folders = (f"{impact.protocol.model_folder}/", *(["model/register/"] if impact.protocol == STORE else []))
    changes_model = any(change.file.startswith(folders) for change in impact.python)
    if changes_model and not impact.changes_tla_steps:
        yield f"{title}: the model has changed, but the steps of the TLA+ specification have not."
    if impact.changes_tla_steps and not changes_model:
        yield f"{title}: the steps of the TLA+ specification have changed, but the model has not."
    yield from (f"{title}: {sentence}" for sentence in pairing(impact.protocol).unknown_names())


def manifest_warnings(old: Sequence[Config], new: Sequence[Config]) -> Iterator[str]:
    """Yield each way in which the manifest checks less than before, or expects another verdict."""
    today = {config.name: config for config in new}
    new_rules = _rules(new) - _rules(old)
    names: dict[str, list[str]] = {}
    for config in old:
        for difference in _differences(config, today.get(config.name), new_rules):
            names.setdefault(difference, []).append(config.name)
    for difference, configs in names.items():
        yield f"{difference}: {list_some(configs)}."


def _rules(configs: Iterable[Config]) -> set[str]:
    return {rule for config in configs for rule in config.constants.get("Rules", ())}


def _differences(old: Config, new: Config | None, new_rules: set[str]) -> Iterator[str]:
    if new is None:
        yield "Removed from the manifest"
        return
    for name in sorted({*old.invariants, *old.tlc_properties} - {*new.invariants, *new.tlc_properties}):
        yield f"`{name}` is no longer checked in"
    if old.expected.property != new.expected.property:
        yield "The manifest expects another verdict for"
    for name in sorted((old.constants.keys() & new.constants.keys()) - {"Rules"}):
        if old.constants[name] != new.constants[name]:
            yield f"`{name}` was {old.constants[name]}, and is now {new.constants[name]}, in"
    for rule in sorted(((_rules([old]) ^ _rules([new])) | ({*old.without} ^ {*new.without})) - new_rules):
        yield f"The rule `{rule}` was switched on or off in"
    if old.specification != new.specification:
        yield f"The specification is now `{new.specification}` in"
    if (old.constraint, old.view) != (new.constraint, new.view):
        yield "Another constraint or view limits the search of"
    if new.time == "long" and old.time != "long":
        yield "No longer run by CI"
    if new.counts == Counts() != old.counts:
        yield "The number of states is no longer compared in"


def clause_warnings(old: Sequence[Clause], new: Sequence[Clause]) -> Iterator[str]:
    today = {clause.id: clause for clause in new}
    for before in old:
        after = today.get(before.id)
        if after is None:
            yield f"The clause {before.id} was removed. It said: {before.statement}"
            continue
        if after.statement != before.statement:
            yield rewording(before, after)
        for name in sorted(set(before.properties) - set(after.properties)):
            yield f"The clause {before.id} no longer asks for `{name}`."
        if dropped := sorted({*before.tests, *before.code} - {*after.tests, *after.code}):
            yield f"The clause {before.id} no longer names {list_some(dropped)}."


def rewording(before: Clause, after: Clause) -> str:
    return f'The clause {before.id} said "{before.statement}" It now says "{after.statement}"'
