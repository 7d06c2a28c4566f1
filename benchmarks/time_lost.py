"""Measure how much time a killed node costs the training of a real model, on a machine that does nothing else.

Two nodes train while a standby waits, and one is killed halfway between two checkpoints. The time lost is how much
longer the training has taken to get a few steps beyond that point than its usual pace would have needed.
All four launchers take about ten minutes on two cores, and 8 GB of memory. The exit code is 1 if the harness failed.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

# torch reads these when it is imported.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

from agents import POLL_INTERVAL_S, Job
from launchers import OUR_KEEP_WORKERS, Launcher
from plan import CHECKPOINT_STEPS, MODEL_NAME, ON_REAL_MODEL, REAL_MODEL, TRAINING_NODES
from results import TIME_LOST_RESULTS, Record, Results, Values, current_origin, surroundings
from training import FRAMEWORKS, Note

from rallypoint.live.processes.network import isolated, why_unavailable

SCRIPT = Path(__file__).with_name("real_training.py")
STEPS_BEYOND = 3  # The first steps of a new process are slow, which counts.
RUN_TIMEOUT_S = 1200
DOWNLOAD = "import sys, transformers; transformers.GPT2LMHeadModel.from_pretrained(sys.argv[1])"


def compute_loss(notes: Sequence[Note], killed_at: float) -> Values:
    """``notes`` are those of the surviving node, beyond the fault. The usual step is one since the checkpoint."""
    before = [note for note in notes if note.when <= killed_at and note.step > CHECKPOINT_STEPS]
    step_s = statistics.median(later.when - earlier.when for earlier, later in itertools.pairwise(before))
    lost_s = notes[-1].when - before[-1].when - (notes[-1].step - before[-1].step) * step_s
    return {"lost_s": lost_s, "step_s": step_s, "repeated_steps": len(notes) - len({note.step for note in notes})}


@isolated(RUN_TIMEOUT_S)
def measure(launcher: Launcher) -> Values:
    job = Job(launcher, str(TRAINING_NODES), max_restarts=9)
    form = "rounds" if launcher == OUR_KEEP_WORKERS else "plain"
    job.command = [sys.executable, str(SCRIPT), MODEL_NAME, str(CHECKPOINT_STEPS), form]
    job.touch("steps")

    def wait_for_step(step: int) -> list[Note]:
        while True:
            lines = (line.split() for line in (job.path / "steps").read_text().split("\n")[:-1])
            notes = [Note(node, int(pid), float(when), int(done)) for node, pid, when, done in lines if node == "A"]
            if notes and notes[-1].step >= step:
                return notes
            assert "A" not in job.exit_codes(), job.logs()
            time.sleep(POLL_INTERVAL_S)

    job.add("AB")
    wait_for_step(1)
    job.add("C")
    halfway = wait_for_step(CHECKPOINT_STEPS * 3 // 2)[-1].step
    killed_at = time.monotonic()
    job.signal_node("B", signal.SIGKILL)
    values = compute_loss(wait_for_step(halfway + STEPS_BEYOND), killed_at)
    if form == "rounds":
        values["commit_s"] = statistics.mean(map(float, (job.path / "commits").read_text().split()))
    return values


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=TIME_LOST_RESULTS, help="the result file")
    args = parser.parse_args(arguments)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(FRAMEWORKS), os.getenv("PYTHONPATH")]))
    if not (problem := why_unavailable()) and not (FRAMEWORKS / "ready").exists():
        problem = f"{FRAMEWORKS} is missing: run `make frameworks`"
    if not problem and subprocess.run([sys.executable, "-c", DOWNLOAD, MODEL_NAME], check=False).returncode:
        problem = f"the model {MODEL_NAME} cannot be loaded"
    if problem:
        print(f"time_lost.py: {problem}", file=sys.stderr)
        return 2
    os.environ["HF_HUB_OFFLINE"] = "1"  # Each job has a network of its own.
    results = Results(**surroundings())
    for launcher in ON_REAL_MODEL:
        if not launcher.is_installed:
            print(f"not measured: {launcher.name} (docs/reference/benchmarks.md says how to install it)")
            continue
        launcher.import_modules()
        started = time.monotonic()
        try:
            values = {name: round(value, 4) for name, value in measure(launcher).items()}
        except (AssertionError, TimeoutError) as error:
            print(f"{launcher.name}: harness failed: {error}")
            return 1
        print(f"{launcher.name}: {values}", flush=True)
        took = round(time.monotonic() - started, 1)
        results.add([Record(REAL_MODEL, launcher.name, TRAINING_NODES, 0, took, values, "", *current_origin())])
    results.save(args.out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
