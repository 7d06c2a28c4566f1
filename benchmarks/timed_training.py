"""The worker of ``training.py``: runs examples/train.py, and notes its own start and each step in the file ``steps``.

It hangs when it finds the file ``hang-NODE``. With FT_HEARTBEATS set, it sends ft_launcher a heartbeat in each step.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from pathlib import Path
from typing import Any

STARTUP_STEPS = 10  # hang_timeout does not watch the first collectives of a worker.


class Observer:
    def __init__(self) -> None:
        self._node = os.environ["JOB_NODE"]
        self._file = os.open("steps", os.O_WRONLY | os.O_APPEND)
        self._step = self._resumed_at = 0
        self._client: Any = None

    def note(self) -> None:
        os.write(self._file, f"{self._node} {os.getpid()} {time.monotonic()} {self._step}\n".encode())

    def resume(self, checkpoint: dict[str, Any] | None) -> dict[str, Any] | None:
        self._step = self._resumed_at = checkpoint["step"] if checkpoint else 0
        if "FT_HEARTBEATS" in os.environ:
            self._client = importlib.import_module("nvidia_resiliency_ext.fault_tolerance").RankMonitorClient()
            self._client.init_workload_monitoring()
        return checkpoint

    def finish_step(self, *_: object) -> None:
        self._step += 1
        self.note()
        if self._client is not None:
            self._client.send_heartbeat()
        if self._step > self._resumed_at + STARTUP_STEPS and (order := Path(f"hang-{self._node}")).exists():
            order.unlink()
            while True:
                time.sleep(1)


def main() -> None:
    observer = Observer()
    observer.note()
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "examples"))
    train: Any = importlib.import_module("train")
    from torch.optim.optimizer import register_optimizer_step_post_hook

    load_checkpoint = train.load_checkpoint
    train.load_checkpoint = lambda folder: observer.resume(load_checkpoint(folder))
    register_optimizer_step_post_hook(observer.finish_step)
    train.main()


if __name__ == "__main__":
    main()
