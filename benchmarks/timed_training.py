"""Notes a worker's start and each of its steps in the file ``steps``. ``training.py`` installs it as ``sitecustomize``.

So the script in examples/ is the worker's own program, and ``preload`` reads it as it would read a user's.
The worker hangs when it finds the file ``hang-NODE``. With FT_HEARTBEATS set, each step sends ft_launcher a heartbeat.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from pathlib import Path
from typing import Any, NoReturn

STARTUP_STEPS = 10  # hang_timeout does not watch the first collectives of a worker.
RECIPE_STEP_S = 0.05  # This stands for the work of a device.


class Observer:
    def __init__(self) -> None:
        self._node = os.environ["JOB_NODE"]
        self._file = os.open("steps", os.O_WRONLY | os.O_APPEND)
        self._step = self._resumed_at = 0
        self._client: Any = None

    def note(self) -> None:
        os.write(self._file, f"{self._node} {os.getpid()} {time.monotonic()} {self._step}\n".encode())

    def resume(self, step: int) -> None:
        self._step = self._resumed_at = step
        if "FT_HEARTBEATS" in os.environ:
            self._client = importlib.import_module("nvidia_resiliency_ext.fault_tolerance").RankMonitorClient()
            self._client.init_workload_monitoring()

    def finish_step(self, *_: object) -> None:
        self._step += 1
        self.note()
        if self._client is not None:
            self._client.send_heartbeat()
        if self._step > self._resumed_at + STARTUP_STEPS and (order := Path(f"hang-{self._node}")).exists():
            order.unlink()
            while True:
                time.sleep(1)


def observe(script: str) -> None:
    observer = Observer()
    observer.note()
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(observer.finish_step)
    if Path(script).name != "train.py":
        register_optimizer_step_post_hook(lambda *_: time.sleep(RECIPE_STEP_S))
        return
    checkpoints = vars(importlib.import_module("rallypoint.checkpoints"))
    find = checkpoints["find_checkpoint"]

    def find_and_note(folder: Path) -> Any:
        checkpoint = find(folder)
        observer.resume(checkpoints["step_of"](checkpoint) if checkpoint else 0)
        return checkpoint

    checkpoints["find_checkpoint"] = find_and_note


def observe_when_script_starts(path: str) -> NoReturn:
    """Just before Python runs a script, also in a warm interpreter, it asks its path hooks if that is an archive."""
    if path == os.environ["TIMED_SCRIPT"]:
        observe(path)
    raise ImportError


if __name__ == "sitecustomize":
    sys.path_hooks.insert(0, observe_when_script_starts)
