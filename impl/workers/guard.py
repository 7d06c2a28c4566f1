"""Finds the processes of a round, and kills them when their agent dies or their time is up.

The agent runs this file as a script, with ``python -I -S``, so it may import the standard library only.

Arguments: AGENT-PID LISTENER WORD. LISTENER is the descriptor of the agent's liveness socket, or -1. When the agent has
died and its workers are killed, the guard sends WORD to the nodes that are connected there.
Standard input, one line each: ``round TOKEN`` begins a round, and ``round 0`` ends it. ``workers PID...`` names the
workers that run. ``deadline SECONDS`` sets the time, on the clock of ``now``, at which the processes are killed; it may
be ``inf``. The input ends when the agent dies.
Standard output: a line with the round's token, before its processes are killed because of the deadline.
"""

from __future__ import annotations

import math
import os
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

GUARD_VARIABLE = "RALLYPOINT_GUARD"
RLIMIT_LOCKS = 10
CHECK_INTERVAL_S = 0.25  # The timeout of ``select`` stands still while the machine is suspended.
KILL_TIMEOUT_S = 5.0  # A process that hangs in a device driver does not end on SIGKILL.
KILL_INTERVAL_S = 0.01
BACKLOG = 128


def now() -> float:
    """Return the seconds since boot, including those in which the machine was suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class ProcessFamily:
    """The workers of one round, and all processes that descend from them.

    A process can leave its session, clear its environment and outlive its parent. But it inherits its resource limits,
    so the family is marked by a unique value of RLIMIT_LOCKS, a limit that Linux does not enforce. ``token`` is that
    value. Until a worker is marked, its environment identifies it.
    """

    def __init__(self, token: int, agent_pid: int) -> None:
        self._token = token
        self._agent_pid = agent_pid

    def mark(self, pid: int) -> None:
        with suppress(AttributeError, OSError, ValueError):
            resource.prlimit(pid, RLIMIT_LOCKS, (self._token, resource.RLIM_INFINITY))

    def find(self, workers: Collection[int]) -> set[int]:
        """Return the members that are alive. ``workers`` are those that are known not to have been reaped."""
        processes = list(_list_processes())
        began = min((started for pid, _, _, started in processes if pid == self._agent_pid), default=0)
        children: dict[int, list[int]] = {}
        found = []
        for pid, parent, session, started in processes:
            children.setdefault(parent, []).append(pid)
            is_known = pid in workers or session in workers or self._is_marked(pid)
            if is_known or (started >= began and self._has_variable(pid)):
                found.append(pid)
        members = set()
        while found:
            members.add(pid := found.pop())
            found += children.pop(pid, ())
        return members

    def doom(self, workers: Collection[int]) -> None:
        """Send SIGKILL to all members. They then do no more work, although they may take seconds to end."""
        doomed: set[int] = set()
        while members := {*self.find(workers), *workers} - doomed:
            for pid in members:
                send_signal(pid, signal.SIGKILL)
            doomed |= members

    def kill(self, workers: Collection[int]) -> set[int]:
        """Kill all members, also those that are started meanwhile. Return those that do not end."""
        members = self.find(workers)
        for pid in workers:
            send_signal(pid, signal.SIGKILL)
        deadline = time.monotonic() + KILL_TIMEOUT_S
        while members and time.monotonic() < deadline:
            for pid in members:
                send_signal(pid, signal.SIGKILL)
            time.sleep(KILL_INTERVAL_S)
            members = self.find(members)
        return members

    def _is_marked(self, pid: int) -> bool:
        with suppress(AttributeError, OSError):
            return resource.prlimit(pid, RLIMIT_LOCKS)[0] == self._token
        return False

    def _has_variable(self, pid: int) -> bool:
        with suppress(OSError), open(f"/proc/{pid}/environ", "rb") as environment:
            return f"{GUARD_VARIABLE}={self._token}".encode() in environment.read().split(b"\0")
        return False


def mark_by_environment(pid: int, environment: Mapping[str, str]) -> None:
    """Mark a worker that gets this environment only after its start, so that ``/proc`` does not show it."""
    if token := environment.get(GUARD_VARIABLE):
        ProcessFamily(int(token), agent_pid=0).mark(pid)


def send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, and to its process group if it leads one."""
    with suppress(OSError):
        if os.getpgid(pid) == pid:
            os.killpg(pid, number)
        else:
            os.kill(pid, number)


def tell_watchers(listener: socket.socket, word: bytes) -> None:
    """Send the word to all who are connected to a liveness socket, and end their connections."""
    with suppress(OSError):
        for _ in range(BACKLOG + 1):
            with listener.accept()[0] as connection, suppress(OSError):
                if word:
                    connection.sendall(word)


def _list_processes() -> Iterator[tuple[int, int, int, int]]:
    """Yield the id, parent, session and start time of each living process."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):  # The ids are those of another namespace.
            return
    except OSError:
        return
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b") ")[2].split()
            state, threads = fields[0], int(fields[17])
            if state not in b"ZX" or threads > 1:
                yield int(name), int(fields[1]), int(fields[3]), int(fields[19])


def main(agent_pid: int, listener_descriptor: int, word: bytes) -> None:
    for name in "SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2":
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    token = 0
    workers: list[int] = []
    deadline, has_expired, unread = math.inf, False, b""
    while os.getppid() == agent_pid or select.select([0], [], [], 0)[0]:  # A dead agent may have left orders.
        wait_s = CHECK_INTERVAL_S if has_expired or not token else min(CHECK_INTERVAL_S, max(0.0, deadline - now()))
        if select.select([0], [], [], wait_s)[0]:
            if not (data := os.read(0, 65536)):
                break
            *lines, unread = (unread + data).split(b"\n")
            for command, *values in map(bytes.split, lines):
                if command == b"round":
                    token, workers, deadline, has_expired = int(values[0]), [], math.inf, False
                elif command == b"workers":
                    workers = [int(value) for value in values]
                else:
                    deadline = float(values[0])
        if token and not has_expired and now() >= deadline:
            has_expired = True
            with suppress(OSError):
                os.write(1, b"%d\n" % token)
        if has_expired:  # This is repeated, because an agent that was paused may still start workers.
            ProcessFamily(token, agent_pid).kill(workers)
            workers = []
    if token:
        ProcessFamily(token, agent_pid).doom(workers)
    if listener_descriptor >= 0:
        with socket.socket(fileno=listener_descriptor) as listener:
            listener.setblocking(False)
            tell_watchers(listener, word)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3].encode())
