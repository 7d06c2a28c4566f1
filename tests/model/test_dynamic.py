"""The dynamic protocol: our nodes keep all properties, PyTorch's nodes do not, and each rule is needed."""

from __future__ import annotations

import inspect
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.cli.shared import spaces
from rallypoint.model.agent.job import MembershipStatus
from rallypoint.model.dynamic import agent, membership, pytorch, system, variants
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Store, View, views
from rallypoint.model.dynamic.system import Budget, Config, State
from rallypoint.model.dynamic.variants import VARIANTS
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.model.explorer import Explorer
from rallypoint.spec import liveness
from rallypoint.spec.dynamic import INVARIANTS, LIVENESS, NEVER
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import Expected, load_manifest

FAULTS = {
    "none": Budget(),
    "restart": Budget(crashes=1, restarts=1),
    "pause": Budget(pauses=1),
    "failed workers": Budget(rejoins=2),
    "lost reply": Budget(lost_replies=1),
    "finished, one dies": Budget(finishes=2, crashes=1),
    "failed for good": Budget(failures=1, finishes=1),
    "forgetful store": Budget(lost_runs=1),
    "gives up": Budget(deadlines=1),
}
BOUNDS = ((1, 2), (2, 2), (1, 3))


def violated(config: Config) -> set[str]:
    """Return the names of all violated invariants and liveness properties."""
    found = Explorer(config).explore(INVARIANTS)
    assert found.complete
    verdicts = liveness.check(config, LIVENESS.values())
    return {*found.violations, *(name for name, verdict in verdicts.items() if verdict.violation)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "budget",
    [pytest.param(budget, id=name) for name, budget in FAULTS.items()],
)
@pytest.mark.parametrize(("low", "high"), BOUNDS)
def test_two_of_our_nodes_keep_all_properties(low: int, high: int, budget: Budget) -> None:
    assert violated(Config(Rules(low, high), 2, budget)) == set()


PLAIN = {
    "a node joins": (Budget(), True, {"NobodyFails"}),
    "workers fail": (Budget(rejoins=1), True, {"StoreIsFresh", "AddressOfRank0"}),
    "a node dies while they join": (Budget(crashes=1), False, {"RanksDense", "MembersWhole", "NobodyFails"}),
    "a node is paused": (Budget(pauses=1), False, {"WorldAgree", "OneLiveVersion", "OneWorld"}),
    "a node gives up": (Budget(deadlines=1), False, {"OnlyMembersDecide"}),
}


@pytest.mark.ci
@pytest.mark.parametrize(("budget", "sharing", "broken"), PLAIN.values(), ids=PLAIN)
def test_pytorchs_handler_violates_the_known_properties(budget: Budget, sharing: bool, broken: set[str]) -> None:
    assert violated(Config(Rules(1, 2), 2, budget, theirs=(0, 1), sharing=sharing)) >= broken


MANIFEST = load_manifest(SPEC_DIR / "manifest_dynamic.toml")


@pytest.mark.ci
@pytest.mark.parametrize("rule", slow_except(VARIANTS, *(rule for rule in VARIANTS if rule != "spares")))
def test_each_rule_is_needed(rule: str) -> None:
    entry = next(it for it in MANIFEST if it.without == (rule,))
    assert list(spaces.explore(entry).runs) == [entry.expected.property]
    assert spaces.explore(replace(entry, without=(), expected=Expected("holds"))).surprises() == []


def test_each_rule_has_a_variant_and_the_manifest_has_each_expected_violation() -> None:
    methods = {value.__name__ for name, value in vars(Rules).items() if inspect.isfunction(value) and name[0] != "_"}
    assert methods == {variants.METHODS.get(name, name) for name in VARIANTS}
    assert {*NEVER, *LIVENESS} <= {it.expected.property for it in MANIFEST}


def test_the_invariants_that_no_configuration_violates_can_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config(Rules(1, 2), 2, Budget(failures=1, rejoins=1))
    completed, tidied = docs.complete_round, membership.without_lost

    def all_first(document: Document, size: int) -> Document:
        return completed(document, size)._replace(participants=document.participants)

    for name, planted in {
        "TypeOK": (docs, "add_waiting", lambda document, node: document._replace(waiting=(node,))),
        "RankUnique": (docs, "complete_round", all_first),
        "ClosedIsFinal": (membership, "without_lost", lambda *arguments: tidied(*arguments)._replace(closed=False)),
        "FailureIsTold": (machine, "membership_status", lambda *_: MembershipStatus(0, False, "")),
    }.items():
        with monkeypatch.context() as patch:
            patch.setattr(*planted)
            hasty = replace(config, rules=variants.without("confirmed")(1, 2))
            assert name in Explorer(hasty).explore({name: INVARIANTS[name]}, stop_at_first=True).violations


# --- the machines -------------------------------------------------------------------------------------------------

MIXED = Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1), theirs=(0,))
SMALL = {
    "ours": Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1)),
    "paused": Config(Rules(1, 2), 2, Budget(pauses=1, finishes=2)),
    "mixed": MIXED,
    "other bounds": Config(Rules(1, 2), 2, Budget(), others=(1,)),
    "only PyTorch": Config(Rules(1, 2), 2, Budget(deadlines=1, rejoins=1), theirs=(0, 1)),
}


def test_every_row_of_the_table_is_reached_and_every_state_has_a_description() -> None:
    nodes: set[Worker] = set()

    def note(_: Config, state: State) -> bool:
        nodes.update(state.workers)
        return True

    assert all(Explorer(config).explore({"": note}).complete for config in SMALL.values())
    assert {it.pc for it in nodes if not docs.is_pytorch_node(it.id)} == {*machine.TABLE, *machine.ENDED, *agent.HERE}
    assert all(system.reason(MIXED, worker) for worker in nodes)


def test_two_nodes_may_see_a_loss_at_different_moments() -> None:
    document = Document(beating=("a", "b", "c"), participants=(("a", 0), ("b", 0), ("c", 0)))
    store = Store(document, (), ("c",))
    told = {(worker, view.lost) for worker in ("a", "b", "c") for view in views(store, worker, None)}
    assert told == {("a", ()), ("a", ("c",)), ("b", ()), ("b", ("c",)), ("c", ())}


def test_a_pytorch_node_that_was_paused_considers_itself_dead() -> None:
    """One of our nodes never counts itself as lost."""
    document = Document(complete=True, participants=(("a", 0),), beating=("a",), size=1)
    view = View(document, ("a",))
    rules, plain = pytorch.Rules(1, 2), Worker("a", "sync", then="exit")
    assert pytorch.decide(rules, plain, view).pc == "add"
    assert machine.membership_status(Rules(1, 2), Worker("a", MEMBER, version=0, roster=("a",)), view).waiting == 0
