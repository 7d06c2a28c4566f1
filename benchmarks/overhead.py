"""Measure what being watched costs a worker: its steps per second and its peak memory, relative to plain torchrun.

The workers of all launchers take turns on one core, so that a drift of the machine's speed hits them alike. The agents
run on the other cores. Plain torchrun runs twice, and its second row shows the noise. It takes under four minutes.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from launchers import C10D, OUR_C10D, Launcher

WORKER = Path(__file__).with_name("counted_training.py")
LAUNCHERS = (
    C10D,
    replace(C10D, name="c10d again"),
    OUR_C10D,
    replace(OUR_C10D, name="rallypoint-c10d, hang_timeout", conf="hang_timeout=300"),
)
TURN_S = 2.0
START_TIMEOUT_S = 180
STOP_TIMEOUT_S = 60


class Figures(NamedTuple):
    steps_per_s: float
    peak_mib: float


class Worker:
    """A worker that has begun to train. It is stopped between its turns."""

    def __init__(self, folder: Path, agent: subprocess.Popen[bytes]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not (folder / "pid").exists():
            if agent.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the training did not start:\n{(folder / 'log').read_text()}")
            time.sleep(0.1)
        self._folder, self._pid, self._seconds = folder, int((folder / "pid").read_text()), 0.0

    def take_turn(self) -> None:
        began = time.monotonic()
        os.kill(self._pid, signal.SIGCONT)
        time.sleep(TURN_S)
        os.kill(self._pid, signal.SIGSTOP)
        self._seconds += time.monotonic() - began

    def read_figures(self) -> Figures:
        steps = int.from_bytes((self._folder / "steps").read_bytes(), "little")
        peak_kib = int(Path(f"/proc/{self._pid}/status").read_text().partition("VmHWM:")[2].split()[0])
        return Figures(steps / self._seconds, peak_kib / 1024)

    def kill(self) -> None:
        os.kill(self._pid, signal.SIGKILL)


@contextmanager
def launch(launcher: Launcher, core: int) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    options = [f"--rdzv-backend={launcher.backend}", "--rdzv-endpoint=localhost:0", *launcher.settings]
    command = [sys.executable, "-m", "torch.distributed.run", *options, str(WORKER), str(core)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONHASHSEED": "0"}
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        agent = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
        try:
            yield Path(folder), agent
        finally:
            agent.terminate()
            agent.wait(STOP_TIMEOUT_S)


def measure(turns: int, core: int) -> list[Figures]:
    """Start each launcher once, and return their figures in the order of ``LAUNCHERS``."""
    with ExitStack() as stack:
        workers = []
        for folder, agent in [stack.enter_context(launch(launcher, core)) for launcher in LAUNCHERS]:
            workers.append(Worker(folder, agent))
            stack.callback(workers[-1].kill)
        for turn in range(turns):
            for worker in reversed(workers) if turn % 2 else workers:
                worker.take_turn()
        return [worker.read_figures() for worker in workers]


def describe(ratios: list[float]) -> str:
    return f"{statistics.mean(ratios):.3f} ({min(ratios):.3f}–{max(ratios):.3f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--starts", type=int, choices=range(1, 100), default=4, metavar="N", help="of each launcher")
    parser.add_argument("--turns", type=int, choices=range(1, 100), default=4, metavar="N", help="after each start")
    args = parser.parse_args()
    core, *others = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, others or [core])
    runs = [measure(args.turns, core) for _ in range(args.starts)]
    plain = Figures(*map(statistics.mean, zip(*(run[0] for run in runs), strict=True)))
    print(
        f"Under c10d, the worker makes {plain.steps_per_s:.1f} steps per second and needs {plain.peak_mib:.0f} MiB.\n"
    )
    print("| relative to c10d: mean (range) | steps per second | peak memory |\n| --- | ---: | ---: |")
    for index, launcher in enumerate(LAUNCHERS[1:], 1):
        speeds = [run[index].steps_per_s / run[0].steps_per_s for run in runs]
        peaks = [run[index].peak_mib / run[0].peak_mib for run in runs]
        print(f"| {launcher.name} | {describe(speeds)} | {describe(peaks)} |")


if __name__ == "__main__":
    main()
