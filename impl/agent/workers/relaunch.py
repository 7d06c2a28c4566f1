"""Treats a dead agent's workers as ``model/agent/workers/relaunch.py`` decides."""

from __future__ import annotations

import logging
import os
import resource
import signal
from collections.abc import Collection
from contextlib import suppress

from rallypoint.impl.agent.workers import procfs
from rallypoint.impl.agent.workers.guard import RLIMIT_LOCKS
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.workers.relaunch import Treatment, choose_treatment


def treat_orphans(pids: Collection[int], *, has_same_variables: bool, is_late: bool) -> None:
    def choose() -> tuple[Treatment, list[int]]:
        family = sorted(set().union(*procfs.find_descendants(pids).values()))
        outputs = [*procfs.read_connections(family).values(), *map(list, map(procfs.list_written_files, family))]
        facts = {"has_outputs": any(outputs), "has_same_variables": has_same_variables, "is_late": is_late}
        return choose_treatment(procfs.read_usage(family), **facts), family

    treatment, family = choose()
    if treatment is Treatment.ASK:
        for pid in pids:
            with suppress(OSError):  # Their hooks watch this limit, which no other user can set.
                resource.prlimit(pid, RLIMIT_LOCKS, (0, resource.prlimit(pid, RLIMIT_LOCKS)[1]))
    elif treatment is Treatment.KILL:
        _send(family, signal.SIGSTOP)  # Otherwise a save could begin between the look and the kill.
        is_proved = choose() == (treatment, family)
        _send(family, signal.SIGKILL if is_proved else signal.SIGCONT)
        if is_proved:
            tell(f"killed the processes {family} of a dead agent, which have done no work", logging.WARNING)


def _send(pids: Collection[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)
