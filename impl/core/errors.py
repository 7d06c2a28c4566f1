"""How the end of a job passes between agents: what one says when it ends, and how others end by it.

May live here: what torch's launcher and its agent make of exceptions. Must not live here: whose word counts
(``model/etcd/worker.py``), or how it is passed on (``run.py``).
"""

from __future__ import annotations

import contextlib
import sys
import traceback
import weakref
from collections.abc import Callable

from rallypoint.model.job import FAILED, NODE_FAILED, SUCCEEDED
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousError


class JobSucceededError(RendezvousClosedError, SystemExit):
    """The job has succeeded, so it does not need this node, whose process ends with exit code 0."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = 0


class SupersededError(Exception):
    """The version ended before its members had the address of rank 0."""


class AbortCheck:
    """What a store asks while it waits for a key: will nobody write it any more? False if that is not known.

    The method that answers is held weakly, so that who keeps the store does not stay in the run.
    """

    def __init__(self, method: Callable[[], bool] | None = None) -> None:
        self._method = None if method is None else weakref.WeakMethod(method)

    def __call__(self) -> bool:
        with contextlib.suppress(RendezvousError):
            return bool(self._method and (method := self._method()) and method())
        return False


def outcome_by(error: BaseException | None) -> str:
    """The outcome of the job of an agent that ends with ``error``; "": that is the agent's own trouble."""
    if error is None:
        # The agent of torch 2.7 shuts its handler down as it stops failed workers, before there is any exception.
        stopping = any(frame.f_code.co_name == "_stop_workers" for frame, _ in traceback.walk_stack(sys._getframe()))
        return FAILED if stopping else SUCCEEDED
    return FAILED if isinstance(error, ChildFailedError) else ""


def closed(run_id: str, outcome: str) -> RendezvousClosedError:
    """What who wants to meet in a closed run is told."""
    if outcome == SUCCEEDED:
        return JobSucceededError(f"run {run_id!r} is closed: the job has succeeded")
    return RendezvousClosedError(f"run {run_id!r} is closed" + (f": {NODE_FAILED}" if outcome == FAILED else ""))
