"""Examples of single decisions on etcd v3. The mutation tests call them, so they use no fixtures."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from message_facts import mentions

from rallypoint.model.core.run import NODE_FAILED
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import system
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await, Created, Delete, Done, Grant, Modified, Node, NoLease, Put, Revoke, Txn
from rallypoint.model.etcd3.worker import Rules

# --- etcd ---------------------------------------------------------------------------------------------------------

K, ONE = Node("/r/k", "a", 1, 1, "l"), Done()
DIALOGUE: tuple[tuple[etcd3.Request, etcd3.Reply, int], ...] = (
    (Txn((), (Put("/r/k", "a", "l"),)), NoLease(), 0),
    (Grant("l", 10), ONE, 0),
    (Grant("l", 10), ONE, 0),
    (Txn((Created("/r/k", 0),), (Put("/r/k", "a", "l"),), (), "/r/"), Done(True, (K,)), 1),
    (Txn((Created("/r/k", 0),), (Put("/r/k", "b", "l"),), (), "/r/"), Done(False, (K,)), 1),
    (Txn((Modified("/r/k", 1),), (Put("/r/k", "b", "l"), Put("/s", "", None))), ONE, 2),
    (Txn((Modified("/r/k", 1),), (Delete("/r/k"),), (Delete("/none"),)), Done(False), 2),
    (Txn((Created("/r/k", 1),), (), (), "/r/"), Done(True, (Node("/r/k", "b", 1, 2, "l"),)), 2),
    (Await("/r/", None), Done(view=(Node("/r/k", "b", 1, 2, "l"),)), 2),
    (Revoke("l"), ONE, 3),
    (Revoke("l"), ONE, 3),
    (Await("/", None), Done(view=(Node("/s", "", 2, 2),)), 3),
)
"""Each row has a request, its reply, and etcd's revision afterwards."""


def test_every_kind_of_request_gets_the_expected_reply() -> None:
    store = etcd3.Store()
    for number, (request, reply, revision) in enumerate(DIALOGUE):
        store, got = etcd3.apply(store, request)
        assert (got, store.revision) == (reply, revision), f"line {number}: {request}"


def test_a_watch_waits_for_a_difference() -> None:
    store = etcd3.Store((K,), ("l",), 1)
    assert not etcd3.enabled(store, Await("/r/", (K,)))
    assert etcd3.enabled(store, Await("/r/", ()))
    assert etcd3.enabled(store, Await("/r/", None))
    assert not etcd3.enabled(store, Await("/other/", ()))


# --- the document -------------------------------------------------------------------------------------------------


def test_a_document_is_read_back_unchanged() -> None:
    frozen = docs.freeze(docs.open_round("a", 1, 2), ["a", "b"])
    for document in (docs.open_round("a", 1, 2), frozen, docs.set_waiting(docs.finalise(frozen, "host:1"), 3)):
        assert docs.parse(docs.render(document)) == document
    assert docs.thaw(frozen) == docs.open_round("a", 1, 2)


@pytest.mark.parametrize(
    "changes",
    [
        {"status": "other"},
        {"members": ["b", "a"]},
        {"members": ["a", "a"]},
        {"members": ["a", "b", "c"]},
        {"members": []},
        {"members": None},
        {"members": ["a", 1]},
        {"min": 0},
        {"max": "2"},
        {"waiting": None},
        {"surplus": 1},
    ],
    ids=str,
)
def test_a_document_that_no_leader_can_write_is_refused(changes: dict[str, Any]) -> None:
    text = json.dumps({**json.loads(docs.render(docs.freeze(docs.open_round("a", 1, 2), ["a"]))), **changes})
    with pytest.raises(BrokenDocumentError) as raised:
        docs.parse(text)
    assert text[:20] in str(raised.value)


@pytest.mark.parametrize("text", ["", "[]", "{}", "1", '{"status":"joinable"}'])
def test_other_texts_are_refused(text: str) -> None:
    with pytest.raises(BrokenDocumentError):
        docs.parse(text)


# --- the machine --------------------------------------------------------------------------------------------------


def test_a_finished_node_waits_only_for_a_version_whose_members_may_finish_too() -> None:
    rules, finished = Rules(1, 2), machine.Worker("a", machine.MEMBER, version=4)
    final = docs.render(docs.finalise(docs.freeze(docs.open_round("a", 1, 2), ("a", "b")), "h:1"))

    def run(version: int, mark: str | None = None, text: str = final) -> etcd3.View:
        closed = () if mark is None else (Node(machine.closed_key(rules), mark, 9, 9),)
        return (*closed, Node(machine.version_key(rules), text, version, version))

    useful = [(), run(4), run(4, ""), run(4, "succeeded 4"), run(5, text=docs.render(docs.open_round("b", 1, 2)))]
    vain = [run(5), run(5, "succeeded 5"), run(4, "failed 4")]
    assert not any(machine.should_abort_wait(rules, finished, view) for view in useful)
    assert all(machine.should_abort_wait(rules, finished, view) for view in vain)


RULES = Rules(2, 6)
OPENED = docs.open_round("a", 2, 6)
PAIR = docs.finalise(docs.freeze(OPENED, "ab"), "h:1")


def view_of(document: docs.Document | None, workers: str = "", mark: str | None = None) -> etcd3.View:
    """Return version 4 with this document, and with these nodes, which have registered since it was opened."""
    nodes = [Node(machine.worker_key(RULES, name), '{"min":2,"max":6}', 5, 5) for name in workers]
    if document is not None:
        nodes.append(Node(machine.version_key(RULES), docs.render(document), 4, 6))
    if mark is not None:
        nodes.append(Node(machine.closed_key(RULES), mark, 9, 9))
    return tuple(sorted(nodes))


def member(name: str = "b", rank: int = 1, version: int = 4) -> machine.Worker:
    return machine.Worker(name, machine.MEMBER, version=version, rank=rank, world=2, lease=name)


@pytest.mark.parametrize(
    ("worker", "view", "waiting", "is_stale", "facts"),
    [
        (member(), view_of(PAIR), 0, False, ()),
        (member("a", 0), view_of(docs.set_waiting(PAIR, 2)), 2, False, (2,)),
        (member(), view_of(PAIR, mark="failed 4"), 1, True, (NODE_FAILED,)),
        (member(), view_of(None, mark="succeeded 4"), 0, False, ()),
        (replace(member(), pc="closed"), view_of(None), 0, False, ()),
        (member(), view_of(None), 1, True, (4,)),
        (member(version=3), view_of(PAIR), 1, True, (3,)),
        (member("b", 0), view_of(PAIR), 1, True, (4,)),
    ],
)
def test_a_member_gets_the_right_membership_status(
    worker: machine.Worker, view: etcd3.View, waiting: int, is_stale: bool, facts: tuple[object, ...]
) -> None:
    """A member that must join again gets a reason, with the number of the waiting nodes or of its round."""
    status = machine.membership_status(RULES, worker, view)
    assert (status.waiting, status.stale, bool(status.reason)) == (waiting, is_stale, waiting > 0)
    assert mentions(status.reason, *facts)


def test_each_cause_for_joining_again_has_a_reason_of_its_own() -> None:
    """In the last case, etcd was restored from a backup and has given the round's number to another one."""
    causes = [
        (member(), view_of(docs.set_waiting(PAIR, 1))),
        (member(), view_of(PAIR, mark="failed 4")),
        (member(), view_of(None)),
        (member("b", 0), view_of(PAIR)),
    ]
    assert len({machine.membership_status(RULES, worker, view).reason for worker, view in causes}) == len(causes)


def test_only_rank_0_watches_the_keys_of_the_others() -> None:
    assert [machine.watched_prefix(RULES, it) for it in (member("a", 0), member("b", 1))] == ["/", "/run/"]


def test_a_member_that_a_late_registration_has_put_into_the_next_version_leaves() -> None:
    assert machine.upkeep(RULES, member(version=3), view_of(docs.freeze(OPENED, "ab"))) == Revoke("b")
    assert machine.upkeep(RULES, member(version=3), view_of(OPENED)) is None


WAITS: list[tuple[str, etcd3.View | None, tuple[object, ...]]] = [
    ("mismatch", view_of(docs.open_round("a", 1, 3)), ("the run is for --nnodes=1:3", "--nnodes=2:6")),
    ("foreign", None, ()),
    ("timed_out", None, ()),
    ("gather", None, ("waiting for nodes",)),
    ("wait", (), ()),
    ("confirm", view_of(OPENED), ()),
    ("wait", view_of(PAIR), (2,)),
    ("wait", view_of(docs.open_round("x", 2, 6)), ("x", "joinable")),
    ("gather", view_of(OPENED, "abc"), ("waiting for nodes", 3, 6)),
    ("gather", view_of(docs.freeze(OPENED, "abc")), ("b", "c")),
]
"""Each row has a node's state, what it has read, and the facts that it must give. The manual quotes the phrases."""


def describe_wait(pc: str, view: etcd3.View | None) -> str:
    return machine.reason(RULES, machine.Worker("a", pc, view, 4))


@pytest.mark.parametrize(("pc", "view", "facts"), WAITS)
def test_a_node_describes_what_it_waits_for(pc: str, view: etcd3.View | None, facts: tuple[object, ...]) -> None:
    reason = describe_wait(pc, view)
    assert reason
    assert mentions(reason, *facts)


def test_a_leader_names_only_the_members_that_have_not_confirmed() -> None:
    confirmation = Node(machine.confirmed_key(RULES, "b"), "6", 7, 7)
    reason = describe_wait("gather", (confirmation, *view_of(docs.freeze(OPENED, "abc"), "abc")))
    assert [node for node in "bc" if mentions(reason, node)] == ["c"]


def test_different_waits_have_different_descriptions() -> None:
    assert len({describe_wait(pc, view) for pc, view, _ in WAITS}) == len(WAITS)


def test_a_withdrawal_that_takes_too_long_is_given_up() -> None:
    leaving = machine.deadline(RULES, machine.Worker("a", "wait", lease="a"))
    assert leaving == machine.Worker("a", "leave", lease="a", then="timed_out")
    assert machine.deadline(RULES, leaving) == machine.Worker("a", "timed_out")


def test_a_node_that_names_no_outcome_closes_the_run_without_reading_it() -> None:
    assert machine.want(RULES, machine.Worker("a", "close")) == Txn((), (Put("/run/closed", "", "a/closed"),))


@pytest.mark.parametrize(
    ("published", "confirmed", "mark", "history"),
    [
        (3, "6", None, system.History(4)),
        (4, "6", None, system.History(4, reused=True)),
        (3, "5", None, system.History(4, unconfirmed=True)),
        (3, "6", "failed 4", system.History(4, reopened=True)),
    ],
)
def test_the_history_notices_a_version_that_must_not_have_become_final(
    published: int, confirmed: str, mark: str | None, history: system.History
) -> None:
    """The correct rules never do this, so no state space shows that the invariants would detect it."""
    confirmation = Node(machine.confirmed_key(RULES, "b"), confirmed, 7, 7)
    before, after = (
        system.Etcd(etcd3.Store((confirmation, *view_of(document, "ab", mark))))
        for document in (docs.freeze(OPENED, "ab"), PAIR)
    )
    assert system.remember(RULES, system.History(published), before, after) == history


def test_a_node_needs_an_address_only_to_make_its_round_final() -> None:
    assert [pc for pc in machine.TABLE if machine.lacks_address(machine.Worker("a", pc))] == ["finalise"]
    assert not machine.lacks_address(machine.addressed(machine.Worker("a", "finalise"), "host:1"))


def test_only_a_waiting_node_whose_grant_has_had_no_reply_distrusts_its_renewed_lease() -> None:
    waiting, lease = machine.Worker("0.0", "wait"), machine.Lease("0.0", 10)
    assert machine.may_be_revived(waiting, lease, "0.0")
    assert not machine.may_be_revived(waiting, lease, "")
    assert not machine.may_be_revived(replace(waiting, pc=machine.MEMBER), lease, "0.0")
