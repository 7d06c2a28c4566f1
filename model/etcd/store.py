"""A model of etcd's v2 key space, as far as the rendezvous uses it: ``apply(store, request) -> (store, reply)``.

It knows keys, directories and indices, and nothing about a rendezvous. It has no clock: a key expires when the caller
calls ``expire``. Each request takes effect at one instant, because etcd is linearizable for these requests.

Every ``ttl`` is in seconds. A write without one makes its key permanent, even if the key had a TTL before.

The source is etcd's v2 API documentation: "Atomic Compare-and-Swap", "Using key TTL", "Listing a directory", and the
error codes.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import TypeAlias

NOT_FOUND = 100
COMPARE_FAILED = 101
NOT_A_FILE = 102
NOT_A_DIRECTORY = 104
ALREADY_EXISTS = 105
DIRECTORY_NOT_EMPTY = 108

ERROR_NAMES = {
    NOT_FOUND: "key not found",
    COMPARE_FAILED: "compare failed",
    NOT_A_FILE: "not a file",
    NOT_A_DIRECTORY: "not a directory",
    ALREADY_EXISTS: "key already exists",
    DIRECTORY_NOT_EMPTY: "directory not empty",
}


# --- requests -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Get:
    """Read one key."""

    key: str


@dataclass(frozen=True, slots=True)
class Create:
    """Write a key only if it does not exist (``prevExist=false``)."""

    key: str
    value: str
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class Put:
    """Write a key whether it exists or not."""

    key: str
    value: str
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class Cas:
    """Compare-and-swap: write ``value`` only if the key has the value ``prev``."""

    key: str
    prev: str
    value: str
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class CasIndex:
    """Compare-and-swap by index: write ``value`` only if the key was last written at ``prev_index`` (at least 1)."""

    key: str
    prev_index: int
    value: str
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class Cad:
    """Compare-and-delete: delete the key only if it has the value ``prev``."""

    key: str
    prev: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete one key."""

    key: str


@dataclass(frozen=True, slots=True)
class Mkdir:
    """Create a directory that must not exist."""

    key: str


@dataclass(frozen=True, slots=True)
class Refresh:
    """Renew the TTL of an existing key without changing its value (``refresh=true``). etcd 3.5 refuses a directory."""

    key: str
    ttl: float


@dataclass(frozen=True, slots=True)
class List:
    """List the keys directly below a directory."""

    key: str


@dataclass(frozen=True, slots=True)
class Crowd:
    """A set of keys to wait for. A leader uses it to wait for the keep-alives of its peers."""

    prefix: str
    """The keys must begin with this."""
    least: int
    """The wait ends when there are this many keys."""
    most: int
    """More keys than this are of no use. Below it, a client may wait a moment to collect more in one reply."""
    value: str | None = None
    """The value that the keys must have, or None for any."""


@dataclass(frozen=True, slots=True)
class Await:
    """Wait until one of several things has happened, then read all the keys involved.

    This stands for a watch followed by a read. If a real watch returns although nothing has happened, the client
    repeats it, so that is not a step (see ``enabled``).
    """

    key: str
    seen: str | None
    """The wait ends when ``key`` no longer has this value. None stands for a missing key."""
    alive: tuple[str, ...] = ()
    """It also ends when one of these keys is gone."""
    until: str | None = None
    """It also ends when this key exists."""
    crowd: Crowd | None = None
    """It also ends when enough of these keys exist."""


Request: TypeAlias = Get | Create | Put | Cas | CasIndex | Cad | Delete | Mkdir | Refresh | List | Await
WRITES = (Create, Put, Cas, CasIndex, Cad, Delete, Mkdir)


# --- replies ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Done:
    """etcd has carried out the request."""

    value: str | None
    """The key's value now. It is None after a deletion, and for a directory."""
    index: int = field(default=0, compare=False, repr=False)
    """After a ``Get``: an index that etcd has had since the key was created. Comparisons of replies ignore it."""


@dataclass(frozen=True, slots=True)
class Failed:
    """etcd has refused the request. Two refusals are equal if they have the same code."""

    code: int
    """etcd's error code."""
    index: int = field(default=0, compare=False, repr=False)
    """etcd's index at that moment."""
    value: str | None = field(default=None, compare=False, repr=False)
    """After a failed comparison: the value that the key has instead."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The reply to ``List``."""

    keys: tuple[str, ...]
    """The full names of the keys, sorted."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The reply to ``Await``."""

    value: str | None
    """The value of ``Await.key``, or None if it is missing."""
    missing: tuple[str, ...]
    """The keys of ``Await.alive`` that are gone. It is empty if the value has changed."""
    found: bool = False
    """Whether the key ``Await.until`` exists."""
    crowd: tuple[str, ...] = ()
    """The keys of ``Await.crowd``. It is empty if the value has changed or a key is missing."""


Reply: TypeAlias = Done | Failed | Listing | Snapshot


# --- the key space ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Node:
    """One key or directory. The name is etcd's term, and has nothing to do with the nodes of a job."""

    value: str | None
    """The value of a key, or None for a directory."""
    ttl: bool = False
    """Whether it has a TTL, and can therefore expire."""
    modified: int = 0
    """The index of its last write."""

    @property
    def is_dir(self) -> bool:
        return self.value is None


@dataclass(frozen=True, slots=True)
class Store:
    """The state of etcd."""

    nodes: tuple[tuple[str, Node], ...] = ()
    """All keys and directories with their names, sorted by name."""
    index: int = 0
    """etcd's index, which grows by one with every change."""
    late: frozenset[Request] = field(default=frozenset(), repr=False)
    """The writes in flight for whose reply nobody waits any more. Only ``system.py`` sends and delivers them."""

    # TLA+: none
    def get(self, key: str) -> Node | None:
        """Return the key or directory with this name, or None if it does not exist."""
        position = bisect_left(self.nodes, (key,))
        if position < len(self.nodes) and self.nodes[position][0] == key:
            return self.nodes[position][1]
        return None

    def value(self, key: str) -> str | None:
        """Return the value of a key, or None if it is missing or a directory."""
        node = self.get(key)
        return None if node is None else node.value


def _parents(key: str) -> list[str]:
    """Return the directories above a key, from the top down."""
    parts = key.strip("/").split("/")[:-1]
    return ["/" + "/".join(parts[: n + 1]) for n in range(len(parts))]


# TLA+: none
def _write(store: Store, key: str, value: str | None, ttl: bool) -> Store:
    """Write a key, or a directory if ``value`` is None, and create the directories above it."""
    index = store.index + 1
    nodes = dict(store.nodes)
    for parent in _parents(key):
        nodes.setdefault(parent, Node(value=None, modified=index))
    nodes[key] = Node(value, ttl, modified=index)
    return Store(tuple(sorted(nodes.items())), index, store.late)


# TLA+: Without
def _delete(store: Store, key: str) -> Store:
    """Delete a key, or a directory with all that is below it."""
    below = key + "/"
    remaining = tuple((name, node) for name, node in store.nodes if name != key and not name.startswith(below))
    return Store(remaining, store.index + 1, store.late)


def _blocked(store: Store, key: str) -> bool:
    """Return whether a key stands where a directory above ``key`` would have to be."""
    return any((node := store.get(parent)) is not None and not node.is_dir for parent in _parents(key))


# TLA+: Answered
def enabled(store: Store, request: Request) -> bool:
    """Return whether etcd can answer the request now. Only an ``Await`` ever has to wait."""
    if not isinstance(request, Await):
        return True
    reply = _snapshot(store, request)
    return reply.value != request.seen or bool(reply.missing) or reply.found or bool(reply.crowd)


def apply(store: Store, request: Request) -> tuple[Store, Reply]:
    """Carry out a request. Return the state of etcd after it, and the reply."""
    if isinstance(request, Await):
        return store, _snapshot(store, request)
    node = store.get(request.key)
    if isinstance(request, Create | Put | Mkdir):
        return _apply_write(store, request, node)
    if node is None:
        return store, Failed(NOT_A_DIRECTORY if _blocked(store, request.key) else NOT_FOUND, store.index)
    if isinstance(request, Get):
        return store, Done(node.value, store.index)
    if isinstance(request, List):
        return _list(store, request, node)
    if node.is_dir:
        return store, Failed(NOT_A_FILE, store.index)
    if isinstance(request, Cas | Cad) and node.value != request.prev:
        return store, Failed(COMPARE_FAILED, store.index, node.value)
    if isinstance(request, CasIndex) and node.modified != request.prev_index:
        return store, Failed(COMPARE_FAILED, store.index)
    if isinstance(request, Cas | CasIndex):
        return _write(store, request.key, request.value, request.ttl is not None), Done(request.value)
    if isinstance(request, Refresh):
        return _write(store, request.key, node.value, True), Done(node.value)
    return _delete(store, request.key), Done(None)


# TLA+: Changed, Missing, HasAddress
def _snapshot(store: Store, request: Await) -> Snapshot:
    """Return the reply to a wait. A changed value takes precedence over missing keys, and those over the crowd."""
    value = store.value(request.key)
    found = request.until is not None and store.get(request.until) is not None
    if value != request.seen:
        return Snapshot(value, missing=(), found=found)
    missing = tuple(key for key in request.alive if store.get(key) is None)
    if missing or request.crowd is None:
        return Snapshot(value, missing, found)
    return Snapshot(value, missing, found, crowd=_crowd(store, request.crowd))


# TLA+: Gathered
def _crowd(store: Store, crowd: Crowd) -> tuple[str, ...]:
    """Return the keys that match, or none if there are too few."""
    keys = tuple(key for key, node in store.nodes if key.startswith(crowd.prefix) and crowd.value in (None, node.value))
    return keys if len(keys) >= crowd.least else ()


def _apply_write(store: Store, request: Create | Put | Mkdir, node: Node | None) -> tuple[Store, Reply]:
    """Carry out a request that may create its key. ``node`` is what is there now."""
    if _blocked(store, request.key):
        return store, Failed(NOT_A_DIRECTORY, store.index)
    if isinstance(request, Put):
        if node is not None and node.is_dir:
            return store, Failed(NOT_A_FILE, store.index)
    elif node is not None:
        return store, Failed(ALREADY_EXISTS, store.index)
    if isinstance(request, Mkdir):
        return _write(store, request.key, None, False), Done(None)
    return _write(store, request.key, request.value, request.ttl is not None), Done(request.value)


def _list(store: Store, request: List, node: Node) -> tuple[Store, Reply]:
    if not node.is_dir:
        return store, Listing((request.key,))
    below = request.key + "/"
    children = tuple(key for key, _ in store.nodes if key.startswith(below) and "/" not in key.removeprefix(below))
    return store, Listing(children)


def expire(store: Store, key: str) -> Store:
    """Let the TTL of a key run out. Raises ValueError unless the key exists and has a TTL."""
    node = store.get(key)
    if node is None or not node.ttl:
        raise ValueError(f"{key} cannot expire: it has no TTL")
    return _delete(store, key)


def forget_indices(store: Store, floor: int = 0) -> Store:
    """Return the same keys with all their indices set to 0, and with etcd's index set to ``floor``.

    A search loses nothing by this if its protocol never compares indices, because etcd then gives the same replies.
    """
    nodes = tuple((key, Node(node.value, node.ttl) if node.modified else node) for key, node in store.nodes)
    return Store(nodes, floor, store.late)
