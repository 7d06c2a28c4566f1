"""Stored manifests and cfg files still run on today's specifications."""

import re
from dataclasses import make_dataclass, replace

import pytest
from samples import slow_except
from stored_data import stored

from rallypoint.cli.main import main
from rallypoint.cli.shared import spaces
from rallypoint.spec.protocols import STORE
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.editor import select_in
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.modules import declared


def read_stored(name, commit="ee20036"):
    return stored(commit, f"tla/{name}").read_text()


def test_a_stored_manifest_keeps_its_counts(tmp_path):
    (tmp_path / "manifest.toml").write_text(read_stored("manifest_job.toml"))
    config = next(it for it in load_manifest(tmp_path / "manifest.toml") if it.name == "job-one-port")
    assert spaces.explore(config).sizes == {"states": 489, "edges": 672, "depth": 29}


@pytest.mark.parametrize(("manifest", "name"), [("manifest.toml", "crash"), ("manifest3.toml", "v3-crash")])
def test_a_stored_manifest_of_a_protocol_keeps_its_verdict(manifest, name):
    config = next(it for it in load_manifest(stored("fe4b8a2", f"tla/{manifest}")) if it.name == name)
    explored = spaces.explore(replace(config, spec_dir=SPEC_DIR))
    assert (list(explored.runs), explored.sizes["states"] > 100) == ([], True)


@pytest.mark.ci
@pytest.mark.parametrize("commit", slow_except(["ee20036", "22373ea"], "ee20036"))
def test_a_stored_cfg_file_needs_no_new_constant(commit):
    result = tlc.run(tlc.Job(SPEC_DIR, "MCJobCrash", read_stored("MCJobCrash.cfg", commit), coverage=False))
    assert (result.verdict, result.states) == ("holds", 2204)


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(["job-barrier", "job-without-has-succeeded"], "job-barrier"))
def test_a_configuration_of_the_first_stored_module_keeps_its_verdict(name, tmp_path):
    """That manifest has only 13 constants."""
    (tmp_path / "manifest.toml").write_text(read_stored("manifest_job.toml", "cf02cc5"))
    config = replace(next(it for it in load_manifest(tmp_path / "manifest.toml") if it.name == name), spec_dir=SPEC_DIR)
    result = tlc.run(replace(config.job(), coverage=not config.without))  # The command counts actions, too.
    assert (result.verdict, config.violated(result)) == (config.expected.verdict, config.expected.property)
    assert list(spaces.explore(config).runs) == [config.expected.property] * bool(config.without)


def stored_configurations(name, commit, folder):
    (folder / name).write_text(read_stored(name, commit))
    return [replace(config, spec_dir=SPEC_DIR) for config in load_manifest(folder / name)]


@pytest.mark.parametrize("commit", ["5b6c0fd", "7b3a603"])
@pytest.mark.parametrize("suffix", ["", "_dynamic", "_etcd3", "_handover", "_job", "_lifetime"])
def test_a_stored_manifest_needs_no_new_constant(suffix, commit, tmp_path):
    one_for_each_module = {it.module: it for it in stored_configurations(f"manifest{suffix}.toml", commit, tmp_path)}
    for config in one_for_each_module.values():
        given = {*re.findall(r"\w+", config.job().cfg), *re.findall(r"(\w+)\s*<-", config.source())}
        assert set(declared(config.source())) <= given, config.name


@pytest.mark.slow
@pytest.mark.parametrize("name", ["manifest_handover.toml", "manifest_lifetime.toml"])
def test_the_configurations_of_a_stored_manifest_keep_their_verdicts(name, tmp_path):
    configs = [config for config in stored_configurations(name, "7b3a603", tmp_path) if config.time != "long"]
    results = {config.name: tlc.run(replace(config.job(), coverage=False)) for config in configs}
    assert {name: result.verdict for name, result in results.items()} == {
        config.name: config.expected.verdict for config in configs
    }


@pytest.fixture
def stored_modules():
    """The folder that ``rallypoint tlc --write`` has given to a user."""
    return stored("9281c90b", "tla")


def test_a_stored_copy_of_the_modules_defines_all_that_its_configurations_name(stored_modules):
    manifests = [file.read_text() for file in stored_modules.glob("*.toml")]
    names = set(re.findall(r'^name = "(.+)"', "".join(manifests), re.M)) & {it.name for it in load_manifest()}
    names.remove("v3-late-grant-revives-lease")  # Its verdict has been corrected, with a property of its own.
    for config in select_in(stored_modules, load_manifest(), sorted(names), []):
        named, source = {*config.invariants, *config.tlc_properties, *config.replaced.values()}, config.source()
        assert [name for name in named if name not in source] == [], config.name


@pytest.mark.ci
def test_a_property_that_a_copy_lacks_is_named(stored_modules, capsys):
    assert main(["tlc", "lost-join", "--spec-dir", str(stored_modules)]) == 0
    assert re.search(r"warning: not checked, .*LastCallIsKept", capsys.readouterr().out)


def test_a_new_constant_needs_only_a_default_in_the_model(tmp_path, monkeypatch):
    (tmp_path / "Store.tla").write_text("---- MODULE Store ----\nCONSTANTS\n    Unit\nSpec == TRUE\n====\n")
    monkeypatch.setattr(STORE.twin, "CONSTANTS", Constants(make_dataclass("Rules", [("unit", int, 7)])))
    entry = next(it for it in load_manifest() if it.module == "Store")
    assert "CONSTANT Unit = 7" in replace(entry, spec_dir=tmp_path).job().cfg


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(["lost-reply", "lost-reply-upstream"], "lost-reply-upstream"))
def test_a_stored_copy_of_the_modules_keeps_its_verdicts(stored_modules, name):
    [config] = select_in(stored_modules, load_manifest(), [name], [])
    assert config.surprises(tlc.run(replace(config.job(), coverage=False))) == []
