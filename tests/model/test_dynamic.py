"""The machines on PyTorch's shared state: every line alive, ours holds, PyTorch's does not, and each rule is needed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import pytest
from rallypoint.model.dynamic import agent, pytorch, system
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Await, Confirm, Done, Find, Found, Gather, Publish, Store, Swap, View, views
from rallypoint.model.dynamic.system import Budget, Config, State
from rallypoint.model.dynamic.variants import VARIANTS
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.model.explorer import Code, Explorer
from rallypoint.spec import liveness
from rallypoint.spec.dynamic import INVARIANTS, LIVENESS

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
    """Everything that does not hold, safety and progress."""
    found = Explorer(config).explore(INVARIANTS)
    assert found.complete
    verdicts = liveness.check(config, LIVENESS.values(), ttls=ttls)
    return {*found.violations, *(name for name, verdict in verdicts.items() if verdict.violation)}


LARGE = ("restart", "pause", "finished, one dies")


@pytest.mark.parametrize(
    "budget",
    [pytest.param(budget, id=name, marks=[pytest.mark.ci] * (name in LARGE)) for name, budget in FAULTS.items()],
)
@pytest.mark.parametrize(("low", "high"), BOUNDS)
def test_ours_holds_for_two_nodes(low: int, high: int, budget: Budget) -> None:
    assert violated(Config(Rules(low, high), 2, budget)) == set()


PLAIN = {
    "a node joins": (Budget(), True, {"NobodyFails"}),
    "workers fail": (Budget(rejoins=1), True, {"StoreIsFresh", "AddressOfRank0"}),
    "a node dies while they meet": (Budget(crashes=1), False, {"RanksDense", "MembersWhole", "NobodyFails"}),
    "a node is paused": (Budget(pauses=1), False, {"WorldAgree", "OneLiveVersion", "OneWorld"}),
    "a node gives up": (Budget(deadlines=1), False, {"OnlyMembersDecide"}),
}


@pytest.mark.parametrize(("budget", "sharing", "broken"), PLAIN.values(), ids=PLAIN)
def test_pytorchs_handler_does_not(budget: Budget, sharing: bool, broken: set[str]) -> None:
    assert violated(Config(Rules(1, 2), 2, budget, theirs=(0, 1), sharing=sharing)) >= broken


NEEDED = {
    "let_go": (2, Budget(hangs=1), "NobodyWaits"),
    "roster": (2, Budget(pauses=1), "RanksDense"),
    "confirmed": (2, Budget(), "FinalAllConfirmed"),
    "address_per_round": (2, Budget(rejoins=1), "StoreIsFresh"),
    "watch": (2, Budget(crashes=1), "NobodyWaits"),
    "tell_loss": (2, Budget(crashes=1), "MembersWhole"),
    "spares": (3, Budget(), "RestartsEnd"),
    "leave": (2, Budget(deadlines=1), "OnlyMembersDecide"),
}


@pytest.mark.ci
@pytest.mark.parametrize("rule", NEEDED)
def test_each_rule_is_needed(rule: str) -> None:
    nodes, budget, broken = NEEDED[rule]
    assert broken in violated(Config(VARIANTS[rule](1, 2), nodes, budget))
    assert violated(Config(Rules(1, 2), nodes, budget)) == set()


def test_who_has_met_before_waits_for_no_last_call() -> None:
    """But for that of the first round."""
    budget = Budget(rejoins=1)
    assert violated(Config(Rules(1, 3), 2, budget), ttls=False) == set()
    assert violated(Config(VARIANTS["all_expected"](1, 3), 2, budget), ttls=False) == {"NobodyWaits"}
    assert NEEDED.keys() | {"all_expected", "bounds_agreed"} == VARIANTS.keys()


# --- the machines -------------------------------------------------------------------------------------------------

MIXED = Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1), theirs=(0,))
SMALL = {
    "ours": Config(Rules(1, 2), 2, Budget(crashes=1, deadlines=1)),
    "paused": Config(Rules(1, 2), 2, Budget(pauses=1, finishes=2)),
    "mixed": MIXED,
    "other bounds": Config(Rules(1, 2), 2, Budget(), others=(1,)),
    "plain": Config(Rules(1, 2), 2, Budget(deadlines=1, rejoins=1), theirs=(0, 1)),
}


def every_state(config: Config, note: Callable[[State], None]) -> None:
    def judge(_: Config, state: State) -> bool:
        note(state)
        return True

    assert Explorer(config).explore({"": judge}).complete


def test_every_line_of_the_table_is_reached_and_every_ending() -> None:
    reached: set[str] = set()
    for config in SMALL.values():
        every_state(config, lambda state: reached.update(it.pc for it in state.workers if not docs.is_plain(it.id)))
    assert reached == {*machine.TABLE, *machine.ENDED, *agent.HERE}


def test_every_state_has_words() -> None:
    told: set[str] = set()

    def note(state: State) -> None:
        ours = [it for it in state.workers if not docs.is_plain(it.id) and it.pc not in agent.HERE]
        told.update(machine.reason(Rules(1, 2), worker) for worker in ours)

    for config in SMALL.values():
        every_state(config, note)
    assert {"waiting for nodes: 1 of 1 to 2 are in", "waiting for the address of rank 0, 0.0"} <= told
    assert any("TORCH_DISABLE_SHARE_RDZV_TCP_STORE" in text for text in told)


@pytest.mark.parametrize("config", SMALL.values(), ids=SMALL)
def test_the_explorer_takes_exactly_the_steps_of_the_definition(config: Config) -> None:
    explorer = Explorer(config)
    edges: dict[Code, Counter[tuple[str, Code]]] = {}

    def note(source: Code, action: str, target: Code) -> None:
        edges.setdefault(source, Counter())[action, target] += 1

    assert explorer.explore(on_edge=note).complete
    for code, taken in edges.items():
        steps = system.steps(config, explorer.decode(code))  # type: ignore[arg-type]
        assert taken == Counter((step.action, explorer.encode(step.state)) for step in steps)


def test_two_nodes_meet_request_by_request() -> None:
    rules, one, two = Rules(2, 2), machine.fresh("a"), machine.fresh("b")
    alone = docs.joined(Document(bounds=(2, 2)), "a", 2, 2)
    both = docs.completed(docs.joined(alone, "b", 2, 2), 2)
    assert both.participants == (("a", 0), ("b", 1))
    dialogue: Sequence[tuple[str, object, object]] = (
        ("a", Await(None), View(Document())),
        ("a", Swap(Document(), alone), View(alone)),
        ("b", Await(None), View(Document())),
        ("b", Swap(Document(), docs.joined(Document(bounds=(2, 2)), "b", 2, 2)), View(alone)),  # refused: a was first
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
    met = Document(beating=("a", "b", "c"), participants=(("a", 0), ("b", 0), ("c", 0)))
    store = Store(met, (), ("c",))
    told = {(worker, view.lost) for worker in ("a", "b", "c") for view in views(store, worker, None)}
    assert told == {("a", ()), ("a", ("c",)), ("b", ()), ("b", ("c",)), ("c", ())}


def test_a_plain_node_that_was_paused_takes_itself_for_dead() -> None:
    """Ours does not."""
    met = Document(complete=True, participants=(("a", 0),), beating=("a",), size=1)
    view = View(met, ("a",))
    rules, plain = pytorch.Rules(1, 2), Worker("a", "sync", then="exit")
    assert pytorch.decide(rules, plain, view).pc == "add"
    assert machine.standing(Rules(1, 2), Worker("a", MEMBER, version=0, roster=("a",)), view).waiting == 0
