"""Our modules avoid what makes TLC 2.15 call a false invariant true, and a user is warned of it."""

import json

import pytest
from samples import slow_except

from rallypoint.cli.doctor import probes
from rallypoint.cli.main import main
from rallypoint.tla import SPEC_DIR, find_file, find_files
from rallypoint.tla.tools import lazy_functions
from rallypoint.tla.tools.lazy_functions import find_hazards
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.modules import sources
from rallypoint.tla.tools.tlc import Job, run

pytestmark = pytest.mark.ci

# The invariant is false in the first state. F is a function, and A and B are two elements of its domain.
MODULE = r"""---- MODULE Mine ----
EXTENDS Integers, Sequences, TLC
VARIABLES first, second
{definitions}
Changed(f, key, value) == [f EXCEPT ![key] = value]
Init == first = Changed(F, A, A :> 0) /\ second = Changed(first, B, 7)
Next == UNCHANGED <<first, second>>
Wrong == B \notin DOMAIN second
====
"""
CFG = "INIT Init NEXT Next INVARIANT Wrong\n"
SETS, NUMBERS = "A == {} B == {1} ", "A == 1 B == 2 "
LAZY = {
    "subsets": SETS + r"F == [k \in SUBSET {1} |-> 0]",
    "functions": r"A == <<1>> B == <<2>> F == [k \in [{1} -> {1, 2}] |-> 0]",
    "a product": r"A == <<1, 1>> B == <<1, 2>> F == [k \in {1} \X {1, 2} |-> 0]",
    "records": r"A == [a |-> 1] B == [a |-> 2] F == [k \in [a : {1, 2}] |-> 0]",
    "recursion": NUMBERS + r"F[k \in 1 .. 2] == IF k = 1 THEN 0 ELSE F[k - 1]",
    "a filter in a record": SETS + r"R == [s |-> {k \in SUBSET {1} : TRUE}] F == [k \in R.s |-> 0]",
    "a lambda": SETS + r"Apply(G(_), x) == G(x) F == Apply(LAMBDA s : [k \in s |-> 0], SUBSET {1})",
}
COMPUTED = {
    "an interval": NUMBERS + r"F == [k \in 1 .. 2 |-> 0]",
    "listed subsets": SETS + r"F == [k \in {s : s \in SUBSET {1}} |-> 0]",
    "an element of a lazy set": NUMBERS + r"F == [k \in CHOOSE s \in SUBSET {1, 2} : s = {1, 2} |-> 0]",
    "TLCEval": SETS + r"F == TLCEval([k \in SUBSET {1} |-> 0])",
}


def write(folder, definitions, cfg=CFG):
    (folder / "Mine.tla").write_text(MODULE.replace("{definitions}", definitions))
    (folder / "Mine.cfg").write_text(cfg)
    return folder / "Mine.tla"


@pytest.mark.slow
@pytest.mark.parametrize("name", slow_except([*LAZY, *COMPUTED], "functions", "recursion", "a lambda", "TLCEval"))
def test_a_hazard_is_reported_exactly_if_tlc_is_wrong(name, tmp_path):
    module = write(tmp_path, (LAZY | COMPUTED)[name])
    result = run(Job(tmp_path, "Mine", CFG, coverage=False))
    assert result.verdict == ("holds" if name in LAZY else "violated"), result.reason
    assert find_hazards(module) == [("Mine.tla, line 5", "Mine.tla, line 4")] * (name in LAZY)


def test_a_lazy_function_is_followed_through_replacements_variables_instances_and_fields(tmp_path):
    (tmp_path / "Inner.tla").write_text(
        "---- MODULE Inner ----\nVARIABLE v\n"
        "Harmless == [v EXCEPT !.f = 0, !.g[1] = 0]\n"
        "ByPath == [v EXCEPT !.f[1] = 0]\n"
        "ByAt == [v EXCEPT !.f =\n [@ EXCEPT ![1] = 0]]\n====\n"
    )
    (tmp_path / "Outer.tla").write_text(
        "---- MODULE Outer ----\nEXTENDS Integers\nCONSTANT Keys\nVARIABLE x\nAll == Int\n"
        "Next == x' = [f |-> [k \\in Keys |-> 0], g |-> <<0>>]\nI == INSTANCE Inner WITH v <- x\n====\n"
    )
    assert find_hazards(tmp_path / "Outer.tla") == []
    found = find_hazards(tmp_path / "Outer.tla", "CONSTANT Keys <- All")
    assert found == [(f"Inner.tla, line {line}", "Outer.tla, line 5") for line in (4, 6)]


@pytest.mark.slow
def test_a_function_on_an_interval_is_lazy_while_it_is_applied(tmp_path):
    (tmp_path / "Mine.tla").write_text(
        "---- MODULE Mine ----\nEXTENDS Integers, TLC\nVARIABLES first, second\n"
        "Copies(n) == LET f == [[k \\in 1 .. n |-> 0] EXCEPT ![1] = (1 :> 0)] IN <<<<f, [f EXCEPT ![2] = 7]>>>>\n"
        "Init == \\E both \\in {Copies(2)[1]} : first = both[1] /\\ second = both[2]\n"
        "Next == UNCHANGED <<first, second>>\nWrong == 2 \\notin DOMAIN second\n====\n"
    )
    assert run(Job(tmp_path, "Mine", CFG, coverage=False)).verdict == "holds"
    assert find_hazards(tmp_path / "Mine.tla") == [("Mine.tla, line 4", "Mine.tla, line 4")]


def outermost_modules():
    """Return the modules that no other one uses, and so cover all but the proofs and the generated MC files."""
    names = {file.stem for file in find_files("*.tla") if "Proof" not in file.stem}
    names = {name for name in names if not name.startswith("MC")} | {"MCMeeting"}
    return sorted(names - {used for name in names for used in sources(SPEC_DIR, name) if used != name})


@pytest.mark.slow
@pytest.mark.parametrize("module", outermost_modules())
def test_our_modules_have_no_hazard(module):
    used = sources(SPEC_DIR, module)
    cfgs = [config.cfg() for config in load_manifest() if config.module in used]
    cfgs += [file.read_text() for file in find_files(f"{module}.cfg")]
    assert list(map(str, find_hazards(find_file(f"{module}.tla"), "".join(cfgs)))) == []


@pytest.mark.parametrize(
    ("has_bug", "is_warned"),
    [(lazy_functions.has_bug, True), pytest.param(lambda: False, False, marks=pytest.mark.slow)],
)
def test_the_command_warns_if_its_tlc_has_the_bug(has_bug, is_warned, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(lazy_functions, "has_bug", has_bug)
    write(tmp_path, LAZY["subsets"])
    assert main(["tlc", "Mine", "--spec-dir", str(tmp_path), "--json", str(tmp_path / "result.json")]) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert ("warning: Mine.tla, line 5: this EXCEPT" in said) == ("TLA2TOOLS_JAR" in said) == is_warned
    assert bool(json.loads((tmp_path / "result.json").read_text())["warnings"]) == is_warned


def test_doctor_tries_the_bug(monkeypatch):
    """An enumerated domain does not trigger the bug, so it imitates a TLC in which the bug is fixed."""
    assert "has the bug" in probes.tlc_bug().found
    monkeypatch.setattr(lazy_functions, "_TRIAL", lazy_functions._TRIAL.replace("SUBSET {1}", "{{}, {1}}"))
    assert "does not have the bug" in probes.tlc_bug().found
