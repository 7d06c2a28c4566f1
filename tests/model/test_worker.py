"""The protocol on etcd v2: every row is reached, the explorer follows the definition, and each rule is needed."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import cache

import pytest
from samples import slow_except

from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import HARDENING, Rules, upstream
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.etcd.variants import machine
from rallypoint.model.explorer import Code, Exploration, Explorer
from rallypoint.spec.etcd import ACTION_PROPERTIES, INVARIANTS
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import twin_etcd as twin

ONE_OR_TWO, BOTH = Rules(1, 2), Rules(2, 2)
SMALL = {
    "lost reply": Config(ONE_OR_TWO, 2, Budget(lost_replies=1)),
    "crash": Config(ONE_OR_TWO, 2, Budget(crashes=1)),
    "closing": Config(ONE_OR_TWO, 2, Budget(closes=1)),
    "lost lease": Config(ONE_OR_TWO, 2, Budget(lost_leases=1)),
    "lost run": Config(ONE_OR_TWO, 2, Budget(lost_runs=1)),
    "outage": Config(Rules(1, 2, tireless_leases=False), 2, Budget(outages=1)),
    "address": Config(Rules(2, 2, bootstrap=True), 2, Budget(crashes=1, deadlines=1)),
    "other bounds": Config(ONE_OR_TWO, 2, Budget(), others=(1,), other_bounds=(2, 2)),
    "mixed": Config(BOTH, 2, Budget(), theirs=(1,)),
    # With a minimum of 1, the spaces under PyTorch's rules are infinite.
    "lost reply, UPSTREAM": Config(upstream(BOTH), 2, Budget(lost_replies=1)),
    "crash, UPSTREAM": Config(upstream(BOTH), 2, Budget(crashes=1)),
    "outage, UPSTREAM": Config(upstream(BOTH), 2, Budget(outages=1)),
    "early wake, UPSTREAM": Config(upstream(BOTH), 2, Budget(early_wakes=1)),
}


def lines_reached(config: Config) -> set[str]:
    """Return the rows of the table and the final states that some node reaches in this space."""
    seen: set[str] = set()

    def note(_: Config, state: system.State) -> bool:
        seen.update(worker.pc for worker in state.workers)
        return True

    assert Explorer(config).explore({"": note}).complete
    return seen


@pytest.mark.ci
def test_every_row_of_the_table_and_every_final_state_is_reached() -> None:
    # Under PyTorch's rules and with a world size of one, two nodes can take turns forever, so that space is infinite.
    more = (
        Config(ONE_OR_TWO, 2, Budget(closes=1, lost_leases=1)),
        Config(upstream(ONE_OR_TWO), 2, Budget(deadlines=1)),
        Config(upstream(ONE_OR_TWO), 2, Budget(closes=1)),
        Config(upstream(BOTH), 2, Budget(rejoins=1)),
    )
    reached = set().union(*map(lines_reached, (*SMALL.values(), *more)))
    assert reached == {*system.LINES, *machine.ENDED}


@pytest.mark.ci
@pytest.mark.parametrize("config", slow_except(SMALL.values(), SMALL["crash"], SMALL["mixed"]), ids=SMALL)
def test_the_explorer_takes_exactly_the_steps_of_the_definition(config: Config) -> None:
    explorer = Explorer(config)
    edges: dict[Code, Counter[tuple[str, Code]]] = {}

    def note(source: Code, action: str, target: Code) -> None:
        edges.setdefault(source, Counter())[action, target] += 1

    found = explorer.explore(on_edge=note)
    assert found.complete
    visited = set(edges) | {target for moves in edges.values() for _, target in moves}
    assert len(visited) == found.states
    for code in visited:
        steps = system.steps(config, explorer.decode(code))
        assert edges.get(code, Counter()) == Counter((step.action, explorer.encode(step.state)) for step in steps)


# --- the manifest -------------------------------------------------------------------------------------------------

ALL = tuple(
    config
    for config in manifest.load_manifest()
    if config.module in twin.MODULES and not config.name.startswith("reach-")  # Only TLA+ has their formulas.
)


SPACES = tuple(
    pytest.param(config, id=config.name)
    for config in ALL
    if config.specification == "Spec" and (config.counts.states or 0) < 1_000_000
)


@cache
def explored(config: system.Config, names: tuple[str, ...], stop_at_first: bool) -> Exploration:
    invariants = {name: INVARIANTS[name] for name in names if name not in ACTION_PROPERTIES}
    of_steps = {name: ACTION_PROPERTIES[name] for name in names if name in ACTION_PROPERTIES}
    return Explorer(config).explore(invariants, action_properties=of_steps, stop_at_first=stop_at_first)


@pytest.mark.slow
@pytest.mark.parametrize("config", SPACES)
def test_the_explorer_gives_the_manifests_verdict_and_counts(config: manifest.Config) -> None:
    want, counts = config.expected, config.counts
    found = explored(twin.model_config(config), config.safety, want.verdict == "violated")
    lengths = {name: len(violation.run) for name, violation in found.violations.items()}
    if want.verdict == "violated":
        assert lengths == {want.property: want.steps}
        return
    assert found.complete
    assert not lengths
    assert (counts.states, counts.edges, counts.depth) == (found.states, found.edges, found.depth)


def test_every_invariant_is_checked_and_all_but_the_listed_ones_are_violated_somewhere() -> None:
    checked = {name for config in ALL for name in config.invariants if config.expected.verdict == "holds"}
    assert checked == set(INVARIANTS)
    violated = {config.expected.property for config in ALL}
    never_violated = {"TypeOK", "RanksDense", "WorldAgree", "WorldBounds", "AddressOfRank0", "ClosedIsFinal"}
    never_violated.add("NobodyIsLeftOut")  # tests/tla/test_useless_protocols.py plants a mistake that violates it.
    assert set(INVARIANTS) - violated == never_violated, "add a configuration that violates it to tla/manifest.toml"


# --- each hardening rule is needed, and each defect of PyTorch's class is fixed -----------------------------------


def switched_off(config: manifest.Config) -> set[str]:
    rules = config.constants["Rules"]
    assert isinstance(rules, list)
    return set(HARDENING) - set(rules)


def hardened(config: manifest.Config) -> manifest.Config:
    """Return the same configuration under the HARDENED rules."""
    return replace(config, constants={**config.constants, "Rules": list(HARDENING)})


KILLS = {config.name: config for config in ALL if config.name.startswith("without-")}
"""The configurations that each turn off one hardening rule."""

DEFECTS = [
    config
    for config in ALL
    if config.constants["Rules"] == ["reread"]
    and config.expected.verdict == "violated"
    and config.name.endswith("-upstream")
]


def test_every_hardening_rule_has_a_configuration_that_fails_without_it() -> None:
    off = {name: switched_off(config) for name, config in KILLS.items()}
    # The rule early_lease needs owned_slots.
    alone = {switch: {switch, "early_lease"} if switch == "owned_slots" else {switch} for switch in HARDENING}
    needed = {"without-" + switch.replace("_", "-"): switches for switch, switches in alone.items()}
    assert off == needed, (
        "each rule needs a configuration without-NAME in tla/manifest.toml, which lacks only that rule"
    )
    assert {config.expected.verdict for config in KILLS.values()} == {"violated"}


@pytest.mark.ci
@pytest.mark.parametrize(
    "config", [config for config in KILLS.values() if config.specification == "Spec"], ids=lambda config: config.name
)
def test_the_property_holds_once_its_rule_is_switched_on(config: manifest.Config) -> None:
    """The manifest says that it fails without the rule, which a test above checks. tests/spec covers liveness."""
    found = explored(twin.model_config(hardened(config)), tuple(INVARIANTS), False)
    assert found.complete
    assert not found.violations


@pytest.mark.parametrize("config", DEFECTS, ids=lambda config: config.name)
def test_each_defect_of_pytorch_has_a_hardened_configuration_that_holds(config: manifest.Config) -> None:
    same = [
        other
        for other in ALL
        if other.constants == hardened(config).constants and other.specification == config.specification
    ]
    assert same, "no configuration with the same constants under HARDENED"
    assert {other.expected.verdict for other in same} == {"holds"}
    # Our nodes have no step that raises an exception, and StopHasCause would forbid one.
    promised = "StopHasCause" if config.expected.property == "NoFatalRace" else config.expected.property
    assert any(promised in (*other.invariants, *other.properties) for other in same)
    twin_name = {"lost-join-upstream": "lost-reply"}.get(config.name, config.name.removesuffix("-upstream"))
    assert twin_name in {other.name for other in same} | {"outage-lease"}
