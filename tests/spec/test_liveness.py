"""The search for fair runs that never reach their goal, on small example graphs and on the manifest's spaces."""

from __future__ import annotations

from dataclasses import replace

import pytest
from earlier_waiters import watched_keys_without_the_waiters_own

from rallypoint.model.etcd import fair, requests, system
from rallypoint.model.etcd.rules import HARDENING, Rules
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.explorer import Explorer
from rallypoint.spec import liveness
from rallypoint.spec.etcd import EVENTUALLY_FINAL, LIVENESS
from rallypoint.spec.liveness import fair_ends
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import twin_etcd as twin
from rallypoint.tla.tools.twin import TTLS_RUN_OUT

# --- example graphs -----------------------------------------------------------------------------------------------

Drawn = dict[str, list[tuple[int | None, str]]]
"""Maps each state to its steps, each with its fairness class and its next state."""

GRAPHS: dict[str, tuple[Drawn, str, str]] = {
    "a run that ends may stay where it is": ({"a": [(0, "b")], "b": []}, "ab", "b"),
    "a step that is owed is taken some day": ({"a": [(0, "b")], "b": []}, "a", ""),
    "a fault is never owed": ({"a": [(None, "b")], "b": []}, "a", "a"),
    "a step that changes nothing is none": ({"a": [(0, "a"), (0, "b")], "b": []}, "a", ""),
    "a cycle of owed steps": ({"a": [(0, "b")], "b": [(0, "a")]}, "ab", "ab"),
    "another class leads out of the cycle, from everywhere": (
        {"a": [(0, "b"), (1, "c")], "b": [(0, "a"), (1, "c")], "c": []},
        "ab",
        "",
    ),
    "another class leads out, but somewhere cannot be taken": (
        {"a": [(0, "b"), (1, "c")], "b": [(0, "a")], "c": []},
        "ab",
        "ab",
    ),
    "another class is taken in the cycle": (
        {"a": [(0, "b"), (1, "c")], "b": [(1, "a")], "c": []},
        "ab",
        "ab",
    ),
    "the same class leads out, and is taken inside as well": (
        {"a": [(0, "b"), (0, "c")], "b": [(0, "a")], "c": []},
        "ab",
        "ab",
    ),
    "faults alone make a cycle, and no owed step can be put off": (
        {"a": [(None, "b"), (0, "c")], "b": [(None, "a"), (0, "c")], "c": []},
        "ab",
        "",
    ),
    "on the way to the end nothing stays": ({"a": [(0, "b")], "b": [(0, "c")], "c": [(0, "b")]}, "abc", "bc"),
    "two cycles are not one": (
        {"a": [(0, "b")], "b": [(1, "a"), (1, "c")], "c": [(0, "d"), (1, "e")], "d": [(0, "c"), (1, "e")], "e": []},
        "abcd",
        "ab",
    ),
}
"""Each case has a graph, a region, and the states of the region in which a fair run can stay."""


@pytest.mark.parametrize("case", GRAPHS.values(), ids=GRAPHS)
def test_the_search_finds_the_states_in_which_a_fair_run_can_stay(case: tuple[Drawn, str, str]) -> None:
    graph, region, ends = case
    assert fair_ends(graph, set(region)) == set(ends)


def test_a_cycle_may_be_deeper_than_any_recursion() -> None:
    long = {n: [(0, (n + 1) % 5_000)] for n in range(5_000)}
    assert fair_ends(long, set(long)) == set(long)


# --- the manifest -------------------------------------------------------------------------------------------------

ALL = tuple(
    config
    for config in manifest.load_manifest()
    if config.module in twin.MODULES and not config.name.startswith("reach-")
)
TEMPORAL = tuple(config for config in ALL if config.properties)


def check(config: manifest.Config, names: tuple[str, ...]) -> dict[str, liveness.Verdict]:
    return liveness.check(
        twin.model_config(config), [LIVENESS[name] for name in names], ttls=TTLS_RUN_OUT[config.specification]
    )


def test_every_property_holds_in_one_configuration_and_fails_in_another() -> None:
    verdicts = {(name, config.expected.verdict) for config in TEMPORAL for name in config.properties}
    assert verdicts == {(name, verdict) for name in LIVENESS for verdict in ("holds", "violated")}


@pytest.mark.parametrize(
    "config",
    [config for config in TEMPORAL if config.name.startswith("without-")],
    ids=lambda config: config.name,
)
def test_with_the_switch_on_the_property_holds(config: manifest.Config) -> None:
    on = replace(config, constants={**config.constants, "Rules": list(HARDENING)})
    assert [it.violation for it in check(on, config.properties).values()] == [None]


@pytest.mark.slow
def test_a_waiter_that_does_not_watch_its_own_key_can_stay_uncounted(monkeypatch) -> None:
    monkeypatch.setattr(requests, "watched_keys", watched_keys_without_the_waiters_own)
    (config,) = manifest.select(ALL, ["lost-waiter-key"])
    assert check(config, config.properties)["EventuallyTold"].violation


NOT_LIVE = {
    "mixed": "PyTorch's member is never told (L-W): the other waits for it in vain",
    "mixed-lost-run": "as mixed",
    "address-mixed": "as mixed",
    "other-bounds": "who is left alone waits for its minimum, which is not the run's",
    "other-bounds-early-wake": "as other-bounds",
}
FITTING = tuple(
    pytest.param(config, id=config.name, marks=[pytest.mark.slow] if (config.counts.states or 0) > 700 else [])
    for config in ALL
    if config.time != "long"
    and config.specification == "Spec"
    and config.expected.verdict == "holds"
    and "reread" not in config.constants["Rules"]  # type: ignore[operator]
    and config.name not in NOT_LIVE
)


@pytest.mark.ci
@pytest.mark.parametrize("config", FITTING)
def test_the_hardened_rules_keep_the_liveness_properties_in_the_quick_configurations(config: manifest.Config) -> None:
    for name, verdict in liveness.check(twin.model_config(config), LIVENESS.values()).items():
        assert verdict.violation is None, (name, [step.action for step in verdict.violation.run])
        assert name != "ClosedEnds" or bool(verdict.obliged) == (config.constants["Closes"] != 0)


@pytest.mark.parametrize("name", ["lost-reply", "outage", "early-wake", "three-workers"])
def test_no_node_waits_for_a_TTL_unless_one_is_lost(name: str) -> None:
    (config,) = manifest.select(ALL, [name])
    verdict = liveness.check(twin.model_config(config), [EVENTUALLY_FINAL], ttls=False)["EventuallyFinal"]
    assert verdict.violation is None
    assert verdict.obliged


# --- fair steps ---------------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_time_passes_only_while_nobody_has_anything_to_do() -> None:
    config = Config(Rules(1, 2), 2, Budget(crashes=1, expiries=1))
    explorer = Explorer(config)
    seen: set[str] = set()
    for state in _every_state(config, explorer):
        plain = [step.action for step in system.steps(config, state)]
        busy = any(action in fair.PROGRESS for action in plain)
        actions = [step.action for _, step in fair.steps(config, state, True)]
        assert not busy or not {"LastCallEnds", "RunOut"} & set(actions)
        assert "RunOut" not in actions or "LastCallOver" not in plain
        assert "LastCallOver" not in actions
        seen.update(actions)
    assert {"LastCallEnds", "RunOut", "MeetAgain", "ExpireDocument"} <= seen


def _every_state(config: Config, explorer: Explorer) -> list[system.State]:
    states: list[system.State] = []

    def note(_: Config, state: system.State) -> bool:
        states.append(state)
        return True

    assert explorer.explore({"": note}).complete
    return states
