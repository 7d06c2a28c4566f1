"""Play simulated jobs on the agent of commit cf02cc5: ``python benchmarks/earlier_release.py``.

It prints each violation with the faults of its job, which shows whether the jobs find the defects of that release.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from rallypoint.testing.campaign import Result, plan_batches, play_batch
from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.invariants.catalog import POLICIES
from rallypoint.testing.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.invariants.promises.documented_timeouts import TIMEOUTS
from rallypoint.testing.invariants.promises.protocol import REQUESTS
from rallypoint.testing.invariants.promises.restarts import RESTART_POLICIES
from rallypoint.testing.invariants.regressions.costs import COST_POLICIES
from rallypoint.testing.invariants.regressions.log_wording import LOG_POLICIES
from rallypoint.testing.results import Violation
from rallypoint.testing.simulation import BACKENDS, Program, linux
from rallypoint.testing.simulation.kernel import WaitQueue, current_process
from rallypoint.testing.simulation.network import Descriptor, wait_for_input

RELEASE = "cf02cc5"
NEWER_PROMISES = {
    *("CutOffWorkersStop", "HungWorkerIsKilled", "NoRoundIsWasted", "RepeatedLossUsesARestart", "NoSignalIsRepeated"),
    *COST_POLICIES,
    *LOG_POLICIES,
    *REQUESTS,
    *RESTART_POLICIES,
    *TIMEOUTS,
}
"""That release does not make these promises, and the first violation of a job would hide all others."""


class WorkerProcesses:
    """A stand-in for the class of this name in that release. The workers die with their agent."""

    def __init__(self) -> None:
        self.environment: dict[str, str] = {}
        self._workers: list[linux.Child] = []
        self._exits = WaitQueue()
        self._exit_codes: list[int] = []
        current_process().on_death.append(self.close)

    @property
    def failed(self) -> bool:
        return any(self._exit_codes)

    @property
    def killed(self) -> bool:
        return any(code < 0 for code in self._exit_codes)

    def watch(self, pids: Iterable[int]) -> None:
        self._workers = [linux.find_process(pid) for pid in pids]
        for worker in self._workers:
            worker.on_exit.append(self._exits.wake_all)

    def wait(self, seconds: float, alarms: Iterable[Descriptor] = ()) -> None:
        def exit_codes() -> list[int]:
            return [worker.exit_code for worker in self._workers if worker.exit_code is not None]

        files = [alarm.file for alarm in alarms]
        wait_for_input(files, seconds, self._exits, lambda: exit_codes() != self._exit_codes)
        self._exit_codes = exit_codes()

    def close(self) -> None:
        for worker in self._workers:
            worker.send_signal(signal.SIGKILL)


def show(number: int, violation: Violation, folder: Path | None) -> None:
    schedule = violation.schedule
    faults = [step for step in schedule.steps if isinstance(step, Fault)]
    names = ", ".join(f"{fault.kind.value} {fault.node} {fault.seconds or ''}".strip() for fault in faults)
    evidence = violation.evidence.splitlines()[-1]
    print(f"{number} {schedule.job.backend} {violation.invariant}: {evidence} [{names}]", flush=True)
    if folder is not None:
        (folder / f"{number}.json").write_text(schedule.dumps())


def main() -> None:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.add_argument("--jobs", type=int, default=300)
    options.add_argument("--seed", type=int, default=0)
    options.add_argument("--save", type=Path, help="a folder for the schedules of the violations")
    options.add_argument("--fault", type=FaultKind, action="append", help="inject only these, such as 'kill agent'")
    options.add_argument("--last-call", metavar="SECONDS", help="give all jobs this last_call_timeout")
    given = options.parse_args()
    JobGenerator.faults = given.fault or JobGenerator.faults
    JobGenerator.conf = {"last_call_timeout": given.last_call} if given.last_call else {}
    JobGenerator.only = sorted({*INVARIANTS, *POLICIES} - NEWER_PROMISES)
    with tempfile.TemporaryDirectory() as folder:
        archive = ["git", "archive", RELEASE, "impl", "model"]
        sources = subprocess.run(archive, cwd=Path(__file__).parent.parent, stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=sources, check=True)
        program = Program(Path(folder))
        program.module("rallypoint.impl.agent.elastic_agent").WorkerProcesses = WorkerProcesses
        total = Result()
        for batch in plan_batches(given.jobs, given.seed, BACKENDS[:2]):
            if batch.shape in ("simple", "small"):
                result = play_batch(batch, program)
                for number, violation in enumerate(result.violations, len(total.violations) + 1):
                    show(number, violation, given.save)
                total += result
    print(f"{len(total.violations)} violations in {total.size}")


if __name__ == "__main__":
    main()
