"""The dynamic protocol: our nodes keep all properties, PyTorch's nodes do not, and each rule is needed."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest
from message_facts import mentions
from samples import slow_except

from rallypoint.cli.explore.walker import Walker
from rallypoint.cli.shared import spaces
from rallypoint.model.agent.job import MembershipStatus
from rallypoint.model.dynamic import agent, membership, pytorch, system, variants
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Await, Confirm, Done, Find, Found, Gather, Publish, Store, Swap, View, views
from rallypoint.model.dynamic.system import Budget, Config, State
from rallypoint.model.dynamic.variants import VARIANTS
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.model.explorer import Code, Explorer
from rallypoint.spec import liveness
from rallypoint.spec.dynamic import INVARIANTS, LIVENESS, NEVER
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.twin_dynamic import model_config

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


def violated(config: Config, *, ttls: bool = True) -> set[str]:
    """Return the names of all violated invariants and liveness properties."""
    found = Explorer(config).explore(INVARIANTS)
    assert found.complete
    verdicts = liveness.check(config, LIVENESS.values(), ttls=ttls)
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
    assert violated(model_config(replace(entry, without=())), ttls=entry.specification != "FairWithoutTtl") == set()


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


def test_the_page_offers_the_steps_of_both_kinds_of_nodes() -> None:
    """Node 1 may or may not know yet that node 0 is lost."""
    walker = Walker(next(it for it in MANIFEST if it.name == "dynamic-mixed"), ())
    shown = walker.look(["Sync 0", "Write 0", "Crash 0"])
    assert [step["label"] for step in shown["steps"]] == ["Wait 1", "Wait 1 (2)"]
    shown = walker.look(["Wait 1", "Enter 1", "Sync 0", "Write 0", "SetAddress 0"])
    theirs, ours = shown["workers"]
    assert ["PyTorch" in it["whose"] for it in (theirs, ours)] == [True, False]
    assert theirs["reason"] == agent.WAITS[agent.EXCHANGE]
    assert mentions(ours["reason"], "waiting for nodes", 1, 2)


# --- the machines -------------------------------------------------------------------------------------------------

MIXED = Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1), theirs=(0,))
SMALL = {
    "ours": Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1)),
    "paused": Config(Rules(1, 2), 2, Budget(pauses=1, finishes=2)),
    "mixed": MIXED,
    "other bounds": Config(Rules(1, 2), 2, Budget(), others=(1,)),
    "only PyTorch": Config(Rules(1, 2), 2, Budget(deadlines=1, rejoins=1), theirs=(0, 1)),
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
        every_state(
            config, lambda state: reached.update(it.pc for it in state.workers if not docs.is_pytorch_node(it.id))
        )
    assert reached == {*machine.TABLE, *machine.ENDED, *agent.HERE}


def test_every_state_has_a_description() -> None:
    reasons: set[str] = set()

    def note(state: State) -> None:
        reasons.update(system.reason(MIXED, worker) for worker in state.workers)

    for config in SMALL.values():
        every_state(config, note)
    assert all(reasons)
    for facts in ("waiting for nodes", 1, 2), ("0.0",), ("TORCH_DISABLE_SHARE_RDZV_TCP_STORE",):
        assert any(mentions(reason, *facts) for reason in reasons), facts


@pytest.mark.ci
@pytest.mark.parametrize("config", slow_except(SMALL.values(), MIXED), ids=SMALL)
def test_the_explorer_takes_exactly_the_steps_of_the_definition(config: Config) -> None:
    explorer = Explorer(config)
    edges: dict[Code, Counter[tuple[str, Code]]] = {}

    def note(source: Code, action: str, target: Code) -> None:
        edges.setdefault(source, Counter())[action, target] += 1

    assert explorer.explore(on_edge=note).complete
    for code, taken in edges.items():
        steps = system.steps(config, explorer.decode(code))  # type: ignore[arg-type]
        assert taken == Counter((step.action, explorer.encode(step.state)) for step in steps)


def test_two_nodes_form_a_round_with_the_expected_requests() -> None:
    rules, one, two = Rules(2, 2), machine.fresh("a"), machine.fresh("b")
    alone = docs.add_participant(Document(bounds=(2, 2)), "a", 2, 2)
    both = docs.complete_round(docs.add_participant(alone, "b", 2, 2), 2)
    assert both.participants == (("a", 0), ("b", 1))
    dialogue: Sequence[tuple[str, object, object]] = (
        ("a", Await(None), View(Document())),
        ("a", Swap(Document(), alone), View(alone)),
        ("b", Await(None), View(Document())),
        (
            "b",
            Swap(Document(), docs.add_participant(Document(bounds=(2, 2)), "b", 2, 2)),
            View(alone),
        ),  # This is refused, because node a has written first.
        ("b", Swap(alone, both), View(both)),
        ("b", Confirm(0, 1), Done()),
        ("a", Await(View(alone)), View(both)),
        ("a", Gather(0, (1,), View(both)), Found("", View(both))),
        ("a", Publish(0, "host:1"), Done()),
        ("a", Find(0, View(both)), Found("host:1", View(both))),
        ("b", Find(0, View(both)), Found("host:1", View(both))),
    )
    workers = {"a": one, "b": two}
    for number, (name, request, reply) in enumerate(dialogue):
        worker = workers[name]
        if worker.pc == "publish":
            worker = machine.addressed(worker, "host:1")
        assert machine.want(rules, worker) == request, f"line {number}"
        workers[name] = machine.step(rules, worker, reply)  # type: ignore[arg-type]
    assert [(it.pc, it.rank, it.world, it.address) for it in workers.values()] == [
        (MEMBER, 0, 2, "host:1"),
        (MEMBER, 1, 2, "host:1"),
    ]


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
