"""``rallypoint review`` finds everything that the clauses name, and reports the evidence that is missing."""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from torch.distributed.elastic.rendezvous.etcd_rendezvous import EtcdRendezvousHandler
from torch.distributed.elastic.rendezvous.etcd_rendezvous_backend import EtcdRendezvousBackend
from torch.distributed.elastic.rendezvous.etcd_server import EtcdServer
from torch.distributed.elastic.rendezvous.etcd_store import EtcdStore

from rallypoint.cli.main import main
from rallypoint.cli.review import evidence
from rallypoint.cli.review import main as review
from rallypoint.cli.shared.spaces import left_to_tlc
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.model.errors import UnusableError
from rallypoint.spec import clauses, sources
from rallypoint.spec.protocols import MODELLED, of_module
from rallypoint.tla.tools.manifest import load_manifest, select
from tools.review import junit

MANIFEST = load_manifest()
SOURCES = f'<properties><property name="sources" value="{junit.tests_checksum()}"/></properties>'
CASE = '<testcase classname="tests.rendezvous.core.test_handler" name="{}">' + SOURCES + "{}</testcase>"
RESULTS = f"""<testsuites><testsuite>
{CASE.format("test_nothing_is_left_behind[one]", "")}
{CASE.format("test_nothing_is_left_behind[two]", "{two}")}
{CASE.format("test_a_half_built_handler_leaves_nothing_behind", "<skipped/>")}
</testsuite></testsuites>"""


@pytest.fixture(autouse=True)
def _no_last_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(review, "LAST", tmp_path / "last")


def run(*arguments: str) -> tuple[int, str]:
    done = CliRunner().invoke(review.command, arguments, standalone_mode=False)
    if done.exception:
        raise done.exception
    return done.return_value, done.output


def test_every_name_exists_and_the_table_gives_most_of_its_width_to_the_statements() -> None:
    code, shown = run()
    assert code == 0, [line for line in shown.splitlines() if "not found" in line]
    assert "If the reply to `set_state` is lost after etcd has applied the write," in shown


def test_without_a_run_nothing_holds() -> None:
    code, shown = run("D-ROUND", "H-CLEAN", "--fail-on-gaps")
    assert code == 1
    assert "0 hold, 0 violated, 2 not checked" in shown
    assert "holds in" not in shown


def test_each_property_of_each_protocol_is_asked_for_by_a_clause() -> None:
    asked = {(clause.protocol.name, name) for clause in clauses.load_clauses() for name in clause.properties}
    checked = {
        (of_module(config.module).name, name)
        for config in MANIFEST
        for name in (*config.safety, *config.properties)
        if not name.startswith(("Never", "TypeOK", "Implements"))
    }
    assert checked - asked == set()


def test_the_searches_of_ci_can_show_every_property() -> None:
    """Otherwise the gate at the end of CI could not pass."""
    manifest = [config for config in MANIFEST if config.time != "long" and not left_to_tlc(config)]
    expected = {
        config.name: evidence.Space(1, frozenset(filter(None, [config.expected.property]))) for config in manifest
    }
    reviewed = [evidence.review(clause, MANIFEST, None, expected) for clause in clauses.load_clauses()]
    assert {item.clause.id: item.evidence.unsearched for item in reviewed if item.evidence.unsearched} == {}


@pytest.mark.parametrize(
    ("clause", "module"), [("H-RANKS", "Rendezvous"), ("V-RANKS", "Rendezvous3"), ("D-ROUND", "Dynamic")]
)
def test_a_clause_shows_the_formula_of_its_own_protocol(clause: str, module: str) -> None:
    shown = run(clause)[1]
    assert f"TLA+ RankUnique  tla/{module}.tla:" in shown
    assert "RankUnique ==" in shown
    assert "def rank_unique(" in shown


def test_a_clause_with_properties_must_name_their_model() -> None:
    clause = clauses.Clause("X", "api", "It holds.", "Because.", ("nobody",), properties=("RankUnique",))
    assert None in evidence.review(clause, MANIFEST, None).places.values()


@pytest.mark.ci
def test_a_name_that_does_not_exist_is_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = tmp_path / "clauses.toml"
    text = clauses.CLAUSES.read_text(encoding="utf-8")
    typos = {
        "model/etcd/worker.py:_become_member": "model/etcd/worker.py:_nett",
        '"RankUnique"': '"RankUnik"',
        "_in_a_job_of_fixed_size": "_in_a_job_of_fixed_sice",
        '"L-W"': '"L-ZZ"',
    }
    for right, wrong in typos.items():
        text = text.replace(right, wrong)
    broken.write_text(text, encoding="utf-8")
    monkeypatch.setattr(clauses.load_clauses, "__defaults__", (broken,))
    code, shown = run("--json", str(tmp_path / "out.json"))
    assert (code, "defect L-ZZ not found" in shown) == (1, True)
    lost = " ".join(json.loads((tmp_path / "out.json").read_text())["unresolved"])
    assert [typo for typo in typos.values() if typo.strip('"') not in lost] == []


def test_a_clause_that_nothing_shows_is_a_gap() -> None:
    clause = clauses.Clause("X", "api", "It holds.", "Because.", ("nobody",))
    assert evidence.review(clause, MANIFEST, None).evidence.gap == "nothing shows it"


def test_a_clause_whose_tests_did_not_run_is_a_gap(tmp_path: Path) -> None:
    results = tmp_path / "tests.xml"
    results.write_text(RESULTS.format(two=""))
    code, shown = run("H-FORK", "H-CLEAN", "--tests", str(results), "--fail-on-gaps")
    assert code == 1
    assert "not checked: H-FORK: none of its tests ran" in shown
    assert "1 gaps" in shown


@pytest.mark.slow
def test_the_gate_passes_on_real_runs_of_todays_sources_only(tmp_path: Path) -> None:
    """This is the end of CI, for one clause."""
    tests, searches = tmp_path / "tests.xml", tmp_path / "explored.json"
    [clause] = [clause for clause in clauses.load_clauses() if clause.id == "B-TOKEN"]
    pytest_command = [sys.executable, "-m", "pytest", f"--junitxml={tests}", *clause.tests]
    subprocess.run(pytest_command, cwd=sources.ROOT, check=True, timeout=300)
    names = [config.name for config in evidence.configs_of(clause, MANIFEST)]
    gate = ["B-TOKEN", "--fail-on-gaps", "--tests", str(tests), "--explored", str(searches)]
    assert main(["explore", *names[1:], "--json", str(searches)]) == 0
    assert "not all of its searches ran" in run(*gate)[1]
    assert main(["explore", *names, "--json", str(searches)]) == 0
    assert run(*gate)[0] == 0
    for file, checksum in ((tests, '(?<=name="sources" value=")'), (searches, '(?<="sources": ")')):
        text = file.read_text()
        file.write_text(re.sub(checksum, "old", text))
        code, shown = run(*gate)
        assert code == 1
        assert "the run was made from other sources" in shown
        file.write_text(text)


def test_a_search_depends_on_the_files_of_its_own_protocol() -> None:
    files = {protocol.name: sources.protocol_files(protocol) for protocol in MODELLED}
    assert {"model/dynamic/worker.py", "model/explorer.py", "spec/liveness.py", "tla/Dynamic.tla"} < files["dynamic"]
    assert "spec/members.py" in files["etcd"] & files["etcd3"]
    assert "tla/Rendezvous3.tla" in files["etcd3"] - files["etcd"]
    assert "model/dynamic/worker.py" not in files["etcd"] | files["job"]


@pytest.mark.ci
def test_a_search_is_evidence_for_its_own_protocol_and_constants(tmp_path: Path) -> None:
    file = tmp_path / "explored.json"
    assert main(["explore", "lost-reply", "--set", "LostReplies=0", "--json", str(file)]) == 0
    assert "holds in" not in run("H-CONFIRMED", "--explored", str(file))[1]
    assert main(["explore", "lost-reply", "lost-reply-upstream", "--json", str(file)]) == 0
    assert "holds in" not in run("D-ROUND", "--explored", str(file))[1]
    _, shown = run("H-CONFIRMED", "--explored", str(file))
    (space,) = select(MANIFEST, ["lost-reply"])
    assert f"explored: holds in 1 spaces with {space.counts.states} states" in shown
    assert "violated on purpose: 1 times" in shown
    report = json.loads(file.read_text())
    ours, upstream = report["configurations"]
    ours["violations"], upstream["violations"] = upstream["violations"], ours["violations"]
    file.write_text(json.dumps(report))
    _, shown = run("H-CONFIRMED", "--explored", str(file))
    assert "FinalAllConfirmed is violated in lost-reply" in shown
    assert "lost-reply-upstream does not violate FinalAllConfirmed" in shown
    assert "verdict: violated" in shown
    for text in ("", "[]", '{"configurations": []}', '{"configurations": [{"name": "x"}]}'):
        file.write_text(text)
        with pytest.raises(UnusableError, match="no results of searches"):
            run("--explored", str(file))


def public(api: type) -> list[str]:
    return [name for name in dir(api) if not name.startswith("_")]


@pytest.mark.parametrize("api", [EtcdRendezvousHandler, EtcdRendezvousBackend, EtcdStore, EtcdServer])
def test_each_public_method_of_PyTorchs_class_has_a_clause(api: type) -> None:
    texts = " ".join(
        f"{clause.statement} {' '.join(clause.code)}" for clause in clauses.load_clauses() if clause.api == api.__name__
    )
    assert [name for name in public(api) if not re.search(rf"\b{name}\b", texts)] == []


def test_each_property_of_the_list_of_defects_has_a_clause() -> None:
    """The 21 properties in which the defects of PyTorch's classes were summed up."""
    named = {
        int(number) for one in clauses.load_clauses() for number in re.findall(r"property (\d+)", str(one.sources))
    }
    assert named == set(range(1, 22))


@pytest.mark.parametrize(("two", "gap"), [("", 0), ("<failure/>", 1)])
def test_tests_of_the_last_run_count(tmp_path: Path, two: str, gap: int) -> None:
    results = tmp_path / "tests.xml"
    results.write_text(RESULTS.format(two=two))
    code, shown = run("H-CLEAN", "--tests", str(results), "--fail-on-gaps", "--json", str(tmp_path / "out.json"))
    assert code == gap, shown
    assert ("1 of its tests failed" in shown) == bool(gap)
    [told] = json.loads((tmp_path / "out.json").read_text())["clauses"]
    counts = {name: told["evidence"][name] for name in ("passed", "failed", "silent")}
    assert counts == {"passed": 1 - gap, "failed": gap, "silent": 2}


@pytest.mark.ci
def test_the_last_run_is_read_by_itself(tmp_path: Path) -> None:
    assert "tests: not checked" in run("H-CLEAN")[1]
    last = tmp_path / "last"
    last.mkdir()
    (last / "tests.xml").write_text(RESULTS.format(two=""))
    assert main(["explore", "lost-reply", "--json", str(last / "explored.json")]) == 0
    shown = run("H-CLEAN", "FinalAllConfirmed")[1]
    assert "1 passed, 0 failed" in shown
    assert "searches: 1 results from today's sources" in shown
    assert "holds in 1 spaces" in shown


def test_a_clause_is_found_by_its_property(tmp_path: Path) -> None:
    shown = run("FinalAllConfirmed")[1]
    assert "H-CONFIRMED" in shown
    assert "H-RANKS" not in shown


@pytest.mark.parametrize("code", ["worker.reenter", "model/etcd/worker.py: reenter", "model/etcd/worker.py:reenter"])
def test_code_is_found_as_the_specification_spells_it(code: str) -> None:
    name = "model/etcd/worker.py:reenter"
    known = {clause.id for clause in clauses.load_clauses() if name in clause.code}
    assert known
    shown = run("--code", code)[1]
    assert all(one in shown for one in known)
    assert ("D-RESTARTS" in shown) == (code == "worker.reenter"), "only a path names the protocol"


def test_each_source_of_a_clause_exists() -> None:
    named = {name for clause in clauses.load_clauses() for name in clause.sources}
    for name in named:
        known = name.startswith(("PyTorch: ", "torch-npu: ", "etcd: ", "upstream ")) or name in DEFECTS
        assert known or clauses.source(name).startswith(f"{name}: "), name
    assert "from: property 2: A round becomes final only when" in run("H-CONFIRMED")[1]


def test_the_clauses_of_a_piece_of_code_are_found(tmp_path: Path) -> None:
    code, shown = run(
        "--code", "impl/etcd/rendezvous.py:EtcdRendezvous._withdraw", "--markdown", str(tmp_path / "matrix.md")
    )
    assert code == 0
    assert "H-SHUTDOWN" in shown
    assert "H-RANKS" not in shown
    matrix = (tmp_path / "matrix.md").read_text()
    line = inspect.getsourcelines(
        __import__("rallypoint.impl.etcd.rendezvous", fromlist=["x"]).EtcdRendezvous._withdraw
    )[1]
    assert f"impl/etcd/rendezvous.py:EtcdRendezvous._withdraw  impl/etcd/rendezvous.py:{line}" in matrix


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        (("H-RANK",), "no clause or property 'H-RANK'.*did you mean H-RANKS"),
        (("--code", "no/such.py"), "no clause names 'no/such.py'"),
    ],
)
def test_unusable_arguments_are_one_line(arguments: tuple[str, ...], what: str) -> None:
    with pytest.raises(UnusableError, match=what):
        run(*arguments)


@pytest.mark.parametrize("text", ["", "<a", "<a/>"])
def test_an_invalid_file_of_results_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "tests.xml").write_text(text)
    with pytest.raises(UnusableError, match="no results of tests"):
        run("--tests", str(tmp_path / "tests.xml"))


@pytest.mark.parametrize(
    "text", ["", "clause = 1", '[[clause]]\nid = "X"', "[[clause]]\nid = 1", '[[clause]]\nid = "X"\nwhat = "?"', "\x00"]
)
def test_an_invalid_file_of_clauses_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "clauses.toml").write_text(text)
    with pytest.raises(UnusableError, match="no clauses"):
        clauses.load_clauses(tmp_path / "clauses.toml")
