"""In every small space on etcd v2 and v3, the model and TLA+ take the same steps, and their predicates agree."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest
from side_by_side import apart, job
from tlc_graphs import state_graph

from rallypoint.cli.shared import spaces
from rallypoint.model.etcd.rules import HARDENING
from rallypoint.model.etcd3 import system as system3
from rallypoint.model.explorer import Explorer
from rallypoint.spec import etcd3
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools import twin_etcd as twin
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import Config, Constant, load_manifest
from rallypoint.tla.tools.twin import numbered

LARGEST = 500  # This is a number of states.
ELSEWHERE = {"TypeOK", "RankUnique", "RanksDense", "WorldAgree", "WorldBounds", "AddressOfRank0", "ClosedIsFinal"}
ELSEWHERE.add("NobodyIsLeftOut")
"""No state of a small space violates these. test_bites.py and test_useless_protocols.py have states that do."""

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
    "a late write erases a mark": {
        **{"LostReplies": 0, "Delays": 1},
        "Rules": [rule for rule in HARDENING if rule != "keep_alive_created"],
    },
    "overruled": {"Min": 1, "Max": 1, "LostReplies": 0, "Closes": 1, "LostLeases": 1},
}
"""Small substitutes for spaces of the manifest that are infinite or large. The last three have about 1,000 states."""


@cache
def small() -> dict[str, Config]:
    """Return each distinct small space, under the name of its first configuration."""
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


def small3() -> dict[str, Config]:
    ours = (it for it in load_manifest() if it.module == "Rendezvous3" and it.specification == "Spec")
    return {it.name: it for it in ours if it.expected.verdict == "holds" and (it.counts.states or 0) <= 1_500}


def predicates(module):
    stated = of_module(module).properties
    formulas = (stated.enough_try, stated.min_are_members, stated.somebody_untold, stated.dead_entry)
    named = {formula.__name__.title().replace("_", ""): formula for formula in formulas}
    return {**stated.INVARIANTS, **stated.NEVER, **named, "IsClosed": stated.LIVENESS["ClosedEnds"].due}


@pytest.fixture(scope="module")
def sides(tmp_path_factory):
    """Return a function that gives TLC's graphs and predicate values for a module's small spaces, from one JVM."""

    @cache
    def of(module):
        configs = [replace(it, name=name) for name, it in (small() if module == twin.MODULE else small3()).items()]
        formulas = [f"S!{name}" for name in predicates(module)]
        result, graph = state_graph(job(configs, formulas, tmp_path_factory.mktemp(module)))
        assert graph is not None, result
        return [(config, *side) for config, side in zip(configs, apart(graph, len(configs)), strict=True)]

    return of


@pytest.mark.ci
@pytest.mark.parametrize(
    ("module", "least"), [("Rendezvous", 30), pytest.param("Rendezvous3", 6, marks=pytest.mark.slow)]
)
def test_both_sides_have_the_same_graph(module, least, sides):
    assert len(sides(module)) >= least
    for config, graph, _ in sides(module):
        difference = compare(graph, spaces.graph(replace(config, specification="Spec")))
        assert not difference, f"{config.name}: {difference}"


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["unchanged_only", "closed_checked", "tended"])
def test_a_rule_that_only_the_model_lacks_is_found(rule, sides):
    rules = [other for other in system3.machine.SWITCHES if other != rule]
    planted = (
        (graph, replace(it, constants={**it.constants, "Rules": rules})) for it, graph, _ in sides("Rendezvous3")
    )
    assert any(compare(graph, spaces.graph(config)) for graph, config in planted)


def agreed(module, sides):
    """Assert that both sides agree in each state. Return each predicate with each value that it takes somewhere."""
    its, judged, seen = of_module(module).twin, predicates(module), set()
    for config, _, said in sides(module):
        space = its.model_config(config)
        for state, _ in numbered(space, "Spec"):
            ours = {name: holds(space, state) for name, holds in judged.items()}
            seen |= ours.items()
            assert dict(zip(ours, said[its.tla_state(space, state)], strict=True)) == ours, (config.name, state)
    return seen


@pytest.mark.ci
def test_the_predicates_of_both_sides_agree_in_each_state(sides):
    seen = agreed("Rendezvous", sides)
    assert {name for name, truth in seen if (name, not truth) not in seen} == ELSEWHERE


@pytest.mark.slow
def test_the_predicates_of_both_sides_agree_in_each_state_on_v3(sides):
    seen = agreed("Rendezvous3", sides)
    of_lost_leases = {"NeverTwoVersions", "NeverOverruled", "NeverUncounted"}
    assert {name for name in etcd3.NEVER if (name, False) not in seen} <= of_lost_leases
