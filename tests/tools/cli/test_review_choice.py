"""``review --since`` runs the tests that execute a change, and tells the reviewer what no check can decide."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from rallypoint.model.etcd import system
from rallypoint.spec.clauses import definitions_in, load_clauses
from rallypoint.spec.definitions import parse_definitions
from rallypoint.spec.protocols import MODELLED, PROTOCOLS
from rallypoint.spec.sources import ROOT
from rallypoint.testing.handlers.machines import EtcdMachine
from rallypoint.tla.tools.manifest import load_manifest, select
from tools.review import beyond, cautions, changes, chosen_tests, options, requirements, traces
from tools.review.drivers import live_protocols
from tools.review.impact import Impact, find_impacts
from tools.review.results import Results


def chosen_for(file, name):
    definition = definitions_in(file)[name]
    batches = chosen_tests.choose_tests([changes.Change(file, name, definition, definition)], [file])
    return [test for batch in batches for test in batch.tests]


def test_changed_python_runs_each_test_file_once_and_the_nearest_first():
    chosen = chosen_for("model/explorer.py", "Explorer.explore")
    assert sorted(chosen) == sorted(str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py"))
    assert chosen.index("tests/model/test_explorer.py") < chosen.index("tests/model/test_limits.py")
    assert chosen[0].startswith("tests/model/")


def test_changed_tla_alone_runs_no_test_file():
    assert chosen_for("tla/Register.tla", "GiveUp") == []


@pytest.mark.parametrize(
    ("file", "protocols"),
    [
        ("impl/etcd/client.py", ["etcd"]),
        ("impl/transport/etcd_http.py", ["etcd", "etcd3", "dynamic"]),
        ("impl/new/driver.py", ["etcd", "etcd3", "dynamic", "job"]),
        ("rallypoint/cli/main.py", []),
    ],
)
def test_a_changed_driver_validates_a_trace_and_runs_a_stateful_test(file, protocols):
    changed = [changes.Change(file, "f", None, None)]
    assert [protocol.name for protocol in traces.choose_traces(changed, [])] == protocols
    batches = chosen_tests.choose_tests([], [], protocols=live_protocols(changed, []))
    assert any(batch.kind == "stateful" for batch in batches) == bool(protocols)


@pytest.mark.ci
def test_the_stateful_tests_of_a_review_exist():
    batches = chosen_tests.choose_tests([], [], protocols=MODELLED)
    named = [word for batch in batches for word in (*batch.options, *batch.tests)]
    command = [sys.executable, "-m", "pytest", "--collect-only", *named]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "SLOW": ""}, timeout=300, check=True)


@pytest.mark.parametrize(
    "text", ["WAIT_S = {}", "class A:\n  wait_s: int = {}", "def f(a, b={}, c=0): pass", "def f(*, a, b={}): pass"]
)
def test_another_value_gets_a_warning(text):
    before, after = (next(iter(parse_definitions("impl/a.py", text.format(n)).values())) for n in (10, 20))
    [warning] = cautions.value_warnings([changes.Change("impl/a.py", after.name, before, after)])
    assert "`10`" in warning
    assert "`20`" in warning


def test_a_removed_or_edited_test_gets_a_warning_and_a_new_one_does_not():
    [test] = parse_definitions("tests/test_a.py", "def test_a(): pass").values()
    for before, after, warnings in (test, None, 1), (test, test, 1), (None, test, 0):
        assert len(list(cautions.check_warnings([], [changes.Change(test.file, test.name, before, after)]))) == warnings


def test_a_clause_holds_only_on_the_evidence_of_this_review():
    clause, results = next(it for it in load_clauses() if "RankUnique" in it.properties), Results()
    clause = replace(clause, properties=("RankUnique",), tests=())
    assert requirements.clause_row(clause, results).verdict == "not checked"
    requirements.search_properties(clause, load_manifest(), results, print)
    assert requirements.clause_row(clause, results).verdict == "holds"


def test_a_new_constant_needs_a_configuration_and_must_keep_liveness(monkeypatch):
    [live] = select(load_manifest(), ["untold"])
    other = replace(live, name="other", properties=(), constants={**live.constants, "Addresses": True})

    def verdicts(*configs):
        [impact], results = find_impacts([], configs, []), Results()
        assert impact.protocol == PROTOCOLS[0]
        constant = beyond.NewConstant(impact, "Addresses", False)
        beyond.report_unset(constant, results)
        beyond.check_constant(constant, results, print)
        return [row.verdict for row in results.rows]

    assert verdicts(live) == ["not checked"]
    assert verdicts(live, other) == ["holds"]
    told = system.told
    monkeypatch.setattr(system, "told", lambda config, *rest: not config.addresses and told(config, *rest))
    assert verdicts(live, other) == ["violated"]


@pytest.mark.parametrize(
    ("conf", "verdicts"), [({}, ["not checked"]), ({"setup_ttl": "5"}, ["not checked"]), ({"setup_ttl": "6"}, [])]
)
def test_a_machine_must_set_the_option_of_a_new_constant(monkeypatch, conf, verdicts):
    today = definitions_in("impl/core/options.py")["Options"]
    change = changes.Change(
        today.file, today.name, replace(today, text=today.text.replace("setup_ttl", "other")), today
    )
    monkeypatch.setattr(EtcdMachine, "conf", conf)
    with_constant, alone = Results(), Results()
    options.report_unset(
        [change], [beyond.NewConstant(Impact(PROTOCOLS[0], [], [], [], [], []), "Unit", 1)], with_constant
    )
    options.report_unset([change], [], alone)
    assert [row.verdict for row in with_constant.rows] == verdicts
    assert (alone.rows, len(alone.left_out)) == ([], len(verdicts))
