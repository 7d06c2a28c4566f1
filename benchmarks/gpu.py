"""Measure what a step and a killed node cost on one GPU with NCCL, on a machine that does nothing else.

For a step, the workers of all launchers take turns, and each has the GPU to itself in its turn. For a killed node, the
jobs are those of time_lost.py, and their two nodes share the GPU. It takes about seven minutes.
The exit code is 1 if the harness failed.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import time_lost  # isort: skip  # It sets variables that torch reads when it is imported.
import overhead
from launchers import OUR_KEEP_WORKERS
from plan import GPU_MODELS, ON_GPU, STEP_ON_GPU
from results import GPU_RESULTS, Record, Results, current_origin, surroundings

from rallypoint.testing.processes.network import why_unavailable

WORKER = Path(__file__).with_name("gpu_training.py")
TURNS = 4
DESCRIBE = "from torch import cuda; print(cuda.get_device_name(), '.'.join(map(str, cuda.nccl.version())), sep='\\n')"


def await_turn(folder: Path, agent: subprocess.Popen[bytes]) -> float:
    """Return the seconds for a step in the turn that this worker has been given."""
    deadline = time.monotonic() + overhead.START_TIMEOUT_S
    while (folder / "turn").exists():
        if agent.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"a worker has not ended its turn:\n{(folder / 'log').read_text()}")
        time.sleep(0.01)
    return float((folder / "seconds").read_text())


def time_steps(model: str) -> list[Record]:
    """Return a record for each turn of each launcher. All workers take a first turn at once, which does not count."""
    records, origin = [], current_origin()
    with ExitStack() as stack:
        jobs = []
        for launcher in STEP_ON_GPU:
            form = "rounds" if launcher == OUR_KEEP_WORKERS else "plain"
            folder, agent = stack.enter_context(overhead.launch(launcher, WORKER, model, form))
            (folder / "turn").touch()
            jobs.append((launcher, folder, agent))
        for _, folder, agent in jobs:
            await_turn(folder, agent)
        for turn in range(TURNS):
            for launcher, folder, agent in reversed(jobs) if turn % 2 else jobs:
                began = time.monotonic()
                (folder / "turn").touch()
                values = {"step_s": round(await_turn(folder, agent), 6)}
                took = round(time.monotonic() - began, 1)
                records.append(Record(model, launcher.name, 1, turn, took, values, "", *origin))
                print(f"{model}, {launcher.name}: {values}", flush=True)
    return records


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=GPU_RESULTS, help="the result file")
    args = parser.parse_args(arguments)
    # The agents are forks of this process, so it must not use CUDA itself.
    gpu = subprocess.run([sys.executable, "-c", DESCRIBE], capture_output=True, text=True, check=False)
    missing = [f"{run.launcher.name} is not on PYTHONPATH" for run in ON_GPU if not run.launcher.is_installed]
    if problem := "torch sees no GPU" if gpu.returncode else next(iter(missing), why_unavailable()):
        print(f"gpu.py: not measured: {problem}", file=sys.stderr)
        return 2
    results = Results(**surroundings())
    results.machine["gpu"], results.versions["NCCL"] = gpu.stdout.splitlines()
    os.environ.update(JOB_DEVICE="cuda", NCCL_SOCKET_IFNAME="lo")
    for model in GPU_MODELS:
        results.add(time_steps(model))
        results.save(args.out)
    for run in reversed(ON_GPU):
        results.add(time_lost.record_job(run.launcher.name, run))
        results.save(args.out)
    return 0 if all(results.runs(*run.key) for run in ON_GPU) else 1


if __name__ == "__main__":
    sys.exit(main())
