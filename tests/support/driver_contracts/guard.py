"""The contracts of what ends a round's processes: the agent, its guard, and the kernel."""

from __future__ import annotations

import multiprocessing
import os
import resource
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import closing
from enum import Enum
from itertools import combinations_with_replacement
from multiprocessing.connection import Connection

from hypothesis import strategies as st
from isolated_tests import (
    SLEEP,
    ProcessContract,
    await_that,
    is_alive,
    is_subreaper,
    list_children,
    read_file,
    read_log,
)

from driver_contracts.scripts import Script
from rallypoint.impl.agent.workers import guard, orphans
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.testing.processes import tree
from rallypoint.testing.processes.child import fork

FAMILY = """
def start(leaves_session, leaves_parent, environment):
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        if leaves_session:
            os.setsid()
        if leaves_parent and os.fork():
            os._exit(0)
        os.write(writer, b"%d" % os.getpid())
        os.execve({sleep!r}, ["sleep", "300"], environment)
    os.close(writer)
    if leaves_parent:
        os.waitpid(pid, 0)
    return int(open(reader).read())
os.read(0, 1)
say(*(start(*kind, {environment}) for kind in [(False, False), (False, True), (True, False), (True, True)]))
time.sleep(300)
"""
"""The first two descendants stay in the worker's process group."""


class Ending(Enum):
    CLOSED = "the agent ends the round"
    KILLED = "the agent dies"
    PAUSED = "the agent is paused beyond the workers' lifetime"
    SIGNALLED = "the guard gets the signals of a batch system, and then the agent dies"
    REPLACED = "the guard dies and is replaced, and then the agent dies"
    BOTH_KILLED = "the agent and its guard die together"
    RELEASED = "the workers have succeeded, and then the agent dies"


def _act_as_agent(ending: Ending, is_watched: bool, listener: socket.socket, case: Connection) -> None:
    round_guard = Guard(listener, "farewell")
    [guard_pid] = list_children(os.getpid())
    processes = WorkerProcesses(round_guard)
    bystander = subprocess.Popen(SLEEP)
    source = FAMILY.format(sleep=shutil.which("sleep"), environment="{}" if is_watched else "os.environ")
    worker = Script(source, processes.environment(0), has_hook=False)
    if is_watched:
        processes.watch({0: worker.pid}, {})
    worker.resume()
    case.send((bystander.pid, guard_pid, processes.environment(0), [worker.pid, *worker.read_numbers()]))
    case.recv()
    if ending is Ending.CLOSED:
        processes.close()
    elif ending is Ending.PAUSED:
        processes.kill_at(time.monotonic() + 0.05)
    elif ending is Ending.RELEASED:
        processes.release()
        processes.close()
    elif ending is Ending.REPLACED:
        os.kill(guard_pid, signal.SIGKILL)
        await_that(read_log)  # The agent logs the replacement when it is done.
    elif ending is Ending.SIGNALLED:
        await_that(lambda: _ignores(guard_pid, signal.SIGUSR2))
        for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2:
            os.kill(guard_pid, number)
    case.send("done")
    case.recv()


def _ignores(pid: int, number: int) -> bool:
    mask = read_file(f"/proc/{pid}/status").partition("SigIgn:")[2].split()[0]
    return bool(int(mask, 16) & 1 << number - 1)


@ProcessContract.drawing(situation=st.sampled_from([*((it, True) for it in Ending), (Ending.KILLED, False)]))
def the_processes_of_a_round_end_with_it_and_no_others(situation: tuple[Ending, bool]) -> None:
    """An agent can die before it has watched its workers. Then only their environment identifies them."""
    ending, is_watched = situation
    tree.adopt_orphans()
    listener, watcher = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    listener.bind("liveness")
    listener.listen()
    watcher.connect("liveness")
    ours, theirs = multiprocessing.Pipe()
    agent = fork(lambda _: _act_as_agent(ending, is_watched, listener, theirs)).pid
    theirs.close()
    listener.close()
    bystander, guard_pid, marks, family = ours.recv()
    submit = f"env {' '.join(f'{name}={value!r}' for name, value in marks.items())} sleep 300 & echo $!; wait"
    batch_system = subprocess.Popen(["sh", "-c", submit], stdout=subprocess.PIPE)
    assert batch_system.stdout is not None
    others = [bystander, int(batch_system.stdout.readline())]
    assert all(map(is_alive, family))
    ours.send("go")
    ours.recv()
    if is_watched:  # Those with a session of their own may be uploads.
        others, family = others + family[3:], family[:3]
    if ending is Ending.CLOSED:
        assert not any(map(is_alive, family))
    elif ending in (Ending.PAUSED, Ending.BOTH_KILLED):
        os.kill(agent, signal.SIGSTOP)
        os.waitpid(agent, os.WUNTRACED)
    if ending is Ending.BOTH_KILLED:
        os.kill(guard_pid, signal.SIGKILL)
        os.kill(agent, signal.SIGKILL)
    elif ending not in (Ending.CLOSED, Ending.PAUSED):
        os.kill(agent, signal.SIGKILL)
        assert watcher.recv(100) == b"farewell"
    if ending is Ending.RELEASED:
        family, others = [], others + family
    await_that(lambda: not any(map(is_alive, family)))
    assert all(map(is_alive, others))


@ProcessContract.drawing(renewed_s=st.sampled_from([None, 7200]))
def only_the_last_lifetime_of_the_current_round_counts(renewed_s: float | None) -> None:
    with closing(Guard()) as round_guard:
        for expires in True, False:
            processes = WorkerProcesses(round_guard)
            processes.kill_at(time.monotonic() + 3600)
            processes.kill_at(renewed_s and time.monotonic() + renewed_s)
            worker = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={}, bufsize=0)
            assert worker.stdin is not None
            assert worker.stdout is not None
            processes.watch({0: worker.pid}, {})
            time.sleep(0.03)  # This gives a faulty guard the time to kill the worker.
            worker.stdin.write(b".")
            assert worker.stdout.read(1) == b"."
            assert not processes.has_expired
            if expires:
                processes.kill_at(time.monotonic())
                assert worker.wait() == -signal.SIGKILL
                assert processes.has_expired
                latecomer = subprocess.Popen(SLEEP, env={**os.environ, **processes.environment(1)})
                assert latecomer.wait() == -signal.SIGKILL
            processes.close()
            assert worker.wait() == -signal.SIGKILL
    assert not list_children(os.getpid())


@ProcessContract.drawing(highest=st.integers(4, 5))
def a_mark_fits_the_limit_and_differs_from_the_agents_own(highest: int) -> None:
    """A hard limit can only be lowered."""
    if resource.getrlimit(guard.RLIMIT_LOCKS)[1] != resource.RLIM_INFINITY:
        highest = min(highest, resource.getrlimit(guard.RLIMIT_LOCKS)[1])
    for hard_limit, soft_limit in combinations_with_replacement(range(highest, -1, -1), 2):
        resource.setrlimit(guard.RLIMIT_LOCKS, (soft_limit, hard_limit))
        for token in (guard.create_token() for _ in range(50)):
            assert token not in (0, soft_limit)
            assert token <= hard_limit or hard_limit < 2


@ProcessContract.drawing(rounds=st.lists(st.integers(1, 2), min_size=8, max_size=12), max_cases=3)
def the_agent_adopts_orphans_while_any_round_runs(rounds: Sequence[int]) -> None:
    """Each item of ``rounds`` starts the round with that number, or ends that round if it is running."""
    for was_subreaper in False, True:
        if was_subreaper:
            tree.adopt_orphans()
        running: set[int] = set()
        for token in [*rounds, *reversed(rounds)]:
            (orphans.stop_adopting if token in running else orphans.adopt_orphans)(token)
            running ^= {token}
            assert is_subreaper() == (was_subreaper or bool(running))
    assert not orphans.has_ended_child()
