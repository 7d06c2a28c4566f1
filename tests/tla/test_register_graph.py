"""The register: TLA+ and the model have the same labelled graph, with the counts and verdicts of the manifest."""

from __future__ import annotations

from dataclasses import fields, replace
from functools import cache

import pytest
from samples import slow_except
from tlc_graphs import state_graph

from rallypoint.cli.shared import spaces
from rallypoint.model.explorer import Explorer
from rallypoint.model.register.operation import HARDENED, UPSTREAM, Rules
from rallypoint.model.register.system import Budget
from rallypoint.model.register.system import Config as ModelConfig
from rallypoint.spec.register import INVARIANTS
from rallypoint.tla.tools import twin_register as register_twin
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config, load_manifest, select
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.tlc import run_all
from rallypoint.tla.tools.twin import model_graph

pytestmark = pytest.mark.ci

CONFIGS = {config.name: config for config in load_manifest() if config.module == register_twin.MODULE}
HOLDING = [config for config in CONFIGS.values() if config.expected.verdict == "holds"]
VIOLATED = [config for config in CONFIGS.values() if config.expected.verdict == "violated"]

NEEDED = {
    "read_back": ("OwnWriteIsSuccess", Budget(sets=2, lost_replies=1), False),
    "settle_first": ("NoLostUpdate", Budget(sets=1, lost_replies=1, vanishings=1), True),
    "strict_tokens": ("TokenNeverCreates", Budget(sets=1), False),
    "vanished_is_absent": ("VanishedIsTold", Budget(sets=2, vanishings=1), False),
    "create_again": ("CreationReturnsState", Budget(sets=2, vanishings=1), False),
    "marks": ("OwnWriteIsSuccess", Budget(sets=2, lost_replies=1), False),
    "help_to_confirm": ("OneTokenPerState", Budget(sets=1, gets=1), False),
}
"""For each switch, the property that is violated without it, and the settings that show the violation."""


@cache
def tlc_graph(name: str) -> tuple[TlcResult, Graph]:
    """Return TLC's result for a configuration. It is computed once for all tests."""
    result, graph = state_graph(CONFIGS[name].job())
    assert graph is not None, result
    return result, graph


@pytest.mark.parametrize(
    "config",
    slow_except(HOLDING, CONFIGS["register-lost-reply"], CONFIGS["register-delayed"], CONFIGS["register-vanished"]),
    ids=lambda config: config.name,
)
def test_tlc_and_the_model_have_the_same_graph(config: Config) -> None:
    result, left = tlc_graph(config.name)
    right = model_graph(register_twin.model_config(config), register_twin.tla_state)
    difference = compare(left, right)
    assert not difference, difference
    counts = config.counts
    assert (counts.states, counts.edges, counts.depth) == (len(left.states), left.edges.total(), result.depth)


def test_a_planted_difference_is_found() -> None:
    config = CONFIGS["register-vanished"]
    _, left = tlc_graph(config.name)
    planted = replace(register_twin.model_config(config), rules=replace(HARDENED, read_back=False))
    difference = compare(left, model_graph(planted, register_twin.tla_state))
    assert "c[" in difference.splitlines()[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "configs",
    [
        pytest.param([config for config in VIOLATED if "-reach-" not in config.name], id="defects"),
        pytest.param(list(CONFIGS.values()), id="all", marks=pytest.mark.slow),
    ],
)
def test_tlc_has_the_verdicts_of_the_manifest(configs: list[Config]) -> None:
    odd = {
        configs[index].name: surprises
        for index, result in run_all([config.job() for config in configs], parallel=2)
        if (surprises := configs[index].surprises(result))
    }
    assert odd == {}


@pytest.mark.parametrize("name", slow_except(["register-stale-read", "register-empty-read"], "register-stale-read"))
def test_a_wrong_read_violates_the_refinement_and_no_invariant(name: str) -> None:
    [config] = select(load_manifest(), [name])
    config = replace(config, invariants=tuple(INVARIANTS))
    [(_, result)] = run_all([replace(config.job(), coverage=False)], parallel=1)
    assert config.surprises(result) == []


def test_each_configuration_of_our_rules_that_holds_checks_the_refinement() -> None:
    assert {config.refines for config in HOLDING if config.constants["Rules"]} == {"ImplementsAtomicRegister"}


def test_the_invariants_hold_with_all_faults() -> None:
    """CI also runs ``rallypoint explore``, which searches the configurations that are not long."""
    assert spaces.explore(CONFIGS["register-all-faults"]).surprises() == []


@pytest.mark.parametrize("switch", [field.name for field in fields(Rules)])
def test_each_hardening_is_needed(switch: str) -> None:
    violated, budget, late_creates = NEEDED[switch]
    config = ModelConfig(HARDENED, 2, budget, late_creates)
    assert Explorer(config).explore(INVARIANTS).violations == {}
    without = replace(config, rules=replace(HARDENED, **{switch: False}))
    assert violated in Explorer(without).explore(INVARIANTS).violations


def test_the_defects_of_upstream_have_shortest_runs() -> None:
    config = ModelConfig(UPSTREAM, 1, Budget(sets=2, lost_replies=1, vanishings=1), late_creates=True)
    runs = Explorer(config).explore(INVARIANTS).violations
    actions = {name: [step.action for step in it.run] for name, it in runs.items()}
    assert actions == {
        "TokenNeverCreates": ["StartSet", "Create"],  # B-B
        "OwnWriteIsSuccess": ["StartSet", "LoseReply", "Create", "Current"],  # B-A
        "NoLostUpdate": ["StartSet", "LoseReply", "Vanish", "Create"],
        "VanishedIsTold": ["StartSet", "Create", "StartSet", "Vanish", "Swap"],  # B-H
        "CreationReturnsState": ["StartSet", "LoseReply", "Create", "Vanish", "Current"],
    }


def test_every_action_happens() -> None:
    config = ModelConfig(HARDENED, 2, Budget(sets=2, gets=1, lost_replies=1, delays=1, vanishings=1, give_ups=1))
    assert set(Explorer(config).explore(max_states=10_000).actions) == {
        *("StartGet", "StartSet", "Get", "Look", "Create", "Swap", "Settle", "Find", "Current"),
        *("Confirm", "FindConfirmation", "Help"),
        *("LoseReply", "Delay", "GiveUp", "Arrive", "Vanish"),
    }


def test_the_manifest_distinguishes_pytorchs_rules_from_the_hardened_ones() -> None:
    shown = {config.expected.property for config in VIOLATED if config.constants["Rules"] == []}
    assert shown == INVARIANTS.keys() - {"TypeOK", "StopHasCause", "OneTokenPerState"}
