"""Every small space of the manifest: the model and TLA+ take the same steps, and say the same of each state."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest
from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import HARDENING
from rallypoint.model.etcd.system import Config as ModelConfig
from rallypoint.model.etcd.system import State as ModelState
from rallypoint.model.etcd.variants import machine
from rallypoint.model.explorer import Explorer
from rallypoint.spec import etcd as properties
from rallypoint.spec.etcd import INVARIANTS
from rallypoint.spec.etcd_reach import NEVER
from rallypoint.tla import tlc
from rallypoint.tla import twin_etcd as twin
from rallypoint.tla.graph import Graph, compare
from rallypoint.tla.manifest import Config, Constant, load_manifest
from rallypoint.tla.twin import model_graph
from rallypoint.tla.values import State, Value
from side_by_side import apart, job

LARGEST = 500  # states
PREDICATES = {
    **INVARIANTS,
    **NEVER,
    "EnoughTry": properties.enough_try,
    "MinAreMembers": properties.min_are_members,
    "SomebodyUntold": properties.somebody_untold,
    "DeadEntry": properties.dead_entry,
    "IsClosed": properties.CLOSED_ENDS.due,
}
STANDING = r"{<<i, S!Standing(w[i])>> : i \in S!Members}"
"""What each member is told: num_nodes_waiting."""
ELSEWHERE = {"TypeOK", "RankUnique", "RanksDense", "WorldAgree", "WorldBounds", "ClosedIsFinal"}
"""No state of a small space breaks these: test_bites has some made by hand."""

ALONE: dict[str, Constant] = {"N": 1, "Min": 1, "Max": 1, "LostReplies": 0, "Rules": ["reread"]}
MORE: dict[str, dict[str, Constant]] = {
    "lost run, UPSTREAM": {**ALONE, "LostRuns": 1, "Crashes": 1, "Restarts": 1},
    "outage, UPSTREAM": {**ALONE, "Outages": 1},
    "closing, UPSTREAM": {**ALONE, "Closes": 1},
    "two versions, and nobody told": {
        **{"Min": 1, "Max": 1, "LostReplies": 0, "LostLeases": 1},
        "Rules": [rule for rule in HARDENING if rule != "told_when_stale"],
    },
    "reopened, UPSTREAM": {"LostReplies": 0, "Closes": 1, "LostLeases": 1, "Rules": ["reread"]},
    "overruled": {"Min": 1, "Max": 1, "LostReplies": 0, "Closes": 1, "LostLeases": 1},
}
"""Small spaces, where the manifest's have no end or are large. The last two have about 1,000 states."""


@cache
def small() -> dict[str, Config]:
    """Every small space once, under the name of its first configuration."""
    found: dict[str, Config] = {}
    for config in load_manifest():
        if config.module in twin.MODULES and config.constants not in [other.constants for other in found.values()]:
            found[config.name] = config
    base = found["lost-reply"]
    chosen = {
        name: config
        for name, config in found.items()
        if (config.counts.states or 0) <= LARGEST
        and Explorer(twin.model_config(config)).explore(max_states=LARGEST).complete
    }
    for name, changes in MORE.items():
        config = replace(base, module="RendezvousVariants", constants={**base.constants, **changes})
        chosen[name] = replace(config, replaced=twin.replaced(twin.model_config(config).rules))
    return chosen


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Graph, dict[State, Value]]]:
    configs = small()
    formulas = [*(f"S!{name}" for name in PREDICATES), STANDING]
    result, graph = tlc.state_graph(job([*configs.values()], formulas, tmp_path_factory.mktemp("spaces")))
    assert graph is not None, result
    return dict(zip(configs, apart(graph, len(configs)), strict=True))


def standing(space: ModelConfig, state: ModelState) -> Value:
    text, keys = state.store.value(machine.active(space.rules)), tuple(key for key, _ in state.store.nodes)
    return frozenset(
        (slot, machine.standing(system.rules_of(space, worker), worker, text, keys).waiting)
        for slot, worker in enumerate(state.workers)
        if worker.pc == machine.MEMBER
    )


def model_says(space: ModelConfig) -> dict[State, Value]:
    said: dict[State, Value] = {}

    def note(_: ModelConfig, state: ModelState) -> bool:
        truths = (holds(space, state) for holds in PREDICATES.values())
        said[twin.tla_state(space, state)] = (*truths, standing(space, state))
        return True

    Explorer(space).explore({"": note})
    return said


@pytest.mark.ci
def test_both_sides_are_the_same_graph(sides: dict[str, tuple[Graph, dict[State, Value]]]) -> None:
    assert len(sides) >= 30
    for name, (graph, _) in sides.items():
        difference = compare(graph, model_graph(twin.model_config(small()[name]), twin.tla_state), "TLC", "model")
        assert difference is None, f"{name}: {difference.text()}"


@pytest.mark.ci
def test_both_sides_say_the_same_of_each_state(sides: dict[str, tuple[Graph, dict[State, Value]]]) -> None:
    seen: dict[str, set[object]] = {name: set() for name in PREDICATES}
    for name, (_, said) in sides.items():
        of_model = model_says(twin.model_config(small()[name]))
        assert of_model.keys() == said.keys()
        for state, truths in said.items():
            assert isinstance(truths, tuple)
            theirs = dict(zip([*PREDICATES, STANDING], truths, strict=True))
            ours = dict(zip([*PREDICATES, STANDING], of_model[state], strict=True))  # type: ignore[call-overload]
            differ = [name for name in theirs if theirs[name] != ours[name]]
            assert not differ, f"{name}: {differ} in {state}"
            for predicate in PREDICATES:
                seen[predicate].add(theirs[predicate])
    assert {name for name, truths in seen.items() if truths != {True, False}} == ELSEWHERE
