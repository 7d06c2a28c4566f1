"""Measure how much time a killed node costs the training of a real model, on a machine that does nothing else.

Two nodes train while standbys wait, and one is killed halfway between two checkpoints. The time lost is how much
longer the training has taken to get a few steps beyond that point than its usual pace would have needed.
Each row is one job with up to three faults, and takes a few minutes. The exit code is 1 if the harness failed.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import os
import signal
import statistics
import string
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

# torch reads these when it is imported.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

from agents import POLL_INTERVAL_S, Job
from launchers import OUR_KEEP_WORKERS, TORCHFT
from machine import cpu_seconds, process_tree
from plan import (
    AGAINST_TORCHFT,
    CHECKPOINT_STEPS,
    MODEL_NAME,
    ON_REAL_MODEL,
    REAL_MODEL,
    REAL_TRAINER,
    WITHOUT_DDP,
    Run,
)
from results import TIME_LOST_RESULTS, Record, Results, Values, current_origin, surroundings
from training import FRAMEWORKS, QUIET_CPU_SHARE, Note

from rallypoint.testing.processes.network import isolated, why_unavailable

SCRIPTS = {REAL_MODEL: "real_training.py", WITHOUT_DDP: "real_training.py", REAL_TRAINER: "real_trainer.py"}
FORMS = {OUR_KEEP_WORKERS.name: "rounds", TORCHFT.name: "torchft"}
ROWS = {**ON_REAL_MODEL, "torchft": AGAINST_TORCHFT["torchft"]}
LIGHTHOUSE = "127.0.0.1:29510"
STEPS_BEYOND = 3  # The first steps of a new process are slow, which counts.
RUN_TIMEOUT_S, STEP_TIMEOUT_S = 1200, 150
DOWNLOAD = "import sys, transformers; transformers.GPT2LMHeadModel.from_pretrained(sys.argv[1])"


def compute_loss(notes: Sequence[Note], killed_at: float) -> Values:
    """``notes`` reach from the first step after a checkpoint to beyond the fault. Those before it give the pace."""
    before = [note for note in notes if note.when <= killed_at]
    step_s = statistics.median(later.when - earlier.when for earlier, later in itertools.pairwise(before))
    lost_s = notes[-1].when - before[-1].when - (notes[-1].step - before[-1].step) * step_s
    return {"lost_s": lost_s, "step_s": step_s, "repeated_steps": len(notes) - len({note.step for note in notes})}


def split_loss(notes: Sequence[Note], attempts: Sequence[tuple[float, float]], step_s: float) -> Values:
    """Return the parts of a delay without repeated steps, which add up to it.

    ``notes`` begin with the last step before the fault. ``attempts`` are the beginnings and ends of all computations
    of the next step's gradients.
    """
    broken_at, resumed_at = min(ended for _, ended in attempts), max(began for began, _ in attempts)
    return {
        "interrupted_s": broken_at - notes[0].when,
        "handover_s": resumed_at - broken_at,
        "first_step_s": notes[1].when - resumed_at - step_s,
        "later_steps_s": notes[-1].when - notes[1].when - (notes[-1].step - notes[1].step) * step_s,
    }


class RealJob(Job):
    """All its standbys start before the first fault, so that their imports slow down no step that is measured."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.launcher, str(run.size), max_restarts=99)
        script, form = Path(__file__).parent / SCRIPTS[run.part], FORMS.get(run.launcher.name, "plain")
        if run.part == WITHOUT_DDP:
            form += "-without-ddp"
        self.command = [sys.executable, str(script), MODEL_NAME, str(CHECKPOINT_STEPS), form]
        self.standbys = string.ascii_uppercase[run.size : run.size + run.faults]
        self.touch("steps")

    def read_notes(self, rank: int) -> list[Note]:
        lines = (line.split() for line in (self.path / "steps").read_text().split("\n")[:-1])
        return [Note(node, int(pid), float(when), int(done)) for node, pid, when, done, of in lines if int(of) == rank]

    def read_attempts(self, step: int) -> list[tuple[float, float]]:
        lines = (line.split() for line in (self.path / "attempts").read_text().split("\n")[:-1])
        return [(float(began), float(ended)) for of, began, ended in lines if int(of) == step]

    def wait_for_step(self, step: int) -> list[Note]:
        """Return the notes of rank 0, on whichever node it has run."""
        began = time.monotonic()
        while not (notes := self.read_notes(0)) or notes[-1].step < step:
            assert "A" not in self.exit_codes(), self.logs()
            assert time.monotonic() < (notes[-1].when if notes else began) + STEP_TIMEOUT_S, self.logs()
            time.sleep(POLL_INTERVAL_S)
        return notes

    def wait_for_idle_standbys(self) -> int:
        """Return the step of the first checkpoint at which they have finished their start."""
        for step in itertools.count(CHECKPOINT_STEPS, CHECKPOINT_STEPS):
            self.wait_for_step(step)
            began, used_s = time.monotonic(), self._sum_cpu_seconds()
            self.wait_for_step(step + 1)
            if self.are_standbys_ready((self._sum_cpu_seconds() - used_s) / (time.monotonic() - began)):
                break
        return step

    def are_standbys_ready(self, cpu_share: float) -> bool:
        return cpu_share < QUIET_CPU_SHARE

    def kill_member(self) -> None:
        """Node A hosts the store."""
        self.signal_node(max(self.read_notes(rank)[-1].node for rank in (0, 1)), signal.SIGKILL)

    def _sum_cpu_seconds(self) -> float:
        total = 0.0
        for pid in (pid for node in self.standbys for pid in process_tree(self.agents[node].pid)):
            with suppress(OSError):
                total += cpu_seconds(pid)
        return total


class TorchftJob(RealJob):
    """torchft starts no workers. So this takes a scheduler's place, and lets a standby join as soon as it kills."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        os.chdir(self.path)
        self.fork("lighthouse", self._serve_lighthouse, {})
        for node in "AB":
            self.touch(f"join-{node}")

    def add(self, nodes: str) -> None:
        for node in nodes:
            variables = {"JOB_NODE": node, "RANK": str(int(node != "A")), "TORCHFT_LIGHTHOUSE": f"http://{LIGHTHOUSE}"}
            self.fork(node, partial(os.execv, sys.executable, self.command), variables)

    def are_standbys_ready(self, cpu_share: float) -> bool:
        return all((self.path / f"ready-{node}").exists() for node in self.standbys)

    def kill_member(self) -> None:
        super().kill_member()
        self.touch(f"join-{self.standbys[0]}")
        self.standbys = self.standbys[1:]

    def _serve_lighthouse(self) -> None:
        create = importlib.import_module("torchft.coordination").LighthouseServer
        _server = create(LIGHTHOUSE, min_replicas=2, join_timeout_ms=100, heartbeat_timeout_ms=1000)
        signal.pause()


@isolated(RUN_TIMEOUT_S)
def measure(run: Run) -> list[Values]:
    """Return the values of each fault."""
    job, faults = (TorchftJob if run.launcher == TORCHFT else RealJob)(run), []
    job.add("AB")
    job.wait_for_step(1)
    job.add(job.standbys)
    for saved in itertools.islice(itertools.count(job.wait_for_idle_standbys(), CHECKPOINT_STEPS), run.faults):
        halfway = job.wait_for_step(saved + CHECKPOINT_STEPS // 2)[-1].step
        killed_at = time.monotonic()
        job.kill_member()
        notes = [note for note in job.wait_for_step(halfway + STEPS_BEYOND) if note.step > saved]
        values = compute_loss(notes, killed_at)
        values.update(lost_steps=values["lost_s"] / values["step_s"], checkpoint_steps=CHECKPOINT_STEPS)
        if (job.path / "attempts").exists() and not values["repeated_steps"]:
            since_fault = [note for note in notes if note.step >= halfway]
            values.update(split_loss(since_fault, job.read_attempts(halfway), values["step_s"]))
        if (commits := job.path / "commits").exists():
            values["commit_s"] = statistics.mean(map(float, commits.read_text().split()))
        faults.append({name: round(value, 4) for name, value in values.items()})
    return faults


def prepare() -> str:
    """Download the model, and set the variables of the jobs. Return why they cannot run, or ""."""
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(FRAMEWORKS), os.getenv("PYTHONPATH")]))
    if problem := why_unavailable():
        return problem
    if not (FRAMEWORKS / "ready").exists():
        return f"{FRAMEWORKS} is missing: run `make frameworks`"
    if subprocess.run([sys.executable, "-c", DOWNLOAD, MODEL_NAME], check=False).returncode:
        return f"the model {MODEL_NAME} cannot be loaded"
    os.environ["HF_HUB_OFFLINE"] = "1"  # Each job has a network of its own.
    return ""


def record_job(name: str, run: Run, first_number: int = 0) -> list[Record]:
    """Run one job, and print and return a record of each fault. Return none if the harness has failed."""
    run.launcher.import_modules()
    started, origin = time.monotonic(), current_origin()
    try:
        faults = measure(run)
    except (AssertionError, TimeoutError) as error:
        print(f"{name}: harness failed: {error}", flush=True)
        return []
    took = round(time.monotonic() - started, 1)
    print(f"{name}, in {took} s:", *faults, sep="\n  ", flush=True)
    return [Record(*run.key, number, took, values, "", *origin) for number, values in enumerate(faults, first_number)]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=TIME_LOST_RESULTS, help="the result file")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ON_REAL_MODEL, help="measure only these")
    args = parser.parse_args(arguments)
    if problem := prepare():
        print(f"time_lost.py: {problem}", file=sys.stderr)
        return 2
    results, code = Results(**surroundings()), 0
    for name in args.rows:
        if not (run := ROWS[name]).launcher.is_installed:
            print(f"not measured: {name} (benchmarks/README.md says how to install it)")
        elif records := record_job(name, run):
            results.add(records)
            results.save(args.out)
        else:
            code = 1
    return code


if __name__ == "__main__":
    sys.exit(main())
