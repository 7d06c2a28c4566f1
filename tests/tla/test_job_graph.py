"""The job: TLA+ and the model have the same labelled graph, and give the same verdicts."""

import subprocess
from dataclasses import replace

import pytest

from rallypoint.cli.shared import spaces
from rallypoint.model.job.variants import VARIANTS
from rallypoint.spec.job import INVARIANTS, LIVENESS
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import editor, tlc
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import state_graphs

CONFIGS = [config for config in load_manifest(SPEC_DIR / "manifest_job.toml") if config.time != "long"]
VIOLATING_VARIANTS = [config for config in CONFIGS if config.without and config.expected.verdict == "violated"]
IN_CI = [config for config in CONFIGS if config not in VIOLATING_VARIANTS[1:]]
"""CI also ends with ``rallypoint explore``, which finds the violation of each variant in the model."""


@pytest.fixture(scope="module")
def runs():
    found = state_graphs([it.job() for it in IN_CI], 1, [it.expected.verdict == "holds" for it in IN_CI])
    return [(IN_CI[index], result, graph) for index, result, graph in found]


def test_every_property_and_every_rule_has_a_violating_variant():
    assert {config.expected.property for config in CONFIGS if config.without} == {*INVARIANTS, *LIVENESS} - {"TypeOK"}
    assert {rule for config in CONFIGS for rule in config.without} == set(VARIANTS)


@pytest.mark.ci
def test_tlc_gives_the_verdicts_of_the_manifest(runs):
    assert {config.name: config.surprises(result) for config, result, _ in runs} == {it.name: [] for it in IN_CI}


@pytest.mark.slow
def test_tlc_finds_the_violation_of_each_variant():
    for index, result in tlc.run_all([config.job() for config in VIOLATING_VARIANTS], parallel=2):
        assert VIOLATING_VARIANTS[index].surprises(result) == [], VIOLATING_VARIANTS[index].name


@pytest.mark.ci
def test_both_sides_have_the_same_graph(runs):
    actions = set()
    for config, _, graph in runs:
        if config.expected.verdict == "holds":
            assert not compare(graph, spaces.graph(config)), config.name
            actions |= {action for _, action, _ in graph.edges}
    assert len(actions) == 51


def released(path: str) -> str:
    command = ["git", "show", f"ee20036:{path}"]
    shown = subprocess.run(command, cwd=SPEC_DIR, capture_output=True, text=True, check=False)
    if shown.returncode:
        pytest.skip("not checked: this clone does not have ee20036")
    return shown.stdout


def test_a_released_manifest_keeps_its_counts(tmp_path):
    (tmp_path / "manifest.toml").write_text(released("tla/manifest_job.toml"))
    config = next(it for it in load_manifest(tmp_path / "manifest.toml") if it.name == "job-one-port")
    assert spaces.explore(config).sizes == {"states": 489, "edges": 672, "depth": 29}


@pytest.mark.ci
def test_a_released_cfg_file_needs_no_new_constant():
    result = tlc.run(tlc.Job(SPEC_DIR, "MCJobCrash", released("tla/MCJobCrash.cfg"), coverage=False))
    assert (result.verdict, result.states) == ("holds", 2204)


def test_a_written_cfg_file_has_the_budgets_that_have_a_default():
    config = next(it for it in CONFIGS if it.name == "job-unguarded-block")
    lines = editor.files(config)["MCJobUnguardedBlock.cfg"].splitlines()
    assert {"CONSTANT GuardKills = 1", "CONSTANT UnguardedBlocks = TRUE"} <= set(lines)


@pytest.mark.ci
def test_a_planted_difference_is_found(runs):
    config, _, graph = next(run for run in runs if run[0].name == "job-too-few")
    assert compare(graph, spaces.graph(replace(config, without=("can_form_round",))))
