"""The manifests and cfg files of earlier releases still run on today's specifications."""

import re
import subprocess
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.cli.shared import spaces
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.editor import select_in
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.modules import declared


def released(path: str, release: str = "ee20036") -> str:
    command = ["git", "show", f"{release}:{path}"]
    shown = subprocess.run(command, cwd=SPEC_DIR, capture_output=True, text=True, check=False)
    if shown.returncode:
        pytest.skip(f"not checked: this clone does not have {release}")
    return shown.stdout


def test_a_released_manifest_keeps_its_counts(tmp_path):
    (tmp_path / "manifest.toml").write_text(released("tla/manifest_job.toml"))
    config = next(it for it in load_manifest(tmp_path / "manifest.toml") if it.name == "job-one-port")
    assert spaces.explore(config).sizes == {"states": 489, "edges": 672, "depth": 29}


@pytest.mark.ci
@pytest.mark.parametrize("release", slow_except(["ee20036", "22373ea"], "ee20036"))
def test_a_released_cfg_file_needs_no_new_constant(release):
    result = tlc.run(tlc.Job(SPEC_DIR, "MCJobCrash", released("tla/MCJobCrash.cfg", release), coverage=False))
    assert (result.verdict, result.states) == ("holds", 2204)


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(["job-barrier", "job-without-has-succeeded"], "job-barrier"))
def test_a_configuration_of_the_first_released_module_keeps_its_verdict(name, tmp_path):
    """That release had no cfg file, and only 13 constants."""
    (tmp_path / "manifest.toml").write_text(released("tla/manifest_job.toml", "cf02cc5"))
    config = replace(next(it for it in load_manifest(tmp_path / "manifest.toml") if it.name == name), spec_dir=SPEC_DIR)
    result = tlc.run(replace(config.job(), coverage=not config.without))  # The command counts actions, too.
    assert (result.verdict, config.violated(result)) == (config.expected.verdict, config.expected.property)
    assert list(spaces.explore(config).runs) == [config.expected.property] * bool(config.without)


def released_configurations(name, release, folder):
    (folder / name).write_text(released(f"tla/{name}", release))
    return [replace(config, spec_dir=SPEC_DIR) for config in load_manifest(folder / name)]


@pytest.mark.parametrize("release", ["5b6c0fd", "7b3a603"])
@pytest.mark.parametrize("suffix", ["", "_dynamic", "_etcd3", "_handover", "_job", "_lifetime"])
def test_a_released_manifest_needs_no_new_constant(suffix, release, tmp_path):
    one_for_each_module = {it.module: it for it in released_configurations(f"manifest{suffix}.toml", release, tmp_path)}
    for config in one_for_each_module.values():
        given = {*re.findall(r"\w+", config.job().cfg), *re.findall(r"(\w+)\s*<-", config.source())}
        assert set(declared(config.source())) <= given, config.name


@pytest.mark.slow
@pytest.mark.parametrize("name", ["manifest_handover.toml", "manifest_lifetime.toml"])
def test_the_configurations_of_a_released_manifest_keep_their_verdicts(name, tmp_path):
    configs = [config for config in released_configurations(name, "7b3a603", tmp_path) if config.time != "long"]
    results = {config.name: tlc.run(replace(config.job(), coverage=False)) for config in configs}
    assert {name: result.verdict for name, result in results.items()} == {
        config.name: config.expected.verdict for config in configs
    }


@pytest.fixture(scope="module")
def released_modules(tmp_path_factory):
    """The folder that ``rallypoint tlc --write`` of 0.5.0 has given to a user."""
    folder = tmp_path_factory.mktemp("modules")
    for name in released("tla", "9281c90b").split():
        if name.endswith(".tla") and not name.startswith("MC"):
            (folder / name).write_text(released(f"tla/{name}", "9281c90b"))
    return folder


def test_a_released_copy_of_the_modules_defines_all_that_its_configurations_name(released_modules):
    manifests = [released(f"tla/{name}", "9281c90b") for name in released("tla", "9281c90b").split() if ".toml" in name]
    names = set(re.findall(r'^name = "(.+)"', "".join(manifests), re.M))
    names.remove("v3-late-grant-revives-lease")  # Its verdict has been corrected, with a property of its own.
    for config in select_in(released_modules, load_manifest(), sorted(names), []):
        named, source = {*config.invariants, *config.tlc_properties, *config.replaced.values()}, config.source()
        assert [name for name in named if name not in source] == [], config.name


@pytest.mark.ci
@pytest.mark.parametrize("name", ["lost-reply", "lost-reply-upstream"])
def test_a_released_copy_of_the_modules_keeps_its_verdicts(released_modules, name):
    [config] = select_in(released_modules, load_manifest(), [name], [])
    assert config.surprises(tlc.run(replace(config.job(), coverage=False))) == []
