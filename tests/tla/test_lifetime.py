"""The guard kills before a successor starts, in Lifetime.tla and with the agent's own arithmetic."""

import inspect
import sys
import textwrap
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.cli.check.formal import check_tla
from rallypoint.cli.shared import spaces
from rallypoint.model.agent.job import fencing, limits
from rallypoint.model.agent.job.machine import common, doubting, joining
from rallypoint.model.agent.job.machine.state import NodeState
from rallypoint.tla import find_file
from rallypoint.tla.tools.manifest import Expected, load_manifest
from rallypoint.tla.tools.tlc import run

CONFIGS = {config.name: config for config in load_manifest(find_file("manifest_lifetime.toml"))}
SAME_GRAPH = ["lifetime-takeover", "lifetime-two-doubts", "lifetime-dead-agent"]


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(CONFIGS, "lifetime-from-reply"))
def test_tlc_has_the_verdicts_of_the_manifest(name):
    assert CONFIGS[name].surprises(run(replace(CONFIGS[name].job(), coverage=False))) == []


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(SAME_GRAPH, "lifetime-dead-agent"))
def test_tlc_and_the_model_have_the_same_graph(name):
    rows = check_tla([CONFIGS[name]]).rows
    assert [(row.part, row.verdict, row.detail) for row in rows] == [("TLC", "holds", ""), ("TLC = model", "holds", "")]


# Each mistake has a function of the agent, a text in it, and the replacement.
MISTAKES = {
    "1,000 s more in each renewal": (common.renew_lifetime, "renewed_at=read.asked_at", "renewed_at=read.asked_at+1e3"),
    "a moment more for the guard": (common.renew_lifetime, "(node.kill_time)", "(node.kill_time + 0.01)"),
    "more in a quiet renewal": (common.renew_lifetime, "=read.asked_at), ()", "=read.asked_at + 1), ()"),
    "a later time to kill": (NodeState.kill_time.fget, "self.limits.kill_s", "self.limits.lifetime_s"),
    "a renewal despite the doubt": (fencing.renews_lifetime, " and not record.doubt", ""),
    "no time for the guard": (limits.compute_limits, "kill_s + KILL_MARGIN_S", "kill_s"),
    "no margin for the clocks": (limits.Limits.takeover_s, "CLOCK_RATE_MARGIN * ", ""),
    "the successor's own lifetime": (limits.Limits.takeover_s, "member.lifetime or ", ""),
    "a wait from the first request": (joining.step_joining, "record, since=now", "record, since=event.asked_at"),
    "a wait until the last reply": (doubting._settle, "phase.confirmed_at - phase.since", "now - phase.since"),
    "one doubt for another": (doubting._is_still_doubted, "== phase.doubted.doubt", "!= ''"),
    "a stop beyond the lifetime": (fencing.limit_orphaned_stop, "min(stop_deadline, kill_time)", "stop_deadline"),
    "no time for a dead agent's guard": (limits.Limits.orphaned_stop_s, " + KILL_MARGIN_S", ""),
}
FOUND_IN = {
    "one doubt for another": "lifetime-two-doubts",
    "a stop beyond the lifetime": "lifetime-dead-agent",
    "no time for a dead agent's guard": "lifetime-dead-agent",
}


@pytest.mark.ci
@pytest.mark.parametrize("mistake", slow_except(MISTAKES, "a wait from the first request"))
def test_a_mistake_in_the_agents_arithmetic_lets_two_rounds_run(mistake, monkeypatch):
    function, old, new = MISTAKES[mistake]
    source = textwrap.dedent(inspect.getsource(function)).removeprefix("@property\n")
    assert old in source
    defined = {}
    exec(source.replace(old, new), vars(sys.modules[function.__module__]), defined)
    monkeypatch.setattr(function, "__code__", defined[function.__name__].__code__)
    name = FOUND_IN.get(mistake, "lifetime-takeover")
    config = replace(CONFIGS[name], invariants=("GuardKillsFirst",), expected=Expected("violated", "GuardKillsFirst"))
    assert spaces.explore(config).surprises() == []
