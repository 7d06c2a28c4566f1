"""Measure what being watched costs a worker: its steps per second and its peak memory, relative to plain torchrun.

The workers of all launchers take turns on one core, so that a drift of the machine's speed hits them alike. The agents
run on the other cores. They also question a worker between its turns, so the figures overstate the cost. Plain torchrun
runs twice, and its second row shows the noise. It takes about five minutes.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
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
TURN_S = 0.25
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONHASHSEED": "0",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 20),  # Otherwise, holes in the heap change the peak memory by several per cent.
    "MALLOC_TRIM_THRESHOLD_": str(1 << 26),
}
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
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        agent = subprocess.Popen(command, cwd=folder, env=os.environ | ENVIRONMENT, stdout=log, stderr=log)
        try:
            yield Path(folder), agent
        finally:
            agent.terminate()
            agent.wait(STOP_TIMEOUT_S)


def measure(turns: int, core: int, other_cores: list[int]) -> list[Figures]:
    """Start each launcher once, and return their figures in the order of ``LAUNCHERS``."""
    with ExitStack() as stack:
        workers = []
        for folder, agent in [stack.enter_context(launch(launcher, core)) for launcher in LAUNCHERS]:
            workers.append(Worker(folder, agent))
            stack.callback(workers[-1].kill)
            for thread in Path(f"/proc/{agent.pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), other_cores)
        for turn in range(turns):
            for worker in reversed(workers) if turn % 2 else workers:
                worker.take_turn()
        return [worker.read_figures() for worker in workers]


def describe(ratios: list[float]) -> str:
    error = statistics.stdev(ratios) / len(ratios) ** 0.5 if ratios[1:] else math.nan
    return f"{statistics.mean(ratios):.3f} ± {error:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--starts", type=int, choices=range(1, 100), default=8, metavar="N", help="of each launcher")
    parser.add_argument("--turns", type=int, choices=range(1, 100), default=20, metavar="N", help="after each start")
    args = parser.parse_args()
    core, *others = sorted(os.sched_getaffinity(0))
    runs = [measure(args.turns, core, others or [core]) for _ in range(args.starts)]
    plain = Figures(*map(statistics.mean, zip(*(run[0] for run in runs), strict=True)))
    print(
        f"Under c10d, the worker makes {plain.steps_per_s:.1f} steps per second and needs {plain.peak_mib:.0f} MiB.\n"
    )
    print("| relative to c10d: mean ± standard error | steps per second | peak memory |\n| --- | ---: | ---: |")
    for index, launcher in enumerate(LAUNCHERS[1:], 1):
        speeds = [run[index].steps_per_s / run[0].steps_per_s for run in runs]
        peaks = [run[index].peak_mib / run[0].peak_mib for run in runs]
        print(f"| {launcher.name} | {describe(speeds)} | {describe(peaks)} |")


if __name__ == "__main__":
    main()
