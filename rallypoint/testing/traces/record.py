"""The history of one node: the requests that it sent to its store, the replies, and the events in between.

Both validators take histories, whether they come from trace files or from a live test. The requests of a history are
numbered from 0. Every other item has the ``number`` of the request that follows it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

from rallypoint.impl.core.trace import ASK, LEASE, MEET

__all__ = ["ASK", "LEASE", "MEET"]  # A record has the same kinds as a request in a trace file.


class MachinePosition(NamedTuple):
    """The state of a node's machine, as far as a trace reports it."""

    pc: str
    version: int | None = None
    rank: int | None = None


@dataclass(frozen=True, slots=True)
class Record:
    """One request and its reply."""

    number: int
    """The position among the requests of this history."""
    kind: str
    """Who sent it: the state machine (MEET), the handler (ASK), or the thread that renews leases (LEASE)."""
    request: Any
    reply: Any
    """The reply, or None if none came."""
    index: int
    """The store's index in the reply, or 0 if it has none."""
    after: MachinePosition | None = None
    """The machine's state after the reply, if the trace reports it."""
    by: str = ""
    """The id of the attempt that sent it. An empty text stands for the latest attempt."""
    action: str = ""
    """The name of the machine's step."""
    turn: int = 0
    """Orders the records with the same index, where their contents do not."""
    overlap: int = 0
    """How many items other threads added to the history while the request was in flight."""
    sent_after: int = 0
    """Without a reply: an index that the store had reached before the request was sent. The replay fills it in."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """The node's machine was started in the state ``worker``, to join or to close the run."""

    number: int
    worker: Any
    has_left: bool = False
    """Whether the node has left since it last began to join, and has thereby forgotten its round."""


@dataclass(frozen=True, slots=True)
class Waited:
    """A wait of the machine ended without a change, so the machine repeats it."""

    number: int
    request: Any
    by: str


@dataclass(frozen=True, slots=True)
class Moved:
    """The machine left the state ``before`` without a reply, because a timer fired."""

    number: int
    before: str
    after: MachinePosition
    by: str


@dataclass(frozen=True, slots=True)
class Met:
    """``next_rendezvous`` returned these values."""

    number: int
    version: int
    rank: int
    world: int
    address: str


@dataclass(frozen=True, slots=True)
class Killed:
    """The node's process was killed."""

    number: int


History: TypeAlias = "list[Attempt | Record | Waited | Moved | Met | Killed]"
