"""The trace format of this protocol (``spec/TRACE_FORMAT.md``)."""

from typing import Any, NamedTuple

from rallypoint.impl.core.trace import TraceFormat
from rallypoint.model.dynamic import store, worker

TRACE_FORMAT = TraceFormat(6, worker, (store.Await,))
INDEXES_PER_STATE = (
    10**9
)  # the index of a dynamic rendezvous: INDEXES_PER_STATE * (when its state was first written, in ms) + changes since


class Poll(NamedTuple):
    """The agent of a member of this round of a dynamic rendezvous asks whether to meet again.

    ``let_go``: its exchange of ranks was broken off.
    """

    round: int | None
    let_go: bool = False


class Told(NamedTuple):
    """What num_nodes_waiting() says, and by which view."""

    waiting: int
    view: store.View


def view_of(reply: Any) -> store.View | None:
    """The view that a reply of a dynamic rendezvous shows."""
    return reply if isinstance(reply, store.View) else getattr(reply, "view", None)
