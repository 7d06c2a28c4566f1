"""Stops the workers that have outlived the agent of an earlier launch, because they would train beside this one.

Their hooks have ended with that agent, so only their open files show a save.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import closing

from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.hangs import WorkerWatch
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.impl.agent.workers.workers import LocalWorkers
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.workers.saves import must_await_save
from rallypoint.model.agent.workers.stopping import STOP_POLL_INTERVAL_S, plan_stop_of_orphans


def stop_orphaned_workers(pids: Sequence[int], *, save_s: float, stop_s: float) -> None:
    """Wait up to ``save_s`` for the end of a save, and then make an ordinary stop with the timeout ``stop_s``."""
    tell(f"stopping the processes {list(pids)} of a dead agent of this job, once they do not save", logging.WARNING)
    with closing(Guard()) as guard:
        processes, began_at = WorkerProcesses(guard), time.monotonic()
        with closing(LocalWorkers(processes, 0, WorkerWatch(processes, None, ("", 0), set()))) as workers:
            processes.take_over(pids)
            while processes.running and must_await_save(workers.is_saving(), time.monotonic() - began_at, save_s):
                processes.wait(STOP_POLL_INTERVAL_S)
            workers.stop(plan_stop_of_orphans(stop_s), None, tuple)
