"""Our subclass of PyTorch's ``LocalElasticAgent``, and the seam by which PyTorch's launcher comes to use it.

This is the only module that uses private names of PyTorch's agent, and ``PRIVATE_NAMES`` lists them. PyTorch starts the
workers and collects their results. The ``Supervisor`` says when, and with which ranks. ``LocalWorkers`` stops them.
"""

from __future__ import annotations

import inspect
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from torch.distributed import DistError
from torch.distributed.elastic.agent.server.api import RunResult, Worker, WorkerGroup, WorkerSpec, WorkerState
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.metrics.api import put_metric
from torch.distributed.elastic.multiprocessing import api as multiprocessing_api
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
    RendezvousStateError,
    RendezvousStoreInfo,
)
from torch.distributed.elastic.utils.api import macros
from torch.distributed.elastic.utils.store import barrier
from torch.distributed.launcher import api as launcher

from rallypoint.impl.agent.launch import describe_difference, describe_launch, read_launches
from rallypoint.impl.agent.patches import replaced, starting_from, why_no_spares
from rallypoint.impl.agent.signals import Signals
from rallypoint.impl.core.handler import AnyHandler, Handler
from rallypoint.impl.core.log import tell
from rallypoint.impl.job import story
from rallypoint.impl.job.supervisor import NodeSpec, Supervisor
from rallypoint.impl.workers.failures import with_root_cause
from rallypoint.impl.workers.hangs import HangDetector
from rallypoint.impl.workers.health import UnhealthyNodeError
from rallypoint.impl.workers.hooks import HookedFunction, startup_path
from rallypoint.impl.workers.log_folders import LogFolders
from rallypoint.impl.workers.processes import Guard, WorkerProcesses
from rallypoint.impl.workers.spares import Command, Spares
from rallypoint.impl.workers.workers import LocalWorkers, Stop
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.job.evidence import Evidence
from rallypoint.model.job.node import DEPART, EXIT, RESTART, WAIT
from rallypoint.model.job.ranks import Ranks
from rallypoint.model.job.record import FINISHING, RUNNING

logger = logging.getLogger(__name__)

ROUND_VARIABLE = "RALLYPOINT_ROUND"
FAILURES_VARIABLE = "RALLYPOINT_FAILURE_COUNT"
ATTEMPT_VARIABLE = "TORCHELASTIC_RESTART_COUNT"
EXIT_BARRIER_KEY = "torchelastic/agent/terminal_state"
DEFAULT_STOP_TIMEOUT_S = 30  # For a PyTorch that has no --shutdown-timeout.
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
    "_shutdown": 0,
    "_exit_barrier": 0,
    "_record_metrics": 1,
    "_record_worker_events": 1,
}
"""The private methods that are called or overridden here, and with how many arguments."""
PRIVATE_NAMES = (*PRIVATE_METHODS, "_remaining_restarts", "_exit_barrier_timeout", "_in_exit_barrier")
"""Any other private name is looked up as a string, with a fallback for a PyTorch that lacks it."""


class _AgentSelector(LocalElasticAgent):
    """Stands for ``LocalElasticAgent`` in PyTorch's launcher, and creates our agent for our handlers only.

    Both agents are instances of this class, so that a patch on the launcher's class reaches them.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        is_ours = cls is _AgentSelector and isinstance((args[0] if args else kwargs["spec"]).rdzv_handler, Handler)
        return super().__new__(RallypointAgent if is_ours else cls)


class RallypointAgent(_AgentSelector):
    """A ``LocalElasticAgent`` for a handler of rallypoint, with the same arguments."""

    _workers: LocalWorkers | None = None
    _result = RunResult(WorkerState.INIT)
    _action = WAIT

    def run(self, role: str = "default") -> RunResult:
        """Run this node's part of the job. A standby of a job that has succeeded returns a success without values."""
        spec = self.get_worker_group().spec
        if not isinstance(spec.rdzv_handler, Handler):
            raise TypeError("RallypointAgent needs the handler of a rallypoint backend")
        self._handler: AnyHandler = spec.rdzv_handler
        story.log_like_torchrun()
        low, high = self._handler.rendezvous.bounds
        backend, run_id = self._handler.get_backend(), self._handler.run_id
        tell(f"joining run {run_id!r} with --nnodes={low}:{high} on {self._handler.rendezvous.where} ({backend})")
        self._stop_timeout: float = getattr(self, "_shutdown_timeout", DEFAULT_STOP_TIMEOUT_S)
        self._launch = describe_launch(spec.role, spec.entrypoint, spec.args)
        self._log_folders = LogFolders()
        self._spares = Spares(self._handler.options.preload, self._spare_commands(spec))
        self._supervisor = Supervisor(self._handler, self._describe_node(spec))
        at_once = False
        with (
            closing(Guard(*self._supervisor.last_word)) as self._guard,
            story.without_traceback(RendezvousError, UnhealthyNodeError, SignalException),
            Signals() as self._signals,
        ):
            try:
                result: RunResult = super().run(role)
                return result
            except (SignalException, KeyboardInterrupt):
                at_once = True
                raise
            except UnhealthyNodeError as error:
                tell(error, logging.ERROR)  # The store's host raises it only when the others are done.
                raise
            finally:
                self._release_workers()
                self._spares.close()
                self._supervisor.leave(at_once=at_once)

    def _describe_node(self, spec: WorkerSpec) -> NodeSpec:
        return NodeSpec(
            launch=self._launch,
            workers=spec.local_world_size,
            max_restarts=spec.max_restarts,
            barrier_timeout=self._exit_barrier_timeout,
            exchange_as_pytorch=self._exchange_as_pytorch,
            was_worker_killed=lambda: self._workers is not None and self._workers.was_killed,
            stop_timeout=self._stop_timeout,
            evidence=lambda: Evidence() if self._workers is None else self._workers.evidence(),
            limit_lifetime=self._limit_lifetime,
            has_lifetime_expired=lambda: (workers := self._workers) is not None and workers.processes.has_expired,
        )

    def _limit_lifetime(self, seconds: float | None) -> None:
        if (workers := self._workers) is not None:
            workers.processes.limit_lifetime(seconds)

    def _invoke_run(self, role: str = "default") -> RunResult:
        try:
            return self._run_rounds()
        except SignalException as error:
            # The others keep their workers until this node's have ended, so that all can write one checkpoint.
            with self._signals.deferred():
                self._stop(error.sigval)
                self._signals.acknowledge()
            if self._action == EXIT and self._result.is_failed():
                tell(ChildFailedError("The workers", self._result.failures), logging.ERROR)
            self._supervisor.announce_departure(error.sigval)
            raise
        except RendezvousStateError as error:
            if str(error) == story.OTHER_COMMAND:
                spec, launches = self.get_worker_group().spec, read_launches(self._handler)
                if difference := describe_difference(self._launch, launches, spec.entrypoint, spec.args):
                    raise RendezvousStateError(f"{error}. This node's command differs in {difference}") from None
            raise

    def _run_rounds(self) -> RunResult:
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
            if self._workers is None or not self._workers.has_failed:
                raise
            tell(f"the workers have failed, and the store is lost: {error}", logging.ERROR)
            self._action = EXIT
            self._stop()
            return self._result
        except SignalException:
            raise
        except BaseException:
            self._stop()  # The others take a node that has left for one without workers.
            self._supervisor.announce_departure()
            raise
        return self._conclude()

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        """PyTorch's own method runs, with its events, metrics and log, but it is the supervisor that joins."""
        self._release_workers()
        with replaced(worker_group.spec, "rdzv_handler", _HandlerThatJoinsBy(self._join, self._handler)):
            super()._rendezvous(worker_group)

    def _join(self) -> RendezvousInfo:
        self._signals.check()
        self._spares.refill()
        self._round = self._supervisor.join()
        self._remaining_restarts = self.get_worker_group().spec.max_restarts - self._round.failures
        ranks, address = self._round.ranks, RendezvousStoreInfo(*self._round.address)
        return RendezvousInfo(self._round.info.store, ranks.group_rank, ranks.group_world_size, address)

    def _assign_worker_ranks(
        self, store: Any, group_rank: int, group_world_size: int, spec: WorkerSpec
    ) -> list[Worker]:
        ranks = self._round.ranks
        return [
            Worker(
                local_rank=index,
                global_rank=ranks.first_rank + index,
                role_rank=ranks.first_role_rank + index,
                world_size=ranks.world_size,
                role_world_size=ranks.role_world_size,
            )
            for index in range(spec.local_world_size)
        ]

    def _exchange_as_pytorch(self, info: RendezvousInfo) -> Ranks:
        first = super()._assign_worker_ranks(info.store, info.rank, info.world_size, self.get_worker_group().spec)[0]
        workers = first.global_rank, first.world_size, first.role_rank, first.role_world_size
        return Ranks(info.rank, info.world_size, *workers)

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        spec, hang_timeout = worker_group.spec, self._handler.options.hang_timeout
        self._signals.check()
        with self._signals.deferred(), ExitStack() as replacements:
            processes = WorkerProcesses(self._guard)
            hangs = HangDetector(hang_timeout, *self._round.address) if hang_timeout else None
            self._workers = LocalWorkers(processes, self._round.ranks.first_rank, hangs)
            self._result = RunResult(WorkerState.HEALTHY)
            processes.limit_lifetime(self._round.lifetime)
            if self._signals.is_active:  # PyTorch installs this handler whenever it starts workers.
                handler = self._signals.handle
                replacements.enter_context(replaced(multiprocessing_api, "_terminate_process_handler", handler))
            if callable(spec.entrypoint):
                replacements.enter_context(replaced(spec, "entrypoint", HookedFunction(spec.entrypoint)))
            if self._spares.is_enabled:
                replacements.enter_context(starting_from(self._spares))
            pids: dict[int, int] = super()._start_workers(worker_group)
            self._signals.take_over()
            error_files = {rank: env.get("TORCHELASTIC_ERROR_FILE", "") for rank, env in self._environments.items()}
            processes.watch(pids, error_files)
            self._log_folders.remember(self._round.attempt, error_files[0])
        return pids

    def _setup_local_watchdog(self, envs: dict[int, dict[str, str]]) -> None:
        """This is the one method to which PyTorch hands the workers' environments before it starts them."""
        assert self._workers is not None
        self._environments = envs
        self._log_folders.make_room(self._round.attempt, self._round.number)
        for local_rank, environment in envs.items():
            environment[ROUND_VARIABLE] = str(self._round.number)
            environment[ATTEMPT_VARIABLE] = str(self._round.attempt)
            environment[FAILURES_VARIABLE] = str(self._round.failures)
            environment.update(self._workers.processes.environment(local_rank))
            if isinstance(self.get_worker_group().spec.entrypoint, str):
                environment["PYTHONPATH"] = startup_path()
        super()._setup_local_watchdog(envs)

    def _spare_commands(self, spec: WorkerSpec) -> list[Command]:
        if not self._handler.options.preload:
            return []
        if problem := why_no_spares(spec):
            tell(f"the workers start cold in spite of preload: {problem}", logging.WARNING)
            return []
        commands = []
        for local_rank in range(spec.local_world_size):
            variables: dict[str, Any] = {
                "LOCAL_RANK": str(local_rank),
                "LOCAL_WORLD_SIZE": str(spec.local_world_size),
                "ROLE_NAME": spec.role,
                "TORCHELASTIC_MAX_RESTARTS": str(spec.max_restarts),
                "TORCHELASTIC_RUN_ID": self._handler.get_run_id(),
                "TORCHELASTIC_USE_AGENT_STORE": str(self._handler.use_agent_store),
                "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1"),
            }
            if select_device := getattr(self, "_set_local_rank_env", None):
                select_device(variables, local_rank, spec)
            arguments = macros.substitute(list(spec.args), str(local_rank))
            commands.append(Command((sys.executable, *map(str, arguments)), variables))
        return commands

    def _run_round(self) -> str:
        self._action = WAIT
        while self._action == WAIT:
            if (workers := self._wait_for_workers()) == SUCCEEDED:
                self._exit_barrier()
            else:
                self._action = self._supervisor.step(workers)
                self._spares.refill_when_due()
        return self._action

    def _wait_for_news(self) -> None:
        """Wait until something happens to the workers or to the round, but for one poll interval at most."""
        assert self._workers is not None
        if (monitor := self._supervisor.monitor) is None:
            self._workers.wait(self.get_worker_group().spec.monitor_interval)
        else:
            is_job_ending = monitor.record.phase == FINISHING
            self._workers.wait(monitor.time_to_next_step(), monitor.alarms(), is_job_ending=is_job_ending)

    def _wait_for_workers(self) -> str:
        """Wait for news, and return the state of the workers."""
        assert self._workers is not None
        self._signals.check()
        self._wait_for_news()
        if self._workers.has_failed:
            return FAILED
        # After a failure, PyTorch's poll would stop the other workers, with its own signal and timeout.
        with replaced(getattr(self, "_pcontext", None), "close", lambda *_, **__: None):
            self._poll_pytorch()
        state = self._result.state
        if state == WorkerState.FAILED:
            self._workers.note_failures({each.local_rank: each.exitcode for each in self._result.failures.values()})
            return FAILED
        if state not in (WorkerState.HEALTHY, WorkerState.SUCCEEDED):
            raise UnhealthyNodeError(f"the workers of this node are {state.name}: repair it and start it again")
        return RUNNING if state == WorkerState.HEALTHY else SUCCEEDED

    def _poll_pytorch(self, *, has_failed: bool = False) -> None:
        group = self.get_worker_group()
        if self._result.state == WorkerState.HEALTHY:
            result = self._monitor_workers(group)
            self._result = RunResult(WorkerState.FAILED, failures=result.failures) if has_failed else result
            group.state = self._result.state
            put_metric(f"workers.{group.spec.role}.remaining_restarts", self._remaining_restarts)
            put_metric(f"workers.{group.spec.role}.{group.state.name.lower()}", 1)

    def _shutdown(self, *args: Any, **kwargs: Any) -> None:
        """PyTorch finds the workers ended, and closes their logs and its own servers."""
        try:
            self._stop()
        finally:
            super()._shutdown(*args, **kwargs)

    def _stop(self, received: signal.Signals | None = None) -> None:
        """End all processes of the round, with the signal that this node or a leaving node has received."""
        if self._workers is None or self._workers.is_stopped:
            return
        if self._result.state == WorkerState.SUCCEEDED and self._action in (EXIT, DEPART):
            self._workers.processes.release()  # What they have left behind may be uploading the result.
            return
        supervisor, signals = self._supervisor, self._signals
        forwarded = min(1, len(signals.received)) if received else 0
        number = received or signal.SIGTERM
        if not received and supervisor.stop_signal in signals.handled:
            number = signal.Signals(supervisor.stop_signal)

        def attend() -> Sequence[signal.Signals]:
            nonlocal forwarded
            new = signals.received[forwarded:]
            forwarded += len(new)
            return new

        stop = Stop(
            number=number,
            timeout=self._stop_timeout,
            is_forwarded=received is not None,
            is_final=self._action != RESTART,
            has_lost_peer=supervisor.has_lost_peer,
            root_cause=supervisor.root_cause,
        )
        with signals.deferred():
            self._workers.stop(stop, attend)
            if not received or self._action == EXIT:
                self._collect_failures(self._workers)

    def _collect_failures(self, workers: LocalWorkers) -> None:
        """If the workers had failed before they were stopped, make that the result, with the right root cause."""
        first = workers.first_failure()
        if first is None or first.rank is None:
            return
        self._poll_pytorch(has_failed=True)
        failures = dict(self._result.failures)
        if first.rank not in failures:  # Of functions, PyTorch reports only one. A hung worker may have exited with 0.
            local_rank = first.rank - self._round.ranks.first_rank
            pid: Any = self.get_worker_group().workers[local_rank].id
            error_file = self._environments[local_rank].get("TORCHELASTIC_ERROR_FILE", "")
            failures = {first.rank: ProcessFailure(local_rank, pid, first.exit_code or 1, error_file)}
        notes = [first.message] if first.message and isinstance(failures[first.rank].message, str) else []
        cause = self._supervisor.root_cause
        if cause is not None and cause.rank != first.rank:
            notes.append(f"The root cause in the whole job: {cause}")
        self._result = RunResult(WorkerState.FAILED, failures=with_root_cause(failures, first.rank, *notes))

    def _exit_barrier(self) -> None:
        self._in_exit_barrier = True  # PyTorch's health check server then expects no progress from the workers.
        try:
            if self._supervisor.monitor is None:
                self._action = self._wait_as_pytorch()
                return
            while (action := self._supervisor.step(SUCCEEDED)) == WAIT:
                self._wait_for_news()
            self._action = action
        finally:
            self._in_exit_barrier = False

    def _wait_as_pytorch(self) -> str:
        info = self._round.info
        try:
            barrier(info.store, info.world_size, EXIT_BARRIER_KEY, self._exit_barrier_timeout)
        except DistError as error:
            tell(f"not all nodes have reached the exit barrier: {error}", logging.WARNING)
            while not (called_back := self._handler.num_nodes_waiting()) and self._handler.rendezvous.hosts_store:
                if self._handler.is_closed():
                    break
                self._wait_for_news()
            return RESTART if called_back else DEPART
        return EXIT

    def _conclude(self) -> RunResult:
        assert self._workers is not None
        monitor = self._supervisor.monitor
        if self._action == DEPART:
            tell("the workers of this node have finished; it exits while other nodes are still at work")
        elif monitor is None:
            self._supervisor.ending.conclude_mixed_round(FAILED if self._workers.has_failed else SUCCEEDED)
            self._stop()
        else:
            summary = self._supervisor.ending.conclude(monitor.record, was_broken=monitor.was_broken)
            deadline = time.monotonic() + TRACEBACK_WAIT_S
            while self._result.state == WorkerState.HEALTHY and time.monotonic() < deadline:
                if self._wait_for_workers() != RUNNING:
                    break
            self._stop()
            if monitor.record.phase == FAILED and not self._result.is_failed():
                self._record_metrics(RunResult(WorkerState.FAILED))
                has_finished = self._result.state == WorkerState.SUCCEEDED
                self._record_worker_events(self._result if has_finished else RunResult(WorkerState.FAILED))
                raise RendezvousClosedError(f"run {self._handler.run_id!r} is closed: {summary}")
        return self._result

    def _release_workers(self) -> None:
        if (workers := self._workers) is not None:
            self._workers = None
            workers.close()


class _HandlerThatJoinsBy:
    """The handler as PyTorch's ``_rendezvous`` gets it."""

    def __init__(self, join: Callable[[], RendezvousInfo], handler: AnyHandler) -> None:
        self.next_rendezvous = join
        self._handler = handler

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)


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
