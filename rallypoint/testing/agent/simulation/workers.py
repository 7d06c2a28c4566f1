"""Stand-ins for what lies below the agent's ``WorkerProcesses``: PyTorch's start of workers, their hooks, and /proc."""

from __future__ import annotations

import io
import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from torch.distributed.elastic.multiprocessing.api import RunProcsResult, SignalException
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.impl.agent.job.trace import encode_event
from rallypoint.impl.agent.workers import guard
from rallypoint.impl.agent.workers.procfs import Connection
from rallypoint.impl.agent.workers.startup.rallypoint_hook import HOOK_VARIABLE
from rallypoint.model.agent.job.events import KINDS, Event, Sent, Written
from rallypoint.model.agent.workers.saves import WrittenFile
from rallypoint.model.agent.workers.status import Sample, Usage, WorkerStatus
from rallypoint.testing.agent.simulation import linux
from rallypoint.testing.agent.simulation.survivors import start_worker
from rallypoint.testing.agent.simulation.training import FORK_S, Leftover, WorkerProcess, current_agent
from rallypoint.testing.simulation import network, polling
from rallypoint.testing.simulation.kernel import WaitQueue, current_process, current_task, wall_time


def _raise_signal_exception(number: int, frame: object) -> None:
    raise SignalException(f"process {current_process().pid} has received signal {number}", signal.Signals(number))


def is_tracing_on() -> bool:
    return current_agent().training.traces is not None


def open_trace_file() -> Callable[[Event], None]:
    """Stand in for the function of this name in ``impl/agent/job/trace.py``. The trace stays in memory."""
    agent = current_agent()
    training = agent.training
    trace = None if training.traces is None else training.traces.setdefault(agent.name, bytearray())

    def append(event: Event) -> None:
        if trace is not None:
            trace.extend(encode_event(event))
        if (kind := KINDS[type(event).__name__]) in (Sent, Written):  # The simulated agent has its own classes.
            training.record_writes.append(kind._make(event))

    return append


class WorkerContext:
    """What PyTorch's ``start_processes`` does and returns."""

    def __init__(self, *, envs: Mapping[int, Mapping[str, str]], **_: object) -> None:
        agent = current_agent()
        for name in agent.environment.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM").split(","):
            if not callable(agent.signal_handlers.get(number := signal.Signals[name.strip()])):
                agent.signal_handlers[number] = _raise_signal_exception
        self.workers = {rank: start_worker(agent, rank, environment) for rank, environment in envs.items()}
        self.taken: set[int] = set()
        """The local ranks whose processes the agent keeps. They count as having exited with 0."""
        self.error_files = dict.fromkeys(envs, "")
        self._exits = WaitQueue()
        for worker in self.workers.values():
            worker.on_exit.append(self._exits.wake_all)
        ranks = ",".join(environment["RANK"] for environment in envs.values())
        agent.world.write_log(agent.name, f"workers start with ranks {ranks} of {envs[0]['WORLD_SIZE']}")
        current_task().sleep(len(envs) * agent.world.random.uniform(*FORK_S))  # Nobody knows their ids meanwhile.

    def pids(self) -> dict[int, int]:
        return {rank: worker.pid for rank, worker in self.workers.items()}

    def wait(self, timeout: float) -> Any:
        """Return None while all is well. After the first failure, stop the other workers."""
        assert timeout == 0
        current_task().allow_preemption()
        if not (codes := self._reap()):
            return None
        if not any(codes):
            is_done = len(codes) == len(self.workers)
            return RunProcsResult(return_values=dict.fromkeys(self.workers)) if is_done else None
        self.close()
        failures = {}
        for rank, worker in self._own_workers().items():
            if worker.exit_code:
                failures[rank] = ProcessFailure(rank, worker.pid, worker.exit_code, "")
                failures[rank].timestamp = int(wall_time())
        return RunProcsResult(failures=failures)

    def close(self, death_sig: int | None = None, timeout: float = 30) -> None:
        for number, limit_s in (death_sig or signal.SIGTERM, timeout), (signal.SIGKILL, None):
            for worker in self._own_workers().values():
                worker.send_signal(number)
            if not current_process().is_dead:
                self._exits.wait_until(lambda: len(self._reap()) == len(self.workers), limit_s)

    def _own_workers(self) -> dict[int, WorkerProcess]:
        return {rank: worker for rank, worker in self.workers.items() if rank not in self.taken}

    def _reap(self) -> list[int]:
        """Return the exit codes so far."""
        codes = [0] * len(self.taken)
        for worker in self._own_workers().values():
            if worker.exit_code is not None:
                worker.reap()
                codes.append(worker.exit_code)
        return codes


class WorkerHooks:
    """Replaces its namesake in ``impl/agent/workers/hooks.py``. A hook is always there, and answers at once."""

    def __init__(self) -> None:
        self._agent = current_agent()
        self._first = len(self._agent.training.workers)
        self._workers: dict[int, WorkerProcess] = {}
        self._statuses: dict[int, WorkerStatus] = {}

    def environment(self, local_rank: int) -> dict[str, str]:
        return {HOOK_VARIABLE: f"simulated {local_rank}"}

    def read_status(self) -> dict[int, WorkerStatus]:
        """Return each worker's status. A worker that a signal has ended has said nothing since the last question."""
        for local_rank, worker in self._connected().items():
            status = worker.status()
            if worker.was_killed:
                status = self._statuses.get(local_rank, WorkerStatus())._replace(is_exiting=True)
            self._statuses[local_rank] = status
        return dict(self._statuses)

    def pids(self) -> set[int]:
        return {worker.pid for worker in self._connected().values()}

    def list_programs(self) -> list[object]:
        return []

    def list_scripts(self) -> set[int]:
        return {worker.pid for worker in self._connected().values() if worker.record.is_running}

    def list_wrappers(self) -> set[int]:
        return set()

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        return dict.fromkeys(local_ranks, "(simulated)")

    def pid_of(self, local_rank: int) -> int | None:
        worker = self._connected().get(local_rank)
        return worker.pid if worker is not None and worker.record.is_running else None

    def descriptors(self) -> list[int]:
        return []

    def receive(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _connected(self) -> dict[int, WorkerProcess]:
        if not self._workers:
            own = (worker for worker in self._agent.training.workers[self._first :] if worker.agent is self._agent)
            self._workers = {int(it.environment["LOCAL_RANK"]): it for it in own if HOOK_VARIABLE in it.environment}
        return self._workers


class KillOnAgentDeath:
    """The class of this name in ``impl/agent/workers/fencing.py``."""

    def __init__(self, pid: int) -> None:
        self._agent = current_agent()
        self._kill = partial(linux.find_process(pid).send_signal, signal.SIGKILL)
        self._is_left_to_guard = False
        self._agent.on_death.append(self._strike)

    def leave_to_guard(self) -> None:
        if not self._agent.is_dead:  # The threads of a killed process still unwind.
            self._is_left_to_guard = True

    def cancel(self) -> None:
        self._agent.on_death.remove(self._strike)

    def _strike(self) -> None:
        if self._is_left_to_guard and self._agent.guard is not None and not self._agent.guard.is_dead:
            self._agent.guard.on_death.append(self._kill)
        else:
            self._kill()


class Poll(polling.Poll):
    """An agent that polls its workers and sockets oversleeps, if only the clock can tell it anything."""

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        if (ready := super().poll(milliseconds)) or not (milliseconds and self.files):
            return ready
        if not (isinstance(self.files[0], linux.ProcessDescriptor) and isinstance(self.files[-1], network.Socket)):
            return ready
        agent = current_agent()
        inputs, traffic = agent.inputs, agent.inputs + len(agent.request_times)
        is_idle, agent.traffic_at_last_poll = traffic == agent.traffic_at_last_poll, traffic
        if is_idle:
            seconds = agent.training.oversleep_s
            polling.wait_for_input(self.files, seconds, agent.input_waiters, lambda: agent.inputs > inputs)
        return super().poll(0)


def read_process(pid: int) -> guard.Process | None:
    if (child := linux.current_launcher().table.get(pid)) is None:
        return None
    is_guard = guard.OWNER_VARIABLE in child.environment
    return guard.Process(pid, b"python", child.parent, pid, pid, child.exit_code is None, False, 0, is_guard)


def list_processes() -> Iterator[guard.Process]:
    if not isinstance(current_process(), linux.Launcher | linux.Script) or not linux.current_launcher().table:
        return iter(())
    current_task().allow_preemption()
    return filter(None, map(read_process, list(linux.current_launcher().table)))


def open_environment(path: str, mode: str) -> io.BytesIO:
    """Stand in for ``open`` on /proc/PID/environ."""
    environment = linux.find_process(int(path.split("/")[2])).environment
    return io.BytesIO("\0".join(f"{name}={value}" for name, value in environment.items()).encode())


def catches(pid: int, number: int) -> bool:
    process = current_agent().table.get(pid)
    return isinstance(process, WorkerProcess) and process.has_handler


def read_usage(pids: Iterable[int]) -> Usage:
    processes = map(current_agent().table.get, pids)
    return Usage(written_bytes=sum(it.written_bytes for it in processes if isinstance(it, Leftover)))


def read_connections(pids: Iterable[int]) -> dict[int, list[Connection]]:
    children = (it for it in map(current_agent().table.get, pids) if isinstance(it, Leftover))
    return {it.pid: [Connection(0, int(it.environment["MASTER_PORT"]), 0)] for it in children}


def list_written_files(pid: int) -> list[WrittenFile]:
    agent = current_agent()
    agent.traffic_at_last_poll = -1  # An agent that watches for a save is not idle, so it must not oversleep.
    return process.list_written_files() if isinstance(process := agent.table.get(pid), WorkerProcess) else []


def set_subreaper(is_subreaper: bool) -> Callable[[object], None]:
    return lambda adopter: setattr(current_agent(), "is_subreaper", is_subreaper)


STAND_INS: Mapping[str, Mapping[str, object]] = {
    "rallypoint.impl.agent.workers.fencing": {"KillOnAgentDeath": KillOnAgentDeath, "list_shared_descriptors": list},
    "rallypoint.impl.agent.workers.guard": {
        "list_processes": list_processes,
        "read_process": read_process,
        "open": open_environment,
        "is_cleaner": lambda pid: False,
        "has_loaded_torch": lambda pid: True,
        "has_process_group": lambda pid: False,
        "hold_processes": lambda pids, held: [],
    },
    "rallypoint.impl.agent.workers.hooks": {"WorkerHooks": WorkerHooks},
    "rallypoint.impl.agent.workers.orphans": {
        "adopt_orphans": set_subreaper(True),
        "stop_adopting": set_subreaper(False),
    },
    "rallypoint.impl.agent.workers.procfs": {
        "catches": catches,
        "read_sample": lambda status, *_: Sample(status),
        "read_usage": read_usage,
        "read_connections": read_connections,
        "list_held_processes": lambda pid: [],
        "list_written_files": list_written_files,
    },
}
"""What the product uses in place of its own names. Behind these lies all contact with the files of real processes."""
