"""The protocol on etcd v3: its table, the manifest's verdicts, the need for each rule, and the cost of a round."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rallypoint.cli.shared import spaces
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import system as system3
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await
from rallypoint.model.etcd3.system import Budget, Config, State
from rallypoint.model.etcd3.worker import SWITCHES, Rules
from rallypoint.model.explorer import Explorer
from rallypoint.spec import liveness
from rallypoint.spec.etcd3 import INVARIANTS, LIVENESS, NEVER
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import twin_etcd3 as twin3

# --- the machine --------------------------------------------------------------------------------------------------

SMALL = {
    "crash": Config(Rules(2, 2), 2, Budget(crashes=1, deadlines=1)),
    "lost lease": Config(Rules(2, 2), 2, Budget(lost_leases=1)),
    "closing": Config(Rules(1, 2), 2, Budget(closes=1, expiries=1)),
    "overruled": Config(Rules(1, 1), 2, Budget(closes=1, lost_leases=1)),
    "other bounds": Config(Rules(1, 2), 2, Budget(compactions=1), others=(1,), other_bounds=(2, 2)),
}


def test_every_row_of_the_table_is_reached_and_every_state_has_a_description() -> None:
    nodes = set()

    def note(config: Config, state: State) -> bool:
        nodes.update((system3.rules_of(config, worker), worker) for worker in state.workers)
        return True

    assert all(Explorer(config).explore({"": note}).complete for config in SMALL.values())
    assert {worker.pc for _, worker in nodes} == {*machine.TABLE, *machine.ENDED}
    assert all(machine.reason(rules, worker) for rules, worker in nodes)


# --- the manifest -------------------------------------------------------------------------------------------------

ALL = tuple(config for config in manifest.load_manifest() if config.module in twin3.MODULES)


@pytest.mark.slow
@pytest.mark.parametrize("config", ALL, ids=lambda config: config.name)
def test_the_model_has_the_manifests_verdict_and_counts(config: manifest.Config) -> None:
    assert spaces.explore(config).surprises() == []


@pytest.mark.parametrize("switch", SWITCHES)
@pytest.mark.ci
def test_each_decision_is_needed(switch: str) -> None:
    """The manifest says what is violated without the rule. With the rule, the same space has no violation."""
    (without,) = manifest.select(ALL, [f"v3-without-{switch.replace('_', '-')}"])
    assert without.expected.verdict == "violated"
    on = twin3.model_config(replace(without, constants={**without.constants, "Rules": list(SWITCHES)}))
    if without.properties:
        properties = [LIVENESS[name] for name in without.properties]
        verdicts = liveness.check(on, properties, ttls=without.specification == "Fair")
        assert [(it.violation, it.obliged > 0) for it in verdicts.values()] == [(None, True)]
    else:
        checks = {name: {**INVARIANTS, **NEVER}[name] for name in without.invariants}
        assert Explorer(on).explore(checks).violations == {}


# --- the number of requests ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [1, 2, 16, 64])
def test_a_round_costs_four_requests_for_each_node(workers: int) -> None:
    """The count includes one watch for each node, and the leader's second watch with its first read."""
    rules, store = Rules(workers, workers), etcd3.Store()
    all_workers, requests = [machine.fresh(f"{slot}.0") for slot in range(workers)], workers + 2
    moved = True
    while moved:
        moved = False
        for slot, worker in enumerate(all_workers):
            if worker.pc in machine.ENDED or not etcd3.enabled(store, request := machine.want(rules, worker)):
                continue
            store, reply = etcd3.apply(store, request)
            all_workers[slot] = machine.step(rules, worker, reply)
            requests += not isinstance(request, Await)
            moved = True
    assert [worker.rank for worker in all_workers] == list(range(workers))
    assert requests <= 4 * workers + 10
