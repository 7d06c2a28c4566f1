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
from tools import record_calls
from tools.review import beyond, call_map, cautions, changes, chosen_tests, options, requirements, traces
from tools.review.drivers import live_protocols
from tools.review.impact import Impact, find_impacts
from tools.review.results import Results

FILES = {
    "impl/a/one.py": "LIMIT = 1\nTWICE = 2 * LIMIT\ndef first(): pass\ndef second(): pass\n",
    "impl/a/idle.py": "def idle(): pass\n",
    "impl/b/reader.py": "from rallypoint.impl.a.one import TWICE\ndef read(): return TWICE\ndef other(): pass\n",
}
CALLERS = {
    ("impl/a/one.py", "first"): {"first"},
    ("impl/a/one.py", "second"): {"second"},
    ("impl/a/idle.py", "idle"): set(),
    ("impl/b/reader.py", "read"): {"read"},
    ("impl/b/reader.py", "other"): {"other"},
}


def change_of(file, name):
    definition = definitions_in(file)[name]
    return changes.Change(file, name, definition, definition)


@pytest.fixture
def recorded(tmp_path, monkeypatch):
    for file, text in FILES.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    (tmp_path / "tests").mkdir()
    record = call_map.to_text(tmp_path, ["first", "second", "read", "other"], list(FILES), CALLERS)
    (tmp_path / call_map.FILE).write_text(record)
    monkeypatch.setattr(call_map, "ROOT", tmp_path)
    monkeypatch.setattr(call_map, "definitions_in", lambda file: parse_definitions(file, FILES[file]))
    return tmp_path


def chosen_for(root, file, text):
    [definition] = parse_definitions(file, text).values()
    return call_map.CallMap(root).tests_of(changes.Change(file, definition.name, definition, None))


@pytest.mark.parametrize(
    ("file", "text", "tests"),
    [
        ("impl/a/one.py", "def first(): pass", {"first"}),
        ("impl/a/one.py", "def new(): pass", {"first", "second"}),
        ("impl/a/one.py", "import os", {"first", "second"}),
        ("impl/a/one.py", "LIMIT = 1", {"first", "second", "read"}),
        ("impl/a/idle.py", "def idle(): pass", {"first", "second"}),
        ("impl/b/new.py", "def new(): pass", {"read", "other"}),
    ],
)
def test_what_the_record_does_not_know_gets_more_tests(recorded, file, text, tests):
    assert chosen_for(recorded, file, text) == tests


def test_a_file_that_has_changed_since_the_recording_is_reported_and_counts_as_a_whole(recorded):
    (recorded / "impl/a/one.py").write_text("def first(): pass\ndef second(): first()\n")
    assert call_map.CallMap(recorded).outdated == {"impl/a/one.py"}
    assert chosen_for(recorded, "impl/a/one.py", "def first(): pass") == {"first", "second"}


def test_a_call_is_recorded_in_a_program_that_is_killed(tmp_path):
    text = '"About."\nfrom __future__ import annotations\nclass A:\n  def used(self): "Text."\n  def idle(self): pass\n'
    (tmp_path / "lazy.py").write_text(text)
    functions = record_calls.add_probes(tmp_path, ["lazy.py"], tmp_path / "probes")
    program = "import os, lazy; assert lazy.A.used.__doc__; lazy.A().used(); os.kill(os.getpid(), 9)"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=60, check=False)
    called = dict(zip(functions, (tmp_path / "probes").read_bytes(), strict=True))
    assert called == {("lazy.py", "A.used"): 1, ("lazy.py", "A.idle"): 0}


def test_the_recorded_callers_and_new_test_files_run_and_an_old_record_keeps_the_others_ready(tmp_path, monkeypatch):
    change, files = change_of("model/register/operation.py", "_ended"), chosen_tests._test_files()
    new, caller, edited, *others = (file for file in files if file.startswith("tests/tools/"))
    known = [file for file in files if file != new]
    (tmp_path / "calls.json").write_text(
        call_map.to_text(ROOT, known, [change.file], {(change.file, "_ended"): {caller}})
    )
    monkeypatch.setattr(call_map, "FILE", tmp_path / "calls.json")
    calls = call_map.CallMap(ROOT)
    batches = chosen_tests.choose_tests([change], [change.file], calls)
    assert {test for batch in batches for test in batch.tests if test.startswith("tests/tools/")} == {new, caller}
    assert chosen_tests.spare_batches(calls, batches) == []
    calls.outdated.add(edited)
    spare = [test for batch in chosen_tests.spare_batches(calls, batches) for test in batch.tests]
    assert (spare[0], {*others} - {*spare}) == (edited, set())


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
    batches = chosen_tests.choose_tests([], [], call_map.CallMap(ROOT), protocols=live_protocols(changed, []))
    assert any(batch.kind == "stateful" for batch in batches) == bool(protocols)


@pytest.mark.ci
def test_the_stateful_tests_of_a_review_exist():
    for batch in chosen_tests.choose_tests([], [], call_map.CallMap(ROOT), protocols=MODELLED):
        command = [sys.executable, "-m", "pytest", "--collect-only", *batch.options, *batch.tests]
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
