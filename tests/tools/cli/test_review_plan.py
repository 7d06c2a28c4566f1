"""``review --since`` and ``check`` give a row to every check that they leave out. No test here starts TLC."""

from dataclasses import replace

import pytest

from rallypoint.cli.check import formal, parts
from rallypoint.cli.shared import spaces
from rallypoint.model.errors import UnusableError
from rallypoint.spec.agent.protocols import JOB
from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.protocols import PROTOCOLS, REGISTER
from rallypoint.tla.tools.manifest import load_manifest, select
from tools import tla_configurations
from tools.review import changes, generated, graphs, proofs, quick_tests, traces
from tools.review.impact import find_impacts
from tools.review.plan import make_plan
from tools.review.results import Results

MANIFEST = load_manifest()


def change_of(file, name):
    definition = definitions_in(file)[name]
    return changes.Change(file, name, definition, definition)


def plan_for(*changed, manifest=MANIFEST, old=MANIFEST, everything=False):
    [impact] = find_impacts(changed, manifest, old)
    return make_plan(impact, everything=everything)


def edited(name, **fields):
    return [replace(config, **fields) if config.name == name else config for config in MANIFEST]


def names(configs):
    return {config.name for config in configs}


def unchecked(results):
    return {(row.part, row.what): row.detail for row in results.rows if row.verdict == "not checked"}


@pytest.mark.parametrize("side", ["model", "specification"])
@pytest.mark.parametrize("protocol", [*PROTOCOLS, JOB, REGISTER], ids=lambda protocol: protocol.name)
def test_a_change_of_either_side_is_compared_with_a_crowd_and_is_proved_and_traced(protocol, side):
    place = (protocol.tla_file(), "Next")
    change = change_of(*((f"{protocol.model_folder}/system.py", "initial") if side == "model" else place))
    plan = plan_for(change)
    compared = [config for config in plan.for_tlc if config in plan.for_model]
    assert plan.crowded
    assert all(config in compared and config.constants["N"] > config.constants.get("Max", 2) for config in plan.crowded)
    holding = [config for config in plan.impact.configs if config.time != "long" and not config.expected.property]
    assert names(holding) - names(compared) == names(filter(formal.is_refinement, holding))
    assert names(config for config in plan.impact.configs if config.time == "long") >= names(plan.long)
    if protocol != REGISTER:
        assert list(proofs.choose_proofs([change], [plan.impact])) == [protocol.name]
        assert traces.choose_traces([change], [plan.impact]) == [protocol]


def test_with_all_both_sides_check_every_configuration():
    plan = plan_for(change_of("tla/Rendezvous.tla", "Next"), everything=True)
    assert names(plan.for_tlc) >= names(plan.impact.configs)


def test_a_new_configuration_is_also_checked_with_a_crowd():
    [config] = select(MANIFEST, ["crash"])
    new = replace(config, name="new", constants={**config.constants, "Bootstrap": True})
    plan = plan_for(change_of("tla/Rendezvous.tla", "Next"), manifest=[*MANIFEST, new])
    assert [it.constants["N"] for it in plan.crowded if it.constants["Bootstrap"]] == [3]


def test_each_edited_entry_goes_to_tlc_however_many_there_are():
    failing = [it for it in MANIFEST if it.module.startswith("Job") and it.expected.steps and it.time != "long"]
    old = [replace(it, expected=replace(it.expected, steps=1)) if it in failing else it for it in MANIFEST]
    assert names(plan_for(old=old).for_tlc) == names(failing)


def test_a_variant_goes_to_tlc_when_an_operator_that_it_needs_is_gone():
    config = next(it for it in reversed(MANIFEST) if it.module == "JobVariants" and it.time != "long")
    name = next(iter(config.replaced))
    assert config in plan_for(replace(change_of("tla/agent/Job.tla", name), after=None)).for_tlc


def test_a_branch_that_only_a_violation_takes_goes_to_tlc():
    reading = (name for name, found in definitions_in("tla/agent/Job.tla").items() if "UnguardedBlocks" in found.uses)
    name = next(name for name in reading if name.isidentifier() and name != "UnguardedBlocks")
    assert "job-unguarded-block" in names(plan_for(change_of("tla/agent/Job.tla", name)).for_tlc)


def test_an_edited_entry_that_is_too_long_does_not_pass():
    [config] = select(MANIFEST, ["three-faults"])
    manifest, results = edited(config.name, constants={**config.constants, "Crashes": 9}), Results()
    graphs.compare_rest(plan_for(manifest=manifest), [], results, print)
    assert "--all" in unchecked(results)["TLC", "three-faults"]


def test_a_new_default_is_no_edit_of_each_long_entry():
    def with_defaults(config):
        constants = {**config.constants, "Step": 1, "Rules": [*config.constants["Rules"], "whole"]}
        return replace(config, constants=constants, invariants=(*config.invariants, "WorldWhole"))

    old = [config for config in MANIFEST if config.module.startswith("Rendezvous3")]
    assert plan_for(manifest=list(map(with_defaults, old)), old=old).too_long == []


def test_an_invariant_without_a_predicate_is_not_checked_by_review_or_check(monkeypatch):
    manifest, results = edited("crash", invariants=("TypeOK", "OnlyInTla")), Results()
    graphs.search_models([plan_for(manifest=manifest)], results, print)
    assert "OnlyInTla; add it to spec/etcd.py" in unchecked(results)["model", "crash"]
    monkeypatch.setattr(parts, "load_manifest", lambda: select(manifest, ["crash"]))
    [row] = [row for task in parts.PARTS["model"].plan(None) for row in task.run().rows]
    assert (row.verdict, "OnlyInTla" in row.detail) == ("not checked", True)


@pytest.mark.parametrize("error", [KeyError("Step"), UnusableError("no field step", "Rules", "add it")])
def test_after_a_failure_each_remaining_check_has_a_row(monkeypatch, error):
    def fail(config, **limits):
        raise error

    monkeypatch.setattr(spaces, "explore", fail)
    plan, results = plan_for(change_of("tla/Register.tla", "Next")), Results()
    graphs.search_models([plan], results, print, only_tiny=True)
    graphs.search_models([plan], results, print)
    graphs.compare_rest(plan, plan.for_tlc, results, print)
    assert sorted(row.what for row in results.rows if row.part == "model") == sorted(names(plan.for_model))
    assert {what for part, what in unchecked(results) if part == "TLC"} == names(plan.for_tlc)
    assert ("TLC = model", "register-stale") in unchecked(results)


def test_only_files_with_their_generated_text_count_as_generated():
    files = ["tla/MCCrash.cfg", "tla/MCCrash.tla", "tla/MCMeeting.cfg", "tla/Rendezvous.tla"]
    assert generated.generated_among(files, MANIFEST) == set(files[:2])
    assert generated.generated_among(files[:1], edited("crash", invariants=("TypeOK",))) == set()


@pytest.mark.ci
def test_a_changed_test_runs_or_is_not_checked(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(quick_tests.ROOT))  # The plugin is in tools/.
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p no:hypothesispytest -p no:xdist")  # pytest starts twice as fast.
    monkeypatch.setattr(quick_tests, "ROOT", tmp_path)
    (tmp_path / "test_a.py").write_text(
        "import pytest\n"
        "def test_skipped(): pytest.skip('no etcd')\n"
        "@pytest.mark.ci\ndef test_of_ci(): assert False\n"
        "@pytest.mark.slow\ndef test_slow(): pass\n"
    )
    for name, verdict in ("skipped", "not checked"), ("of_ci", "violated"), ("slow", "not checked"):
        results, test = Results(), f"test_a.py::test_{name}"
        with quick_tests.testing([quick_tests.Batch([test], quick_tests.AS_IN_CI, named=True, required=True)], results):
            pass
        assert [(row.what, row.verdict) for row in results.rows] == [(test, verdict)]


def test_each_generated_cfg_file_counts_as_generated():
    files = {f"tla/{name}" for name in tla_configurations.generated()}
    assert generated.generated_among(files, MANIFEST) == files
