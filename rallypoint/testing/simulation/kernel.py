"""A virtual clock, processes and threads under one seeded scheduler. It knows nothing of rallypoint.

Each thread is a greenlet. It runs until it blocks or is preempted, and computing takes no time. Everything else that
happens is a callback in one queue, ordered by time. So a seed decides the whole run.
"""

from __future__ import annotations

import gc
import itertools
import math
import random
import signal
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from heapq import heappop, heappush
from types import FrameType
from typing import Any, Protocol

import greenlet  # type: ignore[import-untyped]

from rallypoint.testing.cluster import ClusterError, LogLine

EPOCH = 1_800_000_000.0
FIRST_PID = 5_000_000  # Above Linux's largest, so that no simulated id names a real process.
WAKE_LATENCY_S = 0.0003
STALL_S = 0.05
CALLS_OF_A_BUSY_LOOP = 2000
BUSY_LOOP_STEP_S = 0.01


@dataclass(slots=True)
class Variable:
    """The value that a global variable of a module has in one process."""

    namespace: dict[str, Any]
    name: str
    value: object


class Killed(BaseException):
    """Unwinds a thread of a dead process when the world is closed."""


class Closeable(Protocol):
    def close(self) -> None: ...


class _Processor:
    """``task`` is the thread that runs. As an attribute of a class, each switch would flush Python's caches."""

    task: Task | None = None


PROCESSOR = _Processor()
CALLER: ContextVar[Task | None] = ContextVar("caller", default=None)
"""The thread for which the running one works. An operation of a handler inherits it from its call."""


class World:
    """One run. ``warnings`` has those lines of ``log`` that were logged as a warning or an error.

    ``crashes`` has the tracebacks of errors that the simulated program did not expect.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.log: list[LogLine] = []
        self.warnings: list[LogLine] = []
        self.crashes: list[str] = []
        self.uncontrolled: list[str] = []
        self.processes: list[Process] = []
        self.pids = itertools.count(FIRST_PID)
        self.scheduler = greenlet.getcurrent()
        self.is_interrupted = self.is_closed = False
        # Each run has a character of its own: on some machines threads switch often, and some are overloaded.
        self.stall_chance = self.random.choice((0.0, 0.0, 0.01, 0.1))
        self.preemption_period = self.random.choice((1000, 100, 20))
        self.calls_until_preemption = self.preemption_period
        self.queue: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self.order = itertools.count()
        self.loaded: Process | None = None

    def call_later(self, seconds: float, callback: Callable[..., object], *arguments: object) -> None:
        heappush(self.queue, (self.now + seconds, next(self.order), callback, arguments))

    def run(self, seconds: float) -> None:
        """Run for this long, or until a callback sets ``is_interrupted``."""
        end, queue = self.now + seconds, self.queue
        self.scheduler, self.is_interrupted, self.loaded = greenlet.getcurrent(), False, None
        was_collecting = gc.isenabled()
        gc.disable()  # A collection would run finalizers at a moment that no seed decides.
        try:
            while queue and queue[0][0] <= end and not self.is_interrupted:
                self.now, _, callback, arguments = heappop(queue)
                callback(*arguments)
        finally:
            self.load_globals(None)
            if was_collecting:
                gc.enable()
        if not self.is_interrupted:
            self.now = end
        if self.uncontrolled:
            raise ClusterError(self.uncontrolled[0])

    def load_globals(self, process: Process | None) -> None:
        """All processes share their modules, so each brings its own values of the variables that can change."""
        if process is not self.loaded:
            if self.loaded is not None:
                for variable in self.loaded.rebound_variables:
                    variable.value = variable.namespace[variable.name]
            if process is not None:
                for variable in process.variables:
                    variable.namespace[variable.name] = variable.value
            self.loaded = process

    def write_log(self, node: str, text: str) -> None:
        self.log.append(LogLine(self.now, node, text))

    def close(self) -> None:
        """Unwind all threads. Nothing that they still do has an effect."""
        self.scheduler, self.is_closed = greenlet.getcurrent(), True
        for process in self.processes:
            process.is_dead = True
        for process in self.processes:
            for task in list(process.tasks):
                task.unwind()
        self.load_globals(None)
        self.queue.clear()


class Process:
    """A process on the machine with this ``address``. Its first task is its main thread."""

    def __init__(self, world: World, name: str, address: str) -> None:
        self.world = world
        self.name = name
        self.address = address
        self.pid = next(world.pids)
        self.clock_offset = world.random.uniform(100, 1e6)
        self.wall_clock_offset = 0.0
        self.random = world.random
        """The source of Python's module ``random``."""
        self.exit_code: int | None = None
        self.is_dead = False
        self.pauses = 0
        self.busy_loop_s = 0.0
        """For how long its threads have run without blocking."""
        self.main: Task | None = None
        self.tasks: list[Task] = []
        self.files: dict[Closeable, None] = {}
        self.environment: dict[str, str] = {}
        self.signal_handlers: dict[int, Any] = {}
        self.exit_handlers: list[Callable[[], object]] = []
        self.on_death: list[Callable[[], object]] = []
        self.variables: list[Variable] = []
        self.rebound_variables: list[Variable] = []
        """Those that a ``global`` statement names. The others stay the same object."""
        self._deferred: list[tuple[Callable[..., object], tuple[object, ...]]] = []
        world.processes.append(self)

    def exit(self, code: int) -> None:
        """End at once, and let the kernel close the files."""
        if not self.is_dead:
            self.is_dead, self.exit_code = True, code
            for file in list(self.files):
                file.close()
            for callback in self.on_death:
                callback()

    def send_signal(self, number: int) -> None:
        handler = self.signal_handlers.get(number, signal.SIG_DFL)
        if handler == signal.SIG_DFL:
            self.exit(-number)
        elif callable(handler) and self.main is not None:
            self.main.signals.append(number)
            self.main.wake()

    def pause(self) -> None:
        self.pauses += 1

    def resume(self) -> None:
        self.pauses -= 1
        self.run_deferred()

    def defer(self, callback: Callable[..., object], *arguments: object) -> None:
        """Keep a callback until the process goes on."""
        self._deferred.append((callback, arguments))

    def run_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for callback, arguments in deferred:
            self.world.call_later(self.world.random.random() * 0.001, callback, *arguments)


class Task:
    """One thread of a process."""

    def __init__(self, process: Process, body: Callable[[], object], name: str = "MainThread") -> None:
        self.process = process
        self.world = process.world
        self.name = name
        self.is_done = False
        self.is_daemon = False
        self.pauses = 0
        self.signals: list[int] = []
        self.joiners = WaitQueue()
        self.local_values: dict[object, object] = {}
        self.thread: object = self
        self.parent = PROCESSOR.task
        """The thread that has started this one, if any."""
        self.ident = next(self.world.pids)
        self._turn = 0
        self._calls = self._countdown_at_start = 0
        self._body = body
        self._greenlet = greenlet.greenlet(self._run, self.world.scheduler)
        process.tasks.append(self)
        process.main = process.main or self
        self.wake()

    def wake(self, after: float = 0.0) -> None:
        """Make this thread run, unless something else has made it run before."""
        world = self.world
        chance = world.random.random()
        latency = world.random.random() * STALL_S if chance < world.stall_chance else chance * WAKE_LATENCY_S
        heappush(world.queue, (world.now + (after + latency), next(world.order), self._resume, (self._turn,)))

    def block(self, timeout: float = math.inf) -> None:
        """Let others run until this thread is woken, or the time is over. Then run the handlers of its signals."""
        if self.signals:
            self.wake()
        elif timeout != math.inf:
            self.wake(timeout)
        self.world.scheduler.switch()
        while self.signals:
            number = self.signals.pop(0)
            if callable(handler := self.process.signal_handlers.get(number)):
                handler(number, None)

    def pause(self) -> None:
        self.pauses += 1

    def resume(self) -> None:
        self.pauses -= 1
        self.process.run_deferred()

    def sleep(self, seconds: float) -> None:
        end = self.world.now + seconds
        self.block(seconds)
        while self.world.now < end:
            self.block(end - self.world.now)

    def allow_preemption(self) -> None:
        """Switch to other threads, if the seed says so."""
        world = self.world
        world.calls_until_preemption -= 1
        if world.calls_until_preemption <= 0:
            self.preempt()

    def preempt(self) -> None:
        """Switch to other threads for a moment. A busy loop has to let more time pass."""
        world = self.world
        calls = self._calls + self._countdown_at_start
        world.calls_until_preemption = world.random.randrange(1, 2 * world.preemption_period)
        if calls > CALLS_OF_A_BUSY_LOOP:
            self.process.busy_loop_s += BUSY_LOOP_STEP_S
            self.block(BUSY_LOOP_STEP_S)
        else:
            self.block(world.random.random() * 0.002)
        self._calls = calls

    def unwind(self) -> None:
        self.world.load_globals(self.process)
        PROCESSOR.task = self
        try:
            while self._greenlet:
                self._greenlet.throw(Killed)
        finally:
            PROCESSOR.task = None

    def _resume(self, turn: int) -> None:
        process = self.process
        if turn != self._turn or process.is_dead or self.is_done:
            return
        if process.pauses or self.pauses:
            process.defer(self._resume, turn)
            return
        world = self.world
        self._turn = turn + 1
        self._calls = 0
        self._countdown_at_start = world.calls_until_preemption
        if process is not world.loaded:
            world.load_globals(process)
        PROCESSOR.task = self
        try:
            self._greenlet.switch()
        finally:
            PROCESSOR.task = None

    @property
    def frame(self) -> FrameType | None:
        """The innermost frame of this thread, while another one runs."""
        frame: FrameType | None = self._greenlet.gr_frame
        return frame

    def _run(self) -> None:
        CALLER.set(self)
        try:
            self._body()
        except Killed:
            pass
        except Exception:
            if not self.process.is_dead:
                self.world.crashes.append(f"thread {self.name} of {self.process.name}: {traceback.format_exc()}")
        self.is_done = True
        del self._body
        self.local_values.clear()
        self.process.tasks.remove(self)
        self.joiners.wake_all()


class WaitQueue:
    """The threads that wait for something. Whoever changes it calls ``wake_all``."""

    def __init__(self) -> None:
        self.tasks: list[Task] = []

    def wait_until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Block the running thread, and return whether the condition became true in time."""
        if condition():
            return True
        task = PROCESSOR.task or current_task()
        world = task.world
        end = math.inf if timeout is None else world.now + timeout
        while world.now < end:
            self.tasks.append(task)
            try:
                task.block(end - world.now)
            finally:
                self.tasks.remove(task)
            if condition():
                return True
        return False

    def wake_all(self) -> None:
        for task in self.tasks:
            task.wake()


def current_task() -> Task:
    if PROCESSOR.task is None:
        raise ClusterError("simulated code was called outside a simulated process")
    return PROCESSOR.task


def current_process() -> Process:
    return (PROCESSOR.task or current_task()).process


def monotonic() -> float:
    """No function is called more often, so it does the work of ``allow_preemption`` itself."""
    task = PROCESSOR.task or current_task()
    world = task.world
    world.calls_until_preemption -= 1
    if world.calls_until_preemption <= 0:
        task.preempt()
    return world.now + task.process.clock_offset


def wall_time() -> float:
    task = current_task()
    return EPOCH + task.world.now + task.process.wall_clock_offset


def sleep(seconds: float) -> None:
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    current_task().sleep(seconds)
