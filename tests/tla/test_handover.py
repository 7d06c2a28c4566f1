"""Members agree on a committed state of the latest round, in Handover.tla and with the workers' own functions."""

import inspect
import sys
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.cli.check.formal import check_tla
from rallypoint.cli.shared import spaces
from rallypoint.model.agent.workers.parking import may_park
from rallypoint.model.training.handover.plan import commit, plan_handover
from rallypoint.model.training.handover.trust import prefer_furthest
from rallypoint.tla import find_file
from rallypoint.tla.tools.manifest import Expected, load_manifest
from rallypoint.tla.tools.tlc import run

pytestmark = pytest.mark.ci
CONFIGS = {config.name: config for config in load_manifest(find_file("manifest_handover.toml"))}


@pytest.mark.parametrize("name", slow_except(CONFIGS, "handover-most-steps"))
def test_tlc_has_the_verdicts_of_the_manifest(name):
    assert CONFIGS[name].surprises(run(replace(CONFIGS[name].job(), coverage=False))) == []


GRAPHS = ["handover-two-rounds", "handover-drains", "handover-crash", "handover-after-step", "handover-all-losses"]


@pytest.mark.parametrize("name", slow_except(GRAPHS, "handover-two-rounds", "handover-drains"))
def test_tlc_and_the_model_have_the_same_graph(name):
    rows = check_tla([CONFIGS[name]]).rows
    assert [(row.part, row.verdict, row.detail) for row in rows] == [("TLC", "holds", ""), ("TLC = model", "holds", "")]


# Each mistake has a function of the worker, a text in it, the replacement, and the invariant that it breaks.
MISTAKES = {
    "the most steps": (plan_handover, "max(versions)", "max(versions, key=lambda it: it.step)", "LatestStateWins"),
    "always rank 0": (plan_handover, "max(versions)", "versions[0]", "LatestStateWins"),
    "no copy of a fresh state": (plan_handover, "{source} if newest == FRESH else ", "", "MembersAgree"),
    "no copy at the same step": (plan_handover, "version == newest", "version.step == newest.step", "MembersAgree"),
    "no number from the agent": (plan_handover, "claim.round for", "0 for", "LatestStateWins"),
    "a commit in the old round": (commit, "Version(handover.round,", "Version(version.round,", "LatestStateWins"),
    "a torn state is kept": (may_park, "is_state_torn or ", "", "StateWasCommitted"),
    "the least progress": (prefer_furthest, "max(", "min(", "LatestStateWins"),
    "no copy of after_step's result": (prefer_furthest, "ranks - holders", "plan.receivers", "MembersAgree"),
}


@pytest.mark.parametrize(
    "mistake", slow_except(MISTAKES, "the most steps", "a torn state is kept", "no copy of after_step's result")
)
def test_a_mistake_in_the_workers_decisions_breaks_an_invariant(mistake, monkeypatch):
    function, old, new, invariant = MISTAKES[mistake]
    source, defined = inspect.getsource(function), {}
    assert old in source
    exec(source.replace(old, new), vars(sys.modules[function.__module__]), defined)
    monkeypatch.setattr(function, "__code__", defined[function.__name__].__code__)
    name = "handover-two-rounds" if function is prefer_furthest else "handover-crash"
    config = replace(CONFIGS[name], invariants=(invariant,), expected=Expected("violated", invariant))
    assert spaces.explore(config).surprises() == []
