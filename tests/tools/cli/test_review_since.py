"""``rallypoint review --since``, on changes that are planted into a copy of this clone."""

import json
import os
import runpy
import shutil
import subprocess
import sys
from dataclasses import replace
from subprocess import PIPE

import pytest
from samples import slow_except

from rallypoint.cli.main import main
from rallypoint.spec.agent.protocols import JOB
from rallypoint.spec.clauses import Clause, definitions_in, load_clauses
from rallypoint.spec.definitions import parse_definitions
from rallypoint.spec.protocols import MODELLED, PROTOCOLS
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.manifest import load_manifest
from tools.review import changes, document, execution, graphs, impact, pairs, plan, since, traces
from tools.review.report import to_blocks
from tools.review.results import Results

FORGET_TOKEN_IN_PYTHON = ("model/register/operation.py", "UNKNOWN, client.token)", "UNKNOWN, None)")
FORGET_TOKEN_IN_TLA = ("tla/Register.tla", '"unknown", c[i].token)', '"unknown", NoToken)')
SMALL_REGISTER = """
[[config]]
name = "register-small"
about = "Three clients make two writes."
module = "Register"
invariants = ["TypeOK", "NoLostUpdate", "VanishedIsTold"]
refines = "ImplementsAtomicRegister"
expected = { verdict = "holds" }
counts = { states = 910, edges = 1572, depth = 11 }
[config.constants]
N = 3
Rules = ["read_back", "settle_first", "strict_tokens", "vanished_is_absent", "create_again", "marks", "help_to_confirm"]
LateCreates = false
Sets = 2
Gets = 0
Vanishings = 0
GiveUps = 1
"""
SMALL_CLAUSE = """
[[clause]]
id = "B-SMALL"
api = "EtcdRendezvousBackend"
statement = "No update is lost."
why = "Two nodes would get one rank."
sources = ["property 3"]
properties = ["NoLostUpdate"]
code = ["model/register/operation.py:lost"]
"""


def commit(clone):
    command = "git init -q; git add .; git -c user.name=test -c user.email=test@localhost commit -qm before"
    subprocess.run(["sh", "-ec", command], cwd=clone, check=True, timeout=60)
    return clone


def copy(folder, *left_out):
    others = shutil.ignore_patterns(
        ".git", ".venv", ".matrix", ".hypothesis", ".*_cache", "build", "*.egg-info", *left_out
    )
    return shutil.copytree(ROOT, folder, symlinks=True, ignore=others, dirs_exist_ok=True)


def edit(clone, *edits):
    """Apply these (file, old text, new text)."""
    for file, old, new in edits:
        text = (clone / file).read_text()
        assert old in text
        (clone / file).write_text(text.replace(old, new))


@pytest.fixture
def clone(tmp_path):
    """The review may choose any quick test, so the copy has every file that one of them reads."""
    return commit(copy(tmp_path))


@pytest.fixture
def small_clone(tmp_path):
    """A copy with one clause and two small configurations of the register.

    Its review finds only the tests in tests/small, and runs only one of the stateful tests.
    """
    copy(tmp_path, "docs", "site", "examples", "benchmarks", "tests", "clauses.toml")
    for folder in "tests/support", "tests/stateful":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "tests/stateful")  # The small tests start faster without it.
    (tmp_path / "spec/clauses.toml").write_text(SMALL_CLAUSE)
    (tmp_path / "tools/generate.py").write_text("")
    (tmp_path / "tests/small").mkdir()
    (tmp_path / "tests/small/test_unchanged.py").write_text("def test_unchanged(): pass\n")
    edit(
        tmp_path,
        ("tools/review/chosen_tests.py", "tests/**/test_*.py", "tests/small/test_*.py"),
        ("tools/review/chosen_tests.py", "HISTORY_EXAMPLES = 10, 50", "HISTORY_EXAMPLES = 1, 1"),
        ("tools/review/chosen_tests.py", "tuple(machines_of(protocol))", "()"),
        ("rallypoint/cli/shared/sampling.py", '"register": 2_000', '"register": 20'),
    )
    head, *entries = (tmp_path / "tla/manifest.toml").read_text().split("[[config]]")
    kept = [entry for entry in entries if 'name = "register-' not in entry or 'register-delayed-creation"' in entry]
    (tmp_path / "tla/manifest.toml").write_text("[[config]]".join([head, *kept]) + SMALL_REGISTER)
    return commit(tmp_path)


@pytest.fixture
def few_plugins(monkeypatch):
    """The plugins of hypothesis and xdist would take half of the time of each small run of pytest."""
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p no:hypothesispytest -p no:xdist")


def start_review(clone, *edits, options=()):
    edit(clone, *edits)
    command = [sys.executable, "-m", "rallypoint", "review", "--since", "HEAD", "--json", "-", "--markdown", "out.md"]
    environment = {**os.environ, "PYTHONPATH": str(clone)}
    return subprocess.Popen([*command, *options], cwd=clone, env=environment, stdout=PIPE, stderr=PIPE, text=True)


def review(clone, *edits, options=()):
    """Return the exit code, the JSON report and the Markdown for these edits."""
    with start_review(clone, *edits, options=options) as process:
        try:
            output, errors = process.communicate(timeout=3000)
        finally:
            process.terminate()
    assert output, errors
    return process.returncode, json.loads(output), (clone / "out.md").read_text()


def outcome(row):
    return row["part"], row["what"], row["verdict"]


def verdicts(report, kind):
    return {row["verdict"] for row in report["checks"] if row["part"] == kind}


@pytest.mark.ci
def test_a_change_of_both_sides_is_shown_side_by_side_with_its_graphs(small_clone):
    dropped = ("tla/manifest.toml", '"NoLostUpdate", "VanishedIsTold"]', '"NoLostUpdate"]')
    edits = FORGET_TOKEN_IN_PYTHON, FORGET_TOKEN_IN_TLA, dropped
    code, report, markdown = review(small_clone, *edits, options=["--accept", "VanishedIsTold"])
    assert "`VanishedIsTold` (accepted): it is no longer checked in `register-small`" in markdown
    assert not any("register" in warning for warning in report["warnings"])
    assert {row["subject"] for row in report["checks"]} <= {"register", "generated files", ""}, (
        "no other protocol is checked"
    )
    assert verdicts(report, "TLC = model") == {"holds"}
    assert any("GiveUp" in graph["difference"] for graph in report["graphs"])
    left, right = markdown.split("</td><td")
    assert "+    return _ended(client, UNKNOWN, None)" in left
    assert '+    /\\ Become(i, Ended(c[i], "unknown", NoToken))' in right
    assert "After GiveUp, the old graph has c[" in markdown
    assert verdicts(report, "stateful") == verdicts(report, "random walks") == {"holds"}
    assert verdicts(report, "tests") == verdicts(report, "promises of the base") == {"holds"}
    assert any(row["what"] == "tests/small/test_unchanged.py::test_unchanged" for row in report["checks"])
    assert (code, report["unexecuted_lines"], report["reused"]) == (0, {}, 0)

    (small_clone / "out.md").unlink()
    code, again, _ = review(small_clone, options=["--accept", "VanishedIsTold"])
    assert (code, again["graphs"], again["reused"] > 0) == (0, report["graphs"], True)
    assert sorted(map(outcome, again["checks"])) == sorted(map(outcome, report["checks"]))


@pytest.mark.ci
def test_a_failure_is_printed_with_its_message_and_ends_the_tests(small_clone, few_plugins):
    (small_clone / "tests/small/test_a.py").write_text(
        "import pathlib, time\n"
        "def test_fails(): assert False, 'the rank is taken'\n"
        "def test_waits(): time.sleep(600); pathlib.Path('waited').touch()\n"
    )
    (small_clone / "model/new.py").write_text("RANK = 1\n")
    with start_review(small_clone) as process:
        try:
            failure = next(line for line in process.stderr if "violated" in line)
        finally:
            process.terminate()
        process.communicate(timeout=60)
    assert "tests/small/test_a.py::test_fails" in failure
    assert "the rank is taken" in failure
    assert not (small_clone / "waited").exists()


@pytest.mark.ci
def test_what_no_check_has_executed_is_named_and_does_not_pass(small_clone, few_plugins):
    (small_clone / ".coveragerc").write_text("[run]\nomit = *\n")
    (small_clone / "rallypoint/new.py").write_text("def sign(x):\n    if x < 0:\n        return -1\n    return 1\n")
    (small_clone / "tests/small/test_a.py").write_text(
        "import os, subprocess, sys\n"
        "from rallypoint.new import sign\n"
        "def test_in_a_fork(): os.waitpid(os.fork() or os._exit(sign(1)), 0)\n"
        "def test_in_a_program(): subprocess.check_call([sys.executable, '-c', 'import rallypoint.lazy'])\n"
    )
    (small_clone / "rallypoint/lazy.py").write_text("print()\n")
    (small_clone / "tla/New.tla").write_text("---- MODULE New ----\nUnused == 1\n====\n")
    (small_clone / "rallypoint/new.c").write_text("int unused;\n")
    code, report, markdown = review(small_clone)
    assert (code, report["holds"], verdicts(report, "tests")) == (1, False, {"holds"})
    assert report["unexecuted_lines"] == {"rallypoint/new.py": [3]}
    assert "not checked: coverage, `rallypoint/new.py:3`" in markdown
    assert "not checked: coverage, `tla/New.tla:Unused`" in markdown
    assert "not checked: coverage, `rallypoint/new.c`" in markdown


@pytest.mark.ci
def test_a_new_clause_is_on_the_first_screen_with_its_verdict(small_clone):
    clause = SMALL_CLAUSE.replace("B-SMALL", "B-NEW").replace("No update is lost.", "A write keeps earlier updates.")
    code, report, markdown = review(small_clone, ("spec/clauses.toml", SMALL_CLAUSE, SMALL_CLAUSE + clause))
    screen = "\n".join(markdown.splitlines()[:15])
    assert (code, report["edited_clauses"], verdicts(report, "edited clauses")) == (0, ["B-NEW"], {"holds"})
    assert "A write keeps earlier updates." in screen
    assert "make sure that they state this sentence" in screen


@pytest.mark.slow
def test_the_searches_alone_check_a_model_and_its_constants(small_clone):
    constant = ("model/training/handover/system.py", "import annotations\n", "import annotations\nX = 1\n")
    code, report, _ = review(small_clone, constant)
    assert (code, report["unexecuted_lines"]) == (0, {})


def unexecuted_lines(folder, monkeypatch, diff):
    """Run the new side of a diff as a module, and return its changed lines that count as unexecuted."""
    file, sides = "model/errors.py", {}
    for side, other in (("old", "+"), ("new", "-")):
        sides[side] = "\n".join(line[1:] for line in [' "About."', *diff] if line[0] != other)
        (folder / side / "model").mkdir(parents=True)
        (folder / side / file).write_text(sides[side])
    monkeypatch.setattr(execution, "ROOT", folder / "new")
    changed = [changes.Change(file, name, None, new) for name, new in parse_definitions(file, sides["new"]).items()]
    measured = execution.Execution(changed, folder / "old")
    with measured.measure():
        runpy.run_path(str(folder / "new" / file))
    return [sides["new"].split("\n")[line - 1].strip() for line in measured.unexecuted.get(file, ())]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("diff", "expected"),
    [
        ([" def f():", "-  pass", "+  f()  # pragma: no cover"], ["f()  # pragma: no cover"]),
        ([" def f():", '+  "Words."', "+  # Words.", "-  return 1", "+  return 1  # Words."], []),
        (["-def f(x=1):", "+def f(x=2):", "   return x"], ["def f(x=2):"]),
        (["+def f(", "+  x,", "+):", "+  global y", "+  yield x", "+list(f(1))"], []),
        (["+x = 1", "+y = (", "+  x", "+  if x", "+  else -x", "+)"], ["else -x"]),
        (["+T = [", "+  lambda: 1,", "+  lambda: 2,", "+]", "+T[0]()"], ["lambda: 2,"]),
        (["+if __name__:", "+  pass", "+else:", "+  print()"], ["else:", "print()"]),
        ([" def f(x):", "   if x:", "     x += 1", "-    x += 2", "   return x", " f(0)"], ["x += 1"]),
        ([" def f(x):", "-  if x:", "-    x += 1", "   return x", " f(0)"], []),
        ([" def f():", "-  print()", "+  ..."], ["def f():"]),
        ([" def f():", "   return", "+  print()", " f()"], ["print()"]),
        (["+A = 1", "+B = 2", " def f():", "   return A", " str(B)"], ["A = 1"]),
        (["+A = 1", " B = 2 * A", " def f(x=B):", "   return x"], ["A = 1"]),
        (["+A = 1", " B = 2 * A", " def f(x=B):", "   return x", " f()"], []),
        (["+class A:", "+  x: int = 1", "+  y = 2", " def f():", "   return A.x", " str(A.y)"], ["x: int = 1"]),
        ([" class A(list):", "   pass", "+  def clear(self):", '+    "Keep all."'], ["def clear(self):"]),
        ([" import typing", "+class A(typing.Protocol):", "+  def f(self): ..."], []),
        (["+from typing import TYPE_CHECKING", "+if TYPE_CHECKING:", "+  import os"], []),
        (["+class A:", "+  x: int", "+  def f(self): ..."], []),
    ],
)
def test_a_changed_line_counts_only_if_it_was_tried_out(tmp_path, monkeypatch, diff, expected):
    assert unexecuted_lines(tmp_path, monkeypatch, diff) == expected


def test_a_constant_counts_once_another_file_has_read_it(tmp_path, monkeypatch):
    reader = tmp_path / "new/impl/reader.py"
    reader.parent.mkdir(parents=True)
    reader.write_text("def wait():\n  return Limits.wait_s\nstr(Limits.poll_s)\n")
    diff = [" import runpy", "+class Limits:", "+  wait_s = 1", "+  poll_s = 2"]
    diff.append(f" runpy.run_path({str(reader)!r}, globals())")
    assert unexecuted_lines(tmp_path, monkeypatch, diff) == ["wait_s = 1"]


def test_without_coverage_no_line_counts_as_executed(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "coverage", None)
    assert unexecuted_lines(tmp_path, monkeypatch, ["+x = 1"]) == ["x = 1"]


@pytest.mark.ci
@pytest.mark.parametrize("is_temporal", [False, True])
def test_a_search_that_outgrows_its_size_fails_early(is_temporal):
    config = next(it for it in load_manifest() if bool(it.properties) == is_temporal and (it.counts.states or 0) > 9000)
    grown = replace(config, time="quick", counts=replace(config.counts, states=10))
    results = Results()
    graphs.search_models([plan.make_plan(*impact.find_impacts([], [grown], []))], results, print)
    assert [row.verdict for row in results.rows] == ["violated"]
    assert results.searches[config.name].states < config.counts.states


@pytest.mark.slow
def test_a_bug_in_the_model_alone_is_found(clone):
    code, report, markdown = review(
        clone, ("model/register/operation.py", "client.unsure and rules.read_back", "False")
    )
    assert code == 1
    assert any("the model has changed, but" in warning for warning in report["warnings"])
    assert "B-OWN" in report["changes"][0]["clauses"]
    assert "OwnWriteIsSuccess is violated" in markdown


@pytest.mark.slow
def test_a_step_that_only_the_model_has_changed_fails_although_it_breaks_no_property(small_clone):
    code, report, _ = review(small_clone, FORGET_TOKEN_IN_PYTHON)
    assert code == 1
    assert "violated" not in verdicts(report, "TLC")
    assert "violated" in verdicts(report, "TLC = model")


@pytest.mark.slow
def test_a_specification_that_admits_too_many_nodes_fails_without_waiting_for_the_proof(clone):
    code, report, _ = review(clone, ("tla/Rendezvous.tla", "MaxOf(x) - x.seen.size)]", "MaxOf(x))]"))
    assert code == 1
    assert any(row["part"] == "TLC" and "WorldBounds violated" in row["detail"] for row in report["checks"])
    assert not verdicts(report, "proof")


def one_more_crash(end_of_about, time=""):
    entry = f'{end_of_about}"\n{time}constants = {{ Crashes = '
    return "tla/manifest.toml", entry + "1 }", entry + "2 }"


@pytest.mark.slow
def test_the_advice_for_a_long_configuration_renews_its_numbers_too(clone):
    code, _, markdown = review(clone, one_more_crash("entries are removed.", 'time = "long"\n'))
    assert code == 1
    assert "If the new sizes are intended, `python -m tools.generate --long` writes" in markdown


@pytest.mark.slow
def test_generated_files_fail_while_they_are_stale_and_pass_once_they_are_rewritten(clone):
    code, _, markdown = review(clone, one_more_crash("starts a new version."))
    assert code == 1
    assert "If the new sizes are intended, `python -m tools.generate` writes" in markdown
    assert "`tla/MCCrash.cfg`: it is out of date; run `python -m tools.generate`" in markdown
    environment = {**os.environ, "PYTHONPATH": str(clone)}
    subprocess.run([sys.executable, "-m", "tools.generate", "--since=HEAD"], cwd=clone, env=environment, check=True)
    code, report, _ = review(clone)
    assert (code, verdicts(report, "generated"), verdicts(report, "TLC = model")) == (0, {"holds"}, {"holds"})


@pytest.mark.parametrize("protocol", slow_except([*PROTOCOLS, JOB], PROTOCOLS[0]), ids=lambda protocol: protocol.name)
@pytest.mark.ci
def test_the_trace_of_a_review_holds_for_the_unchanged_code(protocol):
    results = Results()
    traces.validate_trace(protocol, results)
    assert [(row.verdict, row.detail) for row in results.rows] == [("holds", "")]


@pytest.mark.slow
def test_a_weakened_invariant_fails_with_the_run_that_it_lets_through(clone):
    formula = definitions_in("tla/Register.tla")["VanishedIsTold"].text
    code, report, markdown = review(clone, ("tla/Register.tla", formula, "VanishedIsTold == store = store"))
    assert (code, report["changes"][0]["clauses"]) == (1, ["B-TOKEN"])
    assert "violated: promises of the base, `VanishedIsTold`" in markdown
    assert "This run breaks the base revision's `VanishedIsTold`" in markdown.partition("Changed definitions: reg")[0]


@pytest.mark.slow
def test_a_formula_that_changes_without_its_predicate_passes_once_it_is_accepted(clone):
    code, _, markdown = review(clone, ("tla/Register.tla", "\nNoLostUpdate ==\n", "\nNoLostUpdate ==\n    /\\ N > 0\n"))
    assert (code, "`--accept NoLostUpdate`" in markdown) == (1, True)
    code, _, markdown = review(clone, options=["--accept", "NoLostUpdate"])
    assert code == 0, markdown


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("protocol", MODELLED, ids=lambda protocol: protocol.name)
def test_a_refactoring_of_a_model_passes(clone, protocol):
    """The body of ``initial`` moves into a helper."""
    head = "def initial(config: Config) -> State:\n"
    with_helper = f"{head}    return _first_state(config)\n\n\n{head.replace('initial', '_first_state')}"
    code, report, _ = review(clone, (f"{protocol.model_folder}/system.py", head, with_helper))
    assert (code, [row for row in report["checks"] if row["verdict"] != "holds"]) == (0, [])
    assert (verdicts(report, "TLC = model"), report["weaker_promises"]) == ({"holds"}, [])


@pytest.mark.slow
def test_a_changed_action_that_no_run_takes_is_not_checked(clone):
    manifest = clone / "tla/manifest.toml"
    manifest.write_text(manifest.read_text().replace("Vanishings = 1, GiveUps = 1", "Vanishings = 1, GiveUps = 0"))
    subprocess.run([sys.executable, "-m", "tools.generate", "--since", "HEAD"], cwd=clone, check=True, timeout=600)
    code, _, markdown = review(clone, FORGET_TOKEN_IN_TLA)
    assert code == 1
    assert "no compared run takes GiveUp" in markdown


@pytest.mark.slow
def test_comments_need_no_check_and_code_without_one_does_not_pass(small_clone):
    docstring = ("model/register/operation.py", "Return the client's state after", "Return the next state after")
    code, report, _ = review(
        small_clone, docstring, ("tla/Register.tla", "\nGiveUp(i) ==", "\n\\* Stop.\nGiveUp(i) ==")
    )
    assert (code, report["changes"], [row["part"] for row in report["checks"]]) == (0, [], ["generated"])
    (small_clone / "impl/core/new.py").write_text("def unheard_of():\n    return 1\n")
    code, report, _ = review(small_clone)
    assert (code, list(report["unexecuted_lines"])) == (1, ["impl/core/new.py"])


@pytest.mark.slow
def test_a_change_of_a_driver_runs_the_tests_of_its_clause(clone):
    code, report, _ = review(clone, ("impl/etcd_rendezvous_backend.py", 'return "etcd-v2"', 'return "other"'))
    assert "B-NAME" in report["changes"][0]["clauses"]
    assert (code, "violated" in verdicts(report, "tests")) == (1, True)


@pytest.mark.ci
@pytest.mark.parametrize("revision", ["no-such-revision", "--all", ""])
def test_an_unknown_revision_is_one_line(revision, capsys):
    assert main(["review", f"--since={revision}"]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_a_revision_with_the_modules_in_other_folders_is_one_line(monkeypatch, capsys):
    def unpack(commit, folder):
        shutil.copytree(ROOT / "tla/agent", folder / "tla")
        shutil.copytree(ROOT / "spec", folder / "spec")

    monkeypatch.setattr(since, "unpack", unpack)
    monkeypatch.setattr(since, "find_base", lambda revision: "a" * 40)
    monkeypatch.setattr(since, "changed_files", lambda commit: [])
    assert main(["review", "--since", "v0.6.0"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "tla/Job.tla, which is now tla/agent/Job.tla" in line


def test_each_changed_number_of_states_is_on_the_first_screen_however_large():
    old = [config for config in load_manifest() if config.module == "Rendezvous3" and config.counts.states]
    new = [replace(config, counts=replace(config.counts, states=config.counts.states + 1)) for config in old]
    review = since.ChangeReview("a" * 40, [], [], impact.find_impacts([], new, old), {}, [], Results())
    screen = "\n".join(document.to_markdown(to_blocks(review)).splitlines()[:10])
    assert all(f"`{it.name}` {it.counts.states:,} -> {it.counts.states + 1:,}" in screen for it in old)


def test_the_command_says_that_it_needs_a_clone(monkeypatch, capsys):
    monkeypatch.setattr("rallypoint.spec.sources.IS_CLONE", False)
    assert main(["review", "--since", "main"]) == 2
    assert "run `make setup`" in capsys.readouterr().err


def test_the_indentation_of_tla_is_part_of_its_meaning():
    def meanings(text):
        return {name: found.meaning for name, found in parse_definitions("A.tla", text).items()}

    text = "A ==\n  /\\ \\/ x\n     \\/ y\n\nB(i) == 1\n"
    assert meanings(text).keys() == {"A", "B"}
    assert meanings(text) == meanings(text.replace("\nB", "\n(* C == 2\nD == 3 *)\nB").replace(" x", " x \\* note"))
    assert meanings(text) != meanings(text.replace("     \\/ y", "  \\/ y"))


@pytest.mark.parametrize(
    ("old", "new", "is_change"),
    [
        ("MODULE A", "MODULE Z", True),
        ("====\n", "", True),
        ("B == 1\nC == B\n", "C == B\nB == 1\n", True),
        ("(* one *)", "(* one", True),
        ("(* one *)", "(* other\nwords *)", False),
        ("C == B\n", "\n--------\n\\* A note.\nC == B  \\* Another.\n", False),
    ],
)
def test_a_module_can_change_although_none_of_its_definitions_does(old, new, is_change, tmp_path, monkeypatch):
    text = "---- MODULE A ----\n(* one *)\n(* two *)\nB == 1\nC == B\n====\n"
    for root, content in (("old", text), ("new", text.replace(old, new))):
        (tmp_path / root / "tla").mkdir(parents=True)
        (tmp_path / root / "tla/A.tla").write_text(content)
    monkeypatch.setattr(changes, "ROOT", tmp_path / "new")
    monkeypatch.setattr(changes, "definitions_in", lambda file: parse_definitions(file, text.replace(old, new)))
    assert bool(changes.changed_definitions(["tla/A.tla"], tmp_path / "old", [])) == is_change


@pytest.mark.ci
@pytest.mark.parametrize("typo", slow_except(["unheard_of", "deff f(): pass"], "unheard_of"))
def test_a_typo_in_a_model_is_one_line_with_its_place(clone, typo):
    file = "model/register/operation.py"
    line = (clone / file).read_text().splitlines().index("HARDENED = Rules()") + 1
    with start_review(clone, (file, "HARDENED = Rules()", f"{typo}\nHARDENED = Rules()")) as process:
        errors = process.communicate(timeout=60)[1]
    assert (process.returncode, len(errors.splitlines())) == (2, 1)
    assert f"({file}:{line})" in errors
    command, environment = [sys.executable, "-m", "tools.generate"], {**os.environ, "PYTHONPATH": str(clone)}
    done = subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert f"({file}:{line})" in done.stderr


@pytest.mark.ci
def test_each_rule_of_the_dynamic_protocol_has_a_twin_and_a_clause():
    known = load_clauses()
    rules = [found for name, found in definitions_in("model/dynamic/rules.py").items() if name.startswith("Rules.")]
    assert len(rules) > 5
    for rule in (rule for rule in rules if not rule.name.endswith("__")):
        twins = pairs.twins_of(rule)
        assert twins, rule.name
        for side in (rule, twins[0]):
            assert impact.clauses_of(changes.Change(side.file, side.name, side, side), [], known), side.name


def test_a_clause_that_asks_for_less_gets_a_warning():
    clause = Clause("X", "api", "It holds.", "Because.", (), properties=("RankUnique",))
    for weaker in ([], [replace(clause, properties=())]):
        assert len(list(impact.clause_warnings([clause], weaker))) == 1
