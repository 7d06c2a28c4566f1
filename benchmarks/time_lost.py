"""Measure how much time a killed node costs the training of a real model, on a machine that does nothing else.

Two nodes train while a standby waits, and one is killed halfway between two checkpoints. The time lost is how much
longer the training has taken to get a few steps beyond that point than its usual pace would have needed.
All four launchers take about ten minutes on two cores, and 8 GB of memory. The exit code is 1 if one has no result.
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
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

# torch reads these when it is imported.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

from agents import POLL_INTERVAL_S, Job
from launchers import C10D_TUNED, FT, OUR_C10D, OUR_PRELOAD, Launcher
from training import FRAMEWORKS, Note

from rallypoint.live.processes.network import isolated, why_unavailable

KEEP_WORKERS = replace(OUR_C10D, name="rallypoint-c10d, keep_workers", conf="keep_workers=true")
LAUNCHERS = {launcher.name: launcher for launcher in (C10D_TUNED, FT, OUR_PRELOAD, KEEP_WORKERS)}
SCRIPT = Path(__file__).with_name("real_training.py")
STEPS_BEYOND = 3  # The first steps of a new process are slow, which counts.
RUN_TIMEOUT_S = 1200
DOWNLOAD = "import sys, transformers; transformers.GPT2LMHeadModel.from_pretrained(sys.argv[1])"


class Loss(NamedTuple):
    lost_s: float
    step_s: float
    """The median of the steps between the checkpoint and the fault."""
    repeated_steps: int


def compute_loss(notes: Sequence[Note], checkpoint: int, killed_at: float) -> Loss:
    """``notes`` are those of the surviving node, up to a step beyond the fault."""
    before = [note for note in notes if note.when <= killed_at and note.step > checkpoint]
    step_s = statistics.median(later.when - earlier.when for earlier, later in itertools.pairwise(before))
    lost_s = notes[-1].when - before[-1].when - (notes[-1].step - before[-1].step) * step_s
    return Loss(lost_s, step_s, len(notes) - len({note.step for note in notes}))


@isolated(RUN_TIMEOUT_S)
def measure(launcher: Launcher, model: str, checkpoint_steps: int) -> Loss:
    job = Job(launcher, "2", max_restarts=9)
    form = "rounds" if launcher == KEEP_WORKERS else "plain"
    job.command = [sys.executable, str(SCRIPT), model, str(checkpoint_steps), form]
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
    halfway = wait_for_step(checkpoint_steps * 3 // 2)[-1].step
    killed_at = time.monotonic()
    job.signal_node("B", signal.SIGKILL)
    return compute_loss(wait_for_step(halfway + STEPS_BEYOND), checkpoint_steps, killed_at)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="the name or folder of a GPT-2")
    parser.add_argument("--checkpoint-steps", type=int, choices=range(8, 1001), default=20, metavar="STEPS")
    names = list(LAUNCHERS)
    parser.add_argument("--launchers", nargs="+", choices=names, default=names, metavar="NAME", help="; ".join(names))
    args = parser.parse_args(arguments)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(FRAMEWORKS), os.getenv("PYTHONPATH")]))
    if not (problem := why_unavailable()) and not (FRAMEWORKS / "ready").exists():
        problem = f"{FRAMEWORKS} is missing: run `make frameworks`"
    if not problem and subprocess.run([sys.executable, "-c", DOWNLOAD, args.model], check=False).returncode:
        problem = f"the model {args.model} cannot be loaded"
    if problem:
        print(f"time_lost.py: {problem}", file=sys.stderr)
        return 2
    os.environ["HF_HUB_OFFLINE"] = "1"  # Each job has a network of its own.
    is_complete = True
    for launcher in map(LAUNCHERS.__getitem__, args.launchers):
        try:
            assert launcher.is_installed, "it is not installed (docs/reference/benchmarks.md says how to do that)"
            launcher.import_modules()
            lost_s, step_s, repeated = measure(launcher, args.model, args.checkpoint_steps)
            result = f"{lost_s:.1f} s lost, or {lost_s / step_s:.1f} steps of {step_s:.3f} s; {repeated} steps repeated"
        except (AssertionError, TimeoutError) as error:
            is_complete, result = False, f"not measured: {error}"
        print(f"{launcher.name}: {result}", flush=True)
    return int(not is_complete)


if __name__ == "__main__":
    sys.exit(main())
