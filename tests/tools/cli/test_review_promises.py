"""A change cannot weaken its own checks: ``review --since`` holds it to the base revision's promises."""

import shutil
from dataclasses import replace

import pytest

from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import ROOT
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.manifest import Counts, Expected, load_manifest, select
from tools.review import formulas, promises, withdrawn
from tools.review.changes import Change
from tools.review.impact import Impact, checked_by, find_impacts
from tools.review.plan import size
from tools.review.results import Results, Weakening

MANIFEST = load_manifest()
[DELAYED] = select(MANIFEST, ["register-delayed"])


def change_of(file, name):
    definition = definitions_in(file)[name]
    return Change(file, name, definition, definition)


def with_values(config, **values):
    return replace(config, constants={**config.constants, **values})


def edited(folder, *edits):
    """Return a copy of the modules with these (module, old text, new text)."""
    shutil.copytree(SPEC_DIR, folder, ignore=shutil.ignore_patterns("tools"))
    for module, old, new in edits:
        text = (folder / f"{module}.tla").read_text()
        assert old in text
        (folder / f"{module}.tla").write_text(text.replace(old, new))
    return folder


def withdrawn_names(old, new):
    return [it.name for impact in find_impacts([], new, old) for it in withdrawn.find_withdrawn(impact)]


@pytest.mark.parametrize(
    ("new", "name"),
    [
        (None, DELAYED.name),
        (with_values(DELAYED, Delays=0), "Delays"),
        (with_values(DELAYED, N=1), "N"),
        (with_values(DELAYED, Rules=DELAYED.constants["Rules"][1:]), DELAYED.constants["Rules"][0]),
        (replace(DELAYED, invariants=DELAYED.invariants[:-1]), DELAYED.invariants[-1]),
        (replace(DELAYED, refines=""), DELAYED.refines),
        (replace(DELAYED, expected=Expected("violated", "NoLostUpdate")), DELAYED.name),
        (replace(DELAYED, time="long"), DELAYED.name),
        (replace(DELAYED, counts=Counts()), DELAYED.name),
        (replace(DELAYED, constraint="NeverLate"), DELAYED.name),
        (replace(DELAYED, replaced={"Delay": "Read"}), DELAYED.name),
    ],
)
def test_what_the_manifest_no_longer_checks_has_a_name(new, name):
    others = select(MANIFEST, ["register-stale"])
    assert withdrawn_names([*others, DELAYED], [*others, new] if new else others) == [name]


def test_a_violation_that_is_no_longer_expected_has_a_name():
    [old] = select(MANIFEST, ["register-vanished-upstream"])
    assert withdrawn_names([old], [replace(old, expected=Expected("holds"))]) == [old.name]


def test_other_names_and_larger_budgets_withdraw_nothing(tmp_path):
    folder = edited(tmp_path / "tla", ("Register", "NoLostUpdate", "UpdatesStay"))
    invariants = tuple(name.replace("NoLostUpdate", "UpdatesStay") for name in DELAYED.invariants)
    new = replace(with_values(DELAYED, Delays=2), name="other", about="", spec_dir=folder, invariants=invariants)
    assert withdrawn_names([DELAYED], [new]) == []


def test_a_formula_without_its_predicate_and_a_shorter_proof_have_names():
    [impact] = find_impacts([change_of("tla/Register.tla", "NoLostUpdate")], MANIFEST, MANIFEST)
    assert [it.name for it in withdrawn.find_withdrawn(impact)] == ["NoLostUpdate"]
    proved = change_of("tla/RendezvousProof.tla", "Proved")
    shorter = replace(proved, after=replace(proved.after, text=proved.after.text.replace("RankUnique", "RanksDense")))
    assert [it.name for it in withdrawn.find_unproved([proved, shorter])] == ["RankUnique"]


def test_only_its_own_name_accepts_a_weaker_promise():
    results = Results(accepted=["A"])
    for weakening in (Weakening("A", "broken", []), Weakening("B", "broken", []), Weakening("C", "gone")):
        results.add_weakening(weakening, "")
    assert [(row.what, row.verdict) for row in results.rows] == [("B", "violated"), ("C", "not checked")]


# --- the base revision's formulas on today's steps --------------------------------------------------------------------

REGISTER_TLA = definitions_in("tla/Register.tla")
TOLD = REGISTER_TLA["VanishedIsTold"].meaning
EXCUSED = ("Register", TOLD, "VanishedIsTold == store = store")
NO_RULE = ("Register", '"vanished_is_absent" \\in Rules', "FALSE")
VANISHED = replace(with_values(*select(MANIFEST, ["register-vanished"]), N=1), invariants=("TypeOK", "VanishedIsTold"))
WITHOUT_ATOMIC = replace(VANISHED, refines="")


def check(folder, old, *edits, new=None, python=()):
    """Check the promises of the ``old`` configurations after these edits. Return the verdicts, and the weakenings."""
    today = edited(folder / "tla", *edits)
    configs, results = [replace(config, spec_dir=today) for config in new or old], Results()
    promises.check_promises(Impact(of_module(old[0].module), configs, python, [], [], old), folder, results, print)
    return {row.what: row.verdict for row in results.rows}, results.weakenings


@pytest.mark.ci
@pytest.mark.parametrize(
    ("edits", "new"),
    [
        pytest.param([EXCUSED], WITHOUT_ATOMIC, id="excused"),
        pytest.param(
            [("Register", TOLD, "")],
            replace(WITHOUT_ATOMIC, invariants=("TypeOK",)),
            id="deleted",
            marks=pytest.mark.slow,
        ),
        pytest.param([], with_values(WITHOUT_ATOMIC, Vanishings=0), id="smaller bound", marks=pytest.mark.slow),
        pytest.param([], DELAYED, id="deleted configuration"),
    ],
)
def test_a_step_that_breaks_an_old_invariant_is_shown(tmp_path, edits, new):
    verdicts, [weakening] = check(tmp_path, [WITHOUT_ATOMIC], NO_RULE, *edits, new=[new])
    assert verdicts == {"VanishedIsTold": "violated"}
    assert "Vanish" in [step["action"] for step in weakening.run]


EXCUSED_AT_TWO = ("Register", TOLD, f"VanishedIsTold == Vanishings = 2 \\/ {TOLD.partition('==')[2].strip()}")
NO_RULE_AT_TWO = ("Register", NO_RULE[1], f"({NO_RULE[1]} /\\ Vanishings # 2)")
TWICE = replace(with_values(WITHOUT_ATOMIC, Vanishings=2), name="twice")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("edits", "invariants"), [([EXCUSED_AT_TWO], TWICE.invariants), ([], ("TypeOK",))], ids=["excused", "not listed"]
)
def test_a_new_configuration_must_keep_the_old_promises(tmp_path, edits, invariants):
    new = [WITHOUT_ATOMIC, replace(TWICE, invariants=invariants)]
    verdicts, [weakening] = check(tmp_path, [WITHOUT_ATOMIC], NO_RULE_AT_TWO, *edits, new=new)
    assert (verdicts, "`twice`" in weakening.reason) == ({"VanishedIsTold": "violated"}, True)


@pytest.mark.ci
def test_what_the_base_violates_in_a_new_configuration_was_not_promised(tmp_path):
    rules = [rule for rule in TWICE.constants["Rules"] if rule != "vanished_is_absent"]
    new = [WITHOUT_ATOMIC, replace(with_values(TWICE, Rules=rules), invariants=("TypeOK",))]
    assert check(tmp_path, [WITHOUT_ATOMIC], NO_RULE_AT_TWO, new=new)[1] == []


def test_promises_that_stay_the_same_are_left_to_the_regular_checks(tmp_path):
    assert check(tmp_path, [VANISHED], NO_RULE) == ({}, [])


@pytest.mark.ci
def test_a_reworded_formula_holds(tmp_path):
    reworded = ("Register", TOLD, 'VanishedIsTold == ~\\E i \\in Slots : c[i].result = "error"')
    other_steps = ("Register", "\\/ Arrive\n    \\/ Vanish", "\\/ Vanish\n    \\/ Arrive")
    assert check(tmp_path, [VANISHED], reworded, other_steps) == ({"VanishedIsTold": "holds"}, [])


@pytest.mark.ci
def test_an_old_formula_that_no_longer_parses_is_no_pass(tmp_path):
    verdicts, _ = check(tmp_path, [WITHOUT_ATOMIC], ("Register", "effects", "applied"), EXCUSED)
    assert verdicts == {"VanishedIsTold": "not checked"}


@pytest.mark.ci
def test_another_refinement_mapping_hides_no_wrong_step(tmp_path):
    blind = ("Register", "== Atomic!Spec", "== Atomic!Init")
    verdicts, _ = check(tmp_path, [replace(VANISHED, invariants=())], NO_RULE, blind)
    assert verdicts == {"ImplementsAtomicRegister": "violated"}


@pytest.mark.ci
def test_stronger_fairness_hides_no_endless_call(tmp_path):
    live = replace(with_values(*select(MANIFEST, ["register-live"]), N=1, Sets=0, GiveUps=1), refines="")
    stuck = ("Register", REGISTER_TLA["Get"].meaning, "Get(i) == FALSE")
    must_give_up = ("Register", "WF_vars(Progress(i))", "WF_vars(Progress(i) \\/ GiveUp(i))")
    verdicts, [weakening] = check(tmp_path, [live], stuck, must_give_up)
    assert verdicts == {"EventuallyReturns": "violated"}
    assert weakening.run[-1]["action"] == "stutters for ever"


@pytest.mark.ci
def test_an_invariant_that_allows_more_of_a_counterexample_is_weaker(tmp_path):
    verdicts, _ = check(tmp_path, [WITHOUT_ATOMIC, *select(MANIFEST, ["register-vanished-upstream"])], EXCUSED)
    assert verdicts == {"VanishedIsTold": "violated"}


@pytest.mark.ci
def test_an_action_property_that_allows_more_of_a_counterexample_is_weaker(tmp_path):
    formula = definitions_in("tla/Rendezvous3.tla")["RoundStays"].text
    any_write = ("Rendezvous3", formula, formula.replace("]_vars", " \\/ store' # store]_vars"))
    verdicts, _ = check(tmp_path, select(MANIFEST, ["v3-crash", "v3-late-deletion"]), any_write)
    assert verdicts == {"RoundStays": "violated"}


@pytest.mark.ci
def test_a_one_page_specification_must_not_allow_more(tmp_path):
    may_be_lost = ("AtomicStore", 'calls[i].call.name = "set"', 'calls[i].call.name \\in {"set", "compare_set"}')
    verdicts, [weakening] = check(tmp_path / "a", select(MANIFEST, ["store-discard"]), may_be_lost)
    assert (verdicts, weakening.run[-1]["action"]) == ({"AtomicStore": "violated"}, "TakeEffectUnseen")
    verdicts, _ = check(tmp_path / "b", [VANISHED], ("AtomicRegister", "last' > last", "last' >= last"))
    assert verdicts == {"AtomicRegister": "not checked"}


def test_a_change_cannot_shrink_the_comparison_of_a_one_page_specification(tmp_path):
    verdicts, _ = check(tmp_path, select(MANIFEST, ["store-discard"]), ("AtomicStore", "value <= 2", "value <= 0"))
    assert verdicts == {"AtomicStore": "not checked"}


@pytest.mark.parametrize(("old", "verdict"), [("ERROR", "holds"), ("ABSENT", "violated"), ("GONE", "not checked")])
def test_an_old_predicate_judges_the_new_model(tmp_path, old, verdict):
    file = shutil.copytree(ROOT / "spec", tmp_path / "spec") / "register.py"
    file.write_text(file.read_text().replace("!= register.ERROR", f"!= register.{old}"))
    python = [change_of("spec/register.py", "vanished_is_told"), change_of("model/register/system.py", "initial")]
    assert check(tmp_path, [VANISHED], python=python)[0] == {"VanishedIsTold": verdict}


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted({(it.module, it.specification) for it in MANIFEST if not it.expected.property}))
def test_the_promises_of_each_module_can_be_checked_as_those_of_a_base(kind):
    fitting = (it for it in MANIFEST if (it.module, it.specification) == kind and not it.expected.property)
    config = min(fitting, key=lambda it: (it.time == "long", size(it)))
    result = tlc.run(formulas.job_with_base(config, config, sorted(checked_by([config]))))
    assert (result.verdict, result.reason, result.states) == ("holds", "", size(config) or result.states)
