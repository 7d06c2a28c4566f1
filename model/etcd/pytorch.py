"""The state machine of a node that runs PyTorch 2.13's etcd handler, including its defects.

It uses the same document as our node, so the two can be explored in one round. It differs in four ways:

* It joins and confirms for itself. There is no leader.
* It reads the document again before each compare-and-swap and after each write: these are the states "..._read".
* It goes on only if the document is the one that it expects, and otherwise starts over.
* The document does not name it, so it cannot tell its own write from another node's when a reply is lost.

Its public functions have the names and meanings of those in ``worker.py``. Ids such as L-P name defects, which
``rallypoint defects L-P`` reproduces. ``tla/RendezvousPyTorch.tla`` specifies the same machine.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rallypoint.model.core.run import MembershipStatus
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import requests
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd.membership import Lease
from rallypoint.model.etcd.participant import (
    ENDED,
    MEMBER,
    NodeState,
    Worker,
    address_key,
    document_ttl,
    owns_last_call,
    seen_document,
    start_address_exchange,
)
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key, version_directory
from rallypoint.model.etcd.store import (
    NOT_FOUND,
    Await,
    Cas,
    Create,
    Done,
    Failed,
    Listing,
    Mkdir,
    Put,
    Reply,
    Request,
    Snapshot,
)
from rallypoint.model.etcd.table import (
    Row,
    at,
    counter_value,
    describe_progress,
    document_text,
    is_expected,
    parse_optional,
)
from rallypoint.model.text import count_nodes


def _start_over(worker: Worker) -> Worker:
    """Begin again. The node only stops renewing its keep-alive, so its peers must wait for the TTL (L-P)."""
    return Worker(worker.id, "create")


def _closed(worker: Worker) -> Worker:
    return Worker(worker.id, "closed")


def _keep_rank(worker: Worker, pc: NodeState, seen: str | None = None) -> Worker:
    """Move to the state ``pc`` within the same round. The node must remember its rank, as the document does not."""
    return at(worker, pc, seen=seen, version=worker.version, rank=worker.rank)


# TLA+: Refused
def _after_refusal(worker: Worker, reply: Reply, retry_at: NodeState) -> Worker:
    """Read the document again after a refused compare-and-swap, in order to repeat the write.

    The refusal may answer the repetition of a write that succeeded, which then takes effect twice (L-J, L-K, L-M).
    """
    return _start_over(worker) if reply == Failed(NOT_FOUND) else _keep_rank(worker, retry_at)


# --- requests ------------------------------------------------------------------------------------------------------


def _want_init(rules: Rules, worker: Worker) -> Request:
    """Create the version counter at 0, as the handler's constructor does."""
    return Create(version_counter_key(rules), "0")


def _want_create(rules: Rules, worker: Worker) -> Request:
    """Reserve the right to open the next round, without saying who has reserved it."""
    return Create(active_version_key(rules), docs.render(docs.setup(creator=None)), rules.setup_ttl)


def _want_mkdir(rules: Rules, worker: Worker) -> Request:
    return Mkdir(version_directory(rules, worker.version))


def _want_publish(rules: Rules, worker: Worker) -> Request:
    """Replace the reservation by an empty round. The creator joins it afterwards, like any other node."""
    assert worker.version is not None
    reservation = docs.render(docs.setup(creator=None))
    new_round = docs.render(docs.publish(worker.version, bounds=None))
    return Cas(active_version_key(rules), prev=reservation, value=new_round)


def _want_join(rules: Rules, worker: Worker) -> Request:
    joined = docs.join(seen_document(worker), None, rules.max_workers)
    return requests.swap_document(rules, worker, joined, document_ttl(rules, joined))


def _want_keep_alive(rules: Rules, worker: Worker) -> Request:
    return Put(keep_alive_key(rules, worker), "", rules.keep_alive_ttl)


def _want_confirm(rules: Rules, worker: Worker) -> Request:
    """Add the node's keep-alive to the document, even if it is listed there already (L-K)."""
    confirmed = docs.confirm(seen_document(worker), keep_alive_key(rules, worker), once=False)
    ttl = None if confirmed.status == FINAL else rules.frozen_ttl
    return requests.swap_document(rules, worker, confirmed, ttl)


def _want_announce(rules: Rules, worker: Worker) -> Request:
    """Add one to the number of waiting nodes, without saying who waits."""
    return requests.swap_document(rules, worker, docs.announce(seen_document(worker), None))


def _want_address(rules: Rules, worker: Worker) -> Request:
    """Wait for the address of rank 0, without watching whether rank 0 is still alive (L-S)."""
    return Await(address_key(rules, worker), seen=None)


def _want_close(rules: Rules, worker: Worker) -> Request:
    """Close the run without an outcome, and without a TTL, so that its id can never be used again (L-E)."""
    return requests.swap_document(rules, worker, docs.close(seen_document(worker)))


# TLA+: WatchedIfFinal
def watched_keys(rules: Rules, worker: Worker, document: Document) -> tuple[str, ...]:
    """Watch keep-alives only behind a final round. A participant that is lost before then keeps its rank (L-N)."""
    if document.status != FINAL:
        return ()
    return tuple(sorted(set(document.keep_alives or ())))


def _want_change(rules: Rules, worker: Worker) -> Request:
    """Wait until the document changes, or a member of the round that the node waits behind is lost."""
    return Await(active_version_key(rules), worker.seen, watched_keys(rules, worker, seen_document(worker)))


# --- reactions to replies ------------------------------------------------------------------------------------------


def _on_init(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "create")


def _on_create(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "counter" if isinstance(reply, Done) else "read")


def _on_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Join a joinable round that has room, wait behind a final one, and otherwise wait for a change."""
    text = document_text(reply)
    document = parse_optional(text)
    if document is None:
        return _start_over(worker)
    if document.status == CLOSED:
        return _closed(worker)
    if document.status == FINAL:
        return at(worker, "announce_read", version=document.version)
    if document.status == JOINABLE and docs.size(document) < rules.max_workers:
        return at(worker, "join_read", version=document.version)
    return at(worker, "wait", seen=text)


def _on_wait(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker)


# TLA+: CountsOn
def _on_counter(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Take the next number. A missing counter is fatal, because only the handler's constructor creates it (L-A)."""
    if isinstance(reply, Failed):
        return at(worker, "fatal")
    number = counter_value(reply)
    return at(worker, "bump", seen=str(number), version=number + 1)


def _on_bump(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Fail if the counter has changed, whether by another node or by this one before a lost reply (L-L, L-O)."""
    if isinstance(reply, Done):
        return at(worker, "mkdir", version=worker.version)
    return at(worker, "fatal")


def _on_mkdir(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker) if isinstance(reply, Failed) else at(worker, "publish", version=worker.version)


def _on_publish(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker) if isinstance(reply, Failed) else at(worker, "join_read", version=worker.version)


def _on_join_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Go on to join if the round is still the same, joinable and not full."""
    text = document_text(reply)
    document = parse_optional(text)
    if document is None or not is_expected(worker, document, JOINABLE) or docs.size(document) >= rules.max_workers:
        return _start_over(worker)
    return at(worker, "join", seen=text, version=worker.version)


def _on_join(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Infer the node's rank from the number of participants that its write has replaced."""
    if isinstance(reply, Done):
        return _keep_rank(replace(worker, rank=docs.size(seen_document(worker))), "peers_read")
    return _after_refusal(worker, reply, "join_read")


def _on_peers(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Keep waiting while the node's round is joinable, and go on to confirm when it is frozen."""
    text = document_text(reply)
    document = parse_optional(text)
    if is_expected(worker, document, JOINABLE):
        return _keep_rank(worker, "peers", text)
    if is_expected(worker, document, FROZEN):
        return _keep_rank(worker, "confirm_read")
    return _start_over(worker)


def _on_freeze(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Done):
        return _keep_rank(worker, "peers_read")
    return _after_refusal(worker, reply, "peers_read")


def _on_confirm_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Go on to write the keep-alive if the node's round is still frozen."""
    text = document_text(reply)
    if is_expected(worker, parse_optional(text), FROZEN):
        return _keep_rank(worker, "keep_alive", text)
    return _start_over(worker)


def _on_keep_alive(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _keep_rank(worker, "confirm", worker.seen)


def _on_confirm(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Start renewing the keep-alive once the confirmation has succeeded."""
    if isinstance(reply, Done):
        return _keep_rank(replace(worker, lease=keep_alive_key(rules, worker)), "final_read")
    return _after_refusal(worker, reply, "confirm_read")


def _on_wait_final(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Keep waiting while the node's round is frozen, and become a member when it is final."""
    text = document_text(reply)
    document = parse_optional(text)
    if document is not None and is_expected(worker, document, FINAL):
        member = at(worker, MEMBER, version=worker.version, rank=worker.rank, world=docs.size(document))
        return start_address_exchange(member) if rules.bootstrap else member
    if is_expected(worker, document, FROZEN):
        return _keep_rank(worker, "wait_final", text)
    return _start_over(worker)


def _on_announce_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    if not is_expected(worker, parse_optional(text), FINAL):
        return _start_over(worker)
    return at(worker, "announce", seen=text, version=worker.version)


def _on_announce(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Watch the round. The document has only a count, which stays even if this node is lost (L-B, L-C)."""
    if isinstance(reply, Done):
        return at(worker, "monitor_read", version=worker.version)
    return _after_refusal(worker, reply, "announce_read")


def _on_alive(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Delete the round if the keep-alive of a member is gone, and otherwise watch it."""
    if not isinstance(reply, Listing):
        return _start_over(worker)
    lost = set(seen_document(worker).keep_alives or ()) - set(reply.keys)
    return at(worker, "destroy" if lost else "monitor", seen=worker.seen, version=worker.version)


def _on_monitor(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Start over when the round that the node waits behind has ended. Otherwise check its members."""
    text = document_text(reply)
    if not is_expected(worker, parse_optional(text), FINAL):
        return _start_over(worker)
    lost = isinstance(reply, Snapshot) and reply.missing
    return at(worker, "destroy" if lost else "alive", seen=text, version=worker.version)


def _on_destroy(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker)


def _on_publish_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc=MEMBER)


def _on_await_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return worker if document_text(reply) is None else replace(worker, pc=MEMBER)


def _on_close_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Go on to close the run. A run that has no document yet cannot be closed (L-D)."""
    text = document_text(reply)
    if text is None:
        return replace(worker, pc="fatal")
    if docs.parse(text).status == CLOSED:
        return _closed(worker)
    return replace(worker, pc="close", seen=text)


def _on_close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _closed(worker) if isinstance(reply, Done) else replace(worker, pc="close_read", seen=None)


TABLE: dict[NodeState, Row] = {
    "init": Row("InitCounter", _want_init, _on_init, "making the version counter"),
    "create": Row("Create", _want_create, _on_create, "trying to open a new round"),
    "read": Row("Read", requests.get, _on_read, "reading the current round"),
    "wait": Row("Wait", requests.await_document, _on_wait, "waiting until the new round can be joined"),
    "counter": Row("ReadCounter", requests.read_counter, _on_counter, "reading the version counter"),
    "bump": Row("Bump", requests.bump, _on_bump, "taking the next version number"),
    "mkdir": Row("MakeDirectory", _want_mkdir, _on_mkdir, "making the version's directory"),
    "publish": Row("Publish", _want_publish, _on_publish, "opening the round"),
    "join_read": Row("JoinRead", requests.get, _on_join_read, "reading before joining"),
    "join": Row("Join", _want_join, _on_join, "joining"),
    "peers_read": Row("PeersRead", requests.get, _on_peers, "looking for peers"),
    "peers": Row("AwaitPeers", _want_change, _on_peers, "waiting for nodes"),
    "freeze": Row("Freeze", requests.freeze, _on_freeze, "ending the last call"),
    "confirm_read": Row("ConfirmRead", requests.get, _on_confirm_read, "reading before confirming"),
    "keep_alive": Row("KeepAlive", _want_keep_alive, _on_keep_alive, "leasing a keep-alive before confirming"),
    "confirm": Row("Confirm", _want_confirm, _on_confirm, "confirming"),
    "final_read": Row("FinalRead", requests.get, _on_wait_final, "looking for the final state"),
    "wait_final": Row("AwaitFinal", _want_change, _on_wait_final, "waiting for confirmations"),
    "announce_read": Row("AnnounceRead", requests.get, _on_announce_read, "reading before announcing"),
    "announce": Row("Announce", _want_announce, _on_announce, "asking the running round to admit this node"),
    "monitor_read": Row("MonitorRead", requests.get, _on_monitor, "looking at the running version"),
    "alive": Row("CheckAlive", requests.list_keys, _on_alive, "checking that all members are alive"),
    "monitor": Row("Monitor", _want_change, _on_monitor, "waiting for the running round to end"),
    "destroy": Row("Destroy", requests.destroy, _on_destroy, "removing a round that has lost a node"),
    "publish_address": Row(
        "PublishAddress", requests.publish_address, _on_publish_address, "publishing the address of rank 0"
    ),
    "await_address": Row("AwaitAddress", _want_address, _on_await_address, "waiting for the address of rank 0"),
    "close_read": Row("CloseRead", requests.get, _on_close_read, "reading the run to close it"),
    "close": Row("Close", _want_close, _on_close, "closing the run"),
}


# --- the machine ---------------------------------------------------------------------------------------------------


def table(rules: Rules) -> Mapping[NodeState, Row]:
    return TABLE


def want(rules: Rules, worker: Worker) -> Request:
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return TABLE[worker.pc].react(rules, worker, reply)


def reason(rules: Rules, worker: Worker) -> str:
    return describe_progress(rules, worker, TABLE)


def fresh(rules: Rules, new_id: str) -> Worker:
    """Return the state of a node whose handler is about to be constructed."""
    return Worker(new_id, "init")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Start to join the next round. The old keep-alive stays until it expires (L-P)."""
    return Worker(new_id, "create")


# TLA+: TheirTimedOut
def deadline(rules: Rules, worker: Worker) -> Worker:
    """Give up, and leave all keys behind. In the wait for the address, the store's timeout is fatal instead (L-S)."""
    if worker.pc == "await_address":
        return replace(worker, pc="fatal")
    return Worker(worker.id, "timed_out")


def unanswered(rules: Rules, worker: Worker) -> Worker:
    """The HTTP client repeats a request without telling the node."""
    return worker


def cut_off(rules: Rules, worker: Worker) -> Worker:
    """Handle an outage of etcd.

    A member never renews its keep-alive again (L-V). Any other node starts over, so one that waits counts twice (L-C).
    """
    if worker.pc in ENDED:
        return replace(worker, lease=None)
    return _start_over(worker)


# TLA+: EitherMayFinish
def notice(rules: Rules, worker: Worker, text: str | None) -> Worker:
    """A member does not remember having seen the run closed, because that document never expires."""
    return worker


# TLA+: RankKey
def keep_alive_key(rules: Rules, worker: Worker) -> str:
    """Return the node's keep-alive. It is named after the rank, because the node has no id in the document."""
    return f"{version_directory(rules, worker.version)}/rank_{worker.rank}"


def bounds(rules: Rules) -> None:
    """PyTorch's node neither writes nor checks bounds. If they differ, the last call may never end (L-Q, L-R)."""


# TLA+: CloseForAll
def outcomes(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """Let a node that has given up close the run, without an outcome. That ends the job of all others (R112)."""
    return ("",) if worker.is_at("timed_out", "mismatch", "fatal") else ()


def has_room(rules: Rules, document: Document) -> bool:
    """The members restart for a waiting node even if their round is full (R63)."""
    return True


# TLA+: HeldOrWritten
def held_key(rules: Rules, worker: Worker) -> str | None:
    """Return the node's keep-alive. It is renewed only after the confirmation, but its first TTL lasts until then."""
    return keep_alive_key(rules, worker) if worker.pc == "confirm" else worker.lease


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """Return the keys that the node renews: its keep-alive, and the document while it times the last call."""
    own = () if worker.lease is None else (Lease(worker.lease, rules.keep_alive_ttl),)
    if owns_last_call(rules, worker):
        return (*own, Lease(active_version_key(rules), rules.joinable_ttl, guard=worker.seen))
    return own


# TLA+: TheirStanding
def membership_status(rules: Rules, worker: Worker, text: str | None, keys: tuple[str, ...]) -> MembershipStatus:
    """Count the nodes that wait behind the current round, even if that is full (R63) or not the member's own (L-W)."""
    document = parse_optional(text)
    if worker.pc == "closed" or document is None or document.status != FINAL:
        return MembershipStatus(waiting=0, stale=False, reason="")
    count = count_waiting(rules, document, keys)
    return MembershipStatus(waiting=count, stale=False, reason=f"{count_nodes(count)} waiting to join" if count else "")


def count_waiting(rules: Rules, document: Document, keys: tuple[str, ...]) -> int:
    """Return the count in the document, which includes nodes that were lost while they waited (L-B)."""
    return document.num_workers_waiting or 0
