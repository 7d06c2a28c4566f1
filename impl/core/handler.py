"""PyTorch's ``RendezvousHandler`` interface and its events, for every protocol."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from rallypoint.impl.core.errors import AbortCheck, JobSucceededError, SupersededError, outcome_by
from rallypoint.impl.core.outage import OutageTolerance
from rallypoint.impl.core.rendezvous import Rendezvous
from rallypoint.model.job import Standing
from torch.distributed.elastic.events import construct_and_record_rdzv_event
from torch.distributed.elastic.events.api import NodeState
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
)

logger = logging.getLogger(__name__)

_Run = TypeVar("_Run", bound=Rendezvous[Any])


class Handler(RendezvousHandler, Generic[_Run]):
    """torch's handler interface over the rendezvous of one run. Records torch's rendezvous events.

    ``local_addr``: what rank 0 publishes; None: its FQDN. ``backend``: the name under which torch asked for the
    handler; torch refuses a handler with another name. ``agent_store``: this process serves the workers' store.
    """

    def __init__(
        self, rdzv_impl: _Run, local_addr: str | None = None, *, backend: str = "etcd", agent_store: bool = False
    ) -> None:
        self._rdzv_impl: _Run = rdzv_impl
        self._local_addr = local_addr
        self._backend = backend
        self._agent_store = agent_store
        self._outage = OutageTolerance(rdzv_impl._timeout, rdzv_impl.where)
        self._told = ""
        self._met: bool | None = None  # None: it has not tried to
        self._handled = sys.exc_info()[1]  # before this job, so none of its ends

    def get_backend(self) -> str:
        return self._backend

    @property
    def use_agent_store(self) -> bool:
        """Workers are to connect to the store at the published address, not to start it."""
        return self._agent_store

    def get_run_id(self) -> str:
        return self._rdzv_impl._run_id

    def next_rendezvous(self) -> RendezvousInfo:
        """Meet, and agree on the address of rank 0. Raises as ``EtcdRendezvous.rendezvous_barrier`` does.

        If the job has succeeded, that is a JobSucceededError, but for a member whose own workers have failed.
        """
        workers_failed = self._met is True and not self._told  # nobody has called it back
        self._met = False
        try:
            info = self._next_rendezvous()
        except JobSucceededError as error:
            if workers_failed:
                raise RendezvousClosedError(f"{error}, but the workers of this node have failed") from None
            logger.warning("%s; this node is not needed. A new job needs an --rdzv-id of its own", error)
            raise
        self._met = True
        return info

    def _next_rendezvous(self) -> RendezvousInfo:
        started = time.monotonic()
        with self._failures_recorded("next_rendezvous"):
            self._record("next_rendezvous", f"trying to meet in run {self.get_run_id()!r}")
            self._rdzv_impl.publish_by(self._local_addr, agent_store=self._agent_store)
            version, rank, world_size = self._rdzv_impl.rendezvous_barrier()
            while True:
                store = self._rdzv_impl.setup_kv_store(version)
                try:
                    bootstrap = self._rdzv_impl.bootstrap(version, rank, store)
                    break
                except SupersededError as ended:
                    logger.warning("run %r: meeting again: %s", self.get_run_id(), ended)
                    self._record("next_rendezvous", f"meeting again: {ended}", rank=rank)
                    version, rank, world_size = self._rdzv_impl._meet()
        self._told = ""
        if (trace := self._rdzv_impl.trace) is not None:
            trace.met(version, rank, world_size, f"{bootstrap.master_addr}:{bootstrap.master_port}")
        met = f"met as rank {rank} of {world_size} in version {version}, after {time.monotonic() - started:.2f} s"
        self._record("next_rendezvous", met, rank=rank, master=f"{bootstrap.master_addr}:{bootstrap.master_port}")
        store.in_vain = AbortCheck(self._rdzv_impl.waits_in_vain)
        return RendezvousInfo(store, rank, world_size, bootstrap)

    def is_closed(self) -> bool:
        """True once the run is closed; while etcd is away, what is known: not closed."""
        with self._failures_recorded("is_closed"):
            return self._outage.ask(self._rdzv_impl.is_closed, False)

    def set_closed(self) -> None:
        """As ``EtcdRendezvous.set_closed``."""
        self._close("")

    def _close(self, outcome: str) -> None:
        with self._failures_recorded("set_closed"):
            self._rdzv_impl.set_closed(outcome)
        self._record("set_closed", f"closed run {self.get_run_id()!r}", NodeState.SUCCEEDED)

    def num_nodes_waiting(self) -> int:
        """How many workers wait to be let in; at least 1 if this member must meet again (the reason is logged).

        While etcd is away the answer is 0: healthy workers go on (G-A).
        """
        with self._failures_recorded("num_nodes_waiting"):
            standing = self._outage.ask(self._rdzv_impl.standing, Standing(0, False, ""))
        if standing.reason and standing.reason != self._told:
            logger.log(
                logging.WARNING if standing.stale else logging.INFO, "run %r: %s", self.get_run_id(), standing.reason
            )
            self._record("num_nodes_waiting", standing.reason)
        self._told = standing.reason
        return standing.waiting

    def shutdown(self) -> bool:
        """The end of an agent: it leaves, and if it is a member, its job is over and the run is closed for everybody.

        Called while an exception is handled, it closes only for torch's ChildFailedError, by which the others learn
        that the job has failed. Who has not tried to meet ends the job of others by it, as by ``set_closed``.
        False (and a log entry) if the run could not be closed.
        """
        error = sys.exc_info()[1]
        outcome = outcome_by(None if error is self._handled else error)
        try:
            if outcome and (self._met is None or self._rdzv_impl.is_member):
                self._close(outcome if self._met else "")
        except RendezvousError as error:
            logger.warning("shutdown: %s", error)
            return False
        finally:
            self._rdzv_impl.leave()
        return True

    @contextmanager
    def _failures_recorded(self, call: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._record(call, f"{type(error).__name__}: {error}", NodeState.FAILED)
            raise

    def _record(
        self,
        call: str,
        message: str,
        state: NodeState = NodeState.RUNNING,
        *,
        rank: int | None = None,
        master: str = "",
    ) -> None:
        """An event as torch's dynamic handler records them; costs next to nothing while nobody listens."""
        construct_and_record_rdzv_event(
            self.get_run_id(),
            message,
            state,
            name=f"{type(self).__name__}.{call}",
            hostname=self._local_addr or "",
            master_endpoint=master,
            rank=rank,
        )


@contextmanager
def failure_recorded(params: RendezvousParameters, call: str) -> Iterator[None]:
    try:
        yield
    except (RendezvousError, ValueError) as error:
        message = f"{type(error).__name__}: {error}"
        construct_and_record_rdzv_event(
            str(params.run_id), message, NodeState.FAILED, name=f"etcd_rendezvous.py:{call}"
        )
        raise
