"""The errors that end a node's wait: for a round, or for a key in the store of its round."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable

from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousError

from rallypoint.model.core.run import FAILED, NODE_FAILED, SUCCEEDED


class JobSucceededError(RendezvousClosedError):
    """A job has succeeded under this run id. Only an agent can tell whether this node belonged to it."""


class NoPlaceError(RendezvousError):
    """An agent has left a round in the making, because others need all places. It joins again when its turn comes."""


class UnhealthyNodeError(RendezvousError):
    """This node is not fit to run workers. The job goes on without it."""


class NodeDrainedError(RendezvousError):
    """An operator has taken this node out of its job."""


class SupersededError(Exception):
    """The round ended before its members had the address of rank 0."""


class AbortCheck:
    """Tells a store that waits for a key whether nobody will write it any more. In doubt, the answer is no.

    The method that answers is held weakly, so that a program that keeps the store does not stay in the run.
    """

    def __init__(self, method: Callable[[], bool] | None = None) -> None:
        self._method = None if method is None else weakref.WeakMethod(method)

    def __call__(self) -> bool:
        with contextlib.suppress(RendezvousError):
            return bool(self._method and (method := self._method()) and method())
        return False


def outcome_proved_by(error: BaseException | None) -> str:
    """Return the outcome of the job that ``error`` proves, or "". The absence of an error proves no success."""
    return FAILED if isinstance(error, ChildFailedError) else ""


def departure_error(run_id: str) -> RendezvousClosedError:
    """Return the error for a node that waits for a round, or asks for one, after ``leave`` or ``shutdown``."""
    return RendezvousClosedError(f"run {run_id!r}: this node has left. To join again, create a new handler")


def closed_run_error(run_id: str, outcome: str) -> RendezvousClosedError:
    """Return the error for a node that tries to join a closed run."""
    if outcome == SUCCEEDED:
        return JobSucceededError(f"run {run_id!r} is closed: the job has succeeded. A new job needs its own --rdzv-id")
    error = RendezvousClosedError(f"run {run_id!r} is closed" + (f": {NODE_FAILED}" if outcome == FAILED else ""))
    error.outcome = outcome  # type: ignore[attr-defined]  # A subclass would change the name that torchrun prints.
    return error
