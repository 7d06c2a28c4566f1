"""``rallypoint review --since``, on changes that are planted into a copy of this clone."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest

from rallypoint.cli.main import main
from rallypoint.cli.review import changes, impact
from rallypoint.spec.clauses import Clause, definitions_in, load_clauses
from rallypoint.spec.definitions import parse_definitions
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.manifest import Expected, load_manifest

FORGET_TOKEN_IN_PYTHON = ("model/register/operation.py", "UNKNOWN, client.token)", "UNKNOWN, None)")
FORGET_TOKEN_IN_TLA = ("tla/Register.tla", '"unknown", c[i].token)', '"unknown", NoToken)')


@pytest.fixture
def clone(tmp_path):
    for folder in ("model", "impl", "spec", "tla", "rallypoint", "tests"):
        shutil.copytree(ROOT / folder, tmp_path / folder, symlinks=True)
    for file in ("pyproject.toml", ".gitignore"):
        shutil.copy(ROOT / file, tmp_path)
    commit = "git init -q; git add .; git -c user.name=test -c user.email=test@localhost commit -qm before"
    subprocess.run(["sh", "-ec", commit], cwd=tmp_path, check=True, timeout=60)
    return tmp_path


def review(clone, *edits):
    """Return the exit code, the JSON report and the Markdown for these (file, old text, new text)."""
    for file, old, new in edits:
        text = (clone / file).read_text()
        assert old in text
        (clone / file).write_text(text.replace(old, new))
    command = [sys.executable, "-m", "rallypoint", "review", "--since", "HEAD", "--json", "-", "--markdown", "out.md"]
    environment = {**os.environ, "PYTHONPATH": str(clone)}
    done = subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), (clone / "out.md").read_text()


def verdicts(report, kind):
    return {row["verdict"] for row in report["checks"] if row["part"] == kind}


@pytest.mark.ci
def test_a_change_of_both_sides_is_shown_side_by_side_with_its_graphs(clone):
    code, report, markdown = review(clone, FORGET_TOKEN_IN_PYTHON, FORGET_TOKEN_IN_TLA)
    assert report["warnings"] == []
    assert {row["subject"] for row in report["checks"]} <= {"register", ""}, "no other protocol is checked"
    assert verdicts(report, "TLC = model") == {"holds"}
    assert any("GiveUp" in graph["difference"] for graph in report["graphs"])
    left, right = markdown.split("</td><td")
    assert "+    return _ended(client, UNKNOWN, None)" in left
    assert '+    /\\ Become(i, Ended(c[i], "unknown", NoToken))' in right
    assert "After GiveUp, the old graph has c[" in markdown
    assert code == 0


@pytest.mark.slow
def test_a_bug_in_the_model_alone_is_found(clone):
    code, report, markdown = review(
        clone, ("model/register/operation.py", "client.unsure and rules.read_back", "False")
    )
    assert code == 1
    assert ["the model has changed, but" in warning for warning in report["warnings"]] == [True]
    assert "B-OWN" in report["changes"][0]["clauses"]
    assert verdicts(report, "TLC") == {"holds"}
    assert "violated" in verdicts(report, "TLC = model")
    assert "The shortest violation is that of `OwnWriteIsSuccess`" in markdown


@pytest.mark.slow
def test_a_weakened_invariant_gets_a_warning_and_no_longer_catches_its_bug(clone):
    formula = definitions_in("tla/Register.tla")["VanishedIsTold"].text
    code, report, markdown = review(clone, ("tla/Register.tla", formula, "VanishedIsTold == store = store"))
    assert code == 1
    assert ["`VanishedIsTold` has changed, only in TLA+" in warning for warning in report["warnings"]] == [True]
    assert report["changes"][0]["clauses"] == ["B-TOKEN"]
    assert "violated: TLC, `register-vanished-upstream`" in markdown


@pytest.mark.ci
def test_comments_need_no_check_and_code_without_one_does_not_pass(clone):
    docstring = ("model/register/operation.py", "Return the client's state after", "Return the next state after")
    code, report, _ = review(clone, docstring, ("tla/Register.tla", "\nGiveUp(i) ==", "\n\\* Stop.\nGiveUp(i) =="))
    assert (code, report["changes"], report["checks"]) == (0, [], [])
    (clone / "impl/core/new.py").write_text("def unheard_of():\n    return 1\n")
    code, report, _ = review(clone)
    assert (code, verdicts(report, "tests")) == (1, {"not checked"})


@pytest.mark.slow
def test_a_change_of_a_driver_runs_the_tests_of_its_clause(clone):
    code, report, _ = review(clone, ("impl/etcd_rendezvous_backend.py", 'return "etcd-v2"', 'return "other"'))
    assert "B-NAME" in report["changes"][0]["clauses"]
    assert (code, {row["part"] for row in report["checks"]}) == (1, {"tests"})
    assert "violated" in verdicts(report, "tests")


@pytest.mark.ci
@pytest.mark.parametrize("revision", ["no-such-revision", "--all", ""])
def test_an_unknown_revision_is_one_line(revision, capsys):
    assert main(["review", f"--since={revision}"]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_command_says_that_it_needs_a_clone(monkeypatch, capsys):
    monkeypatch.setattr(changes, "IS_CLONE", False)
    assert main(["review", "--since", "main"]) == 2
    assert "needs a clone" in capsys.readouterr().err


def test_the_indentation_of_tla_is_part_of_its_meaning():
    def meanings(text):
        return {name: found.meaning for name, found in parse_definitions("A.tla", text).items()}

    text = "A ==\n  /\\ \\/ x\n     \\/ y\n\nB(i) == 1\n"
    assert meanings(text).keys() == {"A", "B"}
    assert meanings(text) == meanings(text.replace("\nB", "\n(* C == 2\nD == 3 *)\nB").replace(" x", " x \\* note"))
    assert meanings(text) != meanings(text.replace("     \\/ y", "  \\/ y"))


@pytest.mark.ci
def test_each_rule_of_the_dynamic_protocol_has_a_twin_and_a_clause():
    known = load_clauses()
    rules = [found for name, found in definitions_in("model/dynamic/rules.py").items() if name.startswith("Rules.")]
    assert len(rules) > 5
    for rule in (rule for rule in rules if not rule.name.endswith("__")):
        twin = impact.twin_of(rule)
        assert twin, rule.name
        for side in (rule, twin):
            assert impact.clauses_of(changes.Change(side.file, side.name, side, side), [], known), side.name


def test_checking_less_gets_a_warning():
    config = load_manifest(ROOT / "tla/manifest_job.toml")[0]
    assert list(impact.manifest_warnings([config], [replace(config, about="Other words.")])) == []
    for weaker in (
        [],
        [replace(config, invariants=config.invariants[1:])],
        [replace(config, time="long")],
        [replace(config, constants={**config.constants, "N": 1})],
        [replace(config, expected=Expected("violated", config.invariants[0]))],
    ):
        [warning] = impact.manifest_warnings([config], weaker)
        assert config.name in warning
    clause = Clause("X", "api", "It holds.", "Because.", (), properties=("RankUnique",))
    for weaker in ([], [replace(clause, statement="It may hold.")], [replace(clause, properties=())]):
        assert len(list(impact.clause_warnings([clause], weaker))) == 1
