"""One node of a dynamic rendezvous as a machine: which request it wants next, what a reply makes of it.

May live here: every decision of a node of ours. Must not live here: performing anything, clocks, faults, or what
PyTorch's own handler decides (``pytorch.py``). Driven as the machines of the other protocols are: ``want`` and
``step``, one function per event, ``leases``, ``membership_status``, ``reason``.

A node decides by what is there, never by what has happened: a refused or repeated write leads to another look, no more.

    wait, enter     it makes the shared state name it: as a participant, as waiting, or as a spare; leave: it makes room
    foreign         the nodes that are there have another --nnodes: it waits whether they are alive
    complete        the last call is over, or everybody who can be expected is in
    confirm         the round is complete, and this node has seen it
    gather, publish rank 0 waits until all nodes of ours have, and gives the round an address of its own
    find            the others wait for that address; with it a node is a member

Whoever sees in between that a participant is gone leaves, and they meet again: nobody waits in a broken round.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import (
    Await,
    Confirm,
    Find,
    Found,
    Gather,
    Publish,
    Reply,
    Request,
    Swap,
    View,
)
from rallypoint.model.job import FAILED, NODE_FAILED, MembershipStatus, check_bounds
from rallypoint.model.text import count_nodes, describe_joined, describe_other_bounds


@dataclass(frozen=True, slots=True)
class Worker:
    """One node. ``pc`` says which request is next (see ``TABLE``) or how the attempt ended (``ENDED``).

    ``seen``: the view that it decided by. ``version``: the number of its round; on its way, of the one it has left.
    ``roster``: the members of its round by rank. ``expected``: who is to be in the next one before its last call is cut
    short, beyond those that have asked; () if this node knows of nobody. ``address``: of rank 0. ``then``: how it ends
    after leaving; "wait" for a member that must meet again. ``outcome``: of the job, as it closes the run or has found
    it closed.
    """

    id: str
    pc: str = "wait"
    seen: View | None = None
    version: int | None = None
    rank: int | None = None
    world: int | None = None
    roster: tuple[str, ...] = ()
    expected: tuple[str, ...] = ()
    address: str = ""
    then: str = ""
    outcome: str = ""


MEMBER = "member"
ENDED = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "crashed")


def is_broken(worker: Worker, now: Document) -> bool:
    """The worker's round has lost a participant, or is over.

    After a loss of the store, a batch can name all its members in a larger round with the same number.
    """
    is_larger = 0 < len(worker.roster) < len(now.participants)
    return (
        not now.complete
        or now.round != worker.version
        or is_larger
        or not set(worker.roster) <= set(docs.participant_names(now))
    )


@dataclass(frozen=True)
class Rules:
    """The parameters of a run, and the rules that safety or progress rests on: a method each, so that a test can
    replace one alone (``variants.py``).

    ``keep_alive_ttl``: seconds after which a node whose heartbeat does not change is lost.
    """

    min_workers: int
    max_workers: int
    keep_alive_ttl: float = 10

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)

    def bounds_agreed(self, worker: Worker, now: Document) -> bool:
        """Only nodes with the same min and max meet. Plain nodes do not say theirs."""
        alone = all(node == worker.id or docs.is_pytorch_node(node) for node in now.beating)
        return alone or now.bounds in ((), (self.min_workers, self.max_workers))

    def has_all_participants(self, now: Document) -> bool:
        """Nobody takes a place in a complete round that has lost a participant since: its ranks have a gap, or its
        members different world sizes. A plain node leaves no word of the size; then only a gap shows, or too few."""
        ranks = sorted(rank for _, rank in now.participants)
        return len(ranks) == now.size if now.size else ranks == list(range(max(len(ranks), self.min_workers)))

    def ranks_to_confirm(self, worker: Worker) -> tuple[int, ...]:
        """Rank 0 gives its round an address once these have seen it complete. Plain nodes never say so."""
        return tuple(rank for rank, node in enumerate(worker.roster) if rank and not docs.is_pytorch_node(node))

    def address_per_round(self, worker: Worker) -> str:
        """The address that a member takes along into the next round: none. Workers would find dead ones there."""
        return ""

    def should_stop_waiting(self, worker: Worker, now: Document) -> bool:
        """Nobody waits for the others of a round that is broken."""
        return is_broken(worker, now)

    def must_rejoin(self, worker: Worker, now: Document) -> bool:
        """The members of a broken round meet again."""
        return is_broken(worker, now)

    def mark_for_rejoin(self, worker: Worker) -> Worker:
        """A member whose exchange of ranks was broken off meets again, even if its round is whole."""
        return replace(worker, then="wait")

    def count_admissible(self, now: Document) -> int:
        """Return for how many waiting nodes the members join again. That is none if the round is full."""
        return len(now.waiting) if len(now.participants) < self.max_workers else 0

    def all_expected(self, worker: Worker, now: Document) -> bool:
        """A round of which this node knows who can come need not wait for the end of its last call."""
        asking = now.waiting or now.spares
        return bool(worker.expected) and not asking and set(worker.expected) <= set(docs.participant_names(now))

    def batch_room(self, now: Document) -> int:
        """Return how many nodes of a batch may enter a round that is not complete."""
        return max(0, self.max_workers - len(now.participants))

    def leave(self, worker: Worker) -> Worker:
        """A node that times out leaves without closing the run."""
        return worker


# --- decisions ----------------------------------------------------------------------------------------------------


def _without_lost(rules: Rules, worker: Worker, view: View) -> Document:
    """Return the state without the lost nodes. A node never counts itself as lost."""
    return docs.remove_nodes(view.document, set(view.lost) - {worker.id}, rules.min_workers)


def _with_node(rules: Rules, worker: Worker, now: Document) -> Document:
    """Return the state that names this node as a participant, as waiting, or as a standby."""
    if worker.id in docs.participant_names(now):
        return now
    if worker.id not in now.beating:
        now = now._replace(bounds=(rules.min_workers, rules.max_workers))
    if now.complete:
        return (docs.add_waiting if len(now.participants) < rules.max_workers else docs.add_standby)(now, worker.id)
    after = docs.add_participant(now, worker.id, rules.min_workers, rules.max_workers)
    return _completed(after) if len(after.participants) == rules.max_workers else after


def _completed(now: Document) -> Document:
    return docs.complete_round(now, len(now.participants))


def _closed(worker: Worker, now: Document) -> Worker:
    return Worker(worker.id, "closed", outcome=now.outcome)


def _decide_join_step(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide the next step into a round from this view."""
    now, me = _without_lost(rules, worker, view), worker.id
    if now.closed:
        return _closed(worker, now)
    if not rules.bounds_agreed(worker, now):
        return Worker(me, "foreign", view)
    inside = docs.participant_names(now)
    if now.complete and me in inside and now.round != worker.version and rules.has_all_participants(now):
        roster, rank = docs.members_by_rank(now), dict(now.participants)[me]
        pc = "confirm" if rank else "gather"
        return Worker(me, pc, view, now.round, rank, len(inside), roster, address=worker.address)
    expected = tuple(node for node in worker.expected if node not in view.lost)
    left = worker.version if now.complete else None
    here = Worker(me, "wait", view, left, expected=expected, address=worker.address)
    if now.complete and me in inside:
        return replace(here, pc="leave", expected=_expected_nodes(me, (*expected, *inside)))
    if _with_node(rules, here, now) != view.document:
        return replace(here, pc="enter")
    enough = not now.complete and len(inside) >= rules.min_workers
    return replace(here, pc="complete") if enough and rules.all_expected(here, now) else here


def _expected_nodes(me: str, members: tuple[str, ...]) -> tuple[str, ...]:
    """Return whom to expect in the next round. Our nodes ask as they leave, but PyTorch's are away briefly."""
    return (me, *sorted(set(filter(docs.is_pytorch_node, members))))


def _rejoin(rules: Rules, worker: Worker) -> Worker:
    """Return the state of a node on its way into the next round."""
    expected, address = _expected_nodes(worker.id, worker.roster), rules.address_per_round(worker)
    return Worker(worker.id, version=worker.version, expected=expected, address=address)


# --- one function per reply -------------------------------------------------------------------------------------


def _on_view(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Decide by the state as it is now, whether this node's write has succeeded or not."""
    assert isinstance(reply, View)
    return _decide_join_step(rules, worker, reply)


def _on_written(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="find")


def _on_round_keys(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Go on once the confirmations or the address are there, but only if the round is still whole."""
    assert isinstance(reply, Found)
    now = _without_lost(rules, worker, reply.view)
    if now.closed:
        return _closed(worker, now)
    if rules.should_stop_waiting(worker, now):
        return _decide_join_step(rules, _rejoin(rules, worker), reply.view)
    if reply.value is None:
        return replace(worker, seen=reply.view)
    if worker.pc == "gather":
        return replace(worker, pc="publish")
    return replace(worker, pc=MEMBER, seen=None, address=reply.value)


def _on_withdraw_reply(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, View)
    if docs.remove_nodes(reply.document, (worker.id,), rules.min_workers) == reply.document:
        return Worker(worker.id, worker.then, outcome=worker.outcome)
    return replace(worker, seen=reply)


def _on_close_reply(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A run is closed once, but for a failure. A member has no say in a job that goes on without it."""
    assert isinstance(reply, View)
    now = _without_lost(rules, worker, reply)
    if now.closed and (worker.outcome != FAILED or now.outcome == FAILED):
        return _closed(worker, now)
    others = {*docs.participant_names(now), *now.waiting, *now.spares} - {worker.id}
    goes_on = is_broken(worker, now) and len(others) >= rules.min_workers
    if worker.roster and not now.closed and goes_on:
        return Worker(worker.id, "withdraw", reply, then="overruled")
    return replace(worker, seen=reply)


# --- requests ---------------------------------------------------------------------------------------------------


def _swap(worker: Worker, after: Document) -> Request:
    assert worker.seen is not None
    return Swap(worker.seen.document, after)


def _seen_document(rules: Rules, worker: Worker) -> Document:
    assert worker.seen is not None
    return _without_lost(rules, worker, worker.seen)


def _want_leave(rules: Rules, worker: Worker) -> Request:
    """Out of a round, and on the way into the next one in the same write: others can count on this node."""
    left = docs.remove_nodes(_seen_document(rules, worker), (worker.id,), rules.min_workers)
    return _swap(worker, _with_node(rules, worker, left))


def _want_withdraw(rules: Rules, worker: Worker) -> Request:
    if worker.seen is None:
        return Await()
    return _swap(worker, docs.remove_nodes(_seen_document(rules, worker), (worker.id,), rules.min_workers))


def _want_close(rules: Rules, worker: Worker) -> Request:
    return (
        Await() if worker.seen is None else _swap(worker, docs.close_run(_seen_document(rules, worker), worker.outcome))
    )


def _want_gather(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    assert worker.seen is not None
    return Gather(worker.version, rules.ranks_to_confirm(worker), worker.seen)


def _want_find(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    assert worker.seen is not None
    return Find(worker.version, worker.seen)


# --- the table --------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """One line of the worker's table: its action's name, its next request, what it does with the reply, and why."""

    action: str
    want: Callable[[Rules, Worker], Request]
    react: Callable[[Rules, Worker, Reply], Worker]
    about: str


TABLE: dict[str, Row] = {
    "wait": Row("Wait", lambda r, w: Await(w.seen), _on_view, "waiting"),
    "foreign": Row("AwaitOthers", lambda r, w: Await(w.seen), _on_view, "checking whether the other nodes are alive"),
    "enter": Row("Enter", lambda r, w: _swap(w, _with_node(r, w, _seen_document(r, w))), _on_view, "asking to join"),
    "leave": Row("Leave", _want_leave, _on_view, "leaving a round"),
    "complete": Row(
        "Complete", lambda r, w: _swap(w, _completed(_seen_document(r, w))), _on_view, "completing the round"
    ),
    "confirm": Row("Confirm", lambda r, w: Confirm(w.version or 0, w.rank or 0), _on_written, "confirming the round"),
    "gather": Row("Gather", _want_gather, _on_round_keys, "waiting until all members have seen the round"),
    "publish": Row(
        "Publish", lambda r, w: Publish(w.version or 0, w.address), _on_written, "giving the round an address"
    ),
    "find": Row("Find", _want_find, _on_round_keys, "waiting for the address of rank 0"),
    "withdraw": Row("Withdraw", _want_withdraw, _on_withdraw_reply, "leaving the run"),
    "close": Row("Close", _want_close, _on_close_reply, "closing the run"),
}
"""The worker's table: state of the machine -> request, reaction, description."""


def action(worker: Worker) -> str:
    """What the worker is about to do, as steps are named."""
    return TABLE[worker.pc].action


def is_leaving(worker: Worker) -> bool:
    """It no longer waits for a rendezvous."""
    return worker.pc in ("withdraw", "close")


def want(rules: Rules, worker: Worker) -> Request:
    """Return the node's next request. The machine must not have ended."""
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Return the node's state after the reply to ``want``."""
    return TABLE[worker.pc].react(rules, worker, reply)


# --- events -----------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    """Return the state of a node that has done nothing yet."""
    return Worker(new_id)


def addressed(worker: Worker, address: str) -> Worker:
    """Give rank 0 the address ("host:port") of the workers' store, which it then publishes."""
    return replace(worker, address=address)


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """Every participant of a round with min nodes waits out the last call.

    It counts them itself, because a node with a lower minimum may have removed one and left the last call running.
    """
    if worker.pc != "wait" or worker.seen is None:
        return False
    now = worker.seen.document
    has_enough = len(now.participants) >= rules.min_workers
    return not now.complete and now.last_call and worker.id in docs.participant_names(now) and has_enough


def last_call_over(worker: Worker) -> Worker:
    """End the last call. This is only for a node that ``owns_last_call``."""
    return replace(worker, pc="complete")


def awaits_others(worker: Worker) -> bool:
    """Nodes with other bounds may be dead; a plain rank 0 may keep an earlier address, and publish none."""
    return worker.pc == "foreign" or (worker.pc == "find" and docs.is_pytorch_node(worker.roster[0]))


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """Give up, because the nodes that ``awaits_others`` waits for have outlived a TTL."""
    if worker.pc == "foreign":
        return replace(worker, pc="mismatch")
    return Worker(worker.id, "withdraw", worker.seen, then="mismatch")


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle the timeout of the rendezvous: withdraw and give up, at once if withdrawing times out, too."""
    if worker.pc == "withdraw":
        return Worker(worker.id, worker.then, outcome=worker.outcome)
    if worker.pc == "foreign":
        return others_stay(rules, worker)
    return Worker(worker.id, "withdraw", worker.seen, then="timed_out")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Return the state in which a node starts to join the next round."""
    return _rejoin(rules, worker) if worker.pc == MEMBER and worker.id == new_id else fresh(new_id)


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """Start to close the run. An ``outcome`` counts only if the job does not go on without this member."""
    roster = worker.roster if outcome else ()
    return Worker(worker.id, "close", version=worker.version, roster=roster, outcome=outcome)


def crash(worker: Worker) -> Worker:
    return Worker(worker.id, "crashed")


# --- members ----------------------------------------------------------------------------------------------------


def notice(rules: Rules, worker: Worker, view: View) -> Worker:
    """Update a member that has read the state. Once it has seen the run closed, only a failed job calls it back."""
    return replace(worker, pc="closed") if worker.pc == MEMBER and _may_finish(worker, view.document) else worker


def _may_finish(worker: Worker, now: Document) -> bool:
    """Was the run closed for this member's own job, so that it may finish its work?"""
    mine = now.round == worker.version and worker.id in docs.participant_names(now)
    return now.closed and now.outcome != FAILED and mine


def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """What a member learns from the shared state: ``waiting`` > 0 tells its agent to meet again.

    Nobody is lost before it is written there (``upkeep``): a node that was only paused must learn it, too.
    """
    now = view.document
    if now.closed and now.outcome == FAILED:
        return MembershipStatus(1, True, NODE_FAILED)
    if worker.then == "wait":
        return MembershipStatus(1, True, f"the exchange of ranks in round {worker.version} was broken off")
    if worker.pc == "closed" or _may_finish(worker, now):
        return MembershipStatus(0, False, "")
    if now.closed or rules.must_rejoin(worker, now):
        return MembershipStatus(1, True, _describe_loss(worker, now))
    waiting = rules.count_admissible(now)
    return MembershipStatus(waiting, False, f"{count_nodes(waiting)} waiting to join" if waiting else "")


def _describe_loss(worker: Worker, now: Document) -> str:
    if now.round != worker.version or not now.complete:
        return f"round {worker.version} is over"
    inside = set(docs.participant_names(now))
    gone = [node for node in worker.roster if node not in inside]
    return f"round {worker.version} has lost {', '.join(gone[:3])}{' and others' * (len(gone) > 3)}"


def should_abort_wait(rules: Rules, worker: Worker, view: View) -> bool:
    """Return whether this member waits for peers that will not come, because its round is over."""
    now = view.document
    return worker.then == "wait" or (
        not _may_finish(worker, now) if now.closed else rules.should_stop_waiting(worker, now)
    )


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """Return the write that removes lost nodes, and makes those who wait behind a full round standbys."""
    now = _without_lost(rules, worker, view)
    if worker.pc != MEMBER or now.closed:
        return None
    if now.complete and not rules.count_admissible(now):
        for node in now.waiting:
            now = docs.add_standby(now, node)
    return None if now == view.document else Swap(view.document, now)


# --- for others -------------------------------------------------------------------------------------------------


class Lease(NamedTuple):
    """A heartbeat to send: well within ``ttl`` seconds, as long as the shared state names the node as beating."""

    name: str
    ttl: float


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """The worker's heartbeat, as long as it takes part or tries to."""
    beats = worker.pc == MEMBER or worker.pc not in ENDED
    return (Lease(worker.id, rules.keep_alive_ttl),) if beats else ()


def reason(rules: Rules, worker: Worker) -> str:
    """Say what the node waits for, for logs, errors and status pages."""
    if worker.pc in ("foreign", "mismatch") and worker.seen is not None:
        return describe_other_bounds(worker.seen.document.bounds, (rules.min_workers, rules.max_workers))
    if worker.pc == "mismatch":
        return "PyTorch's handler, as rank 0, has given no address: set TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 there"
    if worker.pc in ENDED:
        return worker.pc
    about = TABLE[worker.pc].about
    if worker.pc == "find":
        return f"{about}, {worker.roster[0]}"
    if worker.pc != "wait" or worker.seen is None:
        return about
    now = worker.seen.document
    if now.complete:
        if worker.id in now.spares:
            return "waiting as a standby until a node is lost"
        return f"waiting until the running round of {count_nodes(len(now.participants))} admits this node"
    return f"waiting for nodes: {describe_joined(len(now.participants), rules.min_workers, rules.max_workers)}"
