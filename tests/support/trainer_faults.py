"""Runs a Trainer in forked workers, and injects faults into it."""

import importlib
import os
import signal
import sys
from pathlib import Path

import forked_workers
from forked_workers import ask_for
from frameworks import FRAMEWORKS
from worker_costs import remember_installed_packages

from rallypoint.testing.processes.imports import lasting_objects


def import_trainer(*more_modules):
    """Import what each worker would."""
    sys.path.append(str(FRAMEWORKS))
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    with lasting_objects():
        for name in "transformers.trainer", "rallypoint.impl.training.trainer.training", *more_modules:
            importlib.import_module(name)
    remember_installed_packages()
    forked_workers.MAX_ROUNDS = 16


def inject(faults, point, trainer):
    """A fault is a point, a step, and the ranks that are killed there once, or a command."""
    rank, step = trainer.args.process_index, trainer.state.global_step
    victims, done = faults.get((point, step), ()), Path(f"fault-{point}-{step}")
    if not victims or (done.is_symlink() and os.readlink(done) != os.environ["RALLYPOINT_ROUND"]):
        return
    if rank in ([0] if victims == "join" else victims):
        Path(f"link-{rank}").symlink_to(os.environ["RALLYPOINT_ROUND"])
        Path(f"link-{rank}").replace(done)
        ask_for("join") if victims == "join" else os.kill(os.getpid(), signal.SIGKILL)
