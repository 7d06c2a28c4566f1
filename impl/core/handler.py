"""PyTorch's ``RendezvousHandler`` interface and its events, for every protocol."""

from __future__ import annotations

import logging
import sys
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

from rallypoint.impl.core.errors import AbortCheck, NoPlaceError, SupersededError, departure_error, outcome_proved_by
from rallypoint.impl.core.interruption import interrupted_by
from rallypoint.impl.core.leases import KEEPER
from rallypoint.impl.core.options import DEFAULTS, Options, list_agent_options
from rallypoint.impl.core.outage import OutageTolerance, retry_during_outage
from rallypoint.impl.core.owner import OverdueError, Owner, get_logger
from rallypoint.impl.core.policy import Consultation, JoinPolicy
from rallypoint.impl.core.rendezvous import LEAVE_TIMEOUT_S, REQUEST_TIMEOUT_S, AnyRendezvous
from rallypoint.model.calls.machine import Kind, Start
from rallypoint.model.core.run import STATUS_AFTER_LEAVE, SUCCEEDED, MembershipStatus, is_left_behind, shutdown_closes
from rallypoint.model.core.waiting import REFUSAL_S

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
        self._earlier_error = sys.exc_info()[1]
        if rdzv_impl.owner.state.has_departed:  # An earlier handler has left.
            rdzv_impl.owner = Owner()
        self._owner = rdzv_impl.owner

    @property
    def rendezvous(self) -> _Rendezvous_co:
        return self._rdzv_impl

    @property
    def has_joined(self) -> bool | None:
        """Whether the last attempt to join has succeeded. It is None before the first one."""
        return self._owner.state.has_joined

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
        if self.has_joined is None and not self._has_agent and (ignored := list_agent_options(self.options)):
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
        if self._is_replaced:
            return STATUS_AFTER_LEAVE.waiting
        with self._failures_recorded("num_nodes_waiting"):
            return self._outage.ask(self.membership_status, MembershipStatus(0, False, "")).waiting

    def membership_status(self) -> MembershipStatus:
        """Return whether this member must join again, and log each new reason."""
        status = self._ask_as_agent()
        if status.reason and status.reason != self._logged_reason:
            level = logging.WARNING if status.stale and not self._has_agent else logging.INFO
            logger.log(level, "run %r: %s", self.run_id, status.reason)
            self._record_event("num_nodes_waiting", status.reason)
        self._logged_reason = status.reason
        return status

    def leave(self) -> None:
        """Take this node out of the run at once, and let the others go on without it.

        The members are told to join again. Any thread may call this: a ``next_rendezvous`` that waits, or comes later,
        raises ``RendezvousClosedError``. The host of a TCPStore goes on serving it until ``shutdown`` returns.
        """
        if not (self._has_agent or self._is_replaced):
            self.rendezvous.depart(Kind.LEAVE, self._release)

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
        if self._has_agent or self._is_replaced:
            return True
        run, error = self.rendezvous, None if sys.exc_info()[1] is self._earlier_error else sys.exc_info()[1]
        is_overdue = None if run.hosts_store else self._is_shutdown_overdue
        try:
            run.call(Kind.SHUTDOWN, lambda start: self._shut_down(start, error), is_overdue)
        except OverdueError:
            logger.warning("shutdown: run %r: %s refuses connections or does not answer", self.run_id, run.where)
            return False
        except RendezvousError as problem:
            logger.warning("shutdown: %s", problem)
            return False
        return True

    def _shut_down(self, start: Start, error: BaseException | None) -> None:
        run = self.rendezvous
        try:
            if error is None or outcome_proved_by(error):
                self._close_without_agent(start, outcome_proved_by(error))
            if start.has_left and run.hosts_store:
                logger.warning("run %r: this node hosts the store, and stays until no other needs it", self.run_id)
                run.host_until_unused()
        finally:
            with interrupted_by(None):
                self._release(is_final=True)

    def _is_shutdown_overdue(self, seconds: float) -> bool:
        """Closing takes up to three steps: to look for the others, to mark a success, and to write."""
        run = self.rendezvous
        if seconds < REFUSAL_S:
            return False
        return seconds > 3 * (run.closing_timeout + run.slack) + REQUEST_TIMEOUT_S or run.is_store_refusing()

    def _release(self, *, is_final: bool = False) -> None:
        run = self.rendezvous
        run.leave()
        KEEPER.wait_for_end(LEAVE_TIMEOUT_S)
        if is_final:
            run.close()
        run.disconnect()

    @property
    def _has_agent(self) -> bool:
        return self.rendezvous.has_agent

    @property
    def _is_replaced(self) -> bool:
        """Whether this handler has left, and a new one uses its rendezvous."""
        return self._owner is not self.rendezvous.owner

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

    def _close_without_agent(self, start: Start, outcome: str) -> None:
        run, is_new = self.rendezvous, start.is_new
        is_member = start.is_member and run.is_member  # At the interpreter's exit, a finalizer has withdrawn it.
        closes = shutdown_closes(
            is_member=is_member, is_new=is_new, goes_on_without_it=lambda: not outcome and self._is_left_behind()
        )
        if closes and not is_member:
            self.set_closed()
        elif is_member and not (closes and self.end_job(outcome)):
            logger.warning("run %r: it goes on without this node, and stays open", self.run_id)
            run.host_until_unused()

    def _is_left_behind(self) -> bool:
        """Return whether the job goes on without this node. If the store does not tell, this raises."""
        run = self.rendezvous

        def ask() -> bool:
            others = run.living_nodes() - {run.node_id}
            return is_left_behind(others, run.bounds[0], lambda: run.is_round_over() and run.should_abort_wait())

        return retry_during_outage(ask, run.closing_timeout, run.where)

    def _join(self, timeout: float | None, **worker_store: Any) -> RendezvousInfo:
        """No line may run after a success, because Ctrl-C there would leave a member whose rank nobody has."""
        if self._is_replaced:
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
        self._round_store = None if self._has_agent else store
        address = f"{bootstrap.master_addr}:{bootstrap.master_port}"
        if (trace := self.rendezvous.trace) is not None:
            trace.record_joined(version, rank, world_size, address)
        joined = f"joined as rank {rank} of {world_size} in version {version} after {time.monotonic() - started:.2f} s"
        self._record_event("next_rendezvous", joined, rank=rank, master=address)
        store.should_abort = AbortCheck(self._must_abort_wait if self._has_agent else self.rendezvous.should_abort_wait)
        return RendezvousInfo(store, rank, world_size, bootstrap)

    def _must_abort_wait(self) -> bool:
        assert self.rendezvous.consultation.agent is not None
        return self.rendezvous.consultation.agent.must_abort_wait(is_stale=self._ask_as_agent().stale)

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
