"""The dynamic rendezvous of ``rallypoint-c10d`` and ``rallypoint-etcd-v2``, as the state machine of one of our nodes.

How the protocol works
----------------------

The nodes of a job must agree on who takes part in a round, and on each one's rank. They do so through one *shared
state* (``document.py``), which every node changes by compare-and-set. It is PyTorch's own, so our nodes and PyTorch's
can share a round. It lists the round's *participants*, the nodes that are *waiting* to be admitted, and the *standbys*
behind a full round. Each round also has a small store of its own, for confirmations and for the address of rank 0.

1. A node reads the shared state ("wait") and adds itself ("enter"): as a participant if the round is still open, and
   otherwise as a waiting node or a standby.
2. The round is *complete* as soon as it has its maximum. If it has its minimum, any participant completes it when the
   last call is over, or earlier if every node that it expects has joined ("complete"). Ranks follow the nodes' names.
3. Every participant except rank 0 confirms that it has seen the round complete ("confirm"). Rank 0 waits for these
   confirmations ("gather"), and then publishes the address of a new store for the workers ("publish").
4. Every participant waits for that address ("find"). With it, the node is a member.

Every node sends heartbeats. One whose heartbeat stops is *lost*, and the next node to write removes it from the state.
A complete round that has lost a participant is *broken*. Nobody takes a rank in it or goes on waiting in it, and its
members are told to join again (``membership.py``). So are the members of a round that has room for a waiting node.

To join again, a node leaves its round and asks to enter the next one in a single write ("leave"). When the last
participant has left, the round's number goes up by one, and the next round is open at step 1. A node that times out
removes itself ("withdraw"). One that finds nodes with another ``--nnodes`` waits to see if they are alive ("foreign").

A node decides by the shared state as it is now, never by the events that led there (``_decide_join_step``). A refused
or repeated write therefore only makes it decide again. ``rules.py`` has the rules in which it differs from PyTorch's.

How the machine is driven
-------------------------

This module makes every decision of a node that joins, and performs nothing: it has no I/O and no clock. A driver sends
the request that ``want`` returns, and passes the reply to ``step``, until the node is in one of the ``ENDED`` states.
Timeouts arrive as events, such as ``last_call_over`` and ``deadline``. Meanwhile the driver sends the node's heartbeat.

As in the etcd protocols, the code calls a node a ``Worker``, and the number of a round its ``version``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple, cast

from rallypoint.model.core.run import FAILED
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.membership import (
    Lease,
    leases,
    membership_status,
    notice,
    should_abort_wait,
    upkeep,
    without_lost,
)
from rallypoint.model.dynamic.participant import ENDED, LEAVING, MEMBER, NodeState, Worker, is_broken
from rallypoint.model.dynamic.rules import Rules
from rallypoint.model.dynamic.store import Await, Confirm, Find, Found, Gather, Publish, Reply, Request, Swap, View
from rallypoint.model.text import count_nodes, describe_joined, describe_other_bounds

# A driver needs only this module, so it also exports what the driver needs from the modules beside it.
__all__ = ["ENDED", "MEMBER", "Lease", "Rules", "Worker", "is_broken"]
__all__ += ["leases", "membership_status", "notice", "should_abort_wait", "upkeep"]
__all__ += ["TABLE", "Row", "action", "is_leaving", "reason", "step", "want"]
__all__ += ["addressed", "awaits_others", "crash", "deadline", "fresh", "last_call_over", "others_stay"]
__all__ += ["owns_last_call", "reenter", "start_closing"]


# --- decisions ----------------------------------------------------------------------------------------------------


def _with_node(rules: Rules, worker: Worker, document: Document) -> Document:
    """Return the shared state that lists this node as a participant, as waiting, or as a standby."""
    if worker.id in docs.participant_names(document):
        return document
    if worker.id not in document.beating:
        document = document._replace(bounds=(rules.min_workers, rules.max_workers))
    if not document.complete:
        joined = docs.add_participant(document, worker.id, rules.min_workers, rules.max_workers)
        return _completed(joined) if len(joined.participants) == rules.max_workers else joined
    if len(document.participants) < rules.max_workers:
        return docs.add_waiting(document, worker.id)
    return docs.add_standby(document, worker.id)


def _without_node(rules: Rules, worker: Worker, document: Document) -> Document:
    return docs.remove_nodes(document, (worker.id,), rules.min_workers)


def _completed(document: Document) -> Document:
    """Complete the round and record its size, so that a later loss of a participant can be detected."""
    return docs.complete_round(document, size=len(document.participants))


# TLA+: none
def _closed(worker: Worker, document: Document) -> Worker:
    return Worker(worker.id, "closed", outcome=document.outcome)


def _decide_join_step(rules: Rules, worker: Worker, view: View) -> Worker:
    """Choose the node's next step into a round from the shared state as it is now, however the node got here."""
    document = without_lost(rules, worker, view)
    if document.closed:
        return _closed(worker, document)
    if not rules.bounds_agreed(worker, document):
        return Worker(worker.id, "foreign", seen=view)

    participants = docs.participant_names(document)
    is_in_complete_round = document.complete and worker.id in participants
    is_new_round = document.round != worker.version
    if is_in_complete_round and is_new_round and rules.has_all_participants(document):
        return _take_rank(worker, view, document)

    expected = tuple(node for node in worker.expected if node not in view.lost)
    previous_round = worker.version if document.complete else None
    joining = Worker(worker.id, "wait", seen=view, version=previous_round, expected=expected, address=worker.address)
    if is_in_complete_round:  # This is the round that the node wants to leave, or a broken one.
        return replace(joining, pc="leave", expected=_expected_nodes(worker.id, (*expected, *participants)))
    if _with_node(rules, joining, document) != view.document:  # The node is not listed yet, or a lost one still is.
        return replace(joining, pc="enter")
    if not document.complete and len(participants) >= rules.min_workers and rules.all_expected(joining, document):
        return replace(joining, pc="complete")
    return joining


def _take_rank(worker: Worker, view: View, document: Document) -> Worker:
    """Take the node's rank in a complete round. Rank 0 then gathers the confirmations, and the others confirm."""
    rank = dict(document.participants)[worker.id]
    return Worker(
        worker.id,
        "gather" if rank == 0 else "confirm",
        seen=view,
        version=document.round,
        rank=rank,
        world=len(document.participants),
        roster=docs.members_by_rank(document),
        address=worker.address,
    )


def _expected_nodes(own_id: str, members: tuple[str, ...]) -> tuple[str, ...]:
    """Return the nodes to wait for in the next round: this node, and those of the ``members`` that are PyTorch's.

    Our nodes need no entry, because they are listed as waiting from the moment they leave. PyTorch's leave and join in
    two writes, and the shared state does not list them in between.
    """
    return (own_id, *sorted(set(filter(docs.is_pytorch_node, members))))


def _rejoin(rules: Rules, worker: Worker) -> Worker:
    """Return the state of a node on its way from its round into the next one."""
    expected = _expected_nodes(worker.id, worker.roster)
    return Worker(worker.id, "wait", version=worker.version, expected=expected, address=rules.address_per_round(worker))


def _end_after_withdrawal(worker: Worker) -> Worker:
    """Move to the end state that the node noted when it began to withdraw."""
    return Worker(worker.id, cast(NodeState, worker.then), outcome=worker.outcome)


# --- reactions to replies -----------------------------------------------------------------------------------------


def _on_view(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Decide by the shared state as it is now, whether this node's write has succeeded or not."""
    assert isinstance(reply, View)
    return _decide_join_step(rules, worker, reply)


def _on_written(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Wait for the round's address. Rank 0 reads its own back, which checks the round once more."""
    return replace(worker, pc="find")


def _on_round_keys(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Go on once the confirmations or the address are there, but only if the round is still intact."""
    assert isinstance(reply, Found)
    document = without_lost(rules, worker, reply.view)
    if document.closed:
        return _closed(worker, document)
    if rules.should_stop_waiting(worker, document):
        return _decide_join_step(rules, _rejoin(rules, worker), reply.view)
    if reply.value is None:
        return replace(worker, seen=reply.view)
    if worker.pc == "gather":
        return replace(worker, pc="publish")
    return replace(worker, pc=MEMBER, seen=None, address=reply.value)


def _on_withdraw_reply(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """End the attempt once the shared state no longer lists this node. Until then, write again."""
    assert isinstance(reply, View)
    if _without_node(rules, worker, reply.document) == reply.document:
        return _end_after_withdrawal(worker)
    return replace(worker, seen=reply)


def _on_close_reply(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """End the attempt once the run is closed. Until then, write again.

    A run is closed only once, except that a failure replaces any other outcome. A member cannot decide the outcome of a
    job that can go on without it, and only withdraws.
    """
    assert isinstance(reply, View)
    document = without_lost(rules, worker, reply)
    if document.closed and (worker.outcome != FAILED or document.outcome == FAILED):
        return _closed(worker, document)
    others = {*docs.participant_names(document), *document.waiting, *document.spares} - {worker.id}
    job_goes_on = is_broken(worker, document) and len(others) >= rules.min_workers
    if worker.roster and not document.closed and job_goes_on:
        return Worker(worker.id, "withdraw", seen=reply, then="overruled")
    return replace(worker, seen=reply)


# --- requests -----------------------------------------------------------------------------------------------------


def _seen_document(rules: Rules, worker: Worker) -> Document:
    """Return the shared state that the node has read last, without the lost nodes. Every write starts from it."""
    assert worker.seen is not None
    return without_lost(rules, worker, worker.seen)


def _swap(worker: Worker, after: Document) -> Request:
    """Replace the shared state, unless it has changed since the node read it."""
    assert worker.seen is not None
    return Swap(seen=worker.seen.document, document=after)


def _want_change(rules: Rules, worker: Worker) -> Request:
    return Await(worker.seen)


def _want_enter(rules: Rules, worker: Worker) -> Request:
    return _swap(worker, _with_node(rules, worker, _seen_document(rules, worker)))


def _want_leave(rules: Rules, worker: Worker) -> Request:
    """Leave the round and ask to enter the next one in the same write, so that the others never miss this node."""
    after_leaving = _without_node(rules, worker, _seen_document(rules, worker))
    return _swap(worker, _with_node(rules, worker, after_leaving))


def _want_complete(rules: Rules, worker: Worker) -> Request:
    return _swap(worker, _completed(_seen_document(rules, worker)))


def _want_confirm(rules: Rules, worker: Worker) -> Request:
    return Confirm(round=worker.version or 0, rank=worker.rank or 0)


def _want_gather(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    assert worker.seen is not None
    return Gather(round=worker.version, ranks=rules.ranks_to_confirm(worker), seen=worker.seen)


def _want_publish(rules: Rules, worker: Worker) -> Request:
    return Publish(round=worker.version or 0, address=worker.address)


def _want_find(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    assert worker.seen is not None
    return Find(round=worker.version, seen=worker.seen)


def _want_withdraw(rules: Rules, worker: Worker) -> Request:
    """Remove this node from the shared state. A node that has not read that state yet reads it first."""
    if worker.seen is None:
        return Await(must_know_lost=False)
    return _swap(worker, _without_node(rules, worker, _seen_document(rules, worker)))


def _want_close(rules: Rules, worker: Worker) -> Request:
    """Mark the run as closed, with the job's outcome. A node that has not read the shared state yet reads it first.

    Only a member's outcome depends on who is lost.
    """
    if worker.seen is None:
        return Await(must_know_lost=bool(worker.roster))
    return _swap(worker, docs.close_run(_seen_document(rules, worker), worker.outcome))


# --- the table ----------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """What a node does in one state."""

    action: str
    """The name of the step, which is the same in the TLA+ specification and in traces."""
    want: Callable[[Rules, Worker], Request]
    """Builds the request."""
    react: Callable[[Rules, Worker, Reply], Worker]
    """Returns the node's state after the reply."""
    about: str
    """Describes the state in logs and errors."""


TABLE: dict[NodeState, Row] = {
    "wait": Row("Wait", _want_change, _on_view, "waiting"),
    "foreign": Row("AwaitOthers", _want_change, _on_view, "checking whether the other nodes are alive"),
    "enter": Row("Enter", _want_enter, _on_view, "asking to join"),
    "leave": Row("Leave", _want_leave, _on_view, "leaving a round"),
    "complete": Row("Complete", _want_complete, _on_view, "completing the round"),
    "confirm": Row("Confirm", _want_confirm, _on_written, "confirming the round"),
    "gather": Row("Gather", _want_gather, _on_round_keys, "waiting until all members have seen the round"),
    "publish": Row("Publish", _want_publish, _on_written, "giving the round an address"),
    "find": Row("Find", _want_find, _on_round_keys, "waiting for the address of rank 0"),
    "withdraw": Row("Withdraw", _want_withdraw, _on_withdraw_reply, "leaving the run"),
    "close": Row("Close", _want_close, _on_close_reply, "closing the run"),
}
"""The state machine: one row for each state in which the node has a request to send."""


def action(worker: Worker) -> str:
    """Return the name of the node's next step."""
    return TABLE[worker.pc].action


def is_leaving(worker: Worker) -> bool:
    """Return whether the node is on its way out of the run, and no longer waits for a rendezvous."""
    return worker.pc in LEAVING


def want(rules: Rules, worker: Worker) -> Request:
    """Return the node's next request. The machine must not have ended."""
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Return the node's state after the reply to ``want``."""
    return TABLE[worker.pc].react(rules, worker, reply)


# --- events -------------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    """Return the state of a node that has done nothing yet."""
    return Worker(new_id)


def addressed(worker: Worker, address: str) -> Worker:
    """Give rank 0 the address ("host:port") of the workers' store, which it then publishes."""
    return replace(worker, address=address)


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """Return whether this node must time the last call. Every participant does, once the round has its minimum.

    It counts the participants itself, because a node with a lower minimum may have removed one and left the flag set.
    """
    if worker.pc != "wait" or worker.seen is None:
        return False
    document = worker.seen.document
    is_participant = worker.id in docs.participant_names(document)
    has_minimum = len(document.participants) >= rules.min_workers
    return not document.complete and document.last_call and is_participant and has_minimum


def last_call_over(worker: Worker) -> Worker:
    """End the last call. This is only for a node that ``owns_last_call``."""
    return replace(worker, pc="complete")


def awaits_others(worker: Worker) -> bool:
    """Return whether the node waits for something that may never come, and must give up after a TTL.

    Either it waits for nodes with another ``--nnodes`` to be found lost. Or it waits for the address of a rank 0 that
    runs PyTorch's handler, which may keep the address of an earlier round and publish none.
    """
    return worker.pc == "foreign" or (worker.pc == "find" and docs.is_pytorch_node(worker.roster[0]))


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """Give up, because the nodes that ``awaits_others`` waits for are still there after their time."""
    if worker.pc == "foreign":
        return replace(worker, pc="mismatch")
    return Worker(worker.id, "withdraw", seen=worker.seen, then="mismatch")


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle the timeout of the rendezvous: withdraw and give up. If withdrawing times out too, just give up."""
    if worker.pc == "withdraw":
        return _end_after_withdrawal(worker)
    if worker.pc == "foreign":
        return others_stay(rules, worker)
    return Worker(worker.id, "withdraw", seen=worker.seen, then="timed_out")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Return the state in which a node starts to join the next round."""
    if worker.pc == MEMBER and worker.id == new_id:
        return _rejoin(rules, worker)
    return fresh(new_id)


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """Start to close the run. An ``outcome`` counts only if the job does not go on without this member."""
    roster = worker.roster if outcome else ()
    return Worker(worker.id, "close", version=worker.version, roster=roster, outcome=outcome)


def crash(worker: Worker) -> Worker:
    """Return the state of a node whose process has died. It no longer sends heartbeats."""
    return Worker(worker.id, "crashed")


def reason(rules: Rules, worker: Worker) -> str:
    """Say what the node waits for, for logs, errors and status pages."""
    if worker.is_at("foreign", "mismatch") and worker.seen is not None:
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
    document = worker.seen.document
    size = len(document.participants)
    if not document.complete:
        return f"waiting for nodes: {describe_joined(size, rules.min_workers, rules.max_workers)}"
    if worker.id in document.spares:
        return "waiting as a standby until a node is lost"
    return f"waiting until the running round of {count_nodes(size)} admits this node"
