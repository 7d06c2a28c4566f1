"""Jobs that are composed of a failure, its place, the workers' uploads and a relaunch, and what remains of each.

Node A hosts the store. The workers run ``ending_worker.py``.
"""

import fcntl
import json
import os
import sys
import time
from typing import NamedTuple

import ending_worker
from composed_jobs import Outcome, is_running, read_facts
from hypothesis import strategies as st
from whole_jobs import PATIENCE_S, Job

from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

AGENT_IS_KILLED = "a lone agent is killed"
ENDINGS = ("the job fails on A", "the job fails on B", "A restarts", "B restarts", AGENT_IS_KILLED)
STALE_MODEL = "the first launch has overwritten the model of the second"


class Ending(NamedTuple):
    reason: str
    uploads: tuple[tuple[str, str, str], ...] = ()
    """When each worker starts an upload, whether that stays in the worker's process group, and what it looks like."""
    saves_on_signal: bool = False
    relaunch_after_s: int | None = None
    """The pause between the end of A's agent and the next launch of the same lines."""

    def simplifications(self):
        simpler = [self._replace(**{name: default}) for name, default in self._field_defaults.items()]
        simpler += [self._replace(uploads=(upload,)) for upload in self.uploads]
        return [case for case in simpler if case != self]


def endings(reason):
    choices = ["early", "handler's"], ["detached", "attached"], ["shell", "torch", "fork"]
    uploads = st.tuples(*map(st.sampled_from, choices))
    return st.builds(
        Ending,
        reason=st.just(reason),
        uploads=st.lists(uploads, unique=True, min_size=2).map(tuple),
        saves_on_signal=st.booleans(),
        relaunch_after_s=st.sampled_from([1, 3, None]),
    )


class EndingJob(Job):
    def __init__(self, case, backend):
        self.case, self.members = case, "A" if case.reason == AGENT_IS_KILLED else "AB"
        super().__init__(backend, str(len(self.members)), f"--max-restarts={int('restarts' in case.reason)}")
        self.command = [sys.executable, ending_worker.__file__]
        (self.path / "case.json").write_text(json.dumps(case._asdict()))
        self.touch("facts")
        self._uploads_lock = os.open(self.path / "servers.lock", os.O_CREAT | os.O_RDWR)
        fcntl.flock(self._uploads_lock, fcntl.LOCK_EX)

    def launch_all(self, suffix=""):
        options = ["--rdzv-id=none"] * (self.members == "A")
        for node in self.members:  # Without the variable, a restart of PyTorch's agent waits for an address forever.
            self.start(
                node + suffix, *options, prepare=lambda: os.environ.update(TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
            )

    def end_first_launch(self):
        """Go on until A's agent has ended."""
        self.until(lambda: all(f"{node} trains" in read_facts(self.path) for node in self.members))
        if self.case.reason == AGENT_IS_KILLED:
            time.sleep(1)  # A quick worker can speak before our agent has dismissed its guard.
            self.kill_agent("A")
            return
        self.touch("A fails" if "A" in self.case.reason else "B fails")
        if self.case.reason == "the job fails on B":  # The worker of A needs no peer, and finishes.
            self.until(lambda: "B" in self.exit_codes())
            self.touch("finish")
            self.until(lambda: not is_running(read_facts(self.path)["A trains"]))
            if self.backend == "c10d":  # It would wait in its exit barrier for 300 s.
                self.kill_agent("A")
        self.until(lambda: "A" in self.exit_codes())

    def relaunch(self):
        time.sleep(self.case.relaunch_after_s)
        self.launch_all("2")
        self.until(lambda: "A2" in self.exit_codes())

    def outcome(self):
        """Once the agents have had their time, see who still runs. Then let all finish, and read the files."""
        wait_until(lambda: self.exit_codes().keys() == self.agents.keys(), PATIENCE_S)
        facts = {f"the agent of {node} has exited" for node in self.exit_codes()}
        workers = {node: read_facts(self.path)[f"{node} trains"] for node in self.members}
        facts |= {f"the first worker of {node} has ended" for node, pid in workers.items() if not is_running(pid)}
        self.touch("finish")
        fcntl.flock(self._uploads_lock, fcntl.LOCK_UN)
        self.until(lambda: not any(map(is_running, read_facts(self.path).values())))
        for file in [*self.path.glob("*.uploaded"), *self.path.glob("model")]:
            is_stale = self.case.relaunch_after_s is not None and file.read_text() == "first"
            facts.add(STALE_MODEL if is_stale else f"the file {file.name} has {file.read_text()!r}")
        return Outcome(frozenset(facts), self.logs())


@isolated(300)
def run_ending(case, backend):
    job = EndingJob(case, backend)
    job.launch_all()
    job.end_first_launch()
    if case.relaunch_after_s is not None:
        job.relaunch()
    return job.outcome()
