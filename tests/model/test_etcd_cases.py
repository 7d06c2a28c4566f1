"""Examples of single decisions on etcd v2. The mutation tests call them, so they use no fixtures."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rallypoint.model.core.run import FAILED, SUCCEEDED
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import requests, system
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import Rules, upstream, without
from rallypoint.model.etcd.store import Done
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.spec.etcd import INVARIANTS

ONE_OR_TWO, BOTH = Rules(1, 2), Rules(2, 2)


def test_join_gives_each_admitted_node_the_next_rank() -> None:
    """The leader A admits B and C with one compare-and-swap, which fills the round."""
    rules = Rules(3, 3)
    before = docs.render(docs.Document("joinable", 1, (0,), owners=((0, "A"),)))
    leader = Worker("A", "join", before, version=1, rank=0, lease="/v_1/alive_A", guests=("B", "C"))
    request = machine.want(rules, leader)
    assert isinstance(request, etcd.Cas)
    after = docs.parse(request.value)
    assert (after.status, after.owners) == ("frozen", ((0, "A"), (1, "B"), (2, "C")))
    assert machine.step(rules, leader, Done(request.value)).rank == 0


@pytest.mark.parametrize("text", ["", "-1", "1.0", "one", None])
def test_a_counter_that_no_node_wrote_is_an_error(text: str | None) -> None:
    with pytest.raises(BrokenDocumentError) as raised:
        machine.step(BOTH, Worker("0.0", "counter"), Done(text))
    assert repr(text) in str(raised.value)


def test_the_final_document_has_the_address_that_rank_0_was_told() -> None:
    """A node that reads the address there does not wait for it again."""
    rules = Rules(2, 2, bootstrap=True)
    owners, leases = ((0, "0.0"), (1, "1.0")), ("/v_1/alive_0.0", "/v_1/alive_1.0")
    frozen = docs.render(docs.Document("frozen", 1, (0, 1), (), owners=owners))
    zero = Worker("0.0", "confirm", frozen, 1, 0, lease=leases[0])
    one = Worker("1.0", "wait_final", frozen, 1, 1, lease=leases[1])
    for address, then in (("host:1", ("member", "member")), ("", ("publish_address", "await_address"))):
        assert machine.lacks_address(zero)
        confirm = machine.want(rules, machine.addressed(zero, address))
        assert isinstance(confirm, etcd.Cas)
        members = (
            machine.step(rules, zero, Done(confirm.value)),
            machine.step(rules, one, etcd.Snapshot(confirm.value, ())),
        )
        assert tuple(worker.pc for worker in members) == then
        assert {worker.address for worker in members} == {address}
        assert not any(map(machine.publishes_in_store, members))


def test_rank_0_publishes_in_the_store_for_members_that_look_there() -> None:
    """PyTorch's nodes have no owner entry in the document."""
    lease = "/v_1/alive_0.0"
    final = docs.Document("final", 1, (0, 1), (lease, "theirs"), 0, owners=((0, "0.0"),), address="host:1")
    seen = Worker("0.0", "wait_final", docs.render(replace(final, status="frozen")), 1, 0, lease=lease)
    member = machine.step(Rules(2, 2), seen, etcd.Snapshot(docs.render(final), ()))
    assert member.pc == "member"
    assert machine.publishes_in_store(member)
    assert not machine.publishes_in_store(replace(member, rank=1))


def make_state(document: docs.Document, worker: Worker) -> system.State:
    """Return a state with one node, in which etcd has only this document."""
    start = system.initial(Config(ONE_OR_TWO, 1, Budget()))
    store, _ = etcd.apply(start.store, etcd.Create(machine.active_version_key(ONE_OR_TWO), docs.render(document)))
    return start._replace(store=store, workers=(worker,))


def test_ClosedIsFinal_detects_a_node_that_is_about_to_remove_the_mark() -> None:
    closed = docs.Document("closed", 1, (0,))
    about_to = Worker("0.0", "destroy", seen=docs.render(closed), version=1)
    assert not INVARIANTS["ClosedIsFinal"](Config(ONE_OR_TWO, 1, Budget()), make_state(closed, about_to))


@pytest.mark.parametrize(("counted", "right"), [(0, False), (1, True), (2, False)])
def test_CountMatchesWaiters_detects_one_too_few_and_one_too_many(counted: int, right: bool) -> None:
    final = docs.Document("final", 1, (0,), ("/v_1/rank_0",), counted)
    state = make_state(final, Worker("0.0", "monitor", seen=docs.render(final), version=1))
    assert INVARIANTS["CountMatchesWaiters"](Config(ONE_OR_TWO, 1, Budget()), state) == right


def test_members_count_the_waiting_nodes_that_have_a_lease() -> None:
    document = docs.Document("final", 1, (0,), ("k",), 3, waiters=("1.0", "2.0"))
    dead, both = ("/v_1/waiter_2.0",), ("/v_1/waiter_1.0", "/v_1/waiter_2.0")
    assert machine.count_waiting(ONE_OR_TWO, document, both) == 3  # One of PyTorch's nodes waits, too.
    assert machine.count_waiting(ONE_OR_TWO, document, dead) == 2
    assert machine.count_waiting(ONE_OR_TWO, document, ()) == 1
    assert machine.count_waiting(upstream(ONE_OR_TWO), document, ()) == 3
    assert machine.count_waiting(upstream(ONE_OR_TWO), docs.Document("frozen", 1, (0,), ()), ()) == 0


def test_a_leader_that_has_confirmed_is_not_woken_again_by_its_ready_followers() -> None:
    """Otherwise it would send requests without a pause for as long as a node of PyTorch has not confirmed."""
    rules, owners, leases = Rules(3, 3), ((0, "0.0"), (1, "1.0")), ("/v_1/alive_0.0", "/v_1/alive_1.0")
    for confirmed, awaits_followers in ((), True), (leases, False):
        frozen = docs.render(docs.Document("frozen", 1, (0, 1, 2), confirmed, owners=owners))
        wait = requests.await_change(rules, Worker("0.0", "wait_final", frozen, 1, 0, lease=leases[0]))
        assert (wait.crowd is not None) == awaits_followers


# --- decisions that no invariant or graph covers ------------------------------------------------------------------

TTLS = {"setup": 1.0, "joinable": 2.0, "frozen": 3.0, "keep-alive": 4.0, "closed": 5.0}
TIMED = Rules(1, 2, setup_ttl=1, joinable_ttl=2, frozen_ttl=3, keep_alive_ttl=4, closed_ttl=5)


def kind_of(rules: Rules, request: etcd.Create | etcd.Put | etcd.Cas) -> str | None:
    """Return the name of the TTL that a write must carry, or None if it has none."""
    if request.key == machine.active_version_key(rules):
        document = docs.parse(request.value)
        enough = document.status == "joinable" and docs.size(document) >= rules.min_workers
        late = document.status in ("final", "joinable") and not enough
        return None if late else document.status
    return "keep-alive" if "/alive_" in request.key or "/waiter_" in request.key else None


@pytest.mark.parametrize("budget", [Budget(crashes=1, rejoins=1), Budget(closes=1)], ids=["crash", "closing"])
def test_each_write_carries_the_ttl_of_what_it_writes(budget: Budget) -> None:
    config, seen = Config(TIMED, 2, budget), set()
    states = {system.initial(config): None}
    queue = list(states)
    for state in queue:
        for step in system.steps(config, state):
            if isinstance(step.request, etcd.Create | etcd.Put | etcd.Cas):
                kind = kind_of(TIMED, step.request)
                assert step.request.ttl == (None if kind is None else TTLS[kind]), step.request
                seen.add(kind)
            if step.state not in states:
                states[step.state] = None
                queue.append(step.state)
    assert seen >= {None, "setup", "joinable", "keep-alive", "closed" if budget.closes else "frozen"}


def test_the_node_that_the_others_wait_for_keeps_the_document_alive() -> None:
    text = docs.render(docs.Document("joinable", 1, (0, 1), owners=((0, "0.0"), (1, "1.0"))))
    leader = Worker("0.0", "peers", text, 1, 0, lease="/v_1/alive_0.0")
    own, document = machine.Lease("/v_1/alive_0.0", 4), machine.Lease("/active_version", 2, text)
    assert machine.leases(TIMED, leader) == (own, document)
    assert machine.leases(TIMED, replace(leader, pc="freeze")) == (own, document)
    assert machine.leases(TIMED, replace(leader, pc="destroy", rank=None)) == (own,)
    other = Worker("1.0", "peers", text, 1, 1, lease="/v_1/alive_1.0")
    assert machine.leases(TIMED, other) == (machine.Lease("/v_1/alive_1.0", 4),)
    assert document in machine.leases(replace(TIMED, min_workers=2), other), "it owns the last call"

    frozen = docs.Document("frozen", 1, (0, 1), (), owners=((0, "0.0"), (1, "1.0")))
    waiting = replace(leader, pc="wait_final", seen=docs.render(frozen))
    assert machine.leases(TIMED, waiting) == (own, machine.Lease("/active_version", 3, waiting.seen))
    with_theirs = replace(waiting, seen=docs.render(replace(frozen, owners=((0, "0.0"),))))
    assert machine.leases(TIMED, with_theirs) == (own,), "PyTorch's worker may be lost: only the TTL tells"


def test_the_mark_of_a_new_version_is_kept_alive_until_it_is_open() -> None:
    setup = machine.Lease("/active_version", 1, docs.render(docs.setup("0.0")))
    for pc in ("counter", "recount", "bump", "register", "publish"):
        assert machine.leases(TIMED, Worker("0.0", pc)) == (setup,), pc
    joining = Worker("0.0", "register", docs.render(docs.Document("joinable", 1, ())), 1)
    assert machine.leases(TIMED, joining) == ()
    assert machine.leases(upstream(TIMED), Worker("0.0", "bump", "0", 1)) == ()


def test_a_withdrawal_that_takes_too_long_is_given_up() -> None:
    leaving = Worker("0.0", "peers", version=1, rank=0, lease="/v_1/alive_0.0")
    withdrawing = machine.deadline(ONE_OR_TWO, leaving)
    assert (withdrawing.pc, withdrawing.lease) == ("withdraw", "/v_1/alive_0.0")
    assert machine.deadline(ONE_OR_TWO, withdrawing) == Worker("0.0", "timed_out")
    assert machine.deadline(ONE_OR_TWO, replace(leaving, lease=None)) == Worker("0.0", "timed_out")


def test_a_node_that_waits_for_an_address_learns_that_the_run_is_closed() -> None:
    waiting = Worker("1.0", "await_address", version=1, rank=1, world=2, lease="/v_1/alive_1.0")
    closed = docs.render(docs.close(docs.Document("final", 1, (0, 1), ("a", "b"), 0), FAILED))
    after = machine.step(replace(BOTH, bootstrap=True), waiting, etcd.Snapshot(closed, ()))
    assert (after.pc, after.outcome, after.lease) == ("closed", FAILED, None)


def test_a_member_of_the_closed_run_is_told_nothing_more() -> None:
    over = Worker("0.0", "closed", version=1)
    assert machine.membership_status(BOTH, over, None, ()) == machine.MembershipStatus(0, False, "")
    assert machine.membership_status(BOTH, replace(over, pc="member"), None, ()).stale


@pytest.mark.parametrize(("third", "pc"), [("/v_1/rank_2", "member"), ("/v_1/rank_1", "destroy")])
def test_a_repeated_confirmation_does_not_count_for_a_third_node(third: str, pc: str) -> None:
    mine = "/v_1/alive_0.0"
    final = docs.Document("final", 1, (0, 1, 2), (mine, "/v_1/rank_1", third), 0, owners=((0, "0.0"),))
    worker = Worker("0.0", "read", version=1, rank=0, lease=mine)
    assert machine.step(Rules(3, 3), worker, Done(docs.render(final))).pc == pc


def test_a_finished_node_waits_only_for_a_version_whose_members_may_finish_too() -> None:
    mine = docs.Document("final", 4, (0, 1), ("a", "b"), 0)
    others = replace(mine, version=5)
    useful = [mine, docs.close(mine), docs.close(mine, SUCCEEDED), replace(others, status="joinable")]
    vain = [others, docs.close(others, SUCCEEDED), docs.close(mine, FAILED)]
    finished = Worker("0.0", "member", version=4)
    assert not any(machine.should_abort_wait(finished, text) for text in (None, *map(docs.render, useful)))
    assert all(machine.should_abort_wait(finished, docs.render(document)) for document in vain)


@pytest.mark.parametrize(("before_the_end", "fits"), [(2, True), (1, False)])
def test_no_version_follows_the_highest_number(before_the_end: int, fits: bool) -> None:
    counter, reply = Worker("0.0", "counter"), Done(str(docs.NUMBER_LIMIT - before_the_end))
    if fits:
        assert machine.step(BOTH, counter, reply).version == docs.NUMBER_LIMIT - 1
        return
    with pytest.raises(BrokenDocumentError, match=reply.value):
        machine.step(BOTH, counter, reply)


@pytest.mark.parametrize(("count", "made_at", "number"), [(0, 7, 8), (8, 7, 9), (40, 7, 41)])
def test_the_next_number_is_above_the_counter_and_its_creation_index(count: int, made_at: int, number: int) -> None:
    after = machine.step(Rules(1, 1), Worker("a", "counter"), Done(str(count), made_at))
    assert (after.version, after.seen) == (number, str(count))


@pytest.mark.parametrize("rules", [ONE_OR_TWO, upstream(ONE_OR_TWO)], ids=["ours", "PyTorch's"])
def test_a_member_learns_of_waiting_nodes_and_stays_current(rules: Rules) -> None:
    lease = "/v_1/alive_0.0"
    member, final = (
        Worker("0.0", "member", version=1, rank=0, world=1, lease=lease),
        docs.Document("final", 1, (0,), (lease,), 1, owners=((0, "0.0"),)),
    )
    assert machine.membership_status(rules, member, docs.render(final), (lease,))[:2] == (1, False)


@pytest.mark.parametrize("switch", ["early_lease", "idempotent_confirm"])
def test_nobody_leads_without_a_rule_that_a_leader_needs(switch: str) -> None:
    assert BOTH.led
    assert not without(BOTH, switch).led


def test_a_pytorch_node_renews_its_lease_once_it_has_one() -> None:
    assert machine.leases(upstream(TIMED), Worker("0.0", "member", lease="/v_1/rank_0")) == (
        machine.Lease("/v_1/rank_0", 4),
    )


def test_a_key_that_is_confirmed_already_is_not_listed_again() -> None:
    frozen = docs.Document("frozen", 1, (0, 1, 2), ("a",))
    assert requests._add_confirmations(frozen, ("a", "b")).keep_alives == ("a", "b")


def test_a_node_that_leaves_deletes_its_own_key_even_before_its_write_has_a_reply() -> None:
    rules, node = Rules(1, 2), Worker("0.0", "register", docs.render(docs.publish(1, (1, 2))), version=1)
    assert machine.key_to_withdraw(rules, node) == machine.keep_alive_key(rules, node)
    assert machine.key_to_withdraw(rules, replace(node, lease="its lease")) == "its lease"
    others = Worker(""), Worker("0.0", "create"), Worker("0.0", "read"), Worker("0.0", "timed_out")
    assert [machine.key_to_withdraw(rules, other) for other in others] == [None] * 4
