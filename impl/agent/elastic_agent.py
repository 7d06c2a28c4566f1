"""Our subclass of PyTorch's ``LocalElasticAgent``, and the seam by which PyTorch's launcher comes to use it.

This is the only module that uses private names of PyTorch's agent, and ``PRIVATE_NAMES`` lists them. PyTorch starts,
polls and stops the workers. The ``Supervisor`` says when, and with which ranks.
"""

from __future__ import annotations

import inspect
import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.distributed import DistError
from torch.distributed.elastic.agent.server.api import RunResult, Worker, WorkerGroup, WorkerSpec, WorkerState
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.metrics.api import put_metric
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
)
from torch.distributed.elastic.utils.store import barrier
from torch.distributed.launcher import api as launcher

from rallypoint.impl.agent import story
from rallypoint.impl.agent.health import UnhealthyNodeError
from rallypoint.impl.agent.launch import describe_launch
from rallypoint.impl.agent.processes import WorkerProcesses
from rallypoint.impl.agent.supervisor import NodeSpec, Supervisor
from rallypoint.impl.core.handler import AnyHandler, Handler
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.job.node import DEPART, EXIT, RESTART, WAIT
from rallypoint.model.job.ranks import Ranks
from rallypoint.model.job.record import RUNNING

logger = logging.getLogger(__name__)

ROUND_VARIABLE = "RALLYPOINT_ROUND"
EXIT_BARRIER_KEY = "torchelastic/agent/terminal_state"
TRACEBACK_WAIT_S = 1.5  # Once the job has failed, this node's workers get this long to fail with their own error.

PRIVATE_METHODS = {
    "_invoke_run": 1,
    "_initialize_workers": 1,
    "_restart_workers": 1,
    "_rendezvous": 1,
    "_assign_worker_ranks": 4,
    "_start_workers": 1,
    "_setup_local_watchdog": 1,
    "_monitor_workers": 1,
    "_exit_barrier": 0,
}
"""The private methods that are called or overridden here, and with how many arguments."""
PRIVATE_NAMES = (*PRIVATE_METHODS, "_remaining_restarts", "_exit_barrier_timeout", "_in_exit_barrier")


class RallypointAgent(LocalElasticAgent):
    """A ``LocalElasticAgent`` for a handler of rallypoint, with the same arguments."""

    _processes: WorkerProcesses | None = None
    _result = RunResult(WorkerState.INIT)

    def run(self, role: str = "default") -> RunResult:
        """Run this node's part of the job. A standby of a job that has succeeded returns a success without values."""
        spec = self.get_worker_group().spec
        if not isinstance(spec.rdzv_handler, Handler):
            raise TypeError("RallypointAgent needs the handler of a rallypoint backend")
        self._handler: AnyHandler = spec.rdzv_handler
        story.log_like_torchrun()
        low, high = self._handler.rendezvous.bounds
        backend, run_id = self._handler.get_backend(), self._handler.run_id
        story.tell(f"joining run {run_id!r} with --nnodes={low}:{high} on {self._handler.rendezvous.where} ({backend})")
        self._supervisor = Supervisor(self._handler, self._describe_node(spec))
        at_once = False
        with _sigterm_raises(), story.without_traceback(RendezvousError, UnhealthyNodeError, SignalException):
            try:
                result: RunResult = super().run(role)
                return result
            except (SignalException, KeyboardInterrupt):
                at_once = True
                raise
            except UnhealthyNodeError as error:
                story.tell(error, logging.ERROR)  # The store's host raises it only when the others are done.
                raise
            finally:
                self._release_processes()
                self._supervisor.leave(at_once=at_once)

    def _describe_node(self, spec: WorkerSpec) -> NodeSpec:
        return NodeSpec(
            describe_launch(spec.role, spec.entrypoint, spec.args),
            spec.local_world_size,
            spec.max_restarts,
            self._exit_barrier_timeout,
            self._exchange_as_pytorch,
            lambda: self._processes is not None and self._processes.killed,
            stop_timeout=getattr(self, "_shutdown_timeout", 30),
            limit_lifetime=self._limit_lifetime,
        )

    def _limit_lifetime(self, seconds: float | None) -> None:
        if (processes := self._processes) is not None:
            processes.limit_lifetime(seconds)

    def _invoke_run(self, role: str = "default") -> RunResult:
        group = self.get_worker_group()
        try:
            self._supervisor.ending.check_program()
            self._initialize_workers(group)
            while self._run_round() == RESTART:
                self._restart_workers(group)
        except RendezvousClosedError as error:
            self._supervisor.ending.accept_closed_run(error, workers_failed=self._result.is_failed())
            group.workers = []
            return RunResult(WorkerState.SUCCEEDED)
        except RendezvousConnectionError as error:
            if self._processes is None or not self._result.is_failed():
                raise
            story.tell(f"the workers have failed, and the store is lost: {error}", logging.ERROR)
            return self._result
        except BaseException:
            self._supervisor.announce_departure()
            raise
        return self._conclude()

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        self._release_processes()
        with self.record_duration("RENDEZVOUS"):
            self._round = self._supervisor.join()
        ranks, address, info = self._round.ranks, self._round.address, self._round.info
        group: Any = worker_group  # PyTorch declares these attributes as None.
        group.workers = [
            Worker(
                local_rank=index,
                global_rank=ranks.first_rank + index,
                role_rank=ranks.first_role_rank + index,
                world_size=ranks.world_size,
                role_world_size=ranks.role_world_size,
            )
            for index in range(group.spec.local_world_size)
        ]
        group.store, group.group_rank, group.group_world_size = info.store, ranks.group_rank, ranks.group_world_size
        group.master_addr = group.spec.master_addr or address.host
        group.master_port = group.spec.master_port or address.port
        self._remaining_restarts = group.spec.max_restarts - self._supervisor.restarts

    def _exchange_as_pytorch(self, info: RendezvousInfo) -> Ranks:
        first = self._assign_worker_ranks(info.store, info.rank, info.world_size, self.get_worker_group().spec)[0]
        workers = first.global_rank, first.world_size, first.role_rank, first.role_world_size
        return Ranks(info.rank, info.world_size, *workers)

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        self._processes, self._result = WorkerProcesses(), RunResult(WorkerState.HEALTHY)
        self._processes.limit_lifetime(self._round.lifetime)
        pids: dict[int, int] = super()._start_workers(worker_group)
        self._processes.watch(pids.values())
        return pids

    def _setup_local_watchdog(self, envs: dict[int, dict[str, str]]) -> None:
        """This is the one method to which PyTorch hands the workers' environments before it starts them."""
        assert self._processes is not None
        for environment in envs.values():
            environment.update({ROUND_VARIABLE: str(self._round.number), **self._processes.environment})
        super()._setup_local_watchdog(envs)

    def _run_round(self) -> str:
        assert self._processes is not None
        self._action = WAIT
        while self._action == WAIT:
            self._processes.wait(self._poll_interval())
            if self._processes.failed and self._supervisor.monitor is not None:
                # The others are told first, because PyTorch may take long to stop this node's remaining workers.
                self._action = self._supervisor.step(FAILED)
                self._poll_workers()
            elif (workers := self._poll_workers()) == SUCCEEDED:
                self._exit_barrier()
            else:
                self._action = self._supervisor.step(workers)
        return self._action

    def _poll_interval(self) -> float:
        monitor = self._supervisor.monitor
        return self.get_worker_group().spec.monitor_interval if monitor is None else monitor.poll_interval

    def _poll_workers(self) -> str:
        group = self.get_worker_group()
        if self._result.state == WorkerState.HEALTHY:
            self._result = self._monitor_workers(group)
            group.state = self._result.state
            put_metric(f"workers.{group.spec.role}.remaining_restarts", self._remaining_restarts)
            put_metric(f"workers.{group.spec.role}.{group.state.name.lower()}", 1)
        states = {WorkerState.HEALTHY: RUNNING, WorkerState.SUCCEEDED: SUCCEEDED, WorkerState.FAILED: FAILED}
        if group.state not in states:
            raise UnhealthyNodeError(f"the workers of this node are {group.state.name}: repair it and start it again")
        return states[group.state]

    def _exit_barrier(self) -> None:
        self._in_exit_barrier = True  # PyTorch's health check server then expects no progress from the workers.
        try:
            if self._supervisor.monitor is None:
                self._action = self._wait_as_pytorch()
                return
            while (action := self._supervisor.step(SUCCEEDED)) == WAIT:
                time.sleep(self._poll_interval())
            self._action = action
        finally:
            self._in_exit_barrier = False

    def _wait_as_pytorch(self) -> str:
        info = self._round.info
        try:
            barrier(info.store, info.world_size, EXIT_BARRIER_KEY, self._exit_barrier_timeout)
        except DistError as error:
            story.tell(f"not all nodes have reached the exit barrier: {error}", logging.WARNING)
            while not (called_back := self._handler.num_nodes_waiting()) and self._handler.rendezvous.hosts_store:
                if self._handler.is_closed():
                    break
                time.sleep(self._poll_interval())
            return RESTART if called_back else DEPART
        return EXIT

    def _conclude(self) -> RunResult:
        monitor = self._supervisor.monitor
        if self._action == DEPART:
            story.tell("the workers of this node have finished; it exits while other nodes are still at work")
        elif monitor is None:
            self._supervisor.ending.conclude_mixed_round(FAILED if self._result.is_failed() else SUCCEEDED)
        else:
            summary = self._supervisor.ending.conclude(monitor.record, was_broken=monitor.was_broken)
            deadline = time.monotonic() + TRACEBACK_WAIT_S
            while self._poll_workers() == RUNNING and time.monotonic() < deadline:
                time.sleep(self._poll_interval())
            if monitor.record.phase == FAILED and not self._result.is_failed():
                raise RendezvousClosedError(f"run {self._handler.run_id!r} is closed: {summary}")
        return self._result

    def _release_processes(self) -> None:
        if self._processes is not None:
            self._processes.close()
            self._processes = None


class _AgentSelector(LocalElasticAgent):
    """Stands for ``LocalElasticAgent`` in PyTorch's launcher, and creates our agent for our handlers only."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        if cls is not _AgentSelector:
            return super().__new__(cls)
        spec = args[0] if args else kwargs["spec"]
        return (RallypointAgent if isinstance(spec.rdzv_handler, Handler) else LocalElasticAgent)(*args, **kwargs)


def install_agent() -> None:
    """Make PyTorch's launcher choose our agent for our handlers. It creates the handler first, which calls this.

    With an unknown version of PyTorch, or another agent class in the launcher, the handler works alone.
    """
    current = vars(launcher).get("LocalElasticAgent")
    kind = current.func if isinstance(current, partial) else current
    alone = "%s, so a lost node may cost a restart or fail the job"
    if changed := [name for name, count in PRIVATE_METHODS.items() if not _has_method(name, count)]:
        logger.warning(alone, f"this version of PyTorch has changed its agent's {', '.join(changed)}")
    elif kind is LocalElasticAgent:
        selector = partial(_AgentSelector, **current.keywords) if isinstance(current, partial) else _AgentSelector
        vars(launcher)["LocalElasticAgent"] = selector
    elif not (kind is _AgentSelector or (isinstance(kind, type) and issubclass(kind, RallypointAgent))):
        logger.warning(alone, "PyTorch's launcher has been given an agent that is not a RallypointAgent")


def _has_method(name: str, argument_count: int) -> bool:
    try:
        inspect.signature(getattr(LocalElasticAgent, name)).bind(*[None] * (1 + argument_count))
    except (AttributeError, TypeError):
        return False
    return True


@contextmanager
def _sigterm_raises() -> Iterator[None]:
    """Let a node leave in order on SIGTERM. PyTorch installs such a handler only when it starts the first workers."""

    def interrupt(number: int, frame: object) -> None:
        raise SignalException(f"process {os.getpid()} has received SIGTERM", signal.SIGTERM)

    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is interrupt:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
