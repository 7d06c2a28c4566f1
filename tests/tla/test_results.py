"""What the public calls return is part of the comparison between TLA+ and the models."""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import cache
from importlib import import_module

import pytest
from samples import slow_except
from tlc_graphs import state_graph

from rallypoint.cli.shared import spaces
from rallypoint.spec.protocols import MODELLED, PROTOCOLS
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.graph import RESULTS, Graph, compare
from rallypoint.tla.tools.manifest import changed, load_manifest, select
from rallypoint.tla.tools.values import State, canonical
from tools.review.compared_results import find_uncompared

SPACES = {
    "etcd": ("crash", "Min=1", "Crashes=0"),
    "etcd3": ("v3-lost-reply", "LostReplies=0", "LostLeases=1"),
    "dynamic": ("dynamic-crash", "Crashes=0"),
    "register": ("register-vanished",),
    "store": ("store-late-write", "N=1", "Calls=2"),
}


def config_of(protocol):
    name, *changes = SPACES[protocol]
    return changed(select(load_manifest(), [name])[0], changes)


@cache
def tlc_graph(protocol):
    result, graph = state_graph(config_of(protocol).job(checking=False))
    assert graph is not None, result
    assert not compare(graph, spaces.graph(config_of(protocol)))
    return graph


def doubled(status):
    return status._replace(waiting=status.waiting * 2)


WRONG_IN_MODEL = [
    ("etcd", "worker.membership_status", doubled, "num_nodes_waiting"),
    ("etcd3", "worker.membership_status", lambda status: status._replace(stale=False), "is_round_over"),
    ("etcd3", "worker.should_abort_wait", lambda _: False, "should_abort_wait"),
    ("dynamic", "worker.membership_status", doubled, "num_nodes_waiting"),
    ("register", "operation._ended", lambda it: replace(it, result=it.result.replace("absent", "read")), "result"),
    ("store", "calls.returned", lambda result: b"1" if result is True else result, "type"),
]


@pytest.mark.ci
@pytest.mark.parametrize("mistake", slow_except(WRONG_IN_MODEL, WRONG_IN_MODEL[0]), ids=lambda it: f"{it[0]} {it[1]}")
def test_a_wrong_result_of_the_model_is_found(mistake, monkeypatch):
    protocol, place, spoil, named = mistake
    graph = tlc_graph(protocol)
    file, name = place.split(".")
    module = import_module(f"rallypoint.model.{protocol}.{file}")
    right = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: spoil(right(*arguments)))
    assert named in compare(graph, spaces.graph(config_of(protocol))).splitlines()[0]


WRONG_IN_TLA = [
    ("etcd", "HasRoom", "Wrong(x) == store.doc.size + 1 < MaxOf(x)", "num_nodes_waiting"),
    ("etcd3", "ShouldAbortWait", "Wrong(x) == FALSE", "should_abort_wait"),
    ("dynamic", "IsRoundOver", "Wrong(x) == Told(x)", "is_round_over"),
    ("etcd", "IsLeftBehind", "Wrong(x) == Stale(x) \\/ CountWaiting(store.doc) > 0", "shutdown_closes"),
    ("etcd3", "IsLeftBehind", "Wrong(x) == IsRoundOver(x)", "shutdown_closes"),
    ("dynamic", "ShutdownCloses", "Wrong(x, v) == TRUE", "shutdown_closes"),
    ("register", "OnRead", "Wrong(x, result) == Ended(x, result, store.modified)", "result"),
    ("store", "Returned", "Wrong(x) == 7", "result"),
]


@pytest.mark.ci
@pytest.mark.parametrize("mistake", slow_except(WRONG_IN_TLA, WRONG_IN_TLA[0]), ids=lambda it: f"{it[0]} {it[1]}")
def test_a_wrong_result_in_tla_is_found(mistake):
    protocol, replaced, wrong, named = mistake
    config = config_of(protocol)
    module = f"---- MODULE Planted ----\nEXTENDS {config.module}\n{wrong}\n====\n"
    job = replace(config, replaced={replaced: "Wrong"}).job(checking=False)
    result, graph = state_graph(replace(job, module="Planted", generated={"Planted": module}))
    assert graph is not None, result
    assert named in compare(graph, spaces.graph(config)).splitlines()[0]


def counting(*results):
    states = [State({"n": number}) for number in range(len(results))]
    graph = Graph.from_edges(states[:1], zip(states, ["Up"] * len(states), states[1:], strict=False))
    return replace(graph, results=dict(zip(states, map(canonical, results), strict=True)))


def test_the_nearest_difference_is_shown_with_both_values_and_its_path():
    lines = compare(counting({"f": 0}, {"f": 1}, {"f": 2}), counting({"f": 0}, {"f": 7}, {"f": 8})).splitlines()
    assert f"TLC has {RESULTS}.f = 1, and model has {RESULTS}.f = 7" in lines[0]
    assert "2 of 3 states" in lines[1]
    assert lines[-1].endswith("1. Up: n = 1")


def test_results_that_only_one_side_defines_are_a_difference():
    assert compare(counting((), ()), counting({"f": 0}, {"f": 0})) == f"Only model defines {RESULTS}"


@pytest.mark.parametrize("protocol", MODELLED, ids=lambda protocol: protocol.name)
def test_the_live_code_takes_nothing_from_a_model_that_is_not_compared(protocol):
    assert find_uncompared(protocol) == []


@pytest.mark.parametrize("protocol", PROTOCOLS, ids=lambda protocol: protocol.name)
def test_a_new_result_that_is_not_compared_is_named(protocol, tmp_path):
    model = shutil.copytree(ROOT / "model" / protocol.name, tmp_path / "model" / protocol.name)
    (model / "new.py").write_text("def count_standbys():\n    return 0\n")
    (tmp_path / "impl").mkdir()
    driver = f"from rallypoint.model.{protocol.name} import new as machine\nmachine.count_standbys()\n"
    (tmp_path / "impl/driver.py").write_text(driver)
    [sentence] = find_uncompared(protocol, tmp_path)
    assert "impl/driver.py calls `count_standbys`" in sentence
    with (model / "system.py").open("a") as system:
        system.write("def results_of():\n    return new.count_standbys()\n")
    assert find_uncompared(protocol, tmp_path) == []
