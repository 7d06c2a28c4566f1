"""The time from a fault to the next step of a script in examples/. Call these functions in an isolated network.

Each starts one job, and yields the values of one fault after the other.
"""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import statistics
import string
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from agents import POLL_INTERVAL_S, RECOVERY_TIMEOUT_S, START_TIMEOUT_S, Job
from launchers import Launcher
from machine import anonymous_mib, cpu_seconds, is_running, process_tree
from results import NotReachedError, Values

from rallypoint.impl.agent.workers.spares import REFILL_DELAY_S

OBSERVER = Path(__file__).with_name("timed_training.py")
EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
FRAMEWORKS = Path(__file__).resolve().parents[1] / ".venv" / "frameworks"
STABLE_STEPS = 12  # A round with fewer steps is no recovery. hang_timeout counts ten collectives as the start-up.
STANDBY_START_S = 0.7
QUIET_S = 0.3
QUIET_CPU_SHARE = 0.25
CHECKPOINT_PERIOD_S = 1.1


class Note(NamedTuple):
    """A worker has finished a step, or has started if ``step`` is 0. ``when`` is in monotonic seconds."""

    node: str
    pid: int
    when: float
    step: int


class Training(Job):
    """A job in which each place has a core. A standby shares the last one with the node that it will replace."""

    def __init__(self, launcher: Launcher, size: int, recipe: str = "") -> None:
        super().__init__(launcher, str(size), max_restarts=100)
        script = str(EXAMPLES / (f"train_{recipe}.py" if recipe else "train.py"))
        self.command = [sys.executable, script, "--steps=1000000"]
        shutil.copy(OBSERVER, self.path / "sitecustomize.py")
        path = os.pathsep.join(filter(None, [str(self.path), os.getenv("PYTHONPATH")]))
        os.environ.update(PYTHONPATH=path, TIMED_SCRIPT=script)
        self.touch("steps")
        self.members = string.ascii_uppercase[:size]
        self._cores = sorted(os.sched_getaffinity(0))[:size]
        started = time.monotonic()
        self.add(self.members)
        try:
            self.wait_for_step(started, START_TIMEOUT_S)
        except NotReachedError as error:
            raise RuntimeError(f"the training did not start ({error}):\n{self.logs()}") from None

    def add(self, nodes: str) -> None:
        all_cores = os.sched_getaffinity(0)
        for node in nodes:
            place = min(string.ascii_uppercase.index(node), len(self._cores) - 1)
            os.sched_setaffinity(0, {self._cores[place]})  # The agent and its workers inherit it.
            super().add(node)
        os.sched_setaffinity(0, all_cores)

    def latest_workers(self) -> list[list[Note]]:
        """Return the notes of each member's latest worker."""
        workers: dict[int, list[Note]] = defaultdict(list)
        for line in (self.path / "steps").read_text().split("\n")[:-1]:
            node, pid, when, step = line.split()
            workers[int(pid)].append(Note(node, int(pid), float(when), int(step)))
        by_node = {notes[0].node: notes for notes in workers.values()}
        return [by_node.get(node, []) for node in self.members]

    def wait_for_step(self, since: float, timeout: float) -> Values:
        """Return how long after ``since`` all members had new workers, and how long until these had made a step."""
        while time.monotonic() < since + timeout:
            if self.exit_codes().keys() & set(self.members):
                raise NotReachedError("the job fails")
            workers = self.latest_workers()
            if all(len(notes) > STABLE_STEPS and notes[0].when > since for notes in workers):
                started, stepped = (max(notes[index].when for notes in workers) for index in (0, 1))
                return {"restart_s": started - since, "seconds": stepped - since}
            time.sleep(POLL_INTERVAL_S)
        raise NotReachedError(f"not in {timeout:g} s") from TimeoutError(self.logs())

    def add_standby(self) -> str:
        """Start a node, and return its name when nothing but the workers is busy: all imports are then done."""
        standby = string.ascii_uppercase[len(self.agents)]
        self.add(standby)
        time.sleep(REFILL_DELAY_S if self.launcher.preloads else STANDBY_START_S)
        deadline = time.monotonic() + START_TIMEOUT_S
        while self._background_load() > QUIET_CPU_SHARE or any(map(is_running, self.warm_interpreters())):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the agents stay busy:\n{self.logs()}")
        return standby

    def warm_interpreters(self) -> list[int]:
        """They have the workers' command line, but have not started the script."""
        workers, found = {notes[0].pid for notes in self.latest_workers()}, []
        for pid in process_tree(os.getpid()) if self.launcher.preloads else ():
            with suppress(OSError):
                if pid not in workers and self.command[1] in Path(f"/proc/{pid}/cmdline").read_text():
                    found.append(pid)
        return found

    def replace_last_member(self, standby: str, number: int) -> Values:
        """Send a signal to all processes of that node, and wait for the next step."""
        cold_starts = self._count_cold_starts()
        victim, fault = self.members[-1], time.monotonic()
        self.signal_node(victim, number)
        self.members = self.members.replace(victim, standby)
        values = self.wait_for_step(fault, RECOVERY_TIMEOUT_S)
        if self._count_cold_starts() > cold_starts:
            raise NotReachedError("a worker starts cold")
        self.signal_node(victim, signal.SIGKILL)
        return values

    def _count_cold_starts(self) -> int:
        return sum(self.log(node).count(" cold") for node in self.agents)

    def _background_load(self) -> float:
        workers = {notes[0].pid for notes in self.latest_workers()}

        def total_cpu_seconds() -> float:
            total = 0.0
            for pid in set(process_tree(os.getpid())) - workers - {os.getpid()}:
                with suppress(OSError):
                    total += cpu_seconds(pid)
            return total

        before = total_cpu_seconds()
        time.sleep(QUIET_S)
        return (total_cpu_seconds() - before) / QUIET_S


def lost_seconds(before: Note, steps: Sequence[Note]) -> float:
    """Return how much longer the training took from ``before`` to the last of ``steps`` than at their usual pace.

    That counts the recovery, the steps that were repeated, and those that were slowed down.
    """
    usual = statistics.median(later.when - earlier.when for earlier, later in itertools.pairwise(steps))
    return steps[-1].when - before.when - (steps[-1].step - before.step) * usual


def _wait_for_random_phase() -> None:
    """A fault must not always fall on the same phase of a poll or of the checkpoints."""
    time.sleep(random.uniform(0, CHECKPOINT_PERIOD_S))


def kill_nodes(launcher: Launcher, size: int, number: int = signal.SIGKILL) -> Iterator[Values]:
    """All processes of one node are killed while a standby waits."""
    job = Training(launcher, size)
    standby = job.add_standby()
    while True:
        _wait_for_random_phase()
        before = job.latest_workers()[0][-1]
        values = job.replace_last_member(standby, number)
        standby = job.add_standby()
        yield {**values, "lost_s": lost_seconds(before, job.latest_workers()[0][1:])}


def kill_recipe_nodes(recipe: str, launcher: Launcher, size: int) -> Iterator[Values]:
    """The same for a recipe, which has saved a checkpoint within its ``STABLE_STEPS``."""
    if not (FRAMEWORKS / "ready").exists():
        raise RuntimeError(f"{FRAMEWORKS} is missing: run `make frameworks`")
    path = os.pathsep.join(filter(None, [str(FRAMEWORKS), os.getenv("PYTHONPATH")]))
    os.environ.update(PYTHONPATH=path, HF_HUB_OFFLINE="1")
    job = Training(launcher, size, recipe)
    while True:
        standby = job.add_standby()
        _wait_for_random_phase()
        memory = {"worker_mib": anonymous_mib(job.latest_workers()[0][0].pid)}
        if launcher.preloads:
            memory["warm_mib"] = max(map(anonymous_mib, job.warm_interpreters()))
        yield {**job.replace_last_member(standby, signal.SIGKILL), **memory}


def silence_nodes(launcher: Launcher, size: int) -> Iterator[Values]:
    """All processes of one node stop while a standby waits. No socket is closed, so the other workers hang."""
    return kill_nodes(launcher, size, signal.SIGSTOP)


def hang_workers(launcher: Launcher, size: int) -> Iterator[Values]:
    """One worker sleeps forever after a step, and the others wait for it in a collective."""
    job = Training(launcher, size)
    while True:
        _wait_for_random_phase()
        fault = time.monotonic()
        job.touch(f"hang-{job.members[-1]}")
        yield job.wait_for_step(fault, RECOVERY_TIMEOUT_S)
