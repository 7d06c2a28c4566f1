"""The protocol on etcd v3: its table, the manifest's verdicts, the need for each rule, and the cost of a round."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest
from message_facts import mentions
from samples import slow_except

from rallypoint.cli.shared import spaces
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import system as system3
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await
from rallypoint.model.etcd3.system import Budget, Config, State
from rallypoint.model.etcd3.worker import SWITCHES, Rules
from rallypoint.model.explorer import Code, Explorer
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


def every_state(config: Config, note: Callable[[State], None]) -> None:
    def visit(_: Config, state: State) -> bool:
        note(state)
        return True

    assert Explorer(config).explore({"": visit}).complete


@pytest.mark.ci
def test_every_row_of_the_table_and_every_final_state_is_reached() -> None:
    reached: set[str] = set()
    for config in SMALL.values():
        every_state(config, lambda state: reached.update(worker.pc for worker in state.workers))
    assert reached == {*machine.TABLE, *machine.ENDED}


def test_every_state_has_a_description() -> None:
    reasons: set[str] = set()
    for config in SMALL.values():
        every_state(
            config,
            lambda state, config=config: reasons.update(  # type: ignore[misc]
                machine.reason(system3.rules_of(config, worker), worker) for worker in state.workers
            ),
        )
    assert all(reasons)
    for facts in ("waiting for nodes", 1, 2), ("1.0",), ("the run is for --nnodes=1:2", "--nnodes=2:2"):
        assert any(mentions(reason, *facts) for reason in reasons), facts


@pytest.mark.ci
@pytest.mark.parametrize("config", slow_except(SMALL.values(), SMALL["lost lease"]), ids=SMALL)
def test_the_explorer_takes_exactly_the_steps_of_the_definition(config: Config) -> None:
    explorer = Explorer(config)
    edges: dict[Code, Counter[tuple[str, Code]]] = {}

    def note(source: Code, action: str, target: Code) -> None:
        edges.setdefault(source, Counter())[action, target] += 1

    assert explorer.explore(on_edge=note).complete
    for code, taken in edges.items():
        steps = system3.steps(config, explorer.decode(code))  # type: ignore[arg-type]
        assert taken == Counter((step.action, explorer.encode(step.state)) for step in steps)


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
