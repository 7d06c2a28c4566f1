"""Simulated workers: how they form a process group, and how a group reacts when a member ends.

As with gloo, each worker writes its address under its rank into the store at MASTER_ADDR and MASTER_PORT, and connects
to the workers that it finds there. Nothing checks that those belong to its round.
"""

from __future__ import annotations

import math
import signal
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from rallypoint.model.agent.job.events import Event
from rallypoint.model.agent.workers.failures import SHELL_SIGNAL_BASE
from rallypoint.model.agent.workers.saves import WrittenFile
from rallypoint.model.agent.workers.status import WorkerStatus
from rallypoint.testing.agent.simulation import devices
from rallypoint.testing.agent.simulation.linux import Child, Launcher, Script
from rallypoint.testing.cluster import Join, NodeSpec, Outcome, Worker
from rallypoint.testing.simulation.kernel import current_process
from rallypoint.testing.simulation.network import Listener, Network

RETRY_S = 1.0
OVERSLEEP_S = 0.9
FORK_S = (0.001, 0.01)
START_S = (0.05, 0.3)
EXIT_S = (0.001, 0.04)
"""From a worker's last work until its process is gone. Even one that is killed takes this long."""
STOP_S = (0.01, 0.2)
NOTICE_S = (0.02, 0.3)
FINISH_S = (0.0, 0.3)
COLLECTIVES_PER_SECOND = 20
SAVED_BYTES_PER_S = 1e6
ERRORS = {Outcome.FAILED: "ValueError: the test's fault", Outcome.LOST_PEER: "RuntimeError: gloo: connection closed"}
TIMEOUT_ERROR = "RuntimeError: gloo: timed out"


class Habit(str, Enum):
    """How a worker spends the ``stop_s`` of its node."""

    HANDLER = "handler"
    """Its handler of the signal takes that long."""
    NONE = "none"
    """It ends at once."""
    CLEAN_UP = "clean-up"
    """When a collective has lost a peer, its ``finally`` block takes that long."""
    BUSY_CHILD = "busy child"
    """Unless it has finished, it leaves a child behind, which writes for that long."""
    IDLE_CHILD = "idle child"
    """Unless it has finished, it leaves a child behind, which sleeps until it gets a signal."""


@dataclass(eq=False)
class Activity:
    """Something that a worker or its child has begun, and that a signal cuts short."""

    habit: Habit | None
    """None stands for a save."""
    worker: Worker
    began_at: float
    due_at: float
    cut_at: float = math.inf

    @property
    def ends_at(self) -> float:
        return min(self.due_at, self.cut_at)

    def cut_short(self, now: float) -> None:
        if now < self.ends_at:
            self.cut_at = now


class Training:
    """All workers of a job. ``on_change`` is called whenever one starts, connects or ends.

    ``on_group`` is called whenever a group begins to train.
    """

    def __init__(
        self, network: Network, *, collectives_hang: bool, on_change: Callable[[], None], on_group: Callable[[], None]
    ) -> None:
        self.network = network
        self.world = network.world
        self.collectives_hang = collectives_hang
        self.on_change = on_change
        self._on_group = on_group
        self.traces: dict[str, bytearray] | None = None
        """The trace of each agent, if the job is traced."""
        self.request_traces: list[tuple[str, list[str]]] | None = None
        self.record_writes: list[Event] = []
        self.oversleep_s = OVERSLEEP_S
        """By how much an idle agent may be late for a poll. That saves a quarter of the simulation's work."""
        self.device_spec: devices.DeviceSpec | None = None
        """If it is set, the workers train on asynchronous devices."""
        self.joins: list[Join] = []
        self.workers: list[WorkerProcess] = []
        self.tables: dict[str, dict[int, Child]] = defaultdict(dict)
        """The processes that agents have started, by the address of their machine."""
        self.activities: list[Activity] = []
        self.ranks_by_store: dict[Listener, dict[int, WorkerProcess]] = {}
        self._groups: list[list[WorkerProcess]] = []
        self._is_finishing = False

    def call_after(self, span_s: tuple[float, float], extra_s: float, call: Callable[..., None], *args: object) -> None:
        self.world.call_later(self.world.random.uniform(*span_s) + extra_s, call, *args)

    def finish(self) -> None:
        if not self._is_finishing:
            self._is_finishing = True
            for group in self._groups:
                self._finish_group(group)

    def form_group(self, group: list[WorkerProcess]) -> None:
        """Connect workers that have found each other in a store."""
        if not self.is_connected(group):
            if any(worker.record.is_running for worker in group):
                self.world.call_later(RETRY_S, self.form_group, group)
        elif not all(worker.record.is_running for worker in group):
            for worker in group:
                if not worker.is_stopping:
                    worker.end(Outcome.LOST_PEER, 1)
        elif not any(worker.is_hung for worker in group):
            for worker in group:
                worker.group = group
                worker.record.token, worker.record.connected_at = str(group[0].record.pid), self.world.now
            self.world.write_log("", f"workers train: {' '.join(worker.record.node for worker in group)}")
            self._groups.append(group)
            for worker in group:
                worker.begin_training()
            if self.device_spec is not None:
                for worker in group:
                    worker.device = devices.Device(self.device_spec, worker.record.rank, worker)
                self._run_devices(group)
            self._on_group()
            self.on_change()
            if self._is_finishing:
                self.call_after(NOTICE_S, 0, self._finish_group, group)

    def _run_devices(self, group: list[WorkerProcess]) -> None:
        if any(worker.record.is_running for worker in group):
            devices.tick([worker.device for worker in group if worker.device], self.world.now, self.world.random)
            self.world.call_later(devices.TICK_S, self._run_devices, group)

    def _finish_group(self, group: list[WorkerProcess]) -> None:
        if any(worker.is_hung or worker.is_stopping or not worker.record.is_running for worker in group):
            return
        if not self.is_connected(group):
            self.world.call_later(RETRY_S, self._finish_group, group)
            return
        for worker in group:
            worker.group = []
            self.call_after(FINISH_S, worker.agent.spec.finish_s, worker.finish)

    def is_connected(self, group: list[WorkerProcess]) -> bool:
        addresses = {worker.agent.address for worker in group} if self.network.cuts or self.network.firewalls else ()
        return all(self.network.connects(one, other) for one in addresses for other in addresses if one < other)


class Agent(Launcher):
    """The process of one torchrun."""

    run_script: Callable[[Sequence[str]], None]
    """It runs a file of the agent's program."""
    keeper: Any
    """With ``keep_workers``, the agent's ``Keeper``."""
    history_file: Any = None

    def __init__(self, training: Training, name: str, address: str, spec: NodeSpec) -> None:
        super().__init__(training.network, name, address)
        self.training = training
        self.spec = spec
        self.workers: list[WorkerProcess] = []
        self.table = training.tables[address]
        self.channels: list[Any] = []
        self.traffic_at_last_poll = 0
        self.signalled_at: list[float] = []
        """When it has got a signal from outside."""
        self.guard: Script | None = None
        """The latest guard that it has started."""
        self.habits = [Habit(word) for word in (spec.habits or Habit.HANDLER.value).split(",")]
        self.health_checks: list[float] = []
        """When it has passed its health command."""
        self.fail_health_check: Callable[[], None] | None = None
        """Once the node is unhealthy, each health command calls it and fails."""

    def kill_all(self) -> None:
        """Kill the agent and all processes that descend from it."""
        for _ in range(2):  # A worker can leave a child behind.
            for child in [child for child in self.table.values() if child.launcher is self]:
                child.send_signal(signal.SIGKILL)
        self.exit(-signal.SIGKILL)


def current_agent() -> Agent:
    process = current_process()
    assert isinstance(process, Agent)
    return process


class Leftover(Child):
    """The child that a worker leaves behind. It has left the worker's session, and ends on any signal.

    It is connected to the workers' store, so the agent has to assume that it trains.
    """

    def __init__(self, worker: WorkerProcess, activity: Activity) -> None:
        super().__init__(worker.agent, worker.environment)
        self.lock_limit, self.is_astray = worker.lock_limit, not worker.agent.is_subreaper
        self._activity, self._world = activity, worker.agent.world
        self.on_exit.append(lambda: activity.cut_short(self._world.now))
        if activity.due_at < math.inf:
            self._world.call_later(activity.due_at - activity.began_at, self.exit, 0)

    @property
    def written_bytes(self) -> int:
        return round(1000 * self._world.now) if self._activity.habit is Habit.BUSY_CHILD else 0


class WorkerProcess(Child):
    """One worker. ``group`` has its peers while it takes part in collectives.

    ``record`` says when it has ended its work. It gets its ``exit_code`` a moment later, when its process is gone.
    """

    def __init__(self, agent: Agent, environment: Mapping[str, str]) -> None:
        super().__init__(agent, dict(environment))
        self.agent = agent
        self.record = Worker(agent.name, self.pid, environment, agent.world.now)
        self.gone_at = math.inf
        self.signalled_at: list[float] = []
        """When it has got a signal other than SIGKILL."""
        self.group: list[WorkerProcess] = []
        self.device: devices.Device | None = None
        self.is_hung = self.is_stopping = self.is_saving = self.was_killed = self._has_begun = False
        self.habit = (
            agent.habits[int(environment["LOCAL_RANK"]) % len(agent.habits)] if agent.spec.stop_s else Habit.NONE
        )
        self.has_handler = self.habit is Habit.HANDLER
        self._activities: list[Activity] = []
        self._hung_at = math.inf
        self._error = ""
        self._training = agent.training
        self._training.workers.append(self)
        agent.workers.append(self)
        self._training.call_after(START_S, agent.spec.start_s, self._join_store)
        self._training.on_change()

    @property
    def has_ended(self) -> bool:
        return not self.record.is_running

    def status(self) -> WorkerStatus:
        """Return what the worker's hook would say. A group's collectives advance until a member hangs or ends."""
        now, collectives, is_waiting = self.agent.world.now, {}, False
        if self.group and self.record.connected_at is not None:
            stalled_at = min(peer._left_collectives_at() for peer in self.group)
            is_waiting = stalled_at < min(now, self._left_collectives_at())
            seconds = min(now, stalled_at) - self.record.connected_at
            collectives["0"] = int(COLLECTIVES_PER_SECOND * max(0.0, seconds)) + is_waiting
        status = WorkerStatus(
            errors=(self._error,) if self._error else (),
            is_uncaught=bool(self._error) and not self.record.is_running,
            is_exiting=not self.record.is_running,
            collectives=collectives,
            is_in_collective=is_waiting or self._is_connecting,
            is_asynchronous=is_waiting and self._training.collectives_hang,
            has_runtime_error=self._error.startswith("RuntimeError"),
            uses_torch=True,
            is_saving=self.is_saving or (self._marks_saves and self._has_save_under_way),
        )
        return status if self.device is None else self.device.describe(status)

    @property
    def _is_connecting(self) -> bool:
        return self._has_begun and self.record.is_running and self.record.connected_at is None and not self.is_hung

    def list_written_files(self) -> list[WrittenFile]:
        files = [WrittenFile("progress", 1, is_appended=True)] if self.record.is_running else []
        if self._has_save_under_way and not self._marks_saves:
            files.append(WrittenFile("model.pt", int(SAVED_BYTES_PER_S * self.agent.world.now)))
        return files

    @property
    def _marks_saves(self) -> bool:
        """Whether this worker uses ``rallypoint.worker.saving``. The others only have a file open."""
        return self.record.rank % 2 == 1

    @property
    def _has_save_under_way(self) -> bool:
        return any(each.habit is None and self.agent.world.now < each.ends_at for each in self._activities)

    def begin_training(self) -> None:
        """Do nothing when the group has formed. Only a worker that keeps its process has a state to hand over."""

    def save(self, seconds: float) -> None:
        self._activities.append(self._begin(None, seconds))

    def fail(self, exit_code: int) -> None:
        self.end(Outcome.FAILED, exit_code if exit_code <= SHELL_SIGNAL_BASE else SHELL_SIGNAL_BASE - exit_code)

    def _begin(self, habit: Habit | None, seconds: float) -> Activity:
        now = self.agent.world.now
        self._training.activities.append(activity := Activity(habit, self.record, now, now + seconds))
        return activity

    def send_signal(self, number: int) -> None:
        """Deliver a signal to this worker.

        A worker that takes time to stop has a handler, which does not run while it hangs.
        """
        if number != signal.SIGKILL and self.record.is_running and not self.agent.is_dead:
            self.signalled_at.append(self.agent.world.now)
        if number == signal.SIGKILL or ((self.is_hung or self._error) and not self.has_handler):
            self.end(Outcome.STOPPED, -number)
        elif not (self.is_hung or self.is_stopping):
            self.is_stopping = True
            stop_s = self.agent.spec.stop_s if self.has_handler else 0
            if stop_s and self.record.is_running:
                self._activities.append(self._begin(Habit.HANDLER, stop_s))
            self._training.call_after(STOP_S, stop_s, self.end, Outcome.STOPPED, -number)

    def hang(self, timeout_s: float) -> None:
        """Make no more progress. The peers' collectives fail after the timeout."""
        self.is_hung = True
        self._hung_at = min(self._hung_at, self.agent.world.now)
        for peer in self.group:
            self.agent.world.call_later(timeout_s, peer._fail_collective, self)

    def finish(self) -> None:
        if not (self.is_hung or self.is_stopping):
            self.end(Outcome.FINISHED, 0)

    def end(self, outcome: Outcome, exit_code: int, error: str = "") -> None:
        if self.agent.world.is_closed or not self.record.is_running:
            return
        self._error = error or ERRORS.get(outcome, "")
        self.was_killed = exit_code < 0
        self.gone_at = self.agent.world.now + self.agent.world.random.uniform(*EXIT_S)
        self.agent.world.call_later(self.gone_at - self.agent.world.now, self.exit, exit_code)
        self._end_work(outcome, leaves_child=outcome is not Outcome.FINISHED)

    def _end_work(self, outcome: Outcome, *, leaves_child: bool = False) -> None:
        self.record.outcome, self.record.ended_at = outcome, self.agent.world.now
        self.agent.world.write_log(self.agent.name, f"worker with rank {self.record.rank}: {outcome.value}")
        self.agent.workers.remove(self)
        for activity in self._activities:
            activity.cut_short(self.agent.world.now)
        if self.habit in (Habit.BUSY_CHILD, Habit.IDLE_CHILD) and leaves_child:
            seconds = self.agent.spec.stop_s if self.habit is Habit.BUSY_CHILD else math.inf
            Leftover(self, self._begin(self.habit, seconds))
        if not self._training.collectives_hang and self.device is None:
            for peer in self.group:
                self._training.call_after(NOTICE_S, 0, peer._notice_loss, self)
        self._training.on_change()

    def _left_collectives_at(self) -> float:
        return min(self._hung_at, math.inf if self.record.ended_at is None else self.record.ended_at)

    def _notice_loss(self, lost: WorkerProcess) -> None:
        if not self.record.is_running:
            return
        if self._training.network.connects(self.agent.address, lost.agent.address):
            self._fail_collective(lost)
        else:
            self.agent.world.call_later(RETRY_S, self._notice_loss, lost)

    def _fail_collective(self, cause: WorkerProcess) -> None:
        if not self.group or self.is_hung or self.is_stopping or self._error or not self.record.is_running:
            return
        if self.habit is Habit.CLEAN_UP and not cause.record.is_running:
            self._error = ERRORS[Outcome.LOST_PEER]
            self._activities.append(self._begin(self.habit, self.agent.spec.stop_s))
            self.agent.world.call_later(self.agent.spec.stop_s, self.end, Outcome.LOST_PEER, 1)
        else:
            self.end(Outcome.LOST_PEER, 1, TIMEOUT_ERROR if cause.record.is_running else "")

    def _join_store(self) -> None:
        if not self.record.is_running or self.is_stopping or self.is_hung:
            return
        self._has_begun = True
        network, environment = self._training.network, self.record.environment
        address = network.names.get(environment["MASTER_ADDR"], environment["MASTER_ADDR"])
        port = int(environment["MASTER_PORT"])
        store = network.listeners.get((address, port))
        if not (store and store.server and network.connects(self.agent.address, address, port)) or store.process.pauses:
            self.agent.world.call_later(RETRY_S, self._join_store)
            return
        ranks = self._training.ranks_by_store.setdefault(store, {})
        ranks[self.record.rank] = self
        group = [ranks[rank] for rank in range(self.record.world_size) if rank in ranks]
        if len(group) == self.record.world_size and self in group and not any(peer.record.token for peer in group):
            self._training.form_group(group)
        else:
            self.agent.world.call_later(RETRY_S, self._watch_store, store)

    def _watch_store(self, store: Listener) -> None:
        """Let this worker fail if the store ends while it waits for its peers."""
        if not self.record.is_running or self.record.token or self.is_stopping or self.is_hung:
            return
        if store.is_closed and self._training.network.connects(self.agent.address, store.process.address):
            self.end(Outcome.LOST_PEER, 1)
        else:
            self.agent.world.call_later(RETRY_S, self._watch_store, store)
