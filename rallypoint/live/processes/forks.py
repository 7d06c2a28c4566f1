"""Runs tasks that mostly wait, each in a fork of this process, which saves each of them the import of torch."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Generator, Iterable
from multiprocessing import get_context
from multiprocessing.connection import Connection, Pipe, wait
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple, TypeVar

from rallypoint.live.processes.network import DIE_WITH_PARENT

_Task = TypeVar("_Task")
_Result = TypeVar("_Result")

BUSY_S = 30.0
"""An older task is taken to be idle. Up to ``IDLE_FACTOR`` times as many tasks as usual may then run."""
IDLE_FACTOR = 4


class _Fork(NamedTuple):
    task: Any
    process: BaseProcess
    started_at: float


def run_in_forks(
    function: Callable[[_Task], _Result], tasks: Iterable[_Task], at_once: int
) -> Generator[tuple[_Task, _Result | ChildProcessError], None, None]:
    """Yield each task with its result as soon as that is there. The function must have a deadline of its own.

    Closing the generator kills the forks, as does the end of this process.
    """
    left = deque(tasks)
    running: dict[Any, _Fork] = {}
    try:
        while left or running:
            busy = sum(time.monotonic() < fork.started_at + BUSY_S for fork in running.values())
            has_room = busy < at_once and len(running) < IDLE_FACTOR * at_once
            if left and has_room:
                reading, writing = Pipe(duplex=False)
                process = get_context("fork").Process(target=_run, args=(function, left[0], writing))
                process.start()
                writing.close()
                running[reading] = _Fork(left.popleft(), process, time.monotonic())
            for pipe in wait(list(running), timeout=0.2):
                result = _receive(pipe)
                fork = running.pop(pipe)
                fork.process.join()
                yield fork.task, result
    finally:
        for pipe, fork in running.items():
            fork.process.kill()
            fork.process.join()
            pipe.close()


def _receive(pipe: Any) -> Any:
    with pipe:
        try:
            return pipe.recv()
        except EOFError:
            return ChildProcessError("its process has ended without a result")


def _run(function: Callable[[_Task], object], task: _Task, pipe: Connection) -> None:
    os.setsid()  # Ctrl-C goes to the parent alone.
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(DIE_WITH_PARENT, signal.SIGKILL)
    try:
        pipe.send(function(task))
    except Exception:
        pipe.send(ChildProcessError(traceback.format_exc()))
