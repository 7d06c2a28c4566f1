"""TLC chooses the faults: ``rallypoint tlc --faults`` and the weighted simulation."""

import json
import random
from dataclasses import fields

import pytest
from samples import sized

from rallypoint.cli.main import main
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.faults import CALLS, kinds_of
from rallypoint.tla.tools.instances import INSTANCES, PROTOCOLS, instance
from rallypoint.tla.tools.manifest import load_manifest, select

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


# --- searches ---------------------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_all_invariants_hold_with_any_fault(tlc):
    code, record = tlc("etcd", "--faults", 1)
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
def test_a_bug_that_needs_two_faults_is_found(tlc):
    code, record = tlc("without-unique-placeholders", "--faults", 2)
    assert (code, record["property"]) == (1, "VersionNeverReused")
    assert {"Delay", "Arrive"} <= {step["action"] for step in record["trace"]}


# --- simulations ------------------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_most_behaviours_of_five_nodes_complete_a_round(tlc, capsys):
    code, record = tlc("etcd", "--simulate", 20, "--seed", 3)
    assert (code, record["verdict"], record["behaviours"]) == (0, "not seen to fail", 20)
    assert record["completed_a_round"] > 10
    assert sum(record["faults"].values()) > 50
    assert "completed a round" in capsys.readouterr().out


@pytest.mark.ci
def test_a_simulation_ends_in_order_when_its_time_is_over(tlc):
    code, record = tlc("alone", "--seconds", 1)
    assert (code, record["verdict"]) == (0, "not seen to fail")


@pytest.mark.slow
@pytest.mark.parametrize("name", INSTANCES)
def test_a_simulation_with_a_new_seed_finds_nothing(name, tlc):
    seed = random.SystemRandom().randrange(2**31)
    code, record = tlc(name, "--simulate", sized(ci=50, slow=2000), "--seed", seed)
    assert (code, record["verdict"]) == (0, "not seen to fail"), f"--seed {seed}"
