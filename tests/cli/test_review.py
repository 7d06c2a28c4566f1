"""``rallypoint review``: every name of every clause leads somewhere, and what is missing is said."""

from __future__ import annotations

import inspect
import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner
from torch.distributed.elastic.rendezvous.etcd_rendezvous import EtcdRendezvousHandler
from torch.distributed.elastic.rendezvous.etcd_rendezvous_backend import EtcdRendezvousBackend
from torch.distributed.elastic.rendezvous.etcd_server import EtcdServer
from torch.distributed.elastic.rendezvous.etcd_store import EtcdStore

from rallypoint.cli import review
from rallypoint.cli.main import main
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.model.errors import UnusableError
from rallypoint.spec import clauses
from rallypoint.tla.tools.manifest import load_manifest, select

RESULTS = """<testsuites><testsuite>
<testcase classname="tests.impl.core.test_handler" name="test_nothing_is_left_behind[one]"/>
<testcase classname="tests.impl.core.test_handler" name="test_nothing_is_left_behind[two]">{two}</testcase>
<testcase classname="tests.impl.core.test_handler" name="test_a_half_built_handler_leaves_nothing_behind">
<skipped/></testcase>
</testsuite></testsuites>"""


@pytest.fixture(autouse=True)
def _no_last_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(review, "LAST", tmp_path / "last")


def run(*arguments: str) -> tuple[int, str]:
    done = CliRunner().invoke(review.command, arguments, standalone_mode=False)
    if done.exception:
        raise done.exception
    return done.return_value, done.output


def test_every_name_of_every_clause_leads_somewhere() -> None:
    code, shown = run("--fail-on-gaps")
    assert code == 0, shown
    assert "0 names not found, 0 gaps" in shown


def test_each_property_of_the_manifest_is_asked_for_by_a_clause() -> None:
    asked = {name for clause in clauses.load_clauses() for name in clause.properties}
    checked = {name for config in load_manifest() for name in (*config.invariants, *config.properties)}
    assert {name for name in checked - asked if not name.startswith("Never")} == {"TypeOK", "ImplementsMeeting"}


@pytest.mark.ci
def test_a_name_that_leads_nowhere_is_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = tmp_path / "clauses.toml"
    text = clauses.CLAUSES.read_text(encoding="utf-8")
    for planted in (
        ("model/etcd/worker.py:_become_member", "model/etcd/worker.py:_nett"),
        ('"RankUnique"', '"RankUnik"'),
        ("::test_fixed_size", "::test_fixed_sice"),
        ('"L-W"', '"L-ZZ"'),
    ):
        assert planted[0] in text
        broken.write_text(text.replace(*planted), encoding="utf-8")
        monkeypatch.setattr(clauses.load_clauses, "__defaults__", (broken,))
        code, shown = run()
        assert code == 1
        assert "not found" in shown


def test_a_clause_that_nothing_shows_is_a_gap() -> None:
    clause = clauses.Clause("X", "api", "It holds.", "Because.", ("nobody",))
    assert review.review(clause, load_manifest(), None).evidence.gap == "nothing shows it"


def test_a_clause_whose_tests_did_not_run_is_a_gap(tmp_path: Path) -> None:
    """Such as after a run that was cut off; what the model has searched is evidence of its own."""
    results = tmp_path / "tests.xml"
    results.write_text(RESULTS.format(two=""))
    code, shown = run("H-FORK", "H-RANKS", "--tests", str(results), "--fail-on-gaps")
    assert code == 1
    assert "H-FORK: none of its tests ran" in shown
    assert "1 gaps" in shown


@pytest.mark.ci
def test_the_last_searches_are_evidence(tmp_path: Path) -> None:
    file = tmp_path / "explored.json"
    assert main(["explore", "lost-reply", "lost-reply-upstream", "--json", str(file)]) == 0
    _, shown = run("H-CONFIRMED", "--explored", str(file))
    (space,) = select(load_manifest(), ["lost-reply"])
    assert f"explored: holds in 1 spaces with {space.counts.states} states" in shown
    assert "violated on purpose: 2 times" in shown, "one search, and L-K of the track record"
    file.write_text(file.read_text().replace('"violations": {}', '"violations": {"FinalAllConfirmed": []}'))
    assert "explored: holds in 0 spaces" in run("H-CONFIRMED", "--explored", str(file))[1]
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
    assert counts == {"passed": 1 - gap, "failed": gap, "silent": 1}


def test_the_last_run_is_read_by_itself(tmp_path: Path) -> None:
    assert "tests: not checked" in run("H-CLEAN")[1]
    last = tmp_path / "last"
    last.mkdir()
    (last / "tests.xml").write_text(RESULTS.format(two=""))
    assert main(["explore", "lost-reply", "--json", str(last / "explored.json")]) == 0
    shown = run("H-CLEAN", "FinalAllConfirmed")[1]
    assert "1 passed, 0 failed" in shown
    assert "holds in 1 spaces" in shown
    assert "not checked" not in shown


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
    assert f"{len(known)} clauses" in shown


def test_each_source_of_a_clause_leads_somewhere() -> None:
    named = {name for clause in clauses.load_clauses() for name in clause.sources}
    for name in named:
        known = name.startswith(("PyTorch: ", "torch-npu: ", "etcd: ", "upstream ")) or name in DEFECTS
        assert known or clauses.source(name).startswith(f"{name}: "), name
    assert "from: property 2: A version is final only when" in run("H-CONFIRMED")[1]


def test_from_the_code_back_to_its_clauses(tmp_path: Path) -> None:
    code, shown = run(
        "--code", "impl/etcd/rendezvous.py:EtcdRendezvous.leave", "--markdown", str(tmp_path / "matrix.md")
    )
    assert code == 0
    assert "H-SHUTDOWN" in shown
    assert "H-RANKS" not in shown
    matrix = (tmp_path / "matrix.md").read_text()
    line = inspect.getsourcelines(__import__("rallypoint.impl.etcd.rendezvous", fromlist=["x"]).EtcdRendezvous.leave)[1]
    assert f"impl/etcd/rendezvous.py:EtcdRendezvous.leave  impl/etcd/rendezvous.py:{line}" in matrix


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
def test_results_that_are_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "tests.xml").write_text(text)
    with pytest.raises(UnusableError, match="no results of tests"):
        run("--tests", str(tmp_path / "tests.xml"))


@pytest.mark.parametrize(
    "text", ["", "clause = 1", '[[clause]]\nid = "X"', "[[clause]]\nid = 1", '[[clause]]\nid = "X"\nwhat = "?"', "\x00"]
)
def test_clauses_that_are_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "clauses.toml").write_text(text)
    with pytest.raises(UnusableError, match="no clauses"):
        clauses.load_clauses(tmp_path / "clauses.toml")
