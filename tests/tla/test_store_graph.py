"""The store: TLA+ and the model have the same labelled graph, with the counts and verdicts of the manifest."""

from dataclasses import replace
from typing import get_args

import pytest
from samples import slow_except
from tlc_graphs import state_graph

from rallypoint.model.explorer import Explorer
from rallypoint.model.store.calls import Name
from rallypoint.model.store.operation import TABLE, Rules
from rallypoint.model.store.system import Budget, Config
from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.declarations import switches
from rallypoint.spec.protocols import STORE
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import twin_store
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import run
from rallypoint.tla.tools.twin import model_graph

pytestmark = pytest.mark.ci

CONFIGS = {config.name: config for config in load_manifest() if config.module.startswith(twin_store.MODULE)}
HOLDING = [name for name, config in CONFIGS.items() if config.expected.verdict == "holds" and config.time != "long"]
OTHERS = [name for name, config in CONFIGS.items() if name not in HOLDING and config.time != "long"]


@pytest.mark.parametrize(
    "name", slow_except(HOLDING, "store-lost-reply", "store-beside-pytorch", "store-v3-one-client")
)
def test_tlc_and_the_model_have_the_same_graph(name):
    """TLC checks the refinement of AtomicStore in the same run. The states include what each call returns."""
    config = CONFIGS[name]
    result, graph = state_graph(config.job())
    assert config.surprises(result) == []
    difference = compare(graph, model_graph(twin_store.model_config(config), twin_store.tla_state))
    assert not difference, difference


@pytest.mark.parametrize("name", slow_except(OTHERS, "store-without-tombstones", "store-tombstone-as-value"))
def test_tlc_has_the_verdict_of_the_manifest(name):
    assert CONFIGS[name].surprises(run(replace(CONFIGS[name].job(), coverage=False))) == []


@pytest.mark.slow
def test_a_planted_difference_is_found():
    config = CONFIGS["store-v3-one-client"]
    _, graph = state_graph(config.job())
    planted = replace(twin_store.model_config(config), rules=Rules(v3=True, close_fence=False))
    assert compare(graph, model_graph(planted, twin_store.tla_state))


def test_each_rule_has_a_configuration_that_is_violated_without_it():
    shown = {config.without for config in CONFIGS.values() if config.expected.verdict == "violated"}
    assert shown >= {(rule,) for rule in switches(STORE)}


def test_each_configuration_that_holds_checks_the_refinement_or_liveness():
    holding = [config for config in CONFIGS.values() if config.expected.verdict == "holds"]
    assert {config.tlc_properties for config in holding} == {("ImplementsAtomicStore",), ("EventuallyReturns",)}


def test_every_action_happens():
    budget = Budget(calls=2, delays=1, lost_replies=1, forgettings=1, expiries=1, give_ups=1)
    actions = Explorer(Config(Rules(), 2, budget, ("add", "wait", "delete_key"))).explore().actions
    faults = {"LoseReply", "Delay", "GiveUp", "Arrive", "Forget", "Expire"}
    assert set(actions) == {"Start", *(row.action for row in TABLE.values()), *faults}


def test_the_atomic_store_runs_alone_with_each_kind_of_call():
    """A review would not notice a weaker promise for a call that is missing there."""
    calls = definitions_in("tla/AtomicStore.tla")["SomeCalls"].meaning
    assert [name for name in get_args(Name) if f'"{name}"' not in calls] == ["update"]


def test_tlc_runs_the_atomic_store_alone():
    cfg = (SPEC_DIR / "AtomicStore.cfg").read_text(encoding="utf-8")
    result = run(replace(CONFIGS["store-calls"].job(), module="AtomicStore", cfg=cfg, generated={}, coverage=False))
    assert result.verdict == "holds"
    assert result.states > 100
