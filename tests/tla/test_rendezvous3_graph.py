"""The rendezvous on etcd v3: TLA+ and the model are the same labelled graph, and say the same of each state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest
from rallypoint.cli.shared import spaces
from rallypoint.model.etcd3 import system as system3
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.explorer import Explorer
from rallypoint.spec import etcd3 as rendezvous3
from rallypoint.tla import twin_etcd3 as twin3
from rallypoint.tla.graph import Graph, compare
from rallypoint.tla.manifest import Config, load_manifest
from rallypoint.tla.tlc import TlcResult, run_all, state_graph, state_graphs
from rallypoint.tla.values import State, Value
from side_by_side import apart, job

CONFIGS = {config.name: config for config in load_manifest() if config.module in twin3.MODULES}
LARGEST = 1_500  # states
SMALL = [
    config
    for config in CONFIGS.values()
    if config.specification == "Spec" and config.expected.verdict == "holds" and (config.counts.states or 0) <= LARGEST
]
FAIR = ("v3-closed-ends", "v3-meeting-again-live")
"""Both formulas about fair runs."""

PREDICATES = {
    **rendezvous3.INVARIANTS,
    **rendezvous3.NEVER,
    "EnoughTry": rendezvous3.enough_try,
    "MinAreMembers": rendezvous3.min_are_members,
    "SomebodyUntold": rendezvous3.somebody_untold,
    "DeadEntry": rendezvous3.dead_entry,
    "IsClosed": rendezvous3.LIVENESS["ClosedEnds"].due,
}
STANDING = r"{<<i, S!Standing(w[i])>> : i \in S!Members}"
"""What each member is told: num_nodes_waiting."""

Sides = list[tuple[Config, Graph, dict[State, Value]]]


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Sides:
    """TLC's graph of every small space, with what it says of each state; all in one JVM."""
    formulas = [*(f"S!{name}" for name in PREDICATES), STANDING]
    result, graph = state_graph(job(SMALL, formulas, tmp_path_factory.mktemp("spaces3")))
    assert graph is not None, result
    return [(config, *side) for config, side in zip(SMALL, apart(graph, len(SMALL)), strict=True)]


@pytest.mark.ci
def test_both_sides_are_the_same_graph(sides: Sides) -> None:
    assert len(sides) >= 6
    for config, graph, _ in sides:
        difference = compare(graph, spaces.graph(config), "TLC", "model")
        assert difference is None, f"{config.name}: {difference.text()}"


def model_says(space: system3.Config) -> dict[State, Value]:
    said: dict[State, Value] = {}

    def note(_: system3.Config, state: system3.State) -> bool:
        told = frozenset(
            (slot, machine.standing(system3.rules_of(space, worker), worker, state.store.keys.nodes).waiting)
            for slot, worker in enumerate(state.workers)
            if worker.pc == machine.MEMBER
        )
        said[twin3.tla_state(space, state)] = (*(holds(space, state) for holds in PREDICATES.values()), told)
        return True

    Explorer(space).explore({"": note})
    return said


@pytest.mark.ci
def test_both_sides_say_the_same_of_each_state(sides: Sides) -> None:
    reached: set[str] = set()
    for config, _, said in sides:
        of_model = model_says(twin3.model_config(config))
        assert of_model.keys() == said.keys()
        for state, truths in said.items():
            ours = of_model[state]
            assert isinstance(truths, tuple)
            assert isinstance(ours, tuple)
            differ = [name for name, a, b in zip([*PREDICATES, STANDING], truths, ours, strict=True) if a != b]
            assert not differ, f"{config.name}: {differ} in {state}"
            reached.update(name for name, truth in zip(PREDICATES, truths, strict=False) if not truth)
    of_lost_leases = {"NeverTwoVersions", "NeverOverruled"}
    assert set(rendezvous3.NEVER) - reached <= of_lost_leases


@pytest.mark.ci
@pytest.mark.parametrize("switch", ["unchanged_only", "closed_checked", "tended"])
def test_a_planted_difference_is_found(switch: str, sides: Sides) -> None:
    """Another rule on the model's side alone."""
    rules = [other for other in machine.SWITCHES if other != switch]
    planted = ((graph, replace(it, constants={**it.constants, "Rules": rules})) for it, graph, _ in sides)
    assert any(compare(graph, spaces.graph(config), "TLC", "model") for graph, config in planted)


@pytest.fixture(scope="module")
def fair() -> Mapping[str, tuple[TlcResult, Graph]]:
    found = {}
    for index, result, graph in state_graphs([CONFIGS[name].job(checking=False) for name in FAIR], parallel=2):
        assert graph is not None, result
        found[FAIR[index]] = result, graph
    return found


def judge(config: Config, result: TlcResult, graph: Graph) -> None:
    difference = compare(graph, spaces.graph(config), "TLC", "model")
    assert difference is None, difference.text()
    if config.expected.verdict == "holds":
        pinned = config.counts
        assert (pinned.states, pinned.edges, pinned.depth) == (result.states, result.edges, result.depth)


@pytest.mark.parametrize("name", FAIR)
def test_the_fair_runs_are_the_same_graph(name: str, fair: Mapping[str, tuple[TlcResult, Graph]]) -> None:
    judge(CONFIGS[name], *fair[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [config for config in CONFIGS.values() if config.time != "long" and config not in SMALL],
    ids=lambda config: config.name,
)
def test_tlc_and_the_model_have_the_same_graph_everywhere(config: Config) -> None:
    result, graph = state_graph(config.job(checking=False))
    assert graph is not None, result
    judge(config, result, graph)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_tlc_has_all_verdicts_of_the_manifest() -> None:
    configs = list(CONFIGS.values())
    odd = {
        configs[index].name: surprises
        for index, result in run_all([config.job() for config in configs], parallel=2)
        if (surprises := configs[index].surprises(result))
    }
    assert odd == {}
