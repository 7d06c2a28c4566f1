"""TLC chooses the faults: ``rallypoint tlc --faults`` and the weighted simulation."""

import json
import random
from dataclasses import fields, replace

import pytest
from samples import sized, slow_except

from rallypoint.cli import tlc_faults
from rallypoint.cli.main import main
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.faults import CALLS, FaultChoice, Tally, kinds_of
from rallypoint.tla.tools.instances import INSTANCES, PROTOCOLS, instance
from rallypoint.tla.tools.manifest import changed, load_manifest, select
from rallypoint.tla.tools.tlc import run

MANIFEST = load_manifest()
WITHOUT_EFFECT = {"etcd": {"outages"}, "store-v3": {"expiries"}}
"""One of our nodes repeats its request in an outage, which changes no state. The v3 API has no tombstones."""


@pytest.fixture
def tlc(tmp_path):
    """Return a function that runs the command with one thread, and returns its exit code and its first record."""

    def check(*arguments):
        report = tmp_path / "report.json"
        code = main(["tlc", *map(str, arguments), "--workers", "1", "--json", str(report)])
        return code, json.loads(report.read_text())["configurations"][0]

    return check


def violated(config, invariant):
    return run(replace(replace(config, invariants=(invariant,)).job(), coverage=False)).violates


def kind_names(name):
    return {kind.name for kind in kinds_of(instance(name, MANIFEST, is_simulated=False))}


@pytest.mark.parametrize("name", INSTANCES)
def test_the_kinds_of_faults_are_those_of_the_model(name):
    budget = of_module(select(MANIFEST, [INSTANCES[name].like])[0].module).load().system.Budget
    assert kind_names(name) == {field.name for field in fields(budget)} - set(CALLS)


@pytest.mark.parametrize("name", PROTOCOLS)
def test_a_protocol_has_all_invariants_that_hold_in_its_configurations(name):
    config = instance(name, MANIFEST, is_simulated=False)
    holding = [it for it in MANIFEST if it.module == config.module and it.expected.verdict == "holds"]
    assert set(config.safety) >= {name for it in holding for name in it.safety}


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["etcd"], "add --faults 2"),
        (["job-crash", "--faults", "2"], "its faults cannot be combined"),
        (["etcd", "--faults", "2", "--distributed", "2"], "--distributed with --faults"),
        (["MCEtcdSimulation"], "add --simulate"),
        (["ectd", "--faults", "2"], "did you mean 'etcd'?"),
        (["etcd", "--faults", "two"], "'two' is not a whole number from 1 to 100"),
    ],
)
def test_bad_input_is_refused(arguments, said, capsys):
    assert main(["tlc", *arguments]) == 2
    assert said in capsys.readouterr().err


def test_the_list_has_the_protocols(tmp_path, capsys):
    assert main(["tlc", "--list", "--json", str(tmp_path / "list.json")]) == 0
    assert "etcd-mixed" in capsys.readouterr().out
    assert list(json.loads((tmp_path / "list.json").read_text())["protocols"]) == list(INSTANCES)


def test_the_report_counts_only_the_kinds_that_happened_and_names_the_calls():
    config, choice = instance("store", MANIFEST, is_simulated=False), FaultChoice(most=2)
    tally = Tally(((), ("delays",), ("delays", "give_ups")), rounds=0)
    assert tlc_faults.cells(config, tally, choice)["kinds of faults"] == 2
    assert "2 calls of add or delete_key" in next(tlc_faults.describe(config, tally, choice))


# --- searches ---------------------------------------------------------------------------------------------------------


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(["etcd", "etcd-mixed"], "etcd"))
def test_all_invariants_hold_with_any_fault(name, tlc):
    code, record = tlc(name, "--faults", 1)
    assert (code, record["verdict"], max(map(len, record["combinations"]))) == (0, "holds", 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROTOCOLS)
def test_all_invariants_hold_with_any_two_faults(name, tlc):
    code, record = tlc(name, "--faults", 2)
    assert (code, record["verdict"]) == (0, "holds")
    assert max(map(len, record["combinations"])) == 2
    happened = {kind for combination in record["combinations"] for kind in combination}
    assert kind_names(name) - happened == WITHOUT_EFFECT.get(name, set())


TRIPLES = (
    "etcd Min=2 LostRuns=0 Expiries=0",
    "etcd LostReplies=0 Delays=0 Rejoins=0 Closes=0",
    "etcd3 Min=2",
    "dynamic",
    "dynamic-host",
    "register",
    "store",
    "store-v3",
)
"""Each protocol with the constants that limit its search to about a million states."""


@pytest.mark.slow
@pytest.mark.parametrize("search", TRIPLES)
def test_all_invariants_hold_with_the_triples_of_faults_that_fit(search, tlc):
    name, *changes = search.split()
    code, record = tlc(name, "--faults", 3, *(f"--set={change}" for change in changes))
    assert (code, record["verdict"]) == (0, "holds")


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "three-crash-live --set N=2 --set Max=2",
        "three-crash-live --set N=2 --set Max=3",
        "v3-crash-live",
        "v3-crash-live --set Min=2 --set Max=3",
        "dynamic-crash-live",
        "register-live",
    ],
)
def test_liveness_holds_for_two_nodes_with_any_fault(arguments, tlc):
    code, record = tlc(*arguments.split(), "--faults", 1)
    assert (code, record["verdict"]) == (0, "holds")


@pytest.mark.ci
def test_a_search_has_all_states_of_a_combination_that_is_set_by_hand():
    [config] = select(MANIFEST, ["late-write-crash"])
    assert config.surprises(run(FaultChoice(most=2).job(config))) == []


@pytest.mark.ci
def test_a_bug_is_found_with_as_many_faults_as_it_needs(tlc, capsys):
    assert tlc("without-unique-placeholders", "--faults", 1)[0] == 0
    assert "with any fault of this list at any moment: a node dies a write" in " ".join(capsys.readouterr().out.split())
    code, record = tlc("without-unique-placeholders", "--faults", 2)
    assert (code, record["property"]) == (1, "VersionNeverReused")
    assert {"Delay", "Arrive"} <= {step["action"] for step in record["trace"]}


@pytest.mark.ci
def test_a_new_kind_of_fault_joins_without_any_list(tlc, tmp_path):
    assert main(["tlc", "etcd", "--faults", "1", "--write", str(tmp_path)]) == 0
    text = (tmp_path / "Rendezvous.tla").read_text()
    for old, new in {
        "\n    Crashes, ": "\n    Slips,\n    Crashes, ",
        "left = [": "left = [slips |-> Slips, ",
        "\nMishap(i) ==\n": '\nMishap(i) ==\n    \\/ Pay("slips") /\\ Become(i, [w[i] EXCEPT !.world = 0])\n',
    }.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (tmp_path / "Rendezvous.tla").write_text(text)
    code, record = tlc("etcd", "--faults", 1, "--spec-dir", tmp_path)
    assert (code, record["property"]) == (1, "RanksDense")


# --- groups with PyTorch's nodes --------------------------------------------------------------------------------------


BROKEN_BY_PYTORCH = {
    "RankUnique": "LostRuns=1",
    "WorldAgree": "Delays=1 Rejoins=1",
    "AddressOfRank0": "LostRuns=1 N=3",
    "OneLiveVersion": "LostLeases=1",
    "FinalAllConfirmed": "LostReplies=1",
    "CountMatchesWaiters": "Crashes=1",
    "OneSlotEach": "LostReplies=1",
    "LeaseKept": "Outages=1",
    "OnlyMembersDecide": "Deadlines=1",
    "ClosedIsFinal": "Closes=1 LostRuns=1",
    "NoFatalRace": "LostReplies=1",
    "StopHasCause": "LostReplies=1",
}


@pytest.mark.slow
@pytest.mark.parametrize("invariant", INSTANCES["etcd-mixed"].instead)
def test_an_invariant_that_a_mixed_group_lacks_is_broken_by_a_node_of_pytorch(invariant):
    [config] = select(MANIFEST, ["address-mixed" if invariant == "AddressOfRank0" else "mixed"])
    config = changed(config, ["Min=1", "Rejoins=0", "Crashes=0", *BROKEN_BY_PYTORCH[invariant].split()])
    assert violated(config, invariant) == invariant


@pytest.mark.slow
@pytest.mark.parametrize(
    ("formula", "rule"),
    [
        ("OursAreTold", "without-told-when-stale"),
        ("OursJoinConfirmed", "without-idempotent-confirm"),
        ("OursKeepLeases", "without-tireless-leases"),
        ("OursCloseByDecision", "without-members-decide"),
    ],
)
def test_what_is_promised_of_our_nodes_needs_their_rules(formula, rule, tmp_path):
    assert main(["tlc", rule, "--write", str(tmp_path)]) == 0
    module = tmp_path / "MixedGroup.tla"
    module.write_text(module.read_text().replace("EXTENDS RendezvousPyTorch", "EXTENDS RendezvousVariants"))
    config = replace(select(MANIFEST, [rule])[0], spec_dir=tmp_path, module="MixedGroup")
    assert violated(config, formula) == formula


# --- simulations ------------------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_most_behaviours_of_five_nodes_complete_a_round_and_a_seed_repeats_them(tlc, capsys):
    code, record = tlc("etcd", "--simulate", 20, "--seed", 3)
    assert (code, record["verdict"], record["behaviours"]) == (0, "not seen to fail", 20)
    assert record["completed_a_round"] > 10
    assert sum(record["faults"].values()) > 50
    assert "completed a round" in capsys.readouterr().out
    _, again = tlc("MCEtcdSimulation", "--simulate", 20, "--seed", 3)
    assert (again["faults"], again["completed_a_round"]) == (record["faults"], record["completed_a_round"])


@pytest.mark.ci
def test_a_behaviour_without_enough_nodes_completes_no_round(tlc):
    _, record = tlc("alone", "--simulate", 10)
    assert (record["behaviours"], record["completed_a_round"]) == (10, 0)


@pytest.mark.ci
def test_a_simulation_ends_in_order_when_its_time_is_over(tlc):
    code, record = tlc("alone", "--seconds", 1)
    assert (code, record["verdict"]) == (0, "not seen to fail")


@pytest.mark.ci
def test_a_simulation_prints_a_counterexample_with_its_faults(tlc):
    code, record = tlc("without-idempotent-confirm", "--faults", 3, "--simulate", 5000)
    assert (code, record["property"]) == (1, "FinalAllConfirmed")
    assert {"LoseReply", "Delay"} & {step["action"] for step in record["trace"]}


@pytest.mark.slow
@pytest.mark.parametrize("name", INSTANCES)
def test_a_simulation_with_a_new_seed_finds_nothing(name, tlc):
    seed = random.SystemRandom().randrange(2**31)
    code, record = tlc(name, "--simulate", sized(ci=50, slow=2000), "--seed", seed)
    assert (code, record["verdict"]) == (0, "not seen to fail"), f"--seed {seed}"
