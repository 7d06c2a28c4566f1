"""Stops the workers that have outlived the agent of an earlier launch, because they would train beside this one.

Their hooks have ended with that agent, so only their writing shows a save.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import closing

from rallypoint.impl.agent.workers import procfs
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.hangs import WorkerWatch
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.impl.agent.workers.workers import LocalWorkers
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.workers.saves import RATE_INTERVAL_S, follow_orphans
from rallypoint.model.agent.workers.stopping import plan_stop_of_orphans


def stop_orphaned_workers(pids: Sequence[int], *, save_s: float, stop_s: float) -> None:
    """Wait up to ``save_s`` for the end of a save, and then make an ordinary stop with the timeout ``stop_s``."""
    tell(f"stopping the processes {list(pids)} of a dead agent of this job, once they do not save", logging.WARNING)
    with closing(Guard()) as guard:
        processes = WorkerProcesses(guard)
        with closing(LocalWorkers(processes, 0, WorkerWatch(processes, None, ("", 0), set()))) as workers:
            processes.take_over(pids)
            began_at = seen_at = time.monotonic()
            written_bytes, may_save = _read_written_bytes(pids), True
            while processes.running and may_save and time.monotonic() < began_at + save_s:
                time.sleep(RATE_INTERVAL_S)
                before, written_bytes = written_bytes, _read_written_bytes(pids)
                bytes_per_s = (written_bytes - before) / RATE_INTERVAL_S
                seen_at, may_save = follow_orphans(seen_at, workers.is_saving(), bytes_per_s, time.monotonic())
                processes.wait(0)
            workers.stop(plan_stop_of_orphans(stop_s), None, tuple)


def _read_written_bytes(pids: Sequence[int]) -> int:
    return procfs.read_usage(set().union(*procfs.find_descendants(pids).values())).written_bytes
