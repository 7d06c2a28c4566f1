"""One node of a dynamic rendezvous as a machine: which request it wants next, what a reply makes of it.

May live here: every decision of a node of ours. Must not live here: performing anything, clocks, faults, or what
PyTorch's own handler decides (``pytorch.py``). Driven as the machines of the other protocols are: ``want`` and
``step``, one function per event, ``leases``, ``standing``, ``reason``.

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
    """The worker's round has lost a participant, or is over."""
    return not now.complete or now.round != worker.version or not set(worker.roster) <= set(docs.inside(now))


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
        alone = all(node == worker.id or docs.is_plain(node) for node in now.beating)
        return alone or now.bounds in ((), (self.min_workers, self.max_workers))

    def roster(self, now: Document) -> bool:
        """Nobody takes a place in a complete round that has lost a participant since: its ranks have a gap, or its
        members different world sizes. A plain node leaves no word of the size; then only a gap shows, or too few."""
        ranks = sorted(rank for _, rank in now.participants)
        return len(ranks) == now.size if now.size else ranks == list(range(max(len(ranks), self.min_workers)))

    def confirmed(self, worker: Worker) -> tuple[int, ...]:
        """Rank 0 gives its round an address once these have seen it complete. Plain nodes never say so."""
        return tuple(rank for rank, node in enumerate(worker.roster) if rank and not docs.is_plain(node))

    def address_per_round(self, worker: Worker) -> str:
        """The address that a member takes along into the next round: none. Workers would find dead ones there."""
        return ""

    def watch(self, worker: Worker, now: Document) -> bool:
        """Nobody waits for the others of a round that is broken."""
        return is_broken(worker, now)

    def tell_loss(self, worker: Worker, now: Document) -> bool:
        """The members of a broken round meet again."""
        return is_broken(worker, now)

    def let_go(self, worker: Worker) -> Worker:
        """A member whose exchange of ranks was broken off meets again, even if its round is whole."""
        return replace(worker, then="wait")

    def spares(self, now: Document) -> int:
        """For how many others a round's members meet again: only if there is room."""
        return len(now.waiting) if len(now.participants) < self.max_workers else 0

    def all_expected(self, worker: Worker, now: Document) -> bool:
        """A round of which this node knows who can come need not wait for the end of its last call."""
        asking = now.waiting or now.spares
        return bool(worker.expected) and not asking and set(worker.expected) <= set(docs.inside(now))

    def leave(self, worker: Worker) -> Worker:
        """Who gives up closes nothing."""
        return worker


# --- decisions ----------------------------------------------------------------------------------------------------


def _tidied(rules: Rules, worker: Worker, view: View) -> Document:
    """The shared state without the lost: whoever writes next removes them. A node never takes itself for lost."""
    return docs.without(view.document, set(view.lost) - {worker.id}, rules.min_workers)


def _entered(rules: Rules, worker: Worker, now: Document) -> Document:
    """The state that names the worker: it takes part, or waits to be let in, or waits behind a full round."""
    if worker.id in docs.inside(now):
        return now
    if worker.id not in now.beating:
        now = now._replace(bounds=(rules.min_workers, rules.max_workers))
    if now.complete:
        return (docs.asked if len(now.participants) < rules.max_workers else docs.spared)(now, worker.id)
    after = docs.joined(now, worker.id, rules.min_workers, rules.max_workers)
    return _completed(after) if len(after.participants) == rules.max_workers else after


def _completed(now: Document) -> Document:
    return docs.completed(now, len(now.participants))


def _closed(worker: Worker, now: Document) -> Worker:
    return Worker(worker.id, "closed", outcome=now.outcome)


def _seek(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide by a view, on the way into a round."""
    now, me = _tidied(rules, worker, view), worker.id
    if now.closed:
        return _closed(worker, now)
    if not rules.bounds_agreed(worker, now):
        return Worker(me, "foreign", view)
    inside = docs.inside(now)
    if now.complete and me in inside and now.round != worker.version and rules.roster(now):
        roster, rank = docs.members(now), dict(now.participants)[me]
        pc = "confirm" if rank else "gather"
        return Worker(me, pc, view, now.round, rank, len(inside), roster, address=worker.address)
    expected = tuple(node for node in worker.expected if node not in view.lost)
    left = worker.version if now.complete else None
    here = Worker(me, "wait", view, left, expected=expected, address=worker.address)
    if now.complete and me in inside:
        return replace(here, pc="leave", expected=_known(me, (*expected, *inside)))
    if _entered(rules, here, now) != view.document:
        return replace(here, pc="enter")
    enough = not now.complete and len(inside) >= rules.min_workers
    return replace(here, pc="complete") if enough and rules.all_expected(here, now) else here


def _known(me: str, members: tuple[str, ...]) -> tuple[str, ...]:
    """Whom a node of a complete round expects in the next one, beyond those that ask for it. Nodes of ours ask as they
    leave; plain ones are away for a moment."""
    return (me, *sorted(set(filter(docs.is_plain, members))))


def _meet_again(rules: Rules, worker: Worker) -> Worker:
    """On the way into the next round."""
    expected, address = _known(worker.id, worker.roster), rules.address_per_round(worker)
    return Worker(worker.id, version=worker.version, expected=expected, address=address)


# --- one function per reply -------------------------------------------------------------------------------------


def _look(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """What is there now, whether the worker has written it or not."""
    assert isinstance(reply, View)
    return _seek(rules, worker, reply)


def _confirm(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="find")


def _agree(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Rank 0 has gathered all, or one of the others has found the address: but only in a round that is whole."""
    assert isinstance(reply, Found)
    now = _tidied(rules, worker, reply.view)
    if now.closed:
        return _closed(worker, now)
    if rules.watch(worker, now):
        return _seek(rules, _meet_again(rules, worker), reply.view)
    if reply.value is None:
        return replace(worker, seen=reply.view)
    if worker.pc == "gather":
        return replace(worker, pc="publish")
    return replace(worker, pc=MEMBER, seen=None, address=reply.value)


def _withdraw(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, View)
    if docs.without(reply.document, (worker.id,), rules.min_workers) == reply.document:
        return Worker(worker.id, worker.then, outcome=worker.outcome)
    return replace(worker, seen=reply)


def _close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A run is closed once, but for a failure. A member has no say in a job that goes on without it."""
    assert isinstance(reply, View)
    now = _tidied(rules, worker, reply)
    if now.closed and (worker.outcome != FAILED or now.outcome == FAILED):
        return _closed(worker, now)
    others = {*docs.inside(now), *now.waiting, *now.spares} - {worker.id}
    goes_on = is_broken(worker, now) and len(others) >= rules.min_workers
    if worker.roster and not now.closed and goes_on:
        return Worker(worker.id, "withdraw", reply, then="overruled")
    return replace(worker, seen=reply)


# --- requests ---------------------------------------------------------------------------------------------------


def _swap(worker: Worker, after: Document) -> Request:
    assert worker.seen is not None
    return Swap(worker.seen.document, after)


def _now(rules: Rules, worker: Worker) -> Document:
    assert worker.seen is not None
    return _tidied(rules, worker, worker.seen)


def _want_leave(rules: Rules, worker: Worker) -> Request:
    """Out of a round, and on the way into the next one in the same write: others can count on this node."""
    left = docs.without(_now(rules, worker), (worker.id,), rules.min_workers)
    return _swap(worker, _entered(rules, worker, left))


def _want_withdraw(rules: Rules, worker: Worker) -> Request:
    if worker.seen is None:
        return Await()
    return _swap(worker, docs.without(_now(rules, worker), (worker.id,), rules.min_workers))


def _want_close(rules: Rules, worker: Worker) -> Request:
    return Await() if worker.seen is None else _swap(worker, docs.closed(_now(rules, worker), worker.outcome))


def _want_gather(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    assert worker.seen is not None
    return Gather(worker.version, rules.confirmed(worker), worker.seen)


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
    "wait": Row("Wait", lambda r, w: Await(w.seen), _look, "waiting"),
    "foreign": Row("AwaitOthers", lambda r, w: Await(w.seen), _look, "waiting whether the other nodes are alive"),
    "enter": Row("Enter", lambda r, w: _swap(w, _entered(r, w, _now(r, w))), _look, "asking to take part"),
    "leave": Row("Leave", _want_leave, _look, "leaving a round"),
    "complete": Row("Complete", lambda r, w: _swap(w, _completed(_now(r, w))), _look, "completing the round"),
    "confirm": Row("Confirm", lambda r, w: Confirm(w.version or 0, w.rank or 0), _confirm, "confirming the round"),
    "gather": Row("Gather", _want_gather, _agree, "waiting until all members have seen the round"),
    "publish": Row("Publish", lambda r, w: Publish(w.version or 0, w.address), _confirm, "giving the round an address"),
    "find": Row("Find", _want_find, _agree, "waiting for the address of rank 0"),
    "withdraw": Row("Withdraw", _want_withdraw, _withdraw, "leaving the run"),
    "close": Row("Close", _want_close, _close, "closing the run"),
}
"""The worker's table: state of the machine -> request, reaction, description."""


def action(worker: Worker) -> str:
    """What the worker is about to do, as steps are named."""
    return TABLE[worker.pc].action


def is_leaving(worker: Worker) -> bool:
    """It no longer waits for a rendezvous."""
    return worker.pc in ("withdraw", "close")


def want(rules: Rules, worker: Worker) -> Request:
    """The next request. The worker must not have ended."""
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """The worker after the reply to ``want``."""
    return TABLE[worker.pc].react(rules, worker, reply)


# --- events -----------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    """A worker that has done nothing yet."""
    return Worker(new_id)


def addressed(worker: Worker, address: str) -> Worker:
    """Rank 0 has an address ("host:port") for the workers' store; to be said before it publishes, if it has none."""
    return replace(worker, address=address)


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """Every participant of a round with min nodes waits out the last call."""
    if worker.pc != "wait" or worker.seen is None:
        return False
    now = worker.seen.document
    return not now.complete and now.last_call and worker.id in docs.inside(now)


def last_call_over(worker: Worker) -> Worker:
    """The last call's time is up (only for its owners)."""
    return replace(worker, pc="complete")


def awaits_others(worker: Worker) -> bool:
    """Nodes with other bounds may be dead; a plain rank 0 may keep an earlier address, and publish none."""
    return worker.pc == "foreign" or (worker.pc == "find" and docs.is_plain(worker.roster[0]))


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """They have had time enough (only for who waits for that)."""
    if worker.pc == "foreign":
        return replace(worker, pc="mismatch")
    return Worker(worker.id, "withdraw", worker.seen, then="mismatch")


def deadline(rules: Rules, worker: Worker) -> Worker:
    """The time for the whole rendezvous is up: leave no trace, then give up (at once if that takes too long, too)."""
    if worker.pc == "withdraw":
        return Worker(worker.id, worker.then, outcome=worker.outcome)
    if worker.pc == "foreign":
        return others_stay(rules, worker)
    return Worker(worker.id, "withdraw", worker.seen, then="timed_out")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Its agent called next_rendezvous (again). A member leaves its round for the next one; it keeps its name."""
    return _meet_again(rules, worker) if worker.pc == MEMBER and worker.id == new_id else fresh(new_id)


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """With an ``outcome`` a member decides about its job."""
    roster = worker.roster if outcome else ()
    return Worker(worker.id, "close", version=worker.version, roster=roster, outcome=outcome)


def crash(worker: Worker) -> Worker:
    return Worker(worker.id, "crashed")


# --- members ----------------------------------------------------------------------------------------------------


def notice(rules: Rules, worker: Worker, view: View) -> Worker:
    """A member has looked. Once it has seen the run closed, nothing calls it back to meet again, but a failed job."""
    return replace(worker, pc="closed") if worker.pc == MEMBER and _may_finish(worker, view.document) else worker


def _may_finish(worker: Worker, now: Document) -> bool:
    """The run is closed, and this member's job is what it was closed for."""
    mine = now.round == worker.version and worker.id in docs.inside(now)
    return now.closed and now.outcome != FAILED and mine


def standing(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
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
    if now.closed or rules.tell_loss(worker, now):
        return MembershipStatus(1, True, _loss(worker, now))
    waiting = rules.spares(now)
    return MembershipStatus(waiting, False, f"{waiting} nodes wait to be let in" if waiting else "")


def _loss(worker: Worker, now: Document) -> str:
    if now.round != worker.version or not now.complete:
        return f"round {worker.version} is over"
    gone = [node for node in worker.roster if node not in docs.inside(now)]
    return f"round {worker.version} has lost {', '.join(gone[:3])}{' and others' * (len(gone) > 3)}"


def waits_in_vain(rules: Rules, worker: Worker, view: View) -> bool:
    """What this member's agent waits for in the store of its round will not come."""
    now = view.document
    return worker.then == "wait" or (not _may_finish(worker, now) if now.closed else rules.watch(worker, now))


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """What a member owes the others as soon as it knows: the lost are removed, and who waits behind a full round is a
    spare (plain members would meet again and again for it)."""
    now = _tidied(rules, worker, view)
    if worker.pc != MEMBER or now.closed:
        return None
    if now.complete and not rules.spares(now):
        for node in now.waiting:
            now = docs.spared(now, node)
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
    """What the worker waits for, for logs, errors and status pages."""
    if worker.pc in ("foreign", "mismatch") and worker.seen is not None:
        low, high = worker.seen.document.bounds
        return (
            f"the run is for --nnodes={low}:{high}, and this node has --nnodes={rules.min_workers}:{rules.max_workers}"
            ": give all nodes the same, or another job an --rdzv-id of its own"
        )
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
        full = worker.id in now.spares
        return (
            f"waiting until a member of round {now.round} is lost"
            if full
            else f"waiting until the members of round {now.round} let this node in"
        )
    low, high = rules.min_workers, rules.max_workers
    return f"waiting for nodes: {len(now.participants)} of {low} to {high} are in"
