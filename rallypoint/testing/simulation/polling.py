"""Lets a simulated thread wait for input on several files: sockets, pipes and the descriptors of processes."""

from __future__ import annotations

import select
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from rallypoint.testing.simulation.kernel import PROCESSOR, WaitQueue, current_task


class Readable(Protocol):
    """A file for which threads can wait."""

    readers: WaitQueue

    def is_readable(self) -> bool: ...

    def fileno(self) -> int: ...


class Descriptor(int):
    """A file descriptor that knows its file."""

    file: Any

    def __new__(cls, file: object, number: int = 3) -> Descriptor:
        descriptor = super().__new__(cls, number)
        descriptor.file = file
        return descriptor


def wait_for_input(
    files: Sequence[Readable], timeout: float | None, queue: WaitQueue, condition: Callable[[], object]
) -> bool:
    """Wait in ``queue`` until a file is readable or the condition holds, and return whether that was in time."""

    def has_news() -> object:
        for file in files:
            if file.is_readable():
                return True
        return condition()

    task = PROCESSOR.task or current_task()
    for file in files:
        file.readers.tasks.append(task)
    try:
        return queue.wait_until(has_news, timeout)
    finally:
        for file in files:
            file.readers.tasks.remove(task)


class Poll:
    """``select.poll``, for files that are read."""

    def __init__(self) -> None:
        self.files: list[Readable] = []

    def register(self, file: Readable | Descriptor, events: int = select.POLLIN) -> None:
        self.files.append(file.file if isinstance(file, Descriptor) else file)

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        timeout = None if milliseconds is None else milliseconds / 1000
        if timeout != 0 and not wait_for_input(self.files, timeout, WaitQueue(), bool):
            return []
        return [(file.fileno(), select.POLLIN) for file in self.files if file.is_readable()]
