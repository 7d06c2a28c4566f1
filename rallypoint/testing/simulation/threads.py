"""The classes of ``threading``, on the simulation's scheduler. Each operation lets other threads run first."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from queue import Empty
from typing import Any

from rallypoint.testing.simulation.kernel import PROCESSOR, Task, WaitQueue, current_task


class Lock:
    def __init__(self) -> None:
        self._owner: Task | None = None
        self._waiters = WaitQueue()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        task = PROCESSOR.task or current_task()
        task.allow_preemption()
        if self._owner is not None:
            limit = None if timeout < 0 else timeout
            if not (blocking and self._waiters.wait_until(lambda: self._owner is None, limit)):
                return False
        self._owner = task
        return True

    def release(self) -> None:
        self._owner = None
        self._waiters.wake_all()

    def locked(self) -> bool:
        return self._owner is not None

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *exception: object) -> None:
        self.release()


class RLock(Lock):
    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._owner is not current_task() and not super().acquire(blocking, timeout):
            return False
        self._depth += 1
        return True

    def release(self) -> None:
        self._depth -= 1
        if self._depth == 0:
            super().release()


class Condition:
    def __init__(self, lock: Lock | None = None) -> None:
        self._lock = lock or RLock()
        self.acquire, self.release = self._lock.acquire, self._lock.release
        self._sleepers: list[Event] = []

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *exception: object) -> None:
        self.release()

    def wait(self, timeout: float | None = None) -> bool:
        notified = Event()
        self._sleepers.append(notified)
        self.release()
        try:
            return notified.wait(timeout)
        finally:
            self.acquire()
            if notified in self._sleepers:
                self._sleepers.remove(notified)

    def wait_for(self, predicate: Callable[[], object], timeout: float | None = None) -> object:
        world = current_task().world
        end = world.now + (timeout or 0)
        while not (result := predicate()) and (timeout is None or world.now < end):
            self.wait(None if timeout is None else end - world.now)
        return result

    def notify(self, n: int = 1) -> None:
        woken, self._sleepers = self._sleepers[:n], self._sleepers[n:]
        for notified in woken:
            notified.set()

    def notify_all(self) -> None:
        self.notify(len(self._sleepers))


class Event:
    def __init__(self) -> None:
        self._flag = False
        self._waiters = WaitQueue()

    def is_set(self) -> bool:
        return self._flag

    def set(self) -> None:
        self._flag = True
        self._waiters.wake_all()

    def clear(self) -> None:
        self._flag = False

    def wait(self, timeout: float | None = None) -> bool:
        current_task().allow_preemption()
        return self._waiters.wait_until(self.is_set, timeout)


class SimpleQueue:
    def __init__(self) -> None:
        self._items: deque[object] = deque()
        self._waiters = WaitQueue()

    def put(self, item: object) -> None:
        self._items.append(item)
        self._waiters.wake_all()

    def get(self, timeout: float | None = None) -> object:
        self._waiters.wait_until(self._items.__len__, timeout)
        return self.get_nowait()

    def empty(self) -> bool:
        return not self._items

    def get_nowait(self) -> object:
        if not self._items:
            raise Empty
        return self._items.popleft()


def start_new_thread(function: Callable[..., object], args: Iterable[object]) -> None:
    Thread(target=function, args=args, daemon=True).start()


class Thread:
    def __init__(
        self,
        *,
        target: Callable[..., object] | None = None,
        name: str = "Thread",
        args: Iterable[object] = (),
        kwargs: Mapping[str, object] | None = None,
        daemon: bool = False,
    ) -> None:
        self.name = name
        self.daemon = daemon
        self._call = target, args, kwargs or {}
        self._task: Task | None = None

    def run(self) -> None:
        target, args, kwargs = self._call
        if target is not None:
            target(*args, **kwargs)

    def start(self) -> None:
        self._task = Task(current_task().process, self.run, self.name)
        self._task.is_daemon, self._task.thread = self.daemon, self
        current_task().allow_preemption()

    @property
    def ident(self) -> int | None:
        return None if self._task is None else self._task.ident

    def is_alive(self) -> bool:
        return self._task is not None and not self._task.is_done

    def join(self, timeout: float | None = None) -> None:
        if self._task is None:
            raise RuntimeError("cannot join thread before it is started")
        self._task.joiners.wait_until(lambda: not self.is_alive(), timeout)


class Timer(Thread):
    def __init__(self, interval: float, function: Callable[..., object], args: Iterable[object] = ()) -> None:
        cancelled = Event()
        self.cancel = cancelled.set
        super().__init__(target=lambda: cancelled.wait(interval) or function(*args), name="Timer")


class Local:
    """Has other attributes in each thread."""

    def __getattr__(self, name: str) -> Any:
        try:
            return (PROCESSOR.task or current_task()).local_values[self, name]
        except KeyError:
            raise AttributeError(name) from None

    def __setattr__(self, name: str, value: object) -> None:
        current_task().local_values[self, name] = value

    def __delattr__(self, name: str) -> None:
        del current_task().local_values[self, name]
