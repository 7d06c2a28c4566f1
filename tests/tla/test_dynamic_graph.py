"""The dynamic rendezvous: TLA+ and the model have the same labelled graph, and their predicates agree."""

import pytest
from side_by_side import actions, apart, job
from tlc_graphs import state_graph

from rallypoint.cli.shared import spaces
from rallypoint.spec.dynamic import INVARIANTS, LIVENESS, NEVER
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import twin, twin_dynamic
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest

CONFIGS = {it.name.removeprefix("dynamic-"): it for it in load_manifest(SPEC_DIR / "manifest_dynamic.toml")}
SMALL = ("lost-reply", "closing", "other-bounds", "host-hangs", "host-returns", "pause", "lost-run", "reach-spare")
SMALL += ("without-leave", "mixed-ours-first", "meeting-again-upstream")
FAIR = ("meeting-again-live", "mixed-sharing")
"""These cover both fairness formulas."""

DUE = {it.due.__name__.title().replace("_", ""): it.due for it in LIVENESS.values() if it.name != "NobodyFails"}
PREDICATES = {**INVARIANTS, **NEVER, **DUE}


@pytest.fixture(scope="module")
def sides(tmp_path_factory):
    """Return TLC's graph of each small space, and the predicates' values in each state. One JVM computes all."""
    configs, formulas = [CONFIGS[name] for name in SMALL], [f"S!{name}" for name in PREDICATES]
    result, graph = state_graph(job(configs, formulas, tmp_path_factory.mktemp("dynamic")))
    assert graph is not None, result
    return [(config, *side) for config, side in zip(configs, apart(graph, len(configs)), strict=True)]


@pytest.mark.ci
def test_both_sides_have_the_same_graph_with_every_action(sides):
    for config, graph, _ in sides:
        difference = compare(graph, spaces.graph(config))
        assert not difference, f"{config.name}: {difference}"
    listed = {action.removesuffix("(i)") for action in actions(CONFIGS["pause"].source())}
    assert listed - {action for _, graph, _ in sides for _, action, _ in graph.edges} == {"PlainRequest"}


@pytest.mark.ci
def test_the_predicates_of_both_sides_agree_in_each_state(sides):
    for config, _, said in sides:
        space = twin_dynamic.model_config(config)
        for state, _ in twin.numbered(space, "Spec"):
            ours = {name: holds(space, state) for name, holds in PREDICATES.items()}
            assert dict(zip(ours, said[twin_dynamic.tla_state(space, state)], strict=True)) == ours, state


SPACES = {
    it.cfg(checking=False): pytest.param(
        it, id=name, marks=pytest.mark.ci if name in (*FAIR, "batch") else pytest.mark.slow
    )
    for name, it in CONFIGS.items()
    if it.time != "long" and not spaces.left_to_tlc(it) and name not in SMALL
}


@pytest.mark.parametrize("config", SPACES.values())
def test_tlc_and_the_model_have_the_same_graph_everywhere(config):
    result, graph = state_graph(config.job(checking=False))
    assert graph is not None, result
    difference = compare(graph, spaces.graph(config))
    assert not difference, difference
