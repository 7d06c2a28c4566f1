"""Stand-ins for the classes through which an agent reaches the processes of its workers."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from torch.distributed.elastic.multiprocessing.api import RunProcsResult, SignalException
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.impl.job.trace import encode_event
from rallypoint.impl.workers.interface import Processes
from rallypoint.model.job.events import KINDS, Event, Sent, Written
from rallypoint.model.workers.saves import WrittenFile
from rallypoint.model.workers.status import Sample, WorkerStatus
from rallypoint.model.workers.stopping import Leftover
from rallypoint.testing.simulation.kernel import WaitQueue, current_process, wall_time
from rallypoint.testing.simulation.network import Descriptor, Listener, NetworkProcess, Socket, wait_for_input
from rallypoint.testing.simulation.training import Agent, Habit, WorkerProcess

GUARD_LATENCY_S = 0.002
GUARD_CHECK_S = 0.25


def _current_agent() -> Agent:
    process = current_process()
    assert isinstance(process, Agent)
    return process


def _raise_signal_exception(number: int, frame: object) -> None:
    raise SignalException(f"process {current_process().pid} has received signal {number}", signal.Signals(number))


def check_health(command: str, timeout: float) -> None:
    """The function of this name in ``impl/workers/health.py``. A command takes no time."""
    agent = _current_agent()
    if agent.fail_health_check is not None:
        agent.fail_health_check()
    agent.health_checks.append(agent.world.now)


def is_tracing_on() -> bool:
    return _current_agent().training.traces is not None


def open_trace_file() -> Callable[[Event], None]:
    """The function of this name in ``impl/job/trace.py``. The trace stays in memory."""
    agent = _current_agent()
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
        agent = _current_agent()
        for name in agent.environment.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM").split(","):
            agent.signal_handlers[signal.Signals[name.strip()]] = _raise_signal_exception
        self.workers = {rank: WorkerProcess(agent, environment) for rank, environment in envs.items()}
        self.error_files = dict.fromkeys(envs, "")
        self._exits = WaitQueue()
        for worker in self.workers.values():
            worker.on_exit.append(self._exits.wake_all)
        ranks = ",".join(environment["RANK"] for environment in envs.values())
        agent.world.write_log(agent.name, f"workers start with ranks {ranks} of {envs[0]['WORLD_SIZE']}")

    def pids(self) -> dict[int, int]:
        return {rank: worker.record.pid for rank, worker in self.workers.items()}

    def wait(self, timeout: float) -> Any:
        """Return None while all is well. After the first failure, stop the other workers."""
        assert timeout == 0
        codes = [worker.exit_code for worker in self.workers.values()]
        if not any(codes):
            return None if None in codes else RunProcsResult(return_values=dict.fromkeys(self.workers))
        self.close()
        failures = {}
        for rank, worker in self.workers.items():
            if worker.exit_code:
                failures[rank] = ProcessFailure(rank, worker.record.pid, worker.exit_code, "")
                failures[rank].timestamp = int(wall_time())
        return RunProcsResult(failures=failures)

    def close(self, death_sig: int | None = None, timeout: float = 30) -> None:
        workers = self.workers.values()
        for worker in workers:
            worker.send_signal(death_sig or signal.SIGTERM)
        self._exits.wait_until(lambda: not any(worker.record.is_running for worker in workers), timeout)
        for worker in workers:
            worker.send_signal(signal.SIGKILL)


class Guard:
    """The class of this name in ``impl/workers/fencing.py``. The liveness socket stays open for its last word."""

    def __init__(self, listener: Listener | None, word: str) -> None:
        agent = self._agent = _current_agent()
        self._listener, self._word = listener, word.encode()
        if listener is not None:  # The agent and its guard share the socket, so it belongs to neither process.
            listener.process = NetworkProcess(agent.network, f"{agent.name} liveness", agent.address)
            listener.process.files[listener] = agent.files.pop(listener)
        agent.on_death.append(lambda: agent.world.call_later(2 * GUARD_LATENCY_S, self._say_last_word))
        self.on_start: Callable[[], None] = lambda: None
        self._start()

    @property
    def is_alive(self) -> bool:
        return self._agent.guard is not None and not self._agent.guard.is_dead

    def _start(self) -> None:
        agent = self._agent
        if agent.pauses:
            agent.defer(self._start)
        elif not agent.is_dead:
            agent.guard = NetworkProcess(agent.network, f"{agent.name} guard", agent.address)
            agent.guard.on_death.append(lambda: agent.world.call_later(GUARD_CHECK_S, self._start))
            self.on_start()

    def close(self) -> None:
        """The liveness socket is closed by then, so there is nothing left to say."""

    def _say_last_word(self) -> None:
        if self._listener is not None and not self._listener.is_closed:
            if self.is_alive:
                for connection in self._listener.connections:
                    connection.transmit(self._word)
            self._listener.close()


def create_processes(guard: Guard) -> Processes:
    return WorkerProcesses(guard)


class WorkerProcesses:
    """The class of this name in ``impl/workers/processes.py``, with its guard. That also acts for a paused agent."""

    def __init__(self, guard: Guard | None = None) -> None:
        self.exit_codes: dict[int, int | None] = {}
        self.running: set[int] = set()
        self.has_expired = False
        self._agent = _current_agent()
        self._guard = guard or Guard(None, "")
        self._guard.on_start = self._enforce_if_overdue
        self._workers: dict[int, WorkerProcess] = {}
        self._exits = WaitQueue()
        self._deadline: float | None = None
        self._is_closed = False
        self._traffic = 0
        self._statuses: dict[int, WorkerStatus] = {}
        self._agent.on_death.append(lambda: self._agent.world.call_later(GUARD_LATENCY_S, self.kill))

    def environment(self, local_rank: int) -> dict[str, str]:
        return {}

    def limit_lifetime(self, seconds: float | None) -> None:
        world = self._agent.world
        self._deadline = None if seconds is None else world.now + seconds
        if seconds is not None:
            world.call_later(max(0.0, seconds), self._enforce, self._deadline)

    def watch(self, pids: Mapping[int, int], error_files: Mapping[int, str]) -> None:
        by_pid = {worker.record.pid: worker for worker in self._agent.training.workers}
        self._workers, self.running = {local_rank: by_pid[pid] for local_rank, pid in pids.items()}, set(pids)
        for worker in self._workers.values():
            worker.on_exit += [self._exits.wake_all, self._agent.input_waiters.wake_all]
        if self.has_expired:
            self.kill()

    def wait(self, seconds: float, alarms: Sequence[Descriptor] = ()) -> None:
        sockets = [alarm.socket for alarm in alarms]
        has_news = wait_for_input(sockets, seconds, self._exits, self._ended_workers)
        if sockets and not has_news:
            has_news = self._skip_idle_polls(sockets)
        if has_news:
            for local_rank in self._ended_workers():
                self.exit_codes[local_rank] = self._workers[local_rank].exit_code
                self.running = self.running - {local_rank}

    def exit_alarms(self) -> list[Descriptor]:
        return []

    def send_signal(self, local_rank: int, number: int, *, spares_children: bool = False) -> None:
        self._workers[local_rank].send_signal(number)

    def catches(self, local_rank: int, number: int) -> bool:
        return self._workers[local_rank].has_handler

    def awaits_child(self, local_rank: int) -> bool:
        return False

    def list_leftovers(self) -> tuple[Leftover, ...]:
        """A child is known by the number of its worker."""
        now = self._agent.world.now
        children = (it.child for it in self._workers.values() if it.child is not None and now < it.child.ends_at)
        return tuple(
            Leftover(child.worker.pid, work=round(1000 * now) if child.habit is Habit.BUSY_CHILD else 0)
            for child in children
        )

    def terminate_leftover(self, pid: int) -> None:
        next(worker for worker in self._workers.values() if worker.record.pid == pid).kill_child()

    def read_samples(self) -> dict[int, Sample]:
        return {rank: Sample(status) for rank, status in self._read_hooks().items() if not status.is_exiting}

    def list_written_files(self) -> list[WrittenFile]:
        self._traffic = -1  # An agent that watches for a save is not idle, so its next poll must not be skipped.
        return [it._replace(local_rank=n) for n, worker in self._workers.items() for it in worker.list_written_files()]

    def find_device_holders(self, devices: Collection[str]) -> set[int]:
        return set()

    def kill(self) -> None:
        if not self._is_closed:
            self._agent.kill_workers()

    def read_status(self) -> dict[int, WorkerStatus]:
        return self._read_hooks()

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        return dict.fromkeys(local_ranks, "(simulated)")

    def read_traceback(self, local_rank: int) -> str:
        return ""

    def release(self) -> None:
        """Simulated workers that have finished leave no processes behind."""

    def close(self) -> None:
        self.kill()
        self._is_closed = True

    def _read_hooks(self) -> dict[int, WorkerStatus]:
        """A worker that a signal has ended has said nothing since the last question."""
        for local_rank, worker in self._workers.items():
            status = worker.status()
            if (worker.exit_code or 0) < 0:
                status = self._statuses.get(local_rank, WorkerStatus())._replace(is_exiting=True)
            self._statuses[local_rank] = status
        return dict(self._statuses)

    def _skip_idle_polls(self, sockets: Sequence[Socket]) -> bool:
        """Oversleep while an agent polls and no byte has come or gone, so that only the clock can tell it anything."""
        agent = self._agent
        inputs, traffic = agent.inputs, agent.inputs + len(agent.request_times)
        is_idle, self._traffic = traffic == self._traffic, traffic

        def has_news() -> bool:
            return agent.inputs > inputs or bool(self._ended_workers())

        return is_idle and wait_for_input(sockets, agent.training.oversleep_s, agent.input_waiters, has_news)

    def _ended_workers(self) -> list[int]:
        return [local_rank for local_rank in sorted(self.running) if self._workers[local_rank].exit_code is not None]

    def _enforce_if_overdue(self) -> None:
        if self._deadline is not None and self._deadline <= self._agent.world.now:
            self._enforce(self._deadline)

    def _enforce(self, deadline: float) -> None:
        if self._deadline == deadline and self._guard.is_alive:
            self.has_expired = True
            self.kill()
