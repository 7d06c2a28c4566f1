"""Some invariants are violated by no configuration. Each must reject a constructed state, in TLA+ and in Python."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
from tlc_graphs import state_graph

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.document import Document, render
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.system import Budget, Config, State
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.relation import address_of
from rallypoint.spec.etcd import INVARIANTS
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools.twin_etcd import _document
from rallypoint.tla.tools.values import canonical, show

pytestmark = pytest.mark.ci

LOWEST, HIGHEST = 1, 2
BY_HAND = r"""
---- MODULE ByHand ----
EXTENDS Rendezvous, TLC
VARIABLES case, says
Member(i, rank, world) ==
    [Fresh(<<i, 0>>) EXCEPT !.pc = "member", !.version = 1, !.rank = rank, !.world = world,
                            !.address = IF case = "AddressOfRank0" THEN <<1, 0>> ELSE None]
Made(name, a, b, doc, closed) ==
    /\ case = name
    /\ w = (0 :> Member(0, a[1], a[2]) @@ 1 :> Member(1, b[1], b[2]))
    /\ left = [none |-> 0]
    /\ store = [Empty EXCEPT !.doc = doc, !.count = 1, !.dirs = {1}, !.floor = 1]
    /\ hist = [published |-> 1, reused |-> FALSE, closed |-> closed]
ByHandSpec == (%s) /\ says = <<%s>> /\ [][FALSE]_<<vars, case, says>>
====
"""
Pair = tuple[tuple[int, int], tuple[int, int]]
SETUP = Document("setup")
TWICE = Document("frozen", 1, (0, 1), (), owners=((0, "0.0"), (1, "0.0")))
SET_BACK = Document("final", 1, (0, 1), (), 0, owners=((0, "1.0"), (1, "0.0")))
CASES: dict[str, tuple[Pair, Document, bool]] = {
    # Each case has the rank and world size of both members, the document, and whether the run has been closed.
    "RankUnique": (((0, 2), (0, 2)), SETUP, False),
    "RanksDense": (((0, 2), (2, 2)), SETUP, False),
    "WorldAgree": (((0, 1), (1, 2)), SETUP, False),
    "WorldBounds": (((0, 3), (1, 3)), SETUP, False),
    "AddressOfRank0": (((0, 2), (1, 2)), SETUP, False),  # In this case, both have the address of rank 1.
    "ClosedIsFinal": (((0, 2), (1, 2)), SETUP, True),
    "OneSlotEach": (((0, 2), (1, 2)), TWICE, False),
    "ToldIfRoom": (((0, 2), (1, 2)), SET_BACK, False),  # Both members learn that another version has their number.
    "TypeOK": (((0, 2), (1, 2)), Document("odd"), False),
    "": (((0, 2), (1, 2)), SETUP, False),
}
JUDGED = [name for name in CASES if name]


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    """Return the invariants that the state of each case violates, according to TLC."""
    place = tmp_path_factory.mktemp("by-hand")
    shutil.copy(SPEC_DIR / "Rendezvous.tla", place)
    cases = [
        f'Made("{name}", <<{a}, {b}>>, <<{c}, {d}>>, {show(canonical(_document(document)))}, {str(closed).upper()})'
        for name, (((a, b), (c, d)), document, closed) in CASES.items()
    ]
    text = BY_HAND.lstrip() % (" \\/ ".join(cases), ", ".join(JUDGED))
    (place / "ByHand.tla").write_text(text, encoding="utf-8")
    base = next(config for config in manifest.load_manifest() if config.name == "lost-reply")
    config = replace(
        base,
        spec_dir=place,
        module="ByHand",
        constants={**base.constants, "Min": LOWEST, "Max": HIGHEST},
        specification="ByHandSpec",
    )
    result, graph = state_graph(config.job(checking=False))
    assert graph is not None, result
    found = {}
    for state in graph.states:
        assert isinstance(state["says"], tuple)
        found[str(state["case"])] = {name for name, holds in zip(JUDGED, state["says"], strict=True) if not holds}
    return found


def by_predicate(case: str, members: Pair, document: Document, closed: bool) -> set[str]:
    """Return the invariants that the same state violates, according to the model."""
    config = Config(Rules(LOWEST, HIGHEST), 2, Budget())
    start = system.initial(config)
    store, _ = etcd.apply(start.store, etcd.Create(machine.active_version_key(config.rules), render(document)))
    address = address_of(Worker("1.0")) if case == "AddressOfRank0" else ""
    workers = tuple(
        Worker(f"{slot}.0", machine.MEMBER, version=1, rank=rank, world=world, address=address)
        for slot, (rank, world) in enumerate(members)
    )
    state = State(store, workers, start.left, replace(start.history, published=1, closed=closed))
    return {
        name
        for name in JUDGED
        if not (name != "TypeOK" and document.status == "odd") and not INVARIANTS[name](config, state)
    }


@pytest.mark.parametrize("name", CASES)
def test_each_state_violates_exactly_its_own_invariant(name: str, broken: dict[str, set[str]]) -> None:
    assert by_predicate(name, *CASES[name]) == broken[name] == ({name} if name else set())
