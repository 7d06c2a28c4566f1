"""Stops the workers that have outlived the agent of an earlier launch, because they would train beside this one.

Their hooks have ended with that agent, so only their descriptors and their writing show a save.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import closing

from rallypoint.impl.agent.workers import procfs
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.guard import read_variable
from rallypoint.impl.agent.workers.hangs import WorkerWatch
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.impl.agent.workers.workers import LocalWorkers
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.workers.saves import RATE_INTERVAL_S, OrphanWatch, follow_orphans
from rallypoint.model.agent.workers.stopping import plan_stop_of_orphans


def stop_orphaned_workers(pids: Sequence[int], *, save_s: float, stop_s: float) -> None:
    """Wait up to ``save_s`` for the end of a save, and then make an ordinary stop with the timeout ``stop_s``."""
    tell(f"stopping the processes {list(pids)} of a dead agent of this job, once they do not save", logging.WARNING)
    with closing(Guard()) as guard:
        port = read_variable(pids[0], "MASTER_PORT")
        processes = WorkerProcesses(guard, int(port) if port.isdecimal() else None)
        with closing(LocalWorkers(processes, 0, WorkerWatch(processes, None, ("", 0), set()))) as workers:
            processes.take_over(pids)
            began_at = time.monotonic()
            watch = OrphanWatch(began_at, _read_output(pids)[0])
            while processes.running and watch.may_save(now := time.monotonic()) and now < began_at + save_s:
                time.sleep(RATE_INTERVAL_S)
                is_saving = workers.is_saving() or any(map(procfs.is_in_marked_save, _list_family(pids)))
                watch = follow_orphans(watch, *_read_output(pids), time.monotonic(), is_saving=is_saving)
                processes.wait(0)
            workers.stop(plan_stop_of_orphans(stop_s), None, tuple)


def _list_family(pids: Sequence[int]) -> set[int]:
    return set().union(*procfs.find_descendants(pids).values())


def _read_output(pids: Sequence[int]) -> tuple[int, int]:
    """Return the bytes that they and their descendants have stored, and those that they are sending to others."""
    family = _list_family(pids)
    connections = [each for some in procfs.read_connections(family).values() for each in some]
    own_ports = {each.local_port for each in connections}  # Their collectives use these.
    unsent_bytes = sum(each.unsent_bytes for each in connections if each.remote_port not in own_ports)
    return procfs.read_stored_bytes(family), unsent_bytes
