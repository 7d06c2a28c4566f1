"""Both protocols on etcd: TLA+ and the model have the same labelled graph under each specification formula."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import pytest
from tlc_graphs import state_graph

from rallypoint.cli.check.formal import check_tla
from rallypoint.cli.check.parts import is_left_to_model
from rallypoint.cli.shared import spaces
from rallypoint.model.etcd.rules import without
from rallypoint.model.etcd.system import Config as ModelConfig
from rallypoint.tla.tools import twin_etcd as twin
from rallypoint.tla.tools import twin_etcd3
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config, load_manifest, select
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.tlc import run_all, state_graphs
from rallypoint.tla.tools.twin import model_graph

CONFIGS = {config.name: config for config in load_manifest() if config.module in twin.MODULES + twin_etcd3.MODULES}
SAMPLE = ("lost-reply", "early-wake-upstream", "dead-participant", "meeting-again")
SAMPLE += ("v3-closed-ends", "v3-meeting-again-live")
"""These cover each state machine and all three formulas."""

LARGEST = 50_000  # For spaces with more states, test_long_configurations.py compares the counts and the depth.
ENDLESS = {"lost-announcement-upstream", "outage-upstream", "outage-lease-upstream", "closing-upstream"}
"""These spaces are infinite, because two of PyTorch's nodes take turns or are counted again forever."""

QUICK = [
    config
    for config in CONFIGS.values()
    if config.name not in ENDLESS and (config.time != "long" or (config.counts.states or 0) <= LARGEST)
]
WHOLE = {(config.specification, repr(config.constants)): config for config in reversed(QUICK)}.values()
"""Each distinct space, under the name of its first configuration."""


@pytest.fixture(scope="module")
def sampled() -> Mapping[str, tuple[TlcResult, Graph]]:
    """Return TLC's graphs of the sample."""
    found = {}
    for index, result, graph in state_graphs([CONFIGS[name].job(checking=False) for name in SAMPLE], parallel=2):
        assert graph is not None, result
        found[SAMPLE[index]] = result, graph
    return found


def judge(config: Config, result: TlcResult, graph: Graph) -> None:
    difference = compare(graph, spaces.graph(config))
    assert not difference, difference
    assert graph.edges.total() == result.edges
    if config.expected.verdict == "holds":
        pinned = config.counts
        assert (pinned.states, pinned.edges, pinned.depth) == (result.states, result.edges, result.depth)


@pytest.mark.ci
@pytest.mark.parametrize("name", SAMPLE)
def test_tlc_and_the_model_have_the_same_graph(name: str, sampled: Mapping[str, tuple[TlcResult, Graph]]) -> None:
    judge(CONFIGS[name], *sampled[name])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "planted", "specification"),
    [
        ("lost-reply", {"switch": "idempotent_confirm"}, "Spec"),
        ("lost-reply", {}, "FairWithoutTtl"),
        ("meeting-again", {"switch": "leave_at_once"}, "FairWithoutTtl"),
        ("dead-participant", {}, "FairWithoutTtl"),
    ],
)
def test_a_planted_difference_is_found(
    name: str, planted: dict[str, str], specification: str, sampled: Mapping[str, tuple[TlcResult, Graph]]
) -> None:
    """Only the model gets another rule or another formula."""
    right = twin.model_config(CONFIGS[name])
    wrong = ModelConfig(without(right.rules, *planted.values()), right.workers, right.budget)
    difference = compare(sampled[name][1], model_graph(wrong, twin.tla_state, specification))
    assert "Path to the last common state" in difference


BEYOND_CHECK = """
    closed-expires mixed-lost-run mixed-lost-run-counted-on closing-meeting upstream-meeting lost-join-upstream
    given-up-upstream outage-upstream lost-lease-upstream lost-run-upstream closing-upstream alone-upstream
    address-upstream
"""
"""Configurations for which ``rallypoint check`` has no time to run TLC, and which are checked here in the same way."""


@pytest.mark.slow
def test_the_configurations_that_check_skips_hold() -> None:
    names = BEYOND_CHECK.split()
    rows = check_tla(select(load_manifest(), names)).rows
    assert [row for row in rows if row.verdict != "holds"] == []
    assert Counter(row.part for row in rows) == {"TLC": len(names), "TLC = model": 2}


@pytest.mark.slow
def test_tlc_finds_the_violations_that_check_leaves_to_the_model() -> None:
    configs = [config for config in load_manifest() if config.time == "quick" and is_left_to_model(config)]
    assert configs
    assert [row.verdict for row in check_tla(configs).rows] == ["holds"] * len(configs)


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [config for config in WHOLE if config.name not in SAMPLE],
    ids=lambda config: config.name,
)
def test_tlc_and_the_model_have_the_same_graph_everywhere(config: Config) -> None:
    result, graph = state_graph(config.job(checking=False))
    assert graph is not None, result
    judge(config, result, graph)


@pytest.mark.slow
def test_tlc_has_all_verdicts_of_the_manifest_for_v3() -> None:
    configs = [it for it in CONFIGS.values() if it.module in twin_etcd3.MODULES and it.time != "long"]
    for index, result in run_all([config.job() for config in configs], parallel=2):
        assert configs[index].surprises(result) == [], configs[index].name
