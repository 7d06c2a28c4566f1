"""What a change means: the protocols, properties and clauses that it concerns, and what a reviewer must not miss."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path

from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, definitions_in
from rallypoint.spec.definitions import REST, Definition
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED, STORE, of_module
from rallypoint.spec.sources import ROOT, protocol_files
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.graph import RESULTS
from rallypoint.tla.tools.manifest import Config
from tools.review.cautions import list_some
from tools.review.changes import Change, module_files
from tools.review.formulas import closure, has_other_fairness, module_of
from tools.review.pairs import pairing, twins_of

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
    old_configs: Sequence[Config]
    """All its configurations in the base revision."""

    @property
    def spec_dir(self) -> Path:
        return next((config.spec_dir for config in self.configs), SPEC_DIR)

    @property
    def new_properties(self) -> frozenset[str]:
        """The properties that no configuration has checked before."""
        return checked_by(self.configs) - checked_by(self.old_configs)

    @cached_property
    def budgets(self) -> list[str]:
        """The constants that limit faults and choices."""
        return [name for name, place in self.protocol.twin.CONSTANTS.places().items() if place.startswith("Budget.")]

    @property
    def changes_tla_steps(self) -> bool:
        """Can the state graphs of the specification have changed?"""
        return any(_affects_steps(change, self.configs) for change in self.tla)

    @cached_property
    def changed_formulas(self) -> set[str]:
        return {name for change in self.tla for name in self.properties_changed_by(change)}

    @cached_property
    def changed_predicates(self) -> set[str]:
        return {name for change in self.python for name in self.properties_changed_by(change)}

    @property
    def properties(self) -> list[str]:
        """The properties whose own formula or predicate has changed."""
        return sorted(self.changed_formulas | self.changed_predicates)

    def properties_changed_by(self, change: Change) -> set[str]:
        names = checked_by(self.configs)
        if change.is_tla and not _affects_steps(change, self.configs):
            modules = {config.module for config in self.configs}
            return {name for name in names if any(_is_used(change, module, [name]) for module in modules)}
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
        old_configs = [config for config in old if of_module(config.module) == protocol]
        if python or tla or new_configs or len(old_configs) > len(configs):
            impacts.append(Impact(protocol, configs, python, tla, new_configs, old_configs))
    return impacts


def checked_by(configs: Iterable[Config]) -> frozenset[str]:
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
    used = (it for root in roots for it in closure(SPEC_DIR, module, root))
    return change.name == REST or any((module_of(it), it.name) == (Path(change.file).stem, change.name) for it in used)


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


# --- warnings ---------------------------------------------------------------------------------------------------------


def protocol_warnings(impact: Impact) -> Iterator[str]:
    title = impact.protocol.title
    for name in (name for name in impact.properties if name not in impact.new_properties):
        in_python, in_tla = name in impact.changed_predicates, name in impact.changed_formulas
        where = "in Python and in TLA+" if in_python and in_tla else f"only in {'TLA+' if in_tla else 'Python'}"
        yield f"{title}: the property `{name}` has changed, {where}. Make sure that it has not become weaker."
    today = {config.name: config for config in impact.configs}
    if any(has_other_fairness(old, today[old.name]) for old in impact.old_configs if old.name in today):
        yield f"{title}: the fairness has changed. Make sure that it does not assume more than real nodes do."
    folders = (f"{impact.protocol.model_folder}/", *(["model/register/"] if impact.protocol == STORE else []))
    changes_model = any(change.file.startswith(folders) for change in impact.python)
    if changes_model and not impact.changes_tla_steps:
        yield f"{title}: the model has changed, but the steps of the TLA+ specification have not."
    if impact.changes_tla_steps and not changes_model:
        yield f"{title}: the steps of the TLA+ specification have changed, but the model has not."
    yield from (f"{title}: {sentence}" for sentence in pairing(impact.protocol).unknown_names())


def clause_warnings(old: Sequence[Clause], new: Sequence[Clause]) -> Iterator[str]:
    today = {clause.id: clause for clause in new}
    for before in old:
        after = today.get(before.id)
        if after is None:
            yield f"The clause {before.id} was removed. It said: {before.statement}"
            continue
        for name in sorted(set(before.properties) - set(after.properties)):
            yield f"The clause {before.id} no longer asks for `{name}`."
        if dropped := sorted({*before.tests, *before.code} - {*after.tests, *after.code}):
            yield f"The clause {before.id} no longer names {list_some(dropped)}."
