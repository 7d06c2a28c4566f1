"""One call of ``EtcdStore`` on one key, as a state machine for etcd's v2 and v3 API.

A call reads the key, computes its write, and sends that on the condition that the key is unchanged. If the write is
refused, the call starts over. If it gets no reply, the call searches for the *mark* that each write carries. On v2, it
first repeats the write until that has succeeded or is refused.

A request without a reply can reach etcd at any later time, so a call must not return while one of its writes could
still take effect. A write cannot, once its condition is false for good. But etcd does not tell one absence of a key
from the next, so the condition of a creation could become true again:

* On v2, a deletion therefore writes a *tombstone*, and the key stays in etcd until that expires.
* On v3, each write also depends on a key of its writer, the *fence*, and puts its mark there. A search changes it, too.

On v2, faster clients can make every condition false before it arrives. A ``set`` then gives up its condition, so that
it is not starved. Nothing can revoke that write, so it is sent only once, and without a reply the call raises an error.

``start`` begins a call. A driver sends the request that ``want`` returns, and passes the answer to ``step``, until the
client is idle again. It calls ``lost`` if a request gets no reply, and gives up by raising an error.
``impl/store/running.py`` is that driver. The header of ``tla/Store.tla`` lists what the model leaves out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.store import calls
from rallypoint.model.store.calls import Call

MAX_DELAY_S = 3600  # The assumption on v2: no request reaches etcd later than this. No creation is repeated for longer.
TOMBSTONE_TTL_S = 2 * MAX_DELAY_S  # So a tombstone outlasts each creation that was decided before it was written.


@dataclass(frozen=True, slots=True)
class Rules:
    """The API, the patience of a ``set``, and one switch for each rule."""

    v3: bool = False
    """Whether etcd's v3 API is used."""
    patience: int = 4
    """On v2, a ``set`` that has been refused so often writes without a condition."""
    conditional_set: bool = True
    """On v2, ``set`` replaces only the value that it has read, so that it cannot replace a later one."""
    tombstones: bool = True
    """On v2, a deletion leaves a tombstone, so that a late creation is refused."""
    tombstones_last: bool = True
    """A tombstone expires only after each creation that was decided before it has ended, and has arrived if ever."""
    find_lost_writes: bool = True
    """The call finds out whether a write without a reply has taken effect, before it starts over (S-B)."""
    close_fence: bool = True
    """On v3, a search changes the fence, so that a late creation is refused."""
    watch_from_read: bool = True
    """A watch begins right after the read that has found no key, so that it misses no write (S-G)."""


class Entry(NamedTuple):
    """The key, as one read has found it. A tombstone has a token, but no value."""

    value: bytes | None = None
    token: int = 0
    """The index of the key's last write, or 0 if etcd has no such key."""
    read_at: int = 0
    """etcd's index at the time of the read."""
    mark: int = 0
    """The mark of the last write, or 0 if it has none."""
    is_created: bool = False
    """Whether the last write has made the key anew, as a creation and PyTorch's ``set`` do."""


# --- requests -----------------------------------------------------------------------------------------------------


class Read(NamedTuple):
    """Read the key."""


class Watch(NamedTuple):
    """Wait until the key may have changed after this index."""

    after: int


class Write(NamedTuple):
    """Write the value. None writes a tombstone, unless the write ``removes`` the key."""

    value: bytes | None
    token: int | None
    """The token that the key must have, or None if any will do."""
    mark: int
    fence: int
    """On v3, the index at which the writer's fence must have been written last."""
    removes: bool


class Find(NamedTuple):
    """Return the index at which this write has taken effect. On v3, keep it from doing so from now on."""

    write: Write
    since: int
    """An index from before the write was sent."""


Request: TypeAlias = Read | Watch | Write | Find


class Answer(NamedTuple):
    """etcd's answer to a request."""

    at: int = 0
    """The index of the write that was made or asked for, or 0 if there is none. ``Find`` may return ``FORGOTTEN``."""
    entry: Entry = Entry()
    """What a ``Read`` has found."""
    fence: int = 0
    """On v3, the index of the writer's fence after a ``Write`` or a ``Find``."""


FORGOTTEN = -1  # etcd's history cannot tell.

# --- the client -----------------------------------------------------------------------------------------------------

ClientState: TypeAlias = Literal["idle", "read", "watch", "write", "find"]
"""Every state except "idle" has a row in ``TABLE``."""

IDLE: Final = "idle"

READ = "read"  # The call returns without having written.
WRITTEN = "written"  # The call returns, and its write has taken effect.
IN_DOUBT = "in doubt"  # The call raises an error, because etcd cannot tell whether its write took effect.
TIMED_OUT = "timed out"  # The call raises an error, because its time is over.
UNREADABLE = "unreadable"  # A call of PyTorch's store raises an error, because it cannot use what it has read.
OUTCOMES = (READ, WRITTEN, IN_DOUBT, TIMED_OUT, UNREADABLE)


class Client(NamedTuple):
    """The state of one call."""

    pc: ClientState = "idle"
    """The program counter: it says which request is next."""
    call: Call = Call("check")
    mark: int = 0
    """The mark of the call's writes. No other call has it."""
    fence: int = 0
    """On v3, the index of the writer's fence, as far as the client knows it. It outlives the call."""
    old: Entry = Entry()
    """The read from which the call's write or its result is computed."""
    new: bytes | None = None
    """The value to write, or None for a deletion."""
    token: int | None = 0
    """The condition of the write."""
    has_tried: bool = False
    """Whether the call has sent a write, or is about to."""
    refusals: int = 0
    """How often a ``set`` has had to start over."""
    is_unsure: bool = False
    """Whether an attempt of the latest write has got no reply."""
    outcome: str = ""
    """How the call ends: one of ``OUTCOMES``. It is empty until that is known."""
    result: bytes | bool | None = None
    """What the call returns, once it has ended with ``READ`` or ``WRITTEN``."""


# TLA+: Begun
def start(rules: Rules, call: Call, mark: int, fence: int) -> Client:
    """Begin a call. ``fence`` is that of the writer's previous call, or 0."""
    return _start_over(rules, Client(call=call, mark=mark, fence=fence))


def lost(rules: Rules, client: Client) -> Client:
    """Handle a request that got no reply. A write may have taken effect, or may still do so.

    The client repeats the request, except that on v3 a search settles a write at once. On v2, a write without a
    condition could take effect twice, so it is not repeated either. Its search can only end in doubt.
    """
    if client.pc != "write":
        return client
    searches = rules.find_lost_writes and (rules.v3 or (rules.conditional_set and client.token is None))
    return client._replace(is_unsure=True, pc="find" if searches else "write")


def ended(client: Client, outcome: str) -> Client:
    """End the call."""
    result = calls.returned(client.call, client.old.value, client.new) if outcome in (READ, WRITTEN) else None
    return Client(IDLE, client.call, client.mark, client.fence, client.old, outcome=outcome, result=result)


def begin_write(client: Client, token: int | None) -> Client:
    """Send the call's write next."""
    return client._replace(pc="write", token=token, has_tried=True)


def _start_over(rules: Rules, client: Client) -> Client:
    """Read the key, unless the call can write without that. None of its earlier writes can still take effect."""
    client = client._replace(is_unsure=False)
    if client.call.name == "set" and (rules.v3 or not rules.conditional_set):
        return begin_write(client._replace(new=client.call.argument), None)
    return client._replace(pc="read")


def _is_from_set(entry: Entry) -> bool:
    """Has a ``set`` written this over an earlier value? The only other write without a mark is PyTorch's ``add``."""
    return entry.value is not None and not entry.mark and (entry.is_created or not entry.value.lstrip(b"-").isdigit())


def _is_superseded(client: Client, entry: Entry) -> bool:
    """Can this call, which has no result, end without another attempt?

    It can if the key is as the call would leave it. A ``set`` also can if another one has come since its last read,
    because nobody can tell that it has not taken effect right before that one.
    """
    if client.call.name == "set" and client.has_tried:
        was_overwritten = _is_from_set(entry) and client.old.value is not None and entry.token > client.old.read_at
        return was_overwritten or entry.value == client.call.argument
    return client.call.name == "discard_many" and entry.value is None


def decide(client: Client, entry: Entry) -> Client:
    """Choose what to do with the value that has been read."""
    client = client._replace(old=entry, new=calls.value_to_write(client.call, entry.value))
    if calls.is_blocked(client.call, entry.value):
        return client._replace(pc="watch")
    if client.new is None and not calls.is_deletion(client.call, entry.value):
        return ended(client, READ)
    return begin_write(client, entry.token)


def _repeat_set(rules: Rules, client: Client, entry: Entry) -> Client:
    """Write again after a refusal. The rival may be an ``add``, which supersedes no ``set``.

    A creation keeps its condition, because that decides between the key's possible names.
    """
    client = decide(client._replace(refusals=client.refusals + 1), entry)
    return begin_write(client, None) if client.refusals >= rules.patience and entry.token else client


def _on_read(rules: Rules, client: Client, answer: Answer) -> Client:
    """A client that is unsure looks for its write in the key first, because etcd may have forgotten its history."""
    if client.is_unsure and answer.entry.mark == client.mark:
        return ended(client, WRITTEN)
    if _is_superseded(client, answer.entry):
        return ended(client, READ)
    if client.is_unsure:
        return client._replace(pc="find")
    is_refused_set = client.call.name == "set" and client.has_tried
    return _repeat_set(rules, client, answer.entry) if is_refused_set else decide(client, answer.entry)


def _on_watch(rules: Rules, client: Client, answer: Answer) -> Client:
    return client._replace(pc="read")


def _on_write(rules: Rules, client: Client, answer: Answer) -> Client:
    """A refusal may answer the repetition of a write that has succeeded."""
    if not answer.at and client.is_unsure and rules.find_lost_writes:
        return client._replace(pc="read")
    return _conclude(rules, client, answer)


def _conclude(rules: Rules, client: Client, answer: Answer) -> Client:
    """End the call if its write has taken effect, and start over if that never will."""
    client = client._replace(fence=answer.fence)
    if answer.at == FORGOTTEN:
        return ended(client, IN_DOUBT)
    return ended(client, WRITTEN) if answer.at else _start_over(rules, client)


def _want_read(rules: Rules, client: Client) -> Read:
    return Read()


# TLA+: WatchedFrom
def _want_watch(rules: Rules, client: Client) -> Watch:
    return Watch(client.old.read_at if rules.watch_from_read else client.old.read_at + 1)


# TLA+: WriteOf
def _want_write(rules: Rules, client: Client) -> Write:
    """On v2, ``set`` stores exactly PyTorch's text, and so no mark. Any write of that text will do for its own.

    ``discard_many`` is for keys that nobody writes any more, so it needs no tombstone.
    """
    removes = client.new is None and (rules.v3 or not rules.tombstones or client.call.name == "discard_many")
    is_plain = not rules.v3 and (removes or client.call.name == "set")
    return Write(client.new, client.token, 0 if is_plain else client.mark, client.fence, removes)


def _want_find(rules: Rules, client: Client) -> Find:
    return Find(_want_write(rules, client), client.old.read_at)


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


TABLE: dict[ClientState, Row] = {
    "read": Row("Read", _want_read, _on_read, "reading the key"),
    "watch": Row("Watch", _want_watch, _on_watch, "waiting for the key"),
    "write": Row("Write", _want_write, _on_write, "writing or deleting the key"),
    "find": Row("Find", _want_find, _conclude, "finding out whether a write without a reply took effect"),
}
"""The state machine: one row for each state in which the client has a request to send."""


def want(rules: Rules, client: Client) -> Request:
    """Return the client's next request. The client must not be idle."""
    return TABLE[client.pc].want(rules, client)


def step(rules: Rules, client: Client, answer: Answer) -> Client:
    """Return the client's state after the answer to ``want``."""
    return TABLE[client.pc].react(rules, client, answer)


def find_outdated(entries: Sequence[Entry]) -> list[int]:
    """Return the positions of those reads of several keys that are older than a write which an earlier one has found.

    If there are none, the keys had these values one after the other, although they were read at the same time.
    """
    newest = accumulate((entry.token for entry in entries), max)
    return [position for position, token in enumerate(newest) if entries[position].read_at < token]
