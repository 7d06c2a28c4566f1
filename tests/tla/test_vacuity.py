"""Each case of each property's premise is reached, and a property that holds vacuously is reported."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.spec.protocols import MODELLED, PROTOCOLS, REGISTER
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import load_manifest, select
from rallypoint.tla.tools.tables import read
from tools.vacuity import WITNESSES, check

pytestmark = pytest.mark.ci

IDLE, NEVER = 'c[0].pc = "idle"', "store.index > 99"
PLANTED = {
    # Each formula holds. The text after it ends the name of its one case that is never reached, or None.
    "Implication": (f"{NEVER} => FALSE", NEVER),
    "Disjunct": (f"{IDLE} \\/ {NEVER} => TypeOK", NEVER),
    "ShadowedDisjunct": ("store.index > 0 \\/ store.index > 1 => store.index # 0", "store.index > 1"),
    "NegatedConjunction": (f"~({NEVER} /\\ {IDLE})", NEVER),
    "Excuse": ("store.index < 99 \\/ Absent", "~(store.index < 99)"),
    "ListedValue": ('c[0].result \\in {"written", "error"} => c[0].pc = "idle"', 'c[0].result = "error"'),
    "EmptySet": (f"\\A i \\in {{k \\in Slots : {NEVER}}} : FALSE", f"{NEVER}}}"),
    "Union": ("\\A i \\in Slots \\cup (N .. 0) : i < N", "i \\in N .. 0"),
    "OnlyOneElement": ("\\A i, j \\in {0} : c[i] = c[j]", "i, j \\in {0}"),
    "Arm": (f"IF {NEVER} THEN Absent ELSE store.index >= 0", NEVER),
    "InDefinition": ("\\A i \\in Slots : Late(i) => c[i].token > -2", "c[k].token > 99"),
    "InLet": (f"LET late == {IDLE} \\/ {NEVER} IN late => store.index >= 0", NEVER),
    "LeadsTo": (f"{IDLE} \\/ {NEVER} ~> {IDLE}", NEVER),
    "Recurs": (f"[]<>~({NEVER})", NEVER),
    "Sound": (f"{IDLE} \\/ ~Absent => store.index >= 0", None),
}
UNFALSIFIABLE = {
    "NoSuchResult": '\\A i \\in Slots : c[i].result # "lost"',
    "OnlyCompared": '~\\E i \\in Slots : c[i].pc \\in {"none", "pending"} /\\ Absent',
    "Tautology": "TRUE",
}


@pytest.mark.parametrize("protocol", slow_except(MODELLED, PROTOCOLS[0], REGISTER), ids=lambda protocol: protocol.name)
def test_no_property_holds_vacuously(protocol):
    report = check(protocol, load_manifest(), read(WITNESSES).get(protocol.name, ()))
    assert not report.problems, "\n".join(report.problems)


@pytest.fixture(scope="module")
def planted_problems(tmp_path_factory):
    """Return what is reported about a configuration of the register that checks all planted formulas."""
    folder = tmp_path_factory.mktemp("planted")
    shutil.copy(SPEC_DIR / "AtomicRegister.tla", folder)
    formulas = {name: formula for name, (formula, _) in PLANTED.items()} | UNFALSIFIABLE
    lines = ['Late(k) == c[k].pc = "swap" \\/ c[k].token > 99', *(f"{name} == {it}" for name, it in formulas.items())]
    text = (SPEC_DIR / "Register.tla").read_text(encoding="utf-8").rstrip("=\n")
    (folder / "Register.tla").write_text("\n".join([text, *lines, "===="]), encoding="utf-8")
    [config] = select(load_manifest(), ["register-vanished"])
    temporal = ("LeadsTo", "Recurs")
    invariants = tuple(name for name in formulas if name not in temporal)
    return check(REGISTER, [replace(config, spec_dir=folder, invariants=invariants, properties=temporal)]).problems


@pytest.mark.parametrize("name", PLANTED)
def test_a_case_that_is_never_reached_is_named(name, planted_problems):
    said = [problem for problem in planted_problems if problem.startswith(f"{name} is never put to the test")]
    case = PLANTED[name][1]
    assert [f"{case} (Register.tla, line" in problem for problem in said] == ([True] if case else [])


def test_only_invariants_that_cannot_be_false_are_reported_as_such(planted_problems):
    assert {it.split()[0] for it in planted_problems if "cannot be false in Register.tla" in it} == set(UNFALSIFIABLE)


def test_a_property_that_no_configuration_checks_is_reported(planted_problems):
    assert any(problem.startswith("EventuallyReturns is checked by no configuration") for problem in planted_problems)


@pytest.mark.slow
def test_a_crash_alone_makes_no_node_late_and_our_nodes_raise_no_exception():
    [untold] = select(load_manifest(), ["untold"])
    said = "\n".join(check(PROTOCOLS[0], [replace(untold, invariants=("NoFatalRace",))]).problems)
    assert any(line.startswith("EventuallyTold is never") and "Trying(w[k])" in line for line in said.splitlines())
    assert "NoFatalRace cannot be false in Rendezvous.tla" in said
