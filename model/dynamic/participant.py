"""The state of one node. Our node and PyTorch's share it; their decisions are in ``worker.py`` and ``pytorch.py``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import View

ActiveState: TypeAlias = Literal[
    "wait", "foreign", "enter", "leave", "complete", "confirm", "gather", "publish", "find", "withdraw", "close"
]
"""The states in which our node has a request to send. Each has a row in ``worker.TABLE``."""

PyTorchState: TypeAlias = Literal["sync", "add", "ask", "spare", "remove", "unask", "unspare", "keep"]
"""The additional states of PyTorch's node, which ``pytorch.py`` explains."""

PyTorchOperation: TypeAlias = Literal["exit", "join", "late", "close"]
"""The operation that PyTorch's handler is running. "late" is a join whose timeout has passed."""

AgentState: TypeAlias = Literal["exchange", "barrier"]
"""The states of a member while its agent waits for the other agents (``agent.py``)."""

EndState: TypeAlias = Literal[
    "member",  # The node has a rank in a complete round, and the address of rank 0.
    "closed",  # The run is closed.
    "overruled",  # The node wanted to close the run, but the job has gone on without it.
    "timed_out",  # The rendezvous did not complete in time.
    "mismatch",  # The node's options do not fit those of the other nodes.
    "failed",  # PyTorch's handler has raised an exception that ends its agent.
    "crashed",  # The node's process is gone.
]
"""The states in which an attempt to join, or to close the run, has ended."""

NodeState: TypeAlias = ActiveState | PyTorchState | AgentState | EndState

MEMBER: Final = "member"
ENDED: tuple[NodeState, ...] = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "crashed")
"""The end states of our node."""

LEAVING: tuple[NodeState, ...] = ("withdraw", "close")
"""The states in which our node is on its way out of the run."""

REJOIN: Final = "wait"
"""The value of ``Worker.then`` for a member that must join again, even if its round is intact."""


@dataclass(frozen=True, slots=True)
class Worker:
    """The state of one node. As in the etcd protocols, the class is called a worker; it is no training process."""

    id: str
    """The node's name in the shared state. It stays the same from round to round."""
    pc: NodeState = "wait"
    """The program counter: it says which request is next, or how the attempt has ended."""
    seen: View | None = None
    """The view that the node has read last. It builds its next write from it, or waits until it changes."""
    version: int | None = None
    """The number of the node's round. While the node joins again, it is that of the round that it is leaving."""
    rank: int | None = None
    """The node's rank, once its round is complete."""
    world: int | None = None
    """The number of nodes in its round, once that is complete."""
    roster: tuple[str, ...] = ()
    """The members of its round, in the order of their ranks."""
    expected: tuple[str, ...] = ()
    """Once these nodes have joined and no other waits, the last call ends early. If it is empty, it never does."""
    address: str = ""
    """Where rank 0 serves the workers' store, as "host:port"."""
    then: NodeState | PyTorchOperation | Literal[""] = ""
    """At "withdraw": the end state that follows. For a member: REJOIN or empty. For PyTorch's node: its operation."""
    outcome: str = ""
    """The job's outcome with which the node closes the run, or has found it closed. It is empty if unknown."""

    # TLA+: none
    def is_at(self, *states: NodeState) -> bool:
        """Return whether the node is in one of these states. Unlike ``in``, this lets mypy check their spelling."""
        return self.pc in states


def is_broken(worker: Worker, now: Document) -> bool:
    """Return whether the node's round is over, or has lost a participant."""
    if not now.complete or now.round != worker.version:
        return True
    # After the store has lost its data, a batch can put all members into a larger round with the same number.
    is_larger = 0 < len(worker.roster) < len(now.participants)
    return is_larger or not set(worker.roster) <= set(docs.participant_names(now))
