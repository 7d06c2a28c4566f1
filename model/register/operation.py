"""The compare-and-set register of ``EtcdRendezvousBackend``, as the state machine of one client.

The register is one key in etcd, and a *token* is that key's modifiedIndex. ``get_state`` returns the value with its
token. ``set_state`` writes a value if the caller's token is still current, and reports whether it did. That report must
be true even if a reply is lost, so the client then searches etcd's history for its own write.

etcd does not record who has made a write, and two clients may write equal bytes. So a call appends a *mark* to its
value, which no other call has. PyTorch's tests demand that a created state has none, so its creator then *confirms* it,
by writing the value once more without the mark. That changes the token. A client that reads an unconfirmed state
therefore confirms it before it returns a token, and keeps the mark, by which the creator knows its state.

``start_get`` and ``start_set`` begin a call. A driver sends the request that ``want`` returns, and passes the answer to
``step``, until the client is idle again. It calls ``lost`` if no reply comes, and ``give_up`` when the call times out.

``impl/etcd_rendezvous_backend.py`` is that driver, with the rules ``HARDENED``. It puts its own key and TTL into the
requests, and gives up by raising an error. ``UPSTREAM`` selects the rules of PyTorch's class. The header of
``tla/Register.tla`` lists what the model leaves out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.store import NOT_FOUND, CasIndex, Create, Done, Failed, Get

KEY = "/state"
TTL = 7200.0  # seconds


@dataclass(frozen=True, slots=True)
class Rules:
    """One switch for each fix of a defect in PyTorch's backend. ``rallypoint defects B-A`` explains one by its id."""

    read_back: bool = True
    """If a write is refused after a lost reply, search etcd's history for it (B-A)."""
    settle_first: bool = True
    """Search for a lost creation before repeating it, because the key may have vanished in between (B-A)."""
    strict_tokens: bool = True
    """A token that cannot be an index counts as stale, and not as missing (B-B)."""
    vanished_is_absent: bool = True
    """The reply "not found" means that there is no state, and not that etcd has failed (B-H)."""
    create_again: bool = True
    """Repeat a refused creation if the state that was in its way has vanished before it could be read."""
    marks: bool = True
    """Append a mark to each write, so that a search never takes another client's equal bytes for it."""
    help_to_confirm: bool = True
    """Confirm another client's creation before returning its token, which the confirmation makes stale."""


HARDENED = Rules()
UPSTREAM = Rules(**{field.name: False for field in fields(Rules)})


@dataclass(frozen=True, slots=True)
class Find:
    """Search etcd's history for the write of this value with its mark, and return its index."""

    value: str
    over: int = 0
    """The token of the state that the write must have replaced, or 0 for a creation."""


@dataclass(frozen=True, slots=True)
class FindConfirmation:
    """Search for the write that has replaced the creation at index ``over`` by its value, with or without the mark."""

    value: str
    mark: str
    over: int


Request: TypeAlias = Get | Create | CasIndex | Find | FindConfirmation

ClientState: TypeAlias = Literal[
    "idle", "get", "look", "create", "swap", "settle", "find", "current", "confirm", "find_confirmation", "help"
]
"""Every state except "idle" has a row in ``TABLE``."""


class Answer(NamedTuple):
    """A reply of etcd, with the index that serves as the token."""

    reply: etcd.Reply
    modified: int
    """The modifiedIndex of the reply's value, or 0 if it has none."""
    is_unconfirmed: bool = False
    """Whether the value has a mark, and is the one with which the key was created."""


@dataclass(frozen=True, slots=True)
class Client:
    """The state of one user of the register."""

    pc: ClientState = "idle"
    """The program counter: it says which request is next."""
    token: int | None = None
    """The latest token that the client has received, or None if it knows of no state."""
    value: str | None = None
    """The value that ``set_state`` is to write."""
    given: int | None = None
    """The token that was passed to ``set_state``, if any. 0 stands for every token that is not an index."""
    unsure: bool = False
    """Whether an earlier attempt of this write may have taken effect."""
    result: str = ""
    """How the last call has ended: one of ``RESULTS``. It is empty before the first call, and during each."""
    mark: str = ""
    """What the call appends to its value."""
    created_at: int = 0
    """The index of the creation that the client is confirming, or 0."""
    seen: str | None = None
    """The value and the mark of that creation, if the client has only read it."""


IDLE: Final = "idle"

WRITTEN = "written"  # set_state has succeeded.
FOUND = "found"  # set_state has succeeded, as etcd's history showed after a lost reply.
REFUSED = "refused"  # set_state has lost a race, and returns the current state.
ABSENT = "absent"  # The call returns None, because there is no state.
ERROR = "error"  # The call raises RendezvousConnectionError, although etcd has answered.
UNKNOWN = "unknown"  # The call raises RendezvousConnectionError, because etcd has not answered in time.
READ = "read"  # get_state returns the state and its token.
RESULTS = (WRITTEN, FOUND, REFUSED, ABSENT, ERROR, UNKNOWN, READ)


# --- events -----------------------------------------------------------------------------------------------------


def start_get(client: Client) -> Client:
    """Begin a call of ``get_state``."""
    return Client("get", client.token)


# TLA+: StartSet, Begun
def start_set(rules: Rules, client: Client, value: str, given: int | None, mark: str = "") -> Client:
    """Begin a call of ``set_state``. With a token it replaces the state, and without one it creates the state."""
    pc: ClientState
    if given:
        pc = "swap"
    elif given == 0 and rules.strict_tokens:
        pc = "current"
    else:
        pc = "look" if rules.settle_first else "create"
    return Client(pc, client.token, value, given, mark=mark if rules.marks else "")


def lost(rules: Rules, client: Client) -> Client:
    """Handle a write that got no reply. It may have taken effect, or may still do so."""
    if client.pc == "help":  # It does not matter whose confirmation takes effect.
        return client
    if client.pc == "create" and rules.settle_first:
        return replace(client, pc="settle", unsure=True)
    return replace(client, unsure=True)


def give_up(client: Client) -> Client:
    """End the call because it has timed out. The client keeps its token."""
    return _ended(client, UNKNOWN, client.token)


# --- one function per reply ---------------------------------------------------------------------------------------


def _ended(client: Client, result: str, token: int | None) -> Client:
    value = client.value if result != READ else None
    return Client(IDLE, token, value, client.given, result=result)


def _is_absent(answer: Answer) -> bool:
    return isinstance(answer.reply, Failed) and answer.reply.code == NOT_FOUND


# TLA+: Won
def _won(client: Client, result: str, index: int) -> Client:
    """The call's write has taken effect at this index. That ends the call, unless a creation must lose its mark."""
    if client.mark and not client.given:
        return replace(client, pc="confirm", created_at=index)
    return _ended(client, result, index)


# TLA+: OnRead
def _on_read(rules: Rules, client: Client, answer: Answer, result: str) -> Client:
    """End the call with what a read has found, unless that state has yet to get its lasting token."""
    if isinstance(answer.reply, Done) and answer.is_unconfirmed and rules.help_to_confirm:
        return replace(client, pc="help", created_at=answer.modified, seen=answer.reply.value)
    return _ended(client, ABSENT, None) if _is_absent(answer) else _ended(client, result, answer.modified)


def _on_get(rules: Rules, client: Client, answer: Answer) -> Client:
    return _on_read(rules, client, answer, READ)


def _on_look(rules: Rules, client: Client, answer: Answer) -> Client:
    """Create the state if there is none. Otherwise the call is refused, and returns the current state."""
    return replace(client, pc="create" if _is_absent(answer) else "current")


# TLA+: OnWrite, Refused
def _on_write(rules: Rules, client: Client, answer: Answer) -> Client:
    """End the call if the write succeeded. A refusal may answer the repetition of a write that did."""
    if isinstance(answer.reply, Done):
        return _won(client, WRITTEN, answer.modified)
    if _is_absent(answer) and not rules.vanished_is_absent:
        return _ended(client, ERROR, client.token)
    return replace(client, pc="find" if client.unsure and rules.read_back else "current")


# TLA+: OnFind
def _on_settle(rules: Rules, client: Client, answer: Answer) -> Client:
    """Report success if the lost creation is in etcd's history, and otherwise repeat it."""
    return replace(client, pc="create") if _is_absent(answer) else _won(client, FOUND, answer.modified)


def _on_find(rules: Rules, client: Client, answer: Answer) -> Client:
    """Report success if the lost write is in etcd's history, and otherwise return the current state."""
    return replace(client, pc="current") if _is_absent(answer) else _won(client, FOUND, answer.modified)


def _on_current(rules: Rules, client: Client, answer: Answer) -> Client:
    """Return the state that is in the way of the write. If there is none, only a write with a token has failed."""
    if _is_absent(answer) and client.given is None and rules.create_again:
        return replace(client, pc="create")
    return _on_read(rules, client, answer, REFUSED)


# TLA+: OnConfirm
def _on_confirm(rules: Rules, client: Client, answer: Answer) -> Client:
    """The creation has succeeded in any case. If the confirmation is refused, only the token is unknown."""
    if isinstance(answer.reply, Done):
        return _ended(client, WRITTEN, answer.modified)
    return replace(client, pc="find_confirmation")


# TLA+: OnFindConfirmation
def _on_find_confirmation(rules: Rules, client: Client, answer: Answer) -> Client:
    """Without a confirmation the state is gone, so the creation's own index is as stale as any token of it."""
    return _ended(client, FOUND, client.created_at if _is_absent(answer) else answer.modified)


# TLA+: OnHelp
def _on_help(rules: Rules, client: Client, answer: Answer) -> Client:
    """Read again. Whatever the answer, the creation is no longer unconfirmed."""
    return replace(client, pc="get" if client.value is None else "current", created_at=0, seen=None)


# --- the table ------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """What a client does in one state."""

    action: str
    """The name of the step, which is the same in the TLA+ specification."""
    want: Callable[[Client], Request]
    """Builds the request."""
    react: Callable[[Rules, Client, Answer], Client]
    """Returns the client's state after the answer."""
    about: str
    """Describes the state."""


def _value(client: Client) -> str:
    assert client.value is not None
    return client.value


def _want_get(client: Client) -> Request:
    return Get(KEY)


def _want_find(client: Client) -> Request:
    return Find(_value(client) + client.mark, client.given or 0)


def _want_create(client: Client) -> Request:
    return Create(KEY, _value(client) + client.mark, TTL)


def _want_swap(client: Client) -> Request:
    assert client.given is not None
    return CasIndex(KEY, client.given, _value(client) + client.mark, TTL)


def _want_confirm(client: Client) -> Request:
    return CasIndex(KEY, client.created_at, client.seen or _value(client), TTL)


def _want_confirmation(client: Client) -> Request:
    return FindConfirmation(_value(client), client.mark, client.created_at)


TABLE: dict[ClientState, Row] = {
    "get": Row("Get", _want_get, _on_get, "reading the state"),
    "look": Row("Look", _want_get, _on_look, "looking whether there is a state"),
    "create": Row("Create", _want_create, _on_write, "creating the state"),
    "swap": Row("Swap", _want_swap, _on_write, "replacing the state that the token stands for"),
    "settle": Row("Settle", _want_find, _on_settle, "finding out whether the state was created"),
    "find": Row("Find", _want_find, _on_find, "finding out whether an earlier attempt did it"),
    "current": Row("Current", _want_get, _on_current, "reading the state that is there instead"),
    "confirm": Row("Confirm", _want_confirm, _on_confirm, "writing its new state again, without the mark"),
    "find_confirmation": Row("FindConfirmation", _want_confirmation, _on_find_confirmation, "looking for its token"),
    "help": Row("Help", _want_confirm, _on_help, "confirming the state that another client has created"),
}
"""The state machine: one row for each state in which the client has a request to send."""


def want(client: Client) -> Request:
    """Return the client's next request. The client must not be idle."""
    return TABLE[client.pc].want(client)


def step(rules: Rules, client: Client, answer: Answer) -> Client:
    """Return the client's state after the answer to ``want``."""
    return TABLE[client.pc].react(rules, client, answer)
