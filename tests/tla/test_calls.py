"""The overlapping calls of a handler keep their promises, in Calls.tla and with the handler's own machine."""

from dataclasses import replace
from graphlib import TopologicalSorter

import pytest
from samples import slow_except

from rallypoint.cli.check.formal import check_tla
from rallypoint.cli.shared import spaces
from rallypoint.tla import find_file
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import run
from rallypoint.tla.tools.twin import numbered

CONFIGS = {config.name: config for config in load_manifest(find_file("manifest_calls.toml"))}
SHORT = [name for name, config in CONFIGS.items() if config.time != "long"]
HOLDING = [name for name in SHORT if CONFIGS[name].expected.verdict == "holds"]

pytestmark = pytest.mark.ci


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in CONFIGS if name not in SHORT])
def test_the_model_has_the_verdicts_of_the_long_configurations(name):
    """CI runs ``rallypoint explore``, which searches the others."""
    assert spaces.explore(CONFIGS[name]).surprises() == []


@pytest.mark.parametrize("name", slow_except(HOLDING, "calls-two"))
def test_tlc_and_the_model_have_the_same_graph(name):
    rows = check_tla([CONFIGS[name]]).rows
    assert [(row.part, row.verdict, row.detail) for row in rows] == [("TLC", "holds", ""), ("TLC = model", "holds", "")]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SHORT if name not in HOLDING])
def test_tlc_finds_each_race_in_as_many_steps(name):
    assert CONFIGS[name].surprises(run(replace(CONFIGS[name].job(), coverage=False))) == []


@pytest.mark.parametrize("name", slow_except(HOLDING, "calls-two"))
def test_no_state_recurs_so_each_call_ends(name):
    """A question that is asked again forever would be a cycle. Abandoning an unknown call changes nothing."""
    states = enumerate(numbered(spaces.Model(CONFIGS[name]).space, "Spec"))
    graph = {
        number: {target for action, target in steps if (action, target) != ("AbandonUnknown", number)}
        for number, (_, steps) in states
    }
    TopologicalSorter(graph).prepare()
