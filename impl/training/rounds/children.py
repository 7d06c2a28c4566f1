"""Ends the children of a script that starts anew. They hold ports and locks that it needs again."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress

from rallypoint.impl.agent.workers import guard

REAP_INTERVAL_S = 0.01


def kill_all(*, spares_programs: bool = True) -> None:
    """Kill its forks and the processes of ``multiprocessing``.

    Other programs are usually spared, because some of them free the script's shared memory once it has gone.
    """
    if threading.current_thread() is not threading.main_thread():
        return  # The script still runs, and would fail without its children.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # The handler of a DataLoader would raise an error.
    os.register_at_fork(after_in_child=lambda: os._exit(1))  # A pool replaces the forks that it loses.
    living, deadline = _list_children(spares_programs), time.monotonic() + guard.KILL_TIMEOUT_S
    for pid in living:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    while living and time.monotonic() < deadline:
        time.sleep(REAP_INTERVAL_S)
        living = [pid for pid in living if not _try_to_reap(pid)]


def _list_children(spares_programs: bool) -> list[int]:
    candidates = [process for process in guard.list_processes() if process.is_fork or not spares_programs]
    family = [os.getpid(), *(child.pid for child in multiprocessing.active_children() if child.pid)]
    for parent in family:
        family.extend(each.pid for each in candidates if each.parent == parent and each.pid not in family)
    return family[1:]


def _try_to_reap(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG)[0] == pid
    except ChildProcessError:  # It is the child of another process, or a thread has reaped it.
        return (process := guard.read_process(pid)) is None or not process.is_alive
