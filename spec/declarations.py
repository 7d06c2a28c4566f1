"""Checks that a specification and its model declare the same constants, rules and properties.

Each of these is declared once in TLA+ and once in Python, and ``tools.generate`` derives the defaults of the manifests
from Python. A name that only one side has would be ignored by the other, so each message says where to add it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import fields
from importlib import import_module
from typing import Any

from rallypoint.model.errors import UnusableError
from rallypoint.spec.definitions import REST, Definition, parse_definitions
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import ROOT, tla_modules
from rallypoint.tla.tools.constants import field_name
from rallypoint.tla.tools.graph import RESULTS
from rallypoint.tla.tools.manifest import Config, load_manifest
from rallypoint.tla.tools.modules import declared, read_source, settable, uncommented
from rallypoint.tla.tools.tables import read

_FORMULAS = {"vars", "Spec", "Fair", "FairWithoutTtl"}
_OF_PYTORCH = {"pytorch", "reread"}
"""The ``[variants]`` that select PyTorch's node, and are no rules of ours."""


def manifest_file(protocol: Protocol) -> str:
    """Return the manifest that has the defaults and the variants of a protocol. The register has none of its own."""
    return "tla/manifest.toml" if protocol.name == "etcd" else protocol.path("tla", f"manifest_{protocol.name}.toml")


def switches(protocol: Protocol) -> list[str]:
    """Return the fields of the protocol's ``Rules`` that switch a rule off. They are True by default."""
    rules = [kind for kind in protocol.twin.CONSTANTS.kinds if kind.__name__ == "Rules"]
    return [field.name for kind in rules for field in fields(kind) if field.default is True]


def find_mismatches(protocol: Protocol) -> dict[str, str]:
    """Return each name that one side of a protocol lacks, with a sentence that says where to add it."""
    sides = _Sides(protocol)
    found: dict[str, str] = {}
    for name, sentence in (*sides.constants(), *sides.types(), *sides.rules(), *sides.operators(), *sides.properties()):
        found.setdefault(name, sentence)
    return found


def find_obstacles(protocol: Protocol) -> dict[str, str]:
    """Return the mismatches. If there are none, return the manifest if its defaults are behind the model.

    A rule that the defaults lack would be switched off in the model but not in TLA+, and TLC would lack a constant.
    """
    if mismatches := find_mismatches(protocol):
        return mismatches
    given = _read_manifest(protocol).get("defaults", {}).get("constants")
    if given is None:
        return {}
    needed = set(declared(uncommented(read_source(ROOT / protocol.tla_file()))))
    if set(given.get("Rules", ())) == set(switches(protocol)) and needed <= given.keys():
        return {}
    file = manifest_file(protocol)
    return {file: f"The defaults in {file} are out of date: run `python -m tools.generate`."}


def require_agreement(protocol: Protocol) -> None:
    """Raise UnusableError if one side of the protocol lacks a name, or if its manifest is behind the model."""
    if obstacles := find_obstacles(protocol):
        raise UnusableError("TLA+ and Python declare different names", protocol.title, " ".join(obstacles.values()))


def _read_manifest(protocol: Protocol) -> Mapping[str, Any]:
    file = ROOT / manifest_file(protocol)
    return read(file) if file.is_file() else {}


class _Sides:
    """What both sides of one protocol declare. Each public method yields the names that differ, with a sentence."""

    def __init__(self, protocol: Protocol) -> None:
        self._protocol = protocol
        self._module, self._manifest = protocol.tla_file(), manifest_file(protocol)
        self._configs = [config for config in load_manifest() if of_module(config.module) == protocol]
        files = [file for file in tla_modules(protocol) if not file.endswith(("Proof.tla", "Trace.tla"))]
        self._texts = {file: read_source(ROOT / file) for file in files}
        self._definitions: list[Definition] = [
            definition for file, text in self._texts.items() for definition in parse_definitions(file, text).values()
        ]
        self._defined = {definition.name for definition in self._definitions}
        self._source = "".join(map(uncommented, self._texts.values()))

    def _file_of(self, kind: type) -> str:
        return kind.__module__.removeprefix("rallypoint.").replace(".", "/") + ".py"

    def constants(self) -> Iterator[tuple[str, str]]:
        constants = self._protocol.twin.CONSTANTS
        places = constants.places()
        homes = {kind.__name__: f"{kind.__name__} in {self._file_of(kind)}" for kind in constants.kinds}
        home = f"{homes.get('Rules', homes['Config'])} (or to {homes['Budget']}, if it limits a fault)"
        for name in declared(self._source):
            if name not in (*places, "Rules"):
                todo = f"add the field `{field_name(name)}`, an int or a bool that is False by default, to {home}"
                yield name, f"The constant {name} is only in TLA+: {todo}."
        for name, place in places.items():
            if name not in settable(self._source):
                todo = f"add {name} to the CONSTANTS of {self._module}"
                yield name, f"The constant {place} is only in Python: {todo}."

    def types(self) -> Iterator[tuple[str, str]]:
        """Check that the proof knows each constant. The prover would say so only when it gets to its first use."""
        file = self._protocol.tla_file("Proof")
        given = parse_definitions(file, read_source(ROOT / file)).get("Given") if (ROOT / file).is_file() else None
        for name in declared(uncommented(self._texts[self._module])):
            if given and name not in given.uses:
                todo = f"add a conjunct such as `{name} \\in Nat` to Given in {file}"
                yield f"the type of {name}", f"The constant {name} has no type in the proof: {todo}."

    def rules(self) -> Iterator[tuple[str, str]]:
        variants = f"{self._protocol.model_folder}/variants.py"
        has_variants = (ROOT / variants).is_file() and (ROOT / self._manifest).is_file()
        places = self._places_with_variants(variants) if has_variants else self._places_without_variants()
        for name in sorted({name for names in places.values() for name in names}):
            if lacking := [place for place, names in places.items() if name not in names]:
                yield name, f"The rule {name} is incomplete: add it to {', and to '.join(lacking)}."

    def _places_with_variants(self, variants: str) -> Mapping[str, Collection[str]]:
        of_model = import_module(f"{self._protocol.model_package}.variants").VARIANTS
        of_tla = _read_manifest(self._protocol).get("variants", {}).keys() - _OF_PYTORCH
        places = {f"VARIANTS in {variants}": of_model, f"[variants] in {self._manifest}": of_tla}
        if fields_ := switches(self._protocol):
            places = {f"Rules in {self._protocol.model_folder}/rules.py, as a bool that is True": fields_, **places}
        return places

    def _places_without_variants(self) -> Mapping[str, Collection[str]]:
        """The register's configurations list their rules. One that none of them lists would be off in every search."""
        rules = next((kind for kind in self._protocol.twin.CONSTANTS.kinds if kind.__name__ == "Rules"), None)
        if rules is None:
            return {}
        holding = (config for config in self._configs if not config.expected.property)
        return {
            f"Rules in {self._file_of(rules)}, as a bool that is True": switches(self._protocol),
            f'{self._module}, as `"NAME" \\in Rules`': re.findall(r'"(\w+)" +\\(?:not)?in +Rules\b', self._source),
            f"`Rules` in the configurations of {self._protocol.module} that must hold": {
                rule for config in holding for rule in config.constants.get("Rules", ())
            },
        }

    def operators(self) -> Iterator[tuple[str, str]]:
        """Check the operators that the variants replace, and those that replace them."""
        for rule, table in _read_manifest(self._protocol).get("variants", {}).items():
            for old, new in table.items():
                for name, file in ((old, self._module), (new, self._protocol.tla_file("Variants"))):
                    if name not in self._defined:
                        yield name, f"The variant {rule} in {self._manifest} needs {name}: define it in {file}."

    def properties(self) -> Iterator[tuple[str, str]]:
        stated, file = self._protocol.properties, self._protocol.spec_file
        of_model = [*stated.INVARIANTS, *self._protocol.action_properties, *stated.NEVER, *stated.LIVENESS]
        for name in of_model:
            if name not in self._defined:
                yield name, f"The property {name} is only in {file}: define it in {self._module}."
        for name in (*(name for config in self._configs for name in _needs_predicate(config)), *self._unused()):
            if name not in of_model:
                tables = "INVARIANTS (or ACTION_PROPERTIES, NEVER or LIVENESS)"
                todo = f"write its predicate in {file}, and enter that in {tables}"
                if name in self._defined:
                    yield name, f"The property {name} is only in TLA+: {todo}."
                else:
                    yield name, f"The property {name} is only in a manifest: define it in {self._module}, {todo}."

    def _unused(self) -> list[str]:
        """Return the main module's formulas that nothing refers to. They can only be meant as properties."""
        used = {name for it in self._definitions for name in it.uses - {it.name}}
        used |= {name for config in self._configs for name in (config.specification, *config.tlc_properties)}
        used |= {name for config in self._configs for name in (config.symmetry, config.view, config.constraint)}
        formulas = re.findall(r"^(\w+) *==", uncommented(self._texts[self._module]), re.M)
        return [name for name in formulas if name not in (*used, *_FORMULAS, RESULTS, REST)]


def _needs_predicate(config: Config) -> tuple[str, ...]:
    """Only TLC checks a refinement. The model checks the properties of fair runs, too."""
    return (*config.safety, *(config.properties if config.specification.startswith("Fair") else ()))
