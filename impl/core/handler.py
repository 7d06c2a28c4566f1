"""PyTorch's ``RendezvousHandler`` interface and its events, for every protocol."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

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

from rallypoint.impl.core.errors import (
    AbortCheck,
    JoinInterruptedError,
    NoPlaceError,
    SupersededError,
    departure_error,
    outcome_proved_by,
)
from rallypoint.impl.core.leases import KEEPER
from rallypoint.impl.core.options import DEFAULTS, Options, list_agent_options
from rallypoint.impl.core.outage import OutageTolerance, retry_during_outage
from rallypoint.impl.core.policy import JoinPolicy
from rallypoint.impl.core.rendezvous import LEAVE_TIMEOUT_S, REQUEST_TIMEOUT_S, AnyRendezvous
from rallypoint.model.core.run import SUCCEEDED, MembershipStatus, is_left_behind, shutdown_closes

logger = logging.getLogger(__name__)

EXIT_BARRIER_KEY = "torchelastic/agent/terminal_state"
EXIT_COUNT_KEY = f"{EXIT_BARRIER_KEY}/num_members"  # PyTorch's barrier counts the nodes that have reached it here.

_Rendezvous_co = TypeVar("_Rendezvous_co", bound=AnyRendezvous, covariant=True)


class _Join(NamedTuple):
    """A call of ``next_rendezvous`` that is in progress."""

    pid: int
    thread: threading.Thread
    ended: threading.Event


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
        self.has_joined: bool | None = None
        """Whether the last attempt to join has succeeded. It is None before the first one."""
        self._round_store: Store | None = None
        """That of the last round, unless our agent is attached."""
        self._backend = backend
        self._agent_store = agent_store
        self._outage = OutageTolerance(rdzv_impl.timeout, rdzv_impl.where)
        self._logged_reason = ""
        self._earlier_error = sys.exc_info()[1]
        self._join_in_progress: _Join | None = None
        self._has_left = self._is_shut_down = False

    @property
    def rendezvous(self) -> _Rendezvous_co:
        return self._rdzv_impl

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
        self.rendezvous.policy = policy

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
        with self._failures_recorded("set_closed"):
            if outcome == SUCCEEDED:
                self._mark_success()
            if closed := self.rendezvous.close_run(outcome):
                self._record_event("set_closed", f"closed run {self.run_id!r}", NodeState.SUCCEEDED)
        return closed

    def num_nodes_waiting(self) -> int:
        """Return how many nodes wait to join, and at least 1 if this member must join again or has called ``leave``.

        During an outage of the store the answer is 0, so that healthy workers go on.
        """
        if self._has_left:  # Another node may have its rank by now.
            return 1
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
        if not self._has_agent:
            self._has_left = True
            if self._end_join():
                self._release()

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
        if self._has_agent:
            return True
        self._is_shut_down = True
        if not self._end_join():
            return self._is_joining_here()
        error = None if sys.exc_info()[1] is self._earlier_error else sys.exc_info()[1]
        try:
            if error is None or outcome_proved_by(error):
                self._close_without_agent(outcome_proved_by(error))
            if self._has_left and self.rendezvous.hosts_store:
                logger.warning("run %r: this node hosts the store, and stays until no other needs it", self.run_id)
                self.rendezvous.host_until_unused()
        except RendezvousError as problem:
            logger.warning("shutdown: %s", problem)
            return False
        finally:
            self._release()
        return True

    def _is_joining_here(self) -> bool:
        """Return whether the caller is a signal handler that has interrupted ``next_rendezvous``."""
        return (join := self._join_in_progress) is not None and join.thread is threading.current_thread()

    def _end_join(self) -> bool:
        """Interrupt a join in progress, and return whether it has ended. Otherwise it will clean up by itself."""
        run, join = self.rendezvous, self._join_in_progress
        if join is None or join.pid != os.getpid():
            return True
        run.interruption.set()
        if self._is_joining_here():
            return False
        if not join.ended.wait(REQUEST_TIMEOUT_S + run.slack):
            logger.warning("run %r: this node is still leaving, because %s does not answer", self.run_id, run.where)
            return False
        run.interruption.clear()
        return True

    def _release(self) -> None:
        run = self.rendezvous
        run.leave()
        KEEPER.wait_for_end(LEAVE_TIMEOUT_S)
        if self._is_shut_down:
            run.close()
        run.disconnect()

    @property
    def _has_agent(self) -> bool:
        return self.rendezvous.policy is not None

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

    def _close_without_agent(self, outcome: str) -> None:
        run = self.rendezvous
        is_member, is_new = run.is_member and not self._has_left, self.has_joined is None and not self._has_left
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
        """Join a round. If the caller gets no rank, as after Ctrl-C, the others must not count on this node.

        The join is announced before it looks for a departure, and a departure before it looks for a join. So at least
        one of them sees the other.
        """
        join = self._join_in_progress = _Join(os.getpid(), threading.current_thread(), threading.Event())
        try:
            if self._has_left or self._is_shut_down:
                raise departure_error(self.run_id)
            self.has_joined = False
            self.rendezvous.prepare_worker_store(self.local_addr, **worker_store)
            info = self._become_member(timeout)
            if self.rendezvous.interruption.is_set():
                raise departure_error(self.run_id)
            return info
        except BaseException:
            if self.rendezvous.interruption.is_set():
                self._release()
            elif self.rendezvous.is_member and not (self._has_left or self._is_shut_down):
                self.rendezvous.leave()
            raise
        finally:
            self._join_in_progress = None
            join.ended.set()

    def _become_member(self, timeout: float | None) -> RendezvousInfo:
        started = time.monotonic()
        with self._failures_recorded("next_rendezvous"):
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
        self._logged_reason, self.has_joined = "", True
        self._round_store = None if self._has_agent else store
        address = f"{bootstrap.master_addr}:{bootstrap.master_port}"
        if (trace := self.rendezvous.trace) is not None:
            trace.record_joined(version, rank, world_size, address)
        joined = f"joined as rank {rank} of {world_size} in version {version} after {time.monotonic() - started:.2f} s"
        self._record_event("next_rendezvous", joined, rank=rank, master=address)
        store.should_abort = AbortCheck(self._must_abort_wait if self._has_agent else self.rendezvous.should_abort_wait)
        return RendezvousInfo(store, rank, world_size, bootstrap)

    def _must_abort_wait(self) -> bool:
        assert self.rendezvous.policy is not None
        return self.rendezvous.policy.must_abort_wait(is_stale=self._ask_as_agent().stale)

    def _ask_as_agent(self) -> MembershipStatus:
        """Return the membership status, and feed the watchdog: an agent that asks about its round is not blocked."""
        if self.rendezvous.policy is not None:
            self.rendezvous.policy.watchdog.feed()
        return self.rendezvous.membership_status()

    @contextmanager
    def _failures_recorded(self, call: str) -> Iterator[None]:
        try:
            yield
        except NoPlaceError:
            raise
        except JoinInterruptedError:
            raise departure_error(self.run_id) from None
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
