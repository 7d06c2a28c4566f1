"""Each name of a protocol is declared once on each side. The rest follows, or an error says what is missing."""

from __future__ import annotations

import json
import re
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from rallypoint.cli.shared import spaces
from rallypoint.model.errors import UnusableError
from rallypoint.spec import declarations
from rallypoint.spec.protocols import MODELLED, PROTOCOLS
from rallypoint.spec.sources import ROOT
from rallypoint.testing.traces import files
from rallypoint.testing.traces.protocols import of
from rallypoint.tla.tools import trace
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.manifest import load_manifest, select
from rallypoint.tla.tools.output import TlcResult
from tools import defaults, pins

ETCD, ETCD3, _ = PROTOCOLS
each_protocol = pytest.mark.parametrize("protocol", MODELLED, ids=lambda it: it.name)
each_etcd = pytest.mark.parametrize("protocol", [ETCD, ETCD3], ids=lambda it: it.name)


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Return a function that edits a copy of ``tla/``, which the checks then read."""
    shutil.copytree(ROOT / "tla", tmp_path / "tla", ignore=shutil.ignore_patterns("tools"))
    (tmp_path / "model").symlink_to(ROOT / "model")
    monkeypatch.setattr(declarations, "ROOT", tmp_path)
    monkeypatch.setattr(defaults, "ROOT", tmp_path)

    def replace_once(file, old, new):
        text = (tmp_path / file).read_text()
        assert old in text
        (tmp_path / file).write_text(text.replace(old, new, 1))

    return replace_once


def add_field(protocol, monkeypatch, name, default):
    """Give the protocol's ``Rules`` another field, and return that class."""
    config, rules, budget = protocol.twin.CONSTANTS.kinds
    body = {"__annotations__": {name: type(default).__name__}, name: default, "__module__": rules.__module__}
    extended = dataclass(frozen=True)(type("Rules", (rules,), body))
    monkeypatch.setattr(protocol.twin.CONSTANTS, "kinds", (config, extended, budget))
    monkeypatch.setattr(protocol.twin, "Rules", extended)
    return extended


@each_protocol
def test_both_sides_declare_the_same_names(protocol):
    declarations.require_agreement(protocol)


def test_the_defaults_of_the_manifests_are_those_of_the_models():
    stale = [file.name for file, text in defaults.files().items() if file.read_text() != text]
    assert stale == [], "run python -m tools.generate"


@each_protocol
def test_a_constant_and_an_invariant_that_only_tla_has_are_errors(protocol, edit):
    edit(protocol.tla_file(), "\nVARIABLE", "\nCONSTANT BatchSize\nIsSmall == BatchSize < 3\nVARIABLE")
    found = declarations.find_mismatches(protocol)
    if (ROOT / (proof := protocol.tla_file("Proof"))).is_file():
        assert f"Given in {proof}" in found.pop("the type of BatchSize")
    assert list(found) == ["BatchSize", "IsSmall"]
    assert "`batch_size`" in found["BatchSize"]
    assert f"in {protocol.model_folder}/" in found["BatchSize"]
    assert protocol.spec_file in found["IsSmall"]


@each_etcd
def test_a_constant_and_an_invariant_that_only_python_has_are_errors(protocol, monkeypatch):
    add_field(protocol, monkeypatch, "batch_size", 1)
    monkeypatch.setitem(protocol.properties.INVARIANTS, "IsSmall", lambda config, state: True)
    found = declarations.find_mismatches(protocol)
    assert list(found) == ["BatchSize", "IsSmall"]
    assert all(protocol.tla_file() in sentence for sentence in found.values())
    with pytest.raises(UnusableError, match="add BatchSize to the CONSTANTS"):
        declarations.require_agreement(protocol)


@each_etcd
def test_a_rule_names_each_place_that_lacks_it(protocol, edit, monkeypatch):
    manifest = declarations.manifest_file(protocol)
    edit(manifest, "[variants]\n", '[variants]\nnew_rule = { IsNew = "IsOld" }\n')
    found = declarations.find_mismatches(protocol)
    assert f"{protocol.model_folder}/rules.py" in found["new_rule"]
    assert f"{protocol.model_folder}/variants.py" in found["new_rule"]
    assert protocol.tla_file() in found["IsNew"]
    assert protocol.tla_file("Variants") in found["IsOld"]
    add_field(protocol, monkeypatch, "other_rule", True)
    assert f"[variants] in {manifest}" in declarations.find_mismatches(protocol)["other_rule"]


def test_a_rule_of_the_register_is_not_left_out_of_the_searches(edit, monkeypatch):
    [register] = (protocol for protocol in MODELLED if protocol.name == "register")
    add_field(register, monkeypatch, "of_python", True)
    edit("tla/Register.tla", '"read_back" \\in Rules', '"read_back" \\in Rules /\\ "of_tla" \\in Rules')
    found = declarations.find_mismatches(register)
    assert list(found) == ["of_python", "of_tla"]
    assert "tla/Register.tla" in found["of_python"]
    assert "model/register/operation.py" in found["of_tla"]
    assert all("configurations" in sentence for sentence in found.values())


def test_a_rule_is_not_switched_off_silently_by_stale_defaults(edit):
    edit("tla/manifest.toml", 'Rules = ["owned_slots", ', "Rules = [")
    with pytest.raises(UnusableError, match=r"run `python -m tools\.generate`"):
        declarations.require_agreement(ETCD)


@each_etcd
def test_a_new_field_reaches_the_model_the_manifest_and_the_traces(protocol, edit, monkeypatch, tmp_path):
    rules = add_field(protocol, monkeypatch, "batch_size", 1)
    edit(protocol.tla_file(), "    Min, Max, ", "    BatchSize, Min, Max, ")
    edit(protocol.tla_file("Proof"), "Given ==\n", "Given ==\n    /\\ BatchSize \\in Nat\n")
    monkeypatch.setattr(trace, "SPEC_DIR", tmp_path / "tla")
    assert declarations.find_mismatches(protocol) == {}
    assert "\nBatchSize = 1\n" in defaults.files()[tmp_path / declarations.manifest_file(protocol)]

    entry = next(config for config in load_manifest() if config.module == protocol.module)
    assert protocol.twin.model_config(entry).rules.batch_size == 1  # As in a stored manifest.
    assert (
        protocol.twin.model_config(replace(entry, constants={**entry.constants, "BatchSize": 3})).rules.batch_size == 3
    )

    recorded = of(rules.__base__(1, 2))
    run = trace.Trace(rules(1, 2, batch_size=3), [], {"a": (0, 0)})
    assert "BatchSize <- 3" in trace.modules(recorded.specification, [run])[trace.MODULE]


@pytest.mark.parametrize(("default", "assumed"), [(2, 2), (True, False)], ids=["constant", "rule"])
def test_a_stored_trace_has_the_default_of_a_new_constant_and_lacks_a_new_rule(default, assumed, monkeypatch):
    stored = next((ROOT / "tests/tools/traces/fe4b8a2").glob("*.jsonl"))
    recorded = of(files.read(stored).rules)
    protocol = next(it for it in PROTOCOLS if recorded.rules in it.twin.CONSTANTS.kinds)
    opening = json.loads(stored.read_text().partition("\n")[0])
    monkeypatch.setattr(recorded, "rules", add_field(protocol, monkeypatch, "new_field", default))
    _, rules = files._opened(opening)
    assert (rules.new_field, rules.members_decide) == (assumed, True)
    del opening["rules"]["keep_alive_ttl"]
    with pytest.raises(ValueError, match="keep_alive_ttl: this field is missing"):
        files._opened(opening)


def test_a_field_without_a_default_needs_a_value():
    @dataclass
    class Config:
        batch_size: int

    with pytest.raises(UnusableError, match="BatchSize has no value"):
        Constants(Config).build(Config, {})


def test_a_failure_of_tlc_names_the_constant_without_a_value():
    [entry] = select(load_manifest(), ["crash"])
    entry = replace(entry, constants={name: value for name, value in entry.constants.items() if name != "Max"})
    _, advice = entry.surprises(TlcResult("harness failed", 1.0, reason="TLC has stopped"))
    assert advice.startswith("Max has no value")


@pytest.mark.parametrize(
    ("name", "numbers"), [("lost-counter", "\ncounts = {"), ("lost-counter-upstream", ", steps = ")]
)
def test_a_new_configuration_gets_its_numbers(name, numbers, tmp_path: Path):
    text = (ROOT / "tla/manifest.toml").read_text()
    start = text.index(numbers, text.index(f'name = "{name}"\n'))
    end = text.index("}", start) + (1 if "counts" in numbers else -1)
    (tmp_path / "manifest.toml").write_text(text[:start] + text[end:])
    renewed, wrong_verdicts = pins.renewed(tmp_path / "manifest.toml", [name])
    rough_size = re.compile(r"(?<=, states = )\d+(?= \})")
    assert (rough_size.sub("", renewed), wrong_verdicts) == (rough_size.sub("", text), 0)


def test_the_manifests_know_the_size_of_each_search():
    searched = (config for config in load_manifest() if not spaces.left_to_tlc(config))
    assert [config.name for config in searched if not (config.counts.states or config.expected.states)] == []
