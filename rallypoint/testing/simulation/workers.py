"""Stand-ins for the two classes through which an agent reaches the processes of its workers."""

from __future__ import annotations

import signal
from collections.abc import Iterable, Mapping
from typing import Any

from torch.distributed.elastic.multiprocessing.api import RunProcsResult, SignalException
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.testing.simulation.kernel import WaitQueue, current_process, wall_time
from rallypoint.testing.simulation.training import Agent, WorkerProcess

GUARD_LATENCY_S = 0.002


def _current_agent() -> Agent:
    process = current_process()
    assert isinstance(process, Agent)
    return process


def _raise_signal_exception(number: int, frame: object) -> None:
    raise SignalException(f"process {current_process().pid} has received signal {number}", signal.Signals(number))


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


class WorkerProcesses:
    """The class of this name in ``impl/agent/processes.py``, with its guard. That also acts for a paused agent."""

    def __init__(self) -> None:
        self.environment: dict[str, str] = {}
        self.failed = self.killed = False
        self._agent = _current_agent()
        self._workers: list[WorkerProcess] = []
        self._exits = WaitQueue()
        self._deadline: float | None = None
        self._is_closed = False
        self._agent.on_death.append(lambda: self._agent.world.call_later(GUARD_LATENCY_S, self._kill_workers))

    def limit_lifetime(self, seconds: float | None) -> None:
        world = self._agent.world
        self._deadline = None if seconds is None else world.now + seconds
        if seconds is not None:
            world.call_later(max(0.0, seconds), self._enforce, self._deadline)

    def watch(self, pids: Iterable[int]) -> None:
        wanted = set(pids)
        self._workers = [worker for worker in self._agent.training.workers if worker.record.pid in wanted]
        for worker in self._workers:
            worker.on_exit.append(self._exits.wake_all)

    def wait(self, seconds: float) -> None:
        if self._exits.wait_until(self._ended_workers, seconds):
            for worker in self._ended_workers():
                self._workers.remove(worker)
                self.failed |= worker.exit_code != 0
                self.killed |= (worker.exit_code or 0) < 0

    def close(self) -> None:
        self._kill_workers()
        self._workers, self._is_closed = [], True

    def _ended_workers(self) -> list[WorkerProcess]:
        return [worker for worker in self._workers if worker.exit_code is not None]

    def _enforce(self, deadline: float) -> None:
        if self._deadline == deadline:
            self._kill_workers()

    def _kill_workers(self) -> None:
        if not self._is_closed:
            for worker in list(self._agent.workers):
                worker.send_signal(signal.SIGKILL)
