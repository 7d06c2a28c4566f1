"""The state machine of a node that runs PyTorch's own dynamic rendezvous handler, including its defects.

It models ``torch.distributed.elastic.rendezvous.dynamic_rendezvous``, and a test compares its decisions with those of
the real classes. Its public functions have the names and meanings of those in ``worker.py``.

PyTorch's handler runs *operations*: "exit" from the last round, "join" the next, and "close" the run. An operation is a
loop. It reads the shared state, removes the nodes that seem dead, picks one change, and writes the result by
compare-and-set. In the model, ``Worker.then`` is the running operation. ``Worker.pc`` is the change that the node is
about to write (see ``CHANGES``), or "sync" while it only reads. After the join, it is "publish" or "find".
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias, cast

from rallypoint.model.core.run import MembershipStatus
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.participant import MEMBER, NodeState, Worker
from rallypoint.model.dynamic.store import Await, Find, Found, Publish, Reply, Request, Swap, View
from rallypoint.model.dynamic.worker import TABLE, crash

__all__ = ["crash"]


@dataclass(frozen=True, slots=True)
class Rules:
    """The parameters of PyTorch's handler."""

    min_workers: int
    max_workers: int
    sharing: bool = True
    """Whether the node keeps the first address that it gets, as it does unless TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1."""


ENDED: tuple[NodeState, ...] = (MEMBER, "closed", "failed", "timed_out", "crashed")

Decision: TypeAlias = NodeState | Literal["join", ""]
"""What an operation asks for: a change to write, an end state, the operation "join", or nothing but waiting."""


def _without(rules: Rules, now: Document, gone: Collection[str]) -> Document:
    """Remove nodes. PyTorch's handler records no size."""
    after = docs.remove_nodes(now, gone, rules.min_workers)
    return after if now.size else after._replace(size=0)


def _sanitized(rules: Rules, view: View) -> Document:
    """Return the shared state without the lost nodes. Unlike ours, a node that was paused may remove itself, too."""
    return _without(rules, view.document, view.lost)


# --- operations ---------------------------------------------------------------------------------------------------


def _exit(rules: Rules, me: str, now: Document, late: bool) -> Decision:
    """Leave the last round if the node is in it, and then go on to join."""
    return "remove" if me in docs.participant_names(now) else "join"


def _join(rules: Rules, me: str, now: Document, late: bool) -> Decision:
    """Choose the next change of a node that joins. If its timeout has passed, it is ``late``, and removes itself."""
    is_participant = me in docs.participant_names(now)
    size = len(now.participants)
    if now.closed:
        return "closed"
    if me in now.spares:
        return "" if size == rules.max_workers else "unspare"
    if now.complete and is_participant:
        return MEMBER
    if late and is_participant:
        return "remove"
    if late:
        return "unask" if me in now.waiting else "timed_out"
    if not now.complete:
        return "" if is_participant else "add"
    if me in now.waiting:
        return ""
    return "ask" if size < rules.max_workers else "spare"


def _close(rules: Rules, me: str, now: Document, late: bool) -> Decision:
    return "closed" if now.closed else "close"


OPERATIONS = {"exit": _exit, "join": _join, "late": _join, "close": _close}


def _add(rules: Rules, now: Document, me: str) -> Document:
    """Add the node to the open round, and complete it if it is full. PyTorch's handler records no size."""
    joined = docs.add_participant(now, me, rules.min_workers, rules.max_workers)
    return docs.complete_round(joined, 0) if len(joined.participants) == rules.max_workers else joined


def _gone(rules: Rules, now: Document, me: str) -> Document:
    return _without(rules, now, (me,))


CHANGES: dict[NodeState, Callable[[Rules, Document, str], Document]] = {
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
"""How a node changes its copy of the shared state. "keep" writes only its heartbeat and the removal of lost nodes."""


def decide(rules: Rules, worker: Worker, view: View) -> Worker:
    """Return the node's state after it has read the shared state: one turn of the running operation."""
    document = _sanitized(rules, view)
    decision = OPERATIONS[worker.then](rules, worker.id, document, late=worker.then == "late")
    if decision == "join":
        return decide(rules, replace(worker, then="join"), view)
    if decision == MEMBER:
        return _boot(rules, replace(worker, seen=None, then=""), document)
    if decision == "timed_out":
        return fail(worker, "timed_out")
    if decision == "closed":
        return Worker(worker.id, cast(NodeState, worker.outcome or "closed"))  # ``fail`` has noted the end state.
    if decision == "":
        must_record_loss = document != view.document and worker.id in document.beating
        return replace(worker, pc="keep" if must_record_loss else "sync", seen=view)
    if decision == "unspare":
        return replace(worker, pc=decision, seen=view, then="join")  # The timeout of a standby starts again.
    return replace(worker, pc=decision, seen=view)


def _boot(rules: Rules, worker: Worker, document: Document) -> Worker:
    """Take the node's rank, and then get the address of rank 0.

    With ``sharing``, a node keeps the address of its first round, even if rank 0 has changed since. Only a node that
    has become rank 0 and holds another node's address publishes a new one.
    """
    rank = dict(document.participants)[worker.id]
    roster = docs.members_by_rank(document)
    ranked = replace(worker, version=document.round, rank=rank, world=len(roster), roster=roster)
    is_own_address = worker.address.startswith(worker.id)
    if rules.sharing and worker.address and (rank != 0 or is_own_address):
        return replace(ranked, pc=MEMBER)
    return replace(ranked, pc="publish" if rank == 0 else "find", address="")


def fail(worker: Worker, why: str = "failed") -> Worker:
    """Handle an exception that ends the agent. PyTorch's launcher then closes the run for all nodes."""
    return Worker(worker.id, "sync", then="close", outcome=why)


# --- requests and replies -----------------------------------------------------------------------------------------


def action(worker: Worker) -> str:
    return {"sync": "Sync", "find": "GetAddress", "publish": "SetAddress"}.get(worker.pc, "Write")


def reason(rules: Rules, worker: Worker) -> str:
    if worker.pc in ENDED:
        return worker.pc
    if not worker.then:
        return TABLE[worker.pc].about
    if worker.pc == "sync":
        return f"operation {worker.then}: waiting"
    return f"operation {worker.then}: about to write ({worker.pc})"


def is_leaving(worker: Worker) -> bool:
    """Return whether the node has timed out or is closing the run."""
    return worker.then in ("late", "close")


def want(rules: Rules, worker: Worker) -> Request:
    if worker.pc == "sync":
        return Await(worker.seen)
    if worker.pc == "find":
        return Find(worker.version or 0, None)
    if worker.pc == "publish":
        return Publish(worker.version or 0, worker.address)
    assert worker.seen is not None
    document = _sanitized(rules, worker.seen)
    return Swap(worker.seen.document, CHANGES[worker.pc](rules, document, worker.id))


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, View):
        return decide(rules, worker, reply)
    if isinstance(reply, Found):
        return replace(worker, pc=MEMBER, address=reply.value or "")
    return replace(worker, pc=MEMBER)


# --- events -------------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    return Worker(new_id, "sync", then="exit")


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """Return whether the node times the last call, as every participant of an open round with its minimum does."""
    if not worker.is_at("sync", "keep") or worker.then != "join" or worker.seen is None:
        return False
    document = _sanitized(rules, worker.seen)
    return not document.complete and document.last_call and worker.id in docs.participant_names(document)


def last_call_over(worker: Worker) -> Worker:
    return replace(worker, pc="complete")


def has_deadline(worker: Worker) -> bool:
    """Return whether the node is in a wait that can time out."""
    return worker.pc != MEMBER and not is_leaving(worker)


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle a timeout. In the wait for the address it is an exception. Before that, the node first removes itself."""
    if worker.version is not None:
        return fail(worker)
    return replace(worker, pc="sync", seen=None, then="late")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Start the next rendezvous. The node keeps the address that it has."""
    return replace(fresh(new_id), address=worker.address)


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """Start to close the run. PyTorch's handler records no outcome."""
    return Worker(worker.id, "sync", then="close")


# --- members ------------------------------------------------------------------------------------------------------


# TLA+: MixedStanding
def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """Count the waiting nodes, whether the round has room or not. The loss of a member goes unreported."""
    return MembershipStatus(waiting=len(_sanitized(rules, view).waiting), stale=False, reason="")


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """Return the write that removes lost nodes. A member makes it together with its heartbeat."""
    document = _sanitized(rules, view)
    return Swap(view.document, document) if document != view.document and worker.id in document.beating else None
