"""Finds the processes of a round, and kills them when their agent dies or their time is up.

It kills whole sessions: those of the workers and their scripts, and those in which a program has loaded torch, with the
sessions of its wrappers. Such a program counts only if it has a process group, or has started after the ranks were last
known. Any other session may hold an upload, and stays. Until the guard knows the workers, it kills all.

If the agent dies in a stop, the guard lets the processes run until the stop's timeout or the workers' lifetime is over,
whichever comes first. It passes on a signal that the agent has received and not passed on yet. It sends no other
signal, so an idle descendant stays until the deadline. With ``keep_workers``, a worker ends as soon as it is parked.

The next round waits for such a stop. A new agent on the same machine waits before it opens or contacts a store, for the
guards of the same user and ``--rdzv-id``. Without an id, the command line must be the same. The coordinator of the
other members and the standbys asks the guard of each member that is missing without a proof that its workers have
ended, and waits if that guard answers. A silent machine therefore delays a round by ``Limits.guard_answer_s``.
A coordinator does not wait if it cannot reach the guard, or has lost the store's data.
The old workers then count as those of a paused agent (see ``model/agent/job/fencing.py``).

Workers that may outlive their agent are left running. The guard then stays for as long as they do, and holds a pidfd
of each, by which the next launch finds and stops them (see ``relaunch.py``).

The agent runs this file as a script, with ``python -I -S``, so it may import the standard library only.

Arguments: AGENT-PID LISTENER WORD. LISTENER is the descriptor of the agent's liveness socket, or -1. When the agent has
died and its workers are killed, the guard sends WORD to the nodes that are connected there. While it waits for a stop,
it answers a QUESTION there with STILL_STOPPING.
Standard input, one line each: ``round TOKEN`` begins a round, and ``round 0`` ends it. ``workers PID...`` names the
workers that run. ``deadline SECONDS`` sets the time, on the clock of ``now``, at which the processes are killed; it may
be ``inf``. The input ends when the agent dies. Two orders take effect only then: ``stop SECONDS`` leaves the
processes until that time to end by themselves, and ``signal NUMBER PID...`` names the workers that still lack that
stop's signal. It goes to their process groups. ``scripts PID...`` names the workers with their scripts and wrappers,
in place of the earlier ones. After ``round 0``, these outlive the agent.
``ranks SECONDS`` passes on what ``descendants.ranks_known_until`` says.
Standard output: a line with the round's token, before its processes are killed because of the deadline.
Standard error: the agent's log, which gets a line for each process that is killed.

A *cleaner*, such as Python's resource tracker, removes the shared memory of other processes once they have ended, and
then exits. It runs none of the script's code, so it is killed only if it stays. The agent spares it for
``KILL_TIMEOUT_S``, and the guard for ``CLEAN_UP_TIMEOUT_S`` after the agent's death. joblib's resource tracker and
``torch_shm_manager`` are cleaners, too.
"""

from __future__ import annotations

import math
import os
import re
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

GUARD_VARIABLE = "RALLYPOINT_GUARD"
OWNER_VARIABLE = "RALLYPOINT_GUARD_OF"  # Only a guard has it. It names the agent's process id, job and line.
QUESTION, STILL_STOPPING = b"?", b"!"  # No WORD begins with the latter.
RLIMIT_LOCKS = 10
PF_FORKNOEXEC = 0x40
CHECK_INTERVAL_S = 0.25  # The timeout of ``select`` stands still while the machine is suspended.
KILL_TIMEOUT_S = 5.0  # A process that hangs in a device driver does not end on SIGKILL.
KILL_INTERVAL_S = 0.01
STOP_INTERVAL_S = 0.05
REPARENT_TIMEOUT_S = 1.0
REPARENT_INTERVAL_S = 0.001
BACKLOG = 128
CLEAN_UP_TIMEOUT_S = 30.0  # A large worker takes seconds to end, and its cleaner begins only then.
CLEANER_COMMAND = re.compile(rb"\0-c\0from [\w.]+\.resource_tracker import main;|^torch_shm_manager\0")
SHM_MANAGER_NAME = b"torch_shm_manag"  # Linux keeps 15 bytes of a name.
GROUP_THREAD_PREFIXES = (b"pt_gloo_", b"pt_nccl_", b"hccl_watchdog")
STOP_SIGNALS_MASK = 1 << (signal.SIGINT - 1) | 1 << (signal.SIGTERM - 1)


def now() -> float:
    """Return the seconds since boot, including those in which the machine was suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Process(NamedTuple):
    pid: int
    name: bytes
    parent: int
    group: int
    session: int
    is_alive: bool
    is_fork: bool
    """Whether it still runs the program of the process that has forked it."""
    cpu_ticks: int
    ignores_stop_signals: bool = False
    """Whether it ignores or blocks both SIGINT and SIGTERM, as a resource tracker does from its start."""
    started_at: float = 0.0
    """The end of the tick in which it has started, on the clock of ``now``."""


class ProcessFamily:
    """The workers of one round, and all processes that descend from them.

    A process can leave its session, clear its environment and outlive its parent. But it stays below the agent, which
    is a subreaper. The agent has other descendants, too, so the family has a mark: a value of RLIMIT_LOCKS, which is
    inherited and which Linux does not enforce. Until a worker is marked, its environment identifies it. A mark alone
    proves nothing, because a batch system copies both into the jobs that it starts.
    """

    def __init__(self, token: int, agent_pid: int) -> None:
        self.kept: set[int] = set()
        """The workers that have parked. Neither they nor their sessions and descendants count as members."""
        self.sessions: set[int] = set()
        """Their processes are members although they are not below the agent, because another one has started them."""
        self._token = token
        self._agent_pid = agent_pid
        self._hard_limit = resource.getrlimit(RLIMIT_LOCKS)[1]

    def mark(self, pid: int) -> None:
        with suppress(AttributeError, OSError, ValueError):
            resource.prlimit(pid, RLIMIT_LOCKS, (self._token, self._hard_limit))

    def list_members(self, workers: Collection[int]) -> list[Process]:
        """Return the members, including zombies. ``workers`` are those that are known not to have been reaped."""
        children: dict[int, list[Process]] = {}
        for process in list_processes():
            children.setdefault(process.parent, []).append(process)
        leaders = {*workers, *self.sessions}
        pending = [(it, True) for it in chain(*children.values()) if it.pid in workers or it.session in leaders]
        pending += [(orphan, True) for orphan in self._find_orphans_of_agent(children)]
        pending += [(child, False) for child in children.get(self._agent_pid, ())]
        members: dict[int, Process] = {}
        for process, is_known in pending:
            if process.pid not in members and process.session not in self.kept:
                if is_member := is_known or self._is_marked(process.pid):
                    members[process.pid] = process
                pending += [(child, is_member) for child in children.get(process.pid, ())]
        return list(members.values())

    def find(self, workers: Collection[int], is_meant: Callable[[Process], bool] = bool) -> set[int]:
        return {process.pid for process in self.list_members(workers) if process.is_alive and is_meant(process)}

    def _find_orphans_of_agent(self, children: Mapping[int, list[Process]]) -> list[Process]:
        """Return this round's processes that a dead agent has orphaned. They get the same new parent as its guard."""
        if self._agent_pid in (os.getpid(), os.getppid()):
            return []
        return [process for process in children.get(os.getppid(), ()) if self._is_marked(process.pid)]

    def kill(self, workers: Collection[int], is_meant: Callable[[Process], bool] = bool) -> set[int]:
        """Kill the members that are meant, also those that are started meanwhile. Return those that do not end."""
        members = self.find(workers, is_meant)
        _kill_all_but_cleaners({*members, *workers})
        deadline = time.monotonic() + KILL_TIMEOUT_S
        while members and time.monotonic() < deadline:
            time.sleep(KILL_INTERVAL_S)
            members = self.find({*members, *filter(read_process, workers)}, is_meant)
            _kill_all_but_cleaners(members)
        cleaners = set(filter(is_cleaner, members))
        for pid in cleaners:
            send_signal(pid, signal.SIGKILL)
        return members - cleaners

    def _is_marked(self, pid: int) -> bool:
        with suppress(AttributeError, OSError):
            if resource.prlimit(pid, RLIMIT_LOCKS) == (self._token, self._hard_limit):
                return True
        return read_variable(pid, GUARD_VARIABLE) == str(self._token)


class Round:
    """What the guard knows of a round, and what it does to that round's processes."""

    def __init__(self, token: int, agent_pid: int) -> None:
        self.token = token
        self.family = ProcessFamily(token, agent_pid)
        self.workers: list[int] = []
        self.owed_signal: list[int] = []
        self.deadline, self.stop_deadline, self.has_expired = math.inf, -math.inf, False
        self.sessions: set[int] = set()
        """Those of the workers. They still count when a worker has ended."""
        self.script_sessions: set[int] = set()
        """These can change, because an upload counts as a script while it is its worker's only Python program."""
        self.ranks_known_until = -math.inf
        self._killed: set[int] = set()

    def doom(self, reason: bytes) -> None:
        """Send SIGKILL to all that may train, but for the cleaners. They then do no more work, but may take seconds.

        The known sessions come first, because a look at the libraries of a hung process may never end.
        """
        self._doom_sessions(reason)
        members = {it.pid: it for it in self.family.list_members(()) if it.is_alive and not self._may_train(it)}
        later = {it.pid for it in members.values() if it.started_at > self.ranks_known_until}
        found = [pid for pid in members if (has_loaded_torch if pid in later else has_process_group)(pid)]
        for pid in found:
            found += {members[pid].parent} & members.keys()
        if found:
            self.sessions |= _read_sessions(found)
            self._doom_sessions(reason)

    def await_cleaners(self) -> None:
        cleaners, deadline = self._killed, time.monotonic() + CLEAN_UP_TIMEOUT_S
        while (cleaners := set(filter(is_cleaner, cleaners))) and time.monotonic() < deadline:
            time.sleep(KILL_INTERVAL_S)
        for pid in cleaners:
            send_signal(pid, signal.SIGKILL)

    def _may_train(self, process: Process) -> bool:
        return process.session in self.sessions or process.session in self.script_sessions or not self.sessions

    def _doom_sessions(self, reason: bytes) -> None:
        while (members := {*self.family.find(self.workers, self._may_train), *self.workers}) - self._killed:
            names = dict.fromkeys(self.workers, b"a worker")  # The kernel may have killed it already.
            names |= {it.pid: it.name for it in map(read_process, members) if it and not is_cleaner(it.pid)}
            _kill_all_but_cleaners(members)
            for pid in sorted(names.keys() - self._killed):
                _log(b"rallypoint: killed process %d (%s), because %s\n" % (pid, names[pid], reason))
            self._killed |= members


def _read_sessions(pids: Collection[int]) -> set[int]:
    """Return the sessions of these processes, and those that they have led or may yet begin."""
    return {*pids, *(process.session for process in map(read_process, pids) if process)}


def _log(line: bytes) -> None:
    with suppress(OSError):
        if select.select([], [2], [], 0)[1]:  # A log that nobody reads must not hold up the guard.
            os.write(2, line)


def has_loaded_torch(pid: int) -> bool:
    with suppress(OSError), open(f"/proc/{pid}/maps", "rb") as maps:
        return b"/libtorch" in maps.read()
    return False


def has_process_group(pid: int) -> bool:
    """Return whether the process has a thread that torch starts for a process group."""
    with suppress(OSError):
        threads = (read_process(pid, f"task/{thread}/stat") for thread in os.listdir(f"/proc/{pid}/task"))
        return any(thread and thread.name.startswith(GROUP_THREAD_PREFIXES) for thread in threads)
    return False


def read_variable(pid: int, name: str) -> str:
    """Return the value with which a process was started, or ""."""
    with suppress(OSError), open(f"/proc/{pid}/environ", "rb") as environment:
        value = (b"\0" + environment.read()).partition(f"\0{name}=".encode())[2]
        return value.partition(b"\0")[0].decode(errors="replace")
    return ""


def create_token() -> int:
    """Return a mark for a new round. It must fit below the hard limit, and differ from the agent's own soft limit."""
    own, hard_limit = resource.getrlimit(RLIMIT_LOCKS)
    token = 2**61 + int.from_bytes(os.urandom(7), "big")
    if hard_limit < 2:  # There is no limit, or no room for a mark.
        return token
    token = 1 + token % (hard_limit - 1)
    return hard_limit if token == own else token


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


def is_cleaner(pid: int) -> bool:
    """Return whether this process is a cleaner of shared memory.

    Only a likely cleaner's command is read, because that waits for a lock which a hung worker may hold forever.
    """
    process = read_process(pid)
    if process is None or not (process.ignores_stop_signals or process.name == SHM_MANAGER_NAME):
        return False
    with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as command:
        return CLEANER_COMMAND.search(command.read()) is not None
    return False


def _kill_all_but_cleaners(pids: Collection[int]) -> None:
    """Kill these processes, except for the cleaners.

    The kernel has stopped a cleaner with its process group if the agent has died, so it gets SIGCONT.
    """
    cleaners = set(filter(is_cleaner, pids))
    send = os.kill if cleaners else send_signal
    for pid in pids:
        with suppress(OSError):
            send(pid, signal.SIGCONT if pid in cleaners else signal.SIGKILL)


def tell_watchers(listener: socket.socket, word: bytes) -> None:
    """Send the word to all who are connected to a liveness socket, and end their connections."""
    _say_last_word(_accept_all(listener), word)


def _accept_all(listener: socket.socket | None) -> Iterator[socket.socket]:
    if listener is not None:
        with suppress(OSError):
            for _ in range(BACKLOG + 1):
                yield listener.accept()[0]


def _say_last_word(connections: Iterable[socket.socket], word: bytes) -> None:
    for connection in connections:
        with connection, suppress(OSError):
            if word:
                connection.sendall(word)


def _answer(connection: socket.socket) -> bool:
    """Answer a node that has asked, and return whether it is still connected. One that only watches hears nothing."""
    try:
        connection.setblocking(False)
        if (data := connection.recv(len(QUESTION))) == QUESTION:
            connection.sendall(STILL_STOPPING)
        if data:
            return True
    except BlockingIOError:
        return True
    except OSError:
        pass
    connection.close()
    return False


def read_process(pid: int, entry: str = "stat") -> Process | None:
    with suppress(OSError, IndexError), open(f"/proc/{pid}/{entry}", "rb", buffering=0) as file:
        name, _, rest = file.read().partition(b"(")[2].rpartition(b") ")
        fields = rest.split()
        is_alive = fields[0] not in b"ZX" or int(fields[17]) > 1
        is_fork = bool(int(fields[6]) & PF_FORKNOEXEC)
        parent, group, session = map(int, fields[1:4])
        cpu_ticks = int(fields[11]) + int(fields[12])
        ignores_stops = (int(fields[29]) | int(fields[30])) & STOP_SIGNALS_MASK == STOP_SIGNALS_MASK
        started_at = (int(fields[19]) + 1) / os.sysconf("SC_CLK_TCK")
        return Process(pid, name, parent, group, session, is_alive, is_fork, cpu_ticks, ignores_stops, started_at)
    return None


def list_processes() -> Iterator[Process]:
    try:
        if os.readlink("/proc/self") != str(os.getpid()):  # The ids are those of another namespace.
            return
    except OSError:
        return
    yield from filter(None, (read_process(int(name)) for name in os.listdir("/proc") if name.isdigit()))


def _await_new_parent(agent_pid: int) -> None:
    """Wait briefly until the dying agent is no longer the guard's parent.

    A dying agent closes its files first. The orphans that it no longer adopts are found only below its successor.
    """
    deadline = time.monotonic() + REPARENT_TIMEOUT_S
    while os.getppid() == agent_pid and time.monotonic() < deadline:
        time.sleep(REPARENT_INTERVAL_S)


def _finish_stop(round: Round, listener: socket.socket | None) -> list[socket.socket]:
    """Wait until only cleaners are left, or until the deadline. Return the connections that were accepted meanwhile.

    The workers that end are forgotten, because other processes may get their ids.
    """
    connections: list[socket.socket] = []
    awaited: list[int] = []
    while now() < round.stop_deadline:
        awaited = [it.pid for it in map(read_process, awaited) if it and it.is_alive]
        if not (awaited := awaited or [pid for pid in round.family.find(round.workers) if not is_cleaner(pid)]):
            break
        connections = list(filter(_answer, [*connections, *_accept_all(listener)]))
        time.sleep(max(0.0, min(STOP_INTERVAL_S, round.stop_deadline - now())))
        round.workers = list(filter(read_process, round.workers))
    return connections


def hold_processes(pids: Iterable[int], held: Iterable[int]) -> list[int]:
    """Return a pidfd for each of these processes, in place of those that were ``held``. This needs Linux 5.3."""
    descriptors = []
    for pid in pids:
        with suppress(AttributeError, OSError):
            descriptors.append(os.pidfd_open(pid))
    for descriptor in held:
        os.close(descriptor)
    return descriptors


def main(agent_pid: int, listener_descriptor: int, word: bytes) -> None:
    for name in "SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2":
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    round, unread = Round(0, agent_pid), b""
    held: list[int] = []
    while os.getppid() == agent_pid or select.select([0], [], [], 0)[0]:  # A dead agent may have left orders.
        wait_s = CHECK_INTERVAL_S if round.has_expired or not round.token else max(0.0, round.deadline - now())
        if select.select([0], [], [], min(CHECK_INTERVAL_S, wait_s))[0]:
            if not (data := os.read(0, 65536)):
                break
            *lines, unread = (unread + data).split(b"\n")
            for command, *values in map(bytes.split, lines):
                if command == b"round":
                    round, held = Round(int(values[0]), agent_pid), hold_processes((), held)
                elif command == b"workers":
                    round.workers = [int(value) for value in values]
                    round.sessions |= _read_sessions(round.workers)
                elif command == b"scripts":
                    round.script_sessions = _read_sessions(scripts := [int(value) for value in values])
                    held = hold_processes(() if round.token else scripts, held)
                elif command == b"ranks":
                    [round.ranks_known_until] = map(float, values)
                elif command == b"stop":
                    [round.stop_deadline] = map(float, values)
                elif command == b"signal":
                    round.owed_signal = [int(value) for value in values]
                else:
                    round.deadline = float(values[0])
        if round.token and not round.has_expired and now() >= round.deadline:
            round.has_expired = True
            with suppress(OSError):
                os.write(1, b"%d\n" % round.token)
        if round.has_expired:  # This is repeated, because an agent that was paused may still start workers.
            round.doom(b"its agent has not renewed the workers' lifetime")
            round.workers = []
    listener, connections = None, []
    if listener_descriptor >= 0:
        listener = socket.socket(fileno=listener_descriptor)
        listener.setblocking(False)
    if round.token:
        for pid in round.owed_signal[1:]:
            send_signal(pid, round.owed_signal[0])
        _await_new_parent(agent_pid)
        connections = _finish_stop(round, listener)
        round.doom(b"its agent has died")
    if listener is not None:
        with listener:
            _say_last_word(connections, word)
            tell_watchers(listener, word)
    if round.token:  # When the guard exits, the kernel kills what is left of the workers' process groups.
        round.await_cleaners()
    if held:
        os.close(2)  # The launcher may be waiting for the end of the log.
    for descriptor in held:
        select.select([descriptor], [], [])


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3].encode())
