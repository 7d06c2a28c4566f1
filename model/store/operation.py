"""One call of ``EtcdStore`` on one key, as a state machine for etcd's v2 and v3 API.

A call reads the key, computes its write, and sends that on the condition that the key is unchanged. If the write is
refused, the call starts over. What a refusal or a missing reply means is decided by ``model/register``.

A request without a reply can reach etcd at any later time, so a call must not return while one of its writes could
still take effect. A write over a value cannot, once the key has changed. But etcd does not tell one absence of a key
from the next, so a creation without a reply is *cancelled*:

* On v3, each write also depends on a key of its writer, the *fence*, and changes it. A cancellation changes only that.
* On v2, a request concerns one key. A cancellation is a record beside the key, and a value that was created after its
  record counts as absent. A creator *confirms* its value by writing it again, which spares readers the record.

Each write has a *mark*, by which its author finds it after a lost reply. On v2, a deletion can carry none. So a deleter
first *claims* the value with its mark, and *announces* the deletion in a record, which outlasts etcd's history.
A client that writes often would always come between these requests. So after ``patience`` refusals, a deleter declares
its *intent* in a record, and then only reads and deletes. While that record exists, any deletion may be this call's.

``start`` begins a call. A driver sends the request that ``want`` returns, and passes the answer to ``step``, until the
client is idle again. It calls ``lost`` if a write gets no reply, and gives up by raising an error.
``impl/store/keyspace.py`` is that driver. The header of ``tla/Store.tla`` lists what the model leaves out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.etcd.store import NOT_FOUND, Done, Failed
from rallypoint.model.register import operation as register
from rallypoint.model.store import calls
from rallypoint.model.store.calls import Call


@dataclass(frozen=True, slots=True)
class Rules:
    """The API, and one switch for each rule. Of these, rallypoint 0.5.0 has only the last."""

    v3: bool = False
    """Whether etcd's v3 API is used."""
    patience: int = 2
    """On v2, a deleter goes on without claims after so many refusals."""
    conditional_set: bool = True
    """On v2, ``set`` replaces only the value that it has read, so that it cannot replace a later one."""
    cancel_creations: bool = True
    """A creation without a reply is cancelled, so that it cannot bring back a key that has been deleted since."""
    claim_deletions: bool = True
    """On v2, a deleter claims the value first, so that it cannot take another client's deletion for its own."""
    announce_deletions: bool = True
    """On v2, a deleter announces itself, so that nobody repeats a creation whose history etcd has forgotten."""
    declare_intent: bool = True
    """A deleter without a claim declares its intent, so that nobody concludes anything from a missing announcement."""
    spare_claims: bool = True
    """A deleter without a claim does not delete another call's claim, which would take that deletion for its own."""
    search_any_history: bool = True
    """On v2, a search needs only the event that replaced the value, and not all events since that was written."""
    watch_from_read: bool = True
    """A watch begins right after the read that has found no key, so that it misses no write (S-G)."""


class Entry(NamedTuple):
    """The key, as one read has found it."""

    value: bytes | None = None
    token: int = 0
    """The index of the key's last write, or 0 if etcd has no such key."""
    read_at: int = 0
    """etcd's index at the time of the read."""
    mark: int = 0
    """The mark of the last write, or 0 if it has none."""
    is_unconfirmed: bool = False
    """Whether the last write is a creation on v2, which may have been cancelled."""
    is_set: bool = False
    """Whether the last write is a ``set`` over a value, on v2."""
    is_claim: bool = False
    """Whether the last write is the claim of a deleter."""


# --- requests -----------------------------------------------------------------------------------------------------


class Read(NamedTuple):
    """Read the key."""


class Watch(NamedTuple):
    """Wait until the key may have changed after this index."""

    after: int


class Write(NamedTuple):
    """Write the value, or delete the key if it is None."""

    value: bytes | None
    token: int | None
    """The token that the key must have, or None if any will do."""
    mark: int
    fence: int
    """On v3, the index at which the writer's fence must have been written last."""
    is_unconfirmed: bool = False
    is_set: bool = False
    is_claim: bool = False


class Cancel(NamedTuple):
    """Keep the write with this mark from taking effect from now on."""

    mark: int
    fence: int


class ReadCancellation(NamedTuple):
    """Return the index at which the creation with this mark was cancelled."""

    mark: int


class Find(NamedTuple):
    """Return the index at which this write has taken effect. It cannot do so any more."""

    write: Write
    since: int
    """An index from before the write was sent."""


class Announce(NamedTuple):
    """Record that the key is about to be deleted."""


class Intend(NamedTuple):
    """Record whether the call with this mark may delete the key without an announcement."""

    mark: int
    is_declared: bool


class Conclude(NamedTuple):
    """Announce that the key may just have been deleted without a claim."""


class ReadAnnouncement(NamedTuple):
    """Return the index of the latest announcement, or ``INTENDED`` if a call with another mark has an intent."""

    mark: int
    with_claims: bool = True
    """Whether an ``Announce`` counts. A ``Conclude`` always does."""


Request: TypeAlias = (
    Read | Watch | Write | Cancel | ReadCancellation | Find | Announce | Intend | Conclude | ReadAnnouncement
)


class Answer(NamedTuple):
    """etcd's answer to a request."""

    at: int = 0
    """The index of the write that was made or asked for, or 0 if there is none. ``Find`` may return ``FORGOTTEN``."""
    entry: Entry = Entry()
    """What a ``Read`` has found."""
    fence: int = 0
    """On v3, the index of the writer's fence after a ``Write`` or a ``Cancel``."""


FORGOTTEN = -1  # etcd no longer has the events that would tell.
INTENDED = -2  # Another call may have deleted the key at any index.

# --- the client -----------------------------------------------------------------------------------------------------

ClientState: TypeAlias = Literal[
    "idle", "read", "verify", "watch", "announce", "claim", "write", "confirm", "cancel", "find", "deletions",
    "declare", "conclude", "withdraw",
]  # fmt: skip
"""Every state except "idle" has a row in ``TABLE``."""

IDLE: Final = "idle"
OPTIONAL = ("confirm", "conclude", "withdraw")  # A call does not repeat these requests, and ends well without them.

READ = "read"  # The call returns without having written.
WRITTEN = "written"  # The call returns, and its write has taken effect.
IN_DOUBT = "in doubt"  # The call raises an error, because etcd cannot tell whether its write took effect.
TIMED_OUT = "timed out"  # The call raises an error, because its time is over.
OUTCOMES = (READ, WRITTEN, IN_DOUBT, TIMED_OUT)


class Client(NamedTuple):
    """The state of one call."""

    pc: ClientState = "idle"
    """The program counter: it says which request is next."""
    call: Call = Call("check")
    mark: int = 0
    """The mark of the call's writes. No other call has it, and it grows by one with each cancellation."""
    fence: int = 0
    """On v3, the index of the writer's fence, as far as the client knows it. It outlives the call."""
    seen: Entry = Entry()
    """What the latest read has found."""
    old: Entry = Entry()
    """The read from which the call's write or its result is computed."""
    new: bytes | None = None
    """The value to write, or None for a deletion."""
    token: int | None = 0
    """The condition of the next write."""
    write: register.Client = register.Client()
    """The register's state for the call's latest write. It is idle until the call has tried one."""
    is_in_doubt: bool = False
    """Whether etcd has forgotten what became of that write."""
    refusals: int = 0
    """How often a claim or a deletion of the call has been refused, up to ``patience``."""
    has_intent: bool = False
    """Whether the call has declared its intent."""
    outcome: str = ""
    """How the call ends: one of ``OUTCOMES``. It is empty until that is known."""
    result: bytes | bool | None = None
    """What the call returns, once it has ended with ``READ`` or ``WRITTEN``."""


# --- events -----------------------------------------------------------------------------------------------------


# TLA+: Begun
def start(rules: Rules, call: Call, mark: int, fence: int) -> Client:
    """Begin a call. ``fence`` is that of the writer's previous call, or 0."""
    return _start_over(rules, Client(call=call, mark=mark, fence=fence))


def lost(rules: Rules, client: Client) -> Client:
    """Handle a write that got no reply. It may have taken effect, or may still do so."""
    if client.pc == "confirm":  # Without a confirmation, a read only takes longer.
        return _ended(client, WRITTEN)
    if client.pc in OPTIONAL:  # An intent that stays can only add to a doubt.
        return client._replace(pc=IDLE)
    if client.pc == "claim":  # A claim changes no value, so it does not matter what became of it.
        return _start_over(rules, client)
    if client.pc != "write":
        return client
    client = client._replace(write=register.lost(register.HARDENED, client.write))
    if client.write.pc == "swap":
        return client
    return client._replace(pc="cancel" if rules.cancel_creations else "find")


def give_up(client: Client) -> Client:
    """End the call because it has timed out."""
    return _ended(client, TIMED_OUT)


# --- decisions ------------------------------------------------------------------------------------------------------


def _ended(client: Client, outcome: str) -> Client:
    """End the call. It withdraws its intent first, unless a deletion of its own may still arrive."""
    call, old, has_intent = client.call, client.old, client.has_intent
    pc: ClientState = "conclude" if has_intent and outcome != TIMED_OUT else IDLE
    result = calls.returned(call, old.value, client.new) if outcome in (READ, WRITTEN) else None
    return Client(pc, call, client.mark, client.fence, old=old, has_intent=has_intent, outcome=outcome, result=result)


def _start_over(rules: Rules, client: Client) -> Client:
    """Read the key, unless the call can write without that. None of its earlier writes can still take effect."""
    client = client._replace(is_in_doubt=False)
    if client.call.name == "set" and (rules.v3 or not rules.conditional_set):
        return _begin_write(client._replace(new=client.call.argument), None)
    return client._replace(pc="read")


def _begin_write(client: Client, token: int | None) -> Client:
    """Send the call's write next. The register repeats only a swap, which its token keeps from taking effect twice."""
    return client._replace(pc="write", token=token, write=register.Client("swap" if token else "create"))


def _is_superseded(client: Client) -> bool:
    """Can this ``set`` end without another attempt? Otherwise faster clients could refuse it forever.

    It can if the key has its value by now. It also can if another ``set`` has come since its last read, because nobody
    can tell that it has not taken effect right before that one.
    """
    seen, old = client.seen, client.old
    was_overwritten = seen.is_set and old.value is not None and seen.token > old.read_at
    has_tried = client.call.name == "set" and client.write.pc != register.IDLE
    return has_tried and (was_overwritten or seen.value == client.call.argument)


def _decide(rules: Rules, client: Client) -> Client:
    """Choose what to do with the value that has been read."""
    call, value = client.call, client.seen.value
    if _is_superseded(client):
        return _ended(client, READ)
    if client.is_in_doubt:
        return _resolve_doubt(rules, client)
    client = client._replace(old=client.seen, new=calls.value_to_write(call, value))
    if calls.is_blocked(call, value):
        return client._replace(pc="watch")
    if calls.is_deletion(call, value) and not rules.v3:
        return _begin_deletion(rules, client)
    if client.new is None and not calls.is_deletion(call, value):
        return _ended(client, READ)
    return _begin_write(client, client.old.token)


def _begin_deletion(rules: Rules, client: Client) -> Client:
    """Choose how to delete the value that has been read, on v2.

    ``discard_many`` is for keys that nobody writes any more, and has no result. So it leaves no record, unless the last
    write shows that another call may be searching for its effect.
    """
    if client.call.name == "discard_many" and not (client.old.is_unconfirmed or client.old.is_claim):
        return _begin_write(client, client.old.token)
    if client.refusals < rules.patience or (client.old.is_claim and rules.spare_claims):
        return client._replace(pc="announce") if rules.announce_deletions else _on_announce(rules, client, Answer())
    if rules.declare_intent and not client.has_intent:
        return client._replace(pc="declare")
    return _begin_write(client, client.old.token)


def _count_refusal(rules: Rules, client: Client) -> Client:
    is_counted = client.call.name == "delete_key" and not rules.v3 and client.refusals < rules.patience
    return client._replace(refusals=client.refusals + is_counted)


def _resolve_doubt(rules: Rules, client: Client) -> Client:
    """Conclude from the key's present value what etcd's history no longer tells."""
    if client.seen.value is not None and client.seen.mark == client.mark:
        return _succeed(rules, client, client.seen.token)
    if client.seen.value is None and (not client.token or client.new is None):
        return client._replace(pc="deletions")
    return _ended(client, IN_DOUBT)


def _needs_confirmation(rules: Rules, client: Client) -> bool:
    return client.token == 0 and rules.cancel_creations and not rules.v3


def _succeed(rules: Rules, client: Client, index: int) -> Client:
    """The call's write has taken effect at this index."""
    return client._replace(pc="confirm", token=index) if _needs_confirmation(rules, client) else _ended(client, WRITTEN)


def _retry(rules: Rules, client: Client) -> Client:
    """Start over after a write that has not taken effect. A cancelled mark cannot be used again."""
    was_cancelled = client.write.unsure and not client.token
    return _start_over(rules, _count_refusal(rules, client)._replace(mark=client.mark + was_cancelled))


def _follow_register(rules: Rules, client: Client, index: int) -> Client:
    """Let the register conclude from the answer to a write or to a search, which has this index or 0."""
    answer = register.Answer(Done(None) if index else Failed(NOT_FOUND), index)
    write = register.step(register.HARDENED, client.write, answer)
    if write.pc == register.IDLE:
        return _succeed(rules, client, index)
    return client._replace(pc="find", write=write) if write.pc == "find" else _retry(rules, client)


# --- one function per reply ---------------------------------------------------------------------------------------


def _on_read(rules: Rules, client: Client, answer: Answer) -> Client:
    client = client._replace(seen=answer.entry)
    return client._replace(pc="verify") if answer.entry.is_unconfirmed else _decide(rules, client)


def is_void(token: int, cancelled_at: int) -> bool:
    """Does a creation with this token count as absent, because it has reached etcd after its cancellation?"""
    return 0 < cancelled_at < token


def _on_verify(rules: Rules, client: Client, answer: Answer) -> Client:
    """A void value keeps its token, so that the next write replaces it."""
    if is_void(client.seen.token, answer.at):
        client = client._replace(seen=client.seen._replace(value=None))
    return _decide(rules, client)


def _on_watch(rules: Rules, client: Client, answer: Answer) -> Client:
    return client._replace(pc="read")


def _on_announce(rules: Rules, client: Client, answer: Answer) -> Client:
    token = client.old.token
    return client._replace(pc="claim", token=token) if rules.claim_deletions else _begin_write(client, token)


def _on_claim(rules: Rules, client: Client, answer: Answer) -> Client:
    return _begin_write(client, answer.at) if answer.at else _start_over(rules, _count_refusal(rules, client))


def _on_declare(rules: Rules, client: Client, answer: Answer) -> Client:
    return client._replace(pc="read", has_intent=True)


def _on_conclude(rules: Rules, client: Client, answer: Answer) -> Client:
    """This announcement comes after the call's deletion, so the intent is no longer needed."""
    return client._replace(pc="withdraw")


def _on_withdraw(rules: Rules, client: Client, answer: Answer) -> Client:
    return client._replace(pc=IDLE)


def _on_write(rules: Rules, client: Client, answer: Answer) -> Client:
    return _follow_register(rules, client._replace(fence=answer.fence), answer.at)


def _on_confirm(rules: Rules, client: Client, answer: Answer) -> Client:
    """A refusal means that another write has already replaced the unconfirmed value."""
    return _ended(client, WRITTEN)


def _on_cancel(rules: Rules, client: Client, answer: Answer) -> Client:
    return client._replace(pc="find", fence=answer.fence)


def _on_find(rules: Rules, client: Client, answer: Answer) -> Client:
    if answer.at == FORGOTTEN:
        return client._replace(pc="read", is_in_doubt=True)
    if answer.at and client.has_intent and client.token == client.old.token:  # It may be another call's deletion.
        return client._replace(pc="deletions")
    return _follow_register(rules, client, answer.at)


def _on_deletions(rules: Rules, client: Client, answer: Answer) -> Client:
    """The key was absent. If no other call can have deleted it, a creation has never arrived, and a deletion has."""
    if answer.at == INTENDED or answer.at > (client.token or client.old.read_at):
        return _ended(client, IN_DOUBT)
    return _ended(client, WRITTEN) if client.token else _retry(rules, client)


# --- the table ------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """What a client does in one state."""

    action: str
    """The name of the step, which is the same in the TLA+ specification."""
    want: Callable[[Rules, Client], Request]
    """Builds the request."""
    react: Callable[[Rules, Client, Answer], Client]
    """Returns the client's state after the answer."""
    about: str
    """Describes the state."""


def _want_read(rules: Rules, client: Client) -> Read:
    return Read()


def _want_verify(rules: Rules, client: Client) -> ReadCancellation:
    return ReadCancellation(client.seen.mark)


# TLA+: WatchedFrom
def _want_watch(rules: Rules, client: Client) -> Watch:
    return Watch(client.seen.read_at if rules.watch_from_read else client.seen.read_at + 1)


def _want_announce(rules: Rules, client: Client) -> Announce:
    return Announce()


def _want_claim(rules: Rules, client: Client) -> Write:
    return Write(client.old.value, client.token, client.mark, client.fence, is_claim=True)


def _want_intent(rules: Rules, client: Client) -> Intend:
    return Intend(client.mark, client.pc == "declare")


def _want_conclude(rules: Rules, client: Client) -> Conclude:
    return Conclude()


def _want_write(rules: Rules, client: Client) -> Write:
    is_set = client.call.name == "set" and bool(client.token)
    return Write(client.new, client.token, client.mark, client.fence, _needs_confirmation(rules, client), is_set)


def _want_confirm(rules: Rules, client: Client) -> Write:
    return Write(client.new, client.token, 0, client.fence)


def _want_cancel(rules: Rules, client: Client) -> Cancel:
    return Cancel(client.mark, client.fence)


def _want_find(rules: Rules, client: Client) -> Find:
    return Find(_want_write(rules, client), client.old.read_at)


def _want_deletions(rules: Rules, client: Client) -> ReadAnnouncement:
    """If the history has shown that the value itself was deleted, no deleter with a claim can have done that."""
    return ReadAnnouncement(client.mark, with_claims=client.is_in_doubt)


TABLE: dict[ClientState, Row] = {
    "read": Row("Read", _want_read, _on_read, "reading the key"),
    "verify": Row("Verify", _want_verify, _on_verify, "looking whether the value's creation was cancelled"),
    "watch": Row("Watch", _want_watch, _on_watch, "waiting for the key"),
    "announce": Row("Announce", _want_announce, _on_announce, "announcing a deletion"),
    "claim": Row("Claim", _want_claim, _on_claim, "marking the value that it will delete"),
    "write": Row("Write", _want_write, _on_write, "writing or deleting the key"),
    "confirm": Row("Confirm", _want_confirm, _on_confirm, "confirming its creation"),
    "cancel": Row("Cancel", _want_cancel, _on_cancel, "cancelling a write that got no reply"),
    "find": Row("Find", _want_find, _on_find, "finding out whether that write took effect"),
    "deletions": Row(
        "ReadDeletions", _want_deletions, _on_deletions, "looking whether another client may have deleted the key"
    ),
    "declare": Row("Declare", _want_intent, _on_declare, "declaring its intent to delete without a claim"),
    "conclude": Row("Conclude", _want_conclude, _on_conclude, "announcing what it may have deleted"),
    "withdraw": Row("Withdraw", _want_intent, _on_withdraw, "withdrawing its intent"),
}
"""The state machine: one row for each state in which the client has a request to send."""


def want(rules: Rules, client: Client) -> Request:
    """Return the client's next request. The client must not be idle."""
    return TABLE[client.pc].want(rules, client)


def step(rules: Rules, client: Client, answer: Answer) -> Client:
    """Return the client's state after the answer to ``want``."""
    return TABLE[client.pc].react(rules, client, answer)
