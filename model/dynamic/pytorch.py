"""PyTorch's own handler as a machine on the same shared state: what a plain node decides.

May live here: the decisions of ``torch.distributed.elastic.rendezvous.dynamic_rendezvous``; a test compares them with
its classes. Must not live here: anything better. The functions are those of ``worker.py``, which says what they do.

PyTorch's handler runs operations ("exit", "join", "close"): each reads the shared state, drops who seems dead, changes
its copy, and writes it back if nobody else has written. ``then`` of a plain worker is the operation that it is in
("late": a join whose time is over), ``pc`` the change that it is about to write, or what it waits for afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Await, Find, Found, Publish, Reply, Request, Swap, View
from rallypoint.model.dynamic.worker import MEMBER, TABLE, Worker, crash
from rallypoint.model.job import MembershipStatus

__all__ = ["crash"]


@dataclass(frozen=True, slots=True)
class Rules:
    """``sharing``: TORCH_DISABLE_SHARE_RDZV_TCP_STORE is not set, so a node keeps the first address that it gets."""

    min_workers: int
    max_workers: int
    sharing: bool = True


ENDED = (MEMBER, "closed", "failed", "timed_out", "crashed")


def _sanitized(rules: Rules, view: View) -> Document:
    """Without those whose heartbeat is too old: this node, too, if it was paused."""
    return docs.remove_nodes(view.document, view.lost, rules.min_workers)


# --- operations: the change that each asks for, "" for none, or what follows the operation ------------------------


def _exit(rules: Rules, me: str, now: Document, late: bool) -> str:
    return "remove" if me in docs.participant_names(now) else "join"


def _join(rules: Rules, me: str, now: Document, late: bool) -> str:
    inside, count = me in docs.participant_names(now), len(now.participants)
    if now.closed:
        return "closed"
    if me in now.spares:
        return "" if count == rules.max_workers else "unspare"
    if now.complete and inside:
        return MEMBER
    if late:
        return "remove" if inside else "unask" if me in now.waiting else "timed_out"
    if not now.complete:
        return "" if inside else "add"
    if count < rules.max_workers:
        return "" if me in now.waiting else "ask"
    return "" if me in now.waiting else "spare"


def _close(rules: Rules, me: str, now: Document, late: bool) -> str:
    return "closed" if now.closed else "close"


OPERATIONS = {"exit": _exit, "join": _join, "late": _join, "close": _close}


def _add(rules: Rules, now: Document, me: str) -> Document:
    after = docs.add_participant(now, me, rules.min_workers, rules.max_workers)
    return docs.complete_round(after, 0) if len(after.participants) == rules.max_workers else after


def _gone(rules: Rules, now: Document, me: str) -> Document:
    return docs.remove_nodes(now, (me,), rules.min_workers)


CHANGES: dict[str, Callable[[Rules, Document, str], Document]] = {
    "add": _add,
    "ask": lambda rules, now, me: docs.add_waiting(now, me),
    "spare": lambda rules, now, me: docs.add_standby(now, me),
    "remove": _gone,
    "unask": _gone,
    "unspare": _gone,
    "complete": lambda rules, now, me: docs.complete_round(now, 0),
    "close": lambda rules, now, me: docs.close_run(now, ""),
    "keep": lambda rules, now, me: now,
}
"""What a node does to its copy of the shared state. "keep": with its heartbeat it writes that others are dead."""


def decide(rules: Rules, worker: Worker, view: View) -> Worker:
    """The worker after it has been told the shared state."""
    now, me = _sanitized(rules, view), worker.id
    asked = OPERATIONS[worker.then](rules, me, now, worker.then == "late")
    if asked == "join":
        return decide(rules, replace(worker, then="join"), view)
    if asked == MEMBER:
        return _boot(rules, replace(worker, seen=None, then=""), now)
    if asked == "timed_out":
        return fail(worker, "timed_out")
    if asked == "closed":
        return Worker(me, worker.outcome or "closed")
    keeps = now != view.document and me in now.beating
    then = "join" if asked == "unspare" else worker.then  # its time starts anew
    return replace(worker, pc=asked or ("keep" if keeps else "sync"), seen=view, then=then)


def _boot(rules: Rules, worker: Worker, now: Document) -> Worker:
    """Its place, and the address of rank 0: with ``sharing`` that of whichever round was the first."""
    rank, roster = dict(now.participants)[worker.id], docs.members_by_rank(now)
    placed = replace(worker, version=now.round, rank=rank, world=len(roster), roster=roster)
    mine = worker.address.startswith(worker.id)
    if rules.sharing and worker.address and (rank or mine):
        return replace(placed, pc=MEMBER)
    return replace(placed, pc="find" if rank else "publish", address="")


def fail(worker: Worker, why: str = "failed") -> Worker:
    """An exception ends the agent, and PyTorch's launcher then closes the run for everybody."""
    return Worker(worker.id, "sync", then="close", outcome=why)


# --- requests and replies -----------------------------------------------------------------------------------------


def action(worker: Worker) -> str:
    return {"sync": "Sync", "find": "GetAddress", "publish": "SetAddress"}.get(worker.pc, "Write")


def reason(rules: Rules, worker: Worker) -> str:
    if worker.pc in ENDED:
        return worker.pc
    if not worker.then:
        return TABLE[worker.pc].about
    return f"operation {worker.then}: " + ("waiting" if worker.pc == "sync" else f"about to write ({worker.pc})")


def is_leaving(worker: Worker) -> bool:
    return worker.then in ("late", "close")


def want(rules: Rules, worker: Worker) -> Request:
    if worker.pc == "sync":
        return Await(worker.seen)
    if worker.pc == "find":
        return Find(worker.version or 0, None)
    if worker.pc == "publish":
        return Publish(worker.version or 0, worker.address)
    assert worker.seen is not None
    now = _sanitized(rules, worker.seen)
    return Swap(worker.seen.document, CHANGES[worker.pc](rules, now, worker.id))


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, View):
        return decide(rules, worker, reply)
    return replace(worker, pc=MEMBER, address=(reply.value or "") if isinstance(reply, Found) else worker.address)


# --- events -------------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    return Worker(new_id, "sync", then="exit")


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    if worker.pc not in ("sync", "keep") or worker.then != "join" or worker.seen is None:
        return False
    now = _sanitized(rules, worker.seen)
    return not now.complete and now.last_call and worker.id in docs.participant_names(now)


def last_call_over(worker: Worker) -> Worker:
    return replace(worker, pc="complete")


def has_deadline(worker: Worker) -> bool:
    return worker.pc != MEMBER and not is_leaving(worker)


def deadline(rules: Rules, worker: Worker) -> Worker:
    """The time to join is over, or that of a wait for a key of the round's store."""
    return fail(worker) if worker.version is not None else replace(worker, pc="sync", seen=None, then="late")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    return replace(fresh(new_id), address=worker.address)


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    return Worker(worker.id, "sync", then="close")


# --- members ------------------------------------------------------------------------------------------------------


def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """Only who waits calls a member back to meet again, room or not."""
    return MembershipStatus(len(_sanitized(rules, view).waiting), False, "")


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """With its heartbeat a member writes that others are dead."""
    now = _sanitized(rules, view)
    return Swap(view.document, now) if now != view.document and worker.id in now.beating else None
