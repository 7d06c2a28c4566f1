"""PyTorch's ``RendezvousHandler`` interface and its events, for every protocol."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeAlias, TypeVar

from torch._C._distributed_c10d import Store
from torch.distributed import DistError
from torch.distributed.elastic.events import construct_and_record_rdzv_event
from torch.distributed.elastic.events.api import NodeState
from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
)

from rallypoint.impl.core.departure import Departure
from rallypoint.impl.core.errors import AbortCheck, NoPlaceError, SupersededError, departure_error
from rallypoint.impl.core.options import DEFAULTS, Options, list_agent_options
from rallypoint.impl.core.outage import OutageTolerance, retry_during_outage
from rallypoint.impl.core.owner import get_logger
from rallypoint.impl.core.policy import Consultation, JoinPolicy
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.model.calls.machine import Kind, Start
from rallypoint.model.core.run import STATUS_AFTER_LEAVE, SUCCEEDED, MembershipStatus

logger = get_logger(__name__)

EXIT_BARRIER_KEY = "torchelastic/agent/terminal_state"
EXIT_COUNT_KEY = f"{EXIT_BARRIER_KEY}/num_members"  # PyTorch's barrier counts the nodes that have reached it here.

_Rendezvous_co = TypeVar("_Rendezvous_co", bound=AnyRendezvous, covariant=True)


class Handler(RendezvousHandler, Generic[_Rendezvous_co]):
    """PyTorch's handler interface on the rendezvous of one run.

    ``local_addr`` is what rank 0 publishes; without it, the address is detected. ``backend`` is the name under which
    PyTorch asked for the handler. With ``agent_store``, this process serves the workers' store.

    Our agent attaches itself and says how the job ends. Under any other agent, the handler never records a success.
    """

    def __init__(
        self,
        rdzv_impl: _Rendezvous_co,
        local_addr: str | None = None,
        *,
        backend: str = "etcd",
        agent_store: bool = False,
        options: Options = DEFAULTS,
    ) -> None:
        self._rdzv_impl: _Rendezvous_co = rdzv_impl  # Programs written for PyTorch's class use this name.
        self.run_id = rdzv_impl.run_id
        self.local_addr = local_addr
        self.options = options
        self._round_store: Store | None = None
        """That of the last round, unless our agent is attached."""
        self._backend = backend
        self._agent_store = agent_store
        self._outage = OutageTolerance(rdzv_impl.timeout, rdzv_impl.where)
        self._logged_reason = ""
        self._departure = Departure(rdzv_impl)

    @property
    def rendezvous(self) -> _Rendezvous_co:
        return self._rdzv_impl

    @property
    def has_joined(self) -> bool | None:
        """Whether the last attempt to join has succeeded. It is None before the first one."""
        return self.rendezvous.owner.state.has_joined

    @property
    def use_agent_store(self) -> bool:
        """Whether workers connect to the store at the published address, instead of starting it."""
        return self._agent_store

    def get_backend(self) -> str:
        return self._backend

    def get_run_id(self) -> str:
        return self.run_id

    def attach_agent(self, policy: JoinPolicy) -> None:
        """Let an agent end the job and leave the run. From now on, ``leave`` and ``shutdown`` do nothing."""
        self.rendezvous.consultation = Consultation(policy)

    def next_rendezvous(self, timeout: float | None = None) -> RendezvousInfo:
        """Join the next round, and agree on the address of rank 0. A member leaves its round first.

        Args:
            timeout: The seconds to wait, in place of ``join_timeout``.

        Returns:
            This node's rank, the number of nodes, the round's store, and the address of rank 0.

        Raises:
            RendezvousTimeoutError: No round has admitted this node in time.
            RendezvousClosedError: The run is closed, or ``leave`` or ``shutdown`` was called before or during this
                call. If the job has succeeded, this is a ``JobSucceededError``.
        """
        if self.has_joined is None and not self.rendezvous.has_agent and (ignored := list_agent_options(self.options)):
            logger.warning(
                "run %r: this handler ignores %s, which only rallypoint's agent obeys. "
                "Use torchrun or RallypointAgent, or leave that out",
                self.run_id,
                ", ".join(ignored),
            )
        return self._join(timeout, agent_store=self._agent_store, ports=self.options.ports)

    def rejoin(self, timeout: float) -> RendezvousInfo:
        """Join the next round for workers that keep running, and so need no new store."""
        return self._join(timeout)

    def is_closed(self) -> bool:
        """Return whether the run is closed. During an outage of the store, it is not known to be."""
        with self._failures_recorded("is_closed"):
            return self._outage.ask(self.rendezvous.is_closed, False)

    def set_closed(self) -> None:
        """Close the run without an outcome. No node can join any more, and the members may finish their work."""
        self.end_job("")

    def end_job(self, outcome: str) -> bool:
        """Close the run, and record how its job has ended.

        Args:
            outcome: Either "succeeded" or "failed".

        Returns:
            Whether the run was closed. It is not if the job goes on without this member.
        """

        def close(_: Start) -> bool:
            if outcome == SUCCEEDED:
                self._mark_success()
            return self.rendezvous.close_run(outcome)

        with self._failures_recorded("set_closed"):
            if closed := self.rendezvous.call(Kind.CLOSE, close):
                self._record_event("set_closed", f"closed run {self.run_id!r}", NodeState.SUCCEEDED)
        return closed

    def num_nodes_waiting(self) -> int:
        """Return how many nodes wait to join, and at least 1 if this member must join again or has called ``leave``.

        During an outage of the store the answer is 0, so that healthy workers go on.
        """
        if self._departure.is_replaced:
            return STATUS_AFTER_LEAVE.waiting
        with self._failures_recorded("num_nodes_waiting"):
            return self._outage.ask(self.membership_status, MembershipStatus(0, False, "")).waiting

    def membership_status(self) -> MembershipStatus:
        """Return whether this member must join again, and log each new reason."""
        status = self._ask_as_agent()
        if status.reason and status.reason != self._logged_reason:
            level = logging.WARNING if status.stale and not self.rendezvous.has_agent else logging.INFO
            logger.log(level, "run %r: %s", self.run_id, status.reason)
            self._record_event("num_nodes_waiting", status.reason)
        self._logged_reason = status.reason
        return status

    def leave(self) -> None:
        """Take this node out of the run at once, and let the others go on without it.

        The members are told to join again. Any thread may call this: a ``next_rendezvous`` that waits, or comes later,
        raises ``RendezvousClosedError``. The host of a TCPStore goes on serving it until ``shutdown`` returns.
        """
        self._departure.leave()

    def shutdown(self) -> bool:
        """Leave the run, and release this handler's threads and connections. Any thread may call this.

        As in PyTorch, a member also closes the run for all nodes, and so does a handler that has never tried to join.
        To let the others go on, call ``leave`` first. The run also stays open in these cases:

        * The node waits in ``next_rendezvous``, which then raises ``RendezvousClosedError``, or it has timed out there.
        * At least MIN other nodes have already gone on without this member.
        * An exception is being handled, as in a ``finally`` block. Only ``ChildFailedError`` closes the run, as failed.

        The host of a TCPStore that has left, or was left behind, waits here for as long as the open run has nodes.

        Returns:
            False if the store has not answered in time. The log says why.
        """
        return self._departure.shut_down(self.end_job)

    def _mark_success(self) -> None:
        """Create the key of PyTorch's exit barrier, as a sign that the job has succeeded.

        Without our agent the job has no record, so a standby believes its success only if it finds this key.
        """
        run, store = self.rendezvous, self._round_store

        def mark() -> None:
            try:
                if store is not None and not run.is_closed():
                    store.add(EXIT_COUNT_KEY, 0)
            except DistError as error:
                raise RendezvousConnectionError(f"run {self.run_id!r}: could not be closed: {error}") from error

        retry_during_outage(mark, run.closing_timeout, run.where)

    def _join(self, timeout: float | None, **worker_store: Any) -> RendezvousInfo:
        """No line may run after a success, because Ctrl-C there would leave a member whose rank nobody has."""
        if self._departure.is_replaced:
            raise departure_error(self.run_id)
        try:
            return self.rendezvous.join(lambda: self._become_member(timeout, worker_store))
        except Exception:
            with self._failures_recorded("next_rendezvous"):
                raise

    def _become_member(self, timeout: float | None, worker_store: dict[str, Any]) -> RendezvousInfo:
        self.rendezvous.prepare_worker_store(self.local_addr, **worker_store)
        started = time.monotonic()
        self._record_event("next_rendezvous", f"joining run {self.run_id!r}")
        version, rank, world_size = self.rendezvous.rendezvous_barrier(timeout)
        while True:
            store = self.rendezvous.setup_kv_store(version)
            try:
                bootstrap = self.rendezvous.bootstrap(version, rank, store)
                break
            except SupersededError as ended:
                logger.warning("run %r: joining again: %s", self.run_id, ended)
                self._record_event("next_rendezvous", f"joining again: {ended}", rank=rank)
                version, rank, world_size = self.rendezvous.join_by_deadline()
        self._outage.note_answer()
        self._logged_reason = ""
        self._round_store = None if self.rendezvous.has_agent else store
        address = f"{bootstrap.master_addr}:{bootstrap.master_port}"
        if (trace := self.rendezvous.trace) is not None:
            trace.record_joined(version, rank, world_size, address)
        joined = f"joined as rank {rank} of {world_size} in version {version} after {time.monotonic() - started:.2f} s"
        self._record_event("next_rendezvous", joined, rank=rank, master=address)
        store.should_abort = AbortCheck(self._must_abort_wait)
        return RendezvousInfo(store, rank, world_size, bootstrap)

    def _must_abort_wait(self) -> bool:
        if (agent := self.rendezvous.consultation.agent) is None:
            return self.rendezvous.should_abort_wait()
        return agent.must_abort_wait(is_stale=self._ask_as_agent().stale)

    def _ask_as_agent(self) -> MembershipStatus:
        """Return the membership status, and feed the watchdog: an agent that asks about its round is not blocked."""
        self.rendezvous.consultation.watchdog.feed()
        return self.rendezvous.membership_status()

    @contextmanager
    def _failures_recorded(self, call: str) -> Iterator[None]:
        try:
            yield
        except NoPlaceError:
            raise
        except Exception as error:
            self._record_event(call, f"{type(error).__name__}: {error}", NodeState.FAILED)
            raise

    def _record_event(
        self,
        call: str,
        message: str,
        state: NodeState = NodeState.RUNNING,
        *,
        rank: int | None = None,
        master: str = "",
    ) -> None:
        """Record an event, as PyTorch's dynamic handler does."""
        construct_and_record_rdzv_event(
            self.get_run_id(),
            message,
            state,
            name=f"{type(self).__name__}.{call}",
            hostname=self.local_addr or "",
            master_endpoint=master,
            rank=rank,
        )


AnyHandler: TypeAlias = Handler[AnyRendezvous]


@contextmanager
def record_creation_failure(params: RendezvousParameters, call: str, module: str = "etcd_rendezvous") -> Iterator[None]:
    """Record a rendezvous event if the creation of a handler fails."""
    try:
        yield
    except (RendezvousError, ValueError) as error:
        message = f"{type(error).__name__}: {error}"
        construct_and_record_rdzv_event(str(params.run_id), message, NodeState.FAILED, name=f"{module}.py:{call}")
        raise
