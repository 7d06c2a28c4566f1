"""The guard: no worker of a round outlives the round, its agent or its lifetime."""

import os
import secrets
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from rallypoint.impl.agent.workers import guard as guard_program
from rallypoint.impl.agent.workers.fencing import Guard, await_orphaned_guards
from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.testing.processes.child import wait_until

pytestmark = pytest.mark.ci

# The daemon has no parent, process group or variable in common with the worker.
WORKER = "read go; env -i bash -mc 'sleep 60 >/dev/null & echo $!'; exec sleep 60"
AGENT = f"""
import os, signal, subprocess, sys, time
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.processes import WorkerProcesses
guard = Guard()
processes = WorkerProcesses(guard)
worker = subprocess.Popen(["sh", "-c", {WORKER!r}], stdin=subprocess.PIPE, start_new_session=True)
processes.watch({{0: worker.pid}}, {{}})
print(worker.pid, flush=True)
worker.stdin.close()
exec(sys.stdin.readline())
sys.stdin.read()
"""


KILL_GUARD = "first = guard._process; first.kill(); first.wait()"


@pytest.fixture
def guard():
    with closing(Guard()) as guard:
        yield guard


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def test_the_guard_kills_a_workers_whole_session_when_the_stop_of_its_dead_agent_times_out():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", AGENT], text=True, **pipes) as agent:
        pids = [int(agent.stdout.readline()) for _ in range(2)]
        assert all(map(is_alive, pids))
        print("processes.begin_stop(0.3); os.kill(os.getpid(), signal.SIGKILL)", file=agent.stdin, flush=True)
        assert wait_until(lambda: not any(map(is_alive, pids)), 30)


@pytest.mark.parametrize("before", ["pass", "processes.begin_stop(3600)"])
def test_the_kernel_kills_a_worker_whose_agent_and_guard_are_both_dead(before):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", AGENT], text=True, **pipes) as agent:
        worker, daemon = (int(agent.stdout.readline()) for _ in range(2))
        os.kill(daemon, signal.SIGKILL)
        assert is_alive(worker)
        print(f"{before}; {KILL_GUARD}; os.kill(os.getpid(), signal.SIGKILL)", file=agent.stdin, flush=True)
        assert wait_until(lambda: not is_alive(worker), 30)


DYING_AGENT = """
import os, signal, socket, subprocess, sys
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.processes import WorkerProcesses
listener = socket.socket(fileno=int(sys.argv[1]))
processes = WorkerProcesses(Guard(listener, "node", sys.argv[2]))
script = "trap 'echo saving; read done; exit' TERM; kill -STOP $$; while :; do sleep 0.05; done"
worker = subprocess.Popen(["sh", "-c", script], start_new_session=sys.argv[3] == "True")
os.waitpid(worker.pid, os.WUNTRACED), worker.send_signal(signal.SIGCONT)
processes.watch({0: worker.pid}, {})
processes.begin_stop(120, signal.SIGTERM)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("leads_group", [True, False])
def test_a_guard_finishes_the_stop_of_its_dead_agent_before_it_says_its_last_word(leads_group):
    run_id, pipes = secrets.token_hex(), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        command = [sys.executable, "-c", DYING_AGENT, str(listener.fileno()), run_id, str(leads_group)]
        agent = subprocess.Popen(command, pass_fds=[listener.fileno()], bufsize=0, **pipes)
    with agent, socket.create_connection(address, 60) as watcher:
        assert agent.stdout.readline() == b"saving\n"
        agent.wait()
        assert await_orphaned_guards(run_id, 0)
        assert not await_orphaned_guards("another job", 0)
        assert not select.select([watcher], [], [], 0)[0]
        with socket.create_connection(address, 60) as asker:
            asker.sendall(guard_program.QUESTION)
            assert asker.recv(100) == guard_program.STILL_STOPPING
            agent.stdin.close()
            assert asker.recv(100) == watcher.recv(100) == b"node"
        assert not await_orphaned_guards(run_id, 60)


def test_a_suspend_after_the_renewing_read_does_not_extend_the_lifetime(monkeypatch):
    boot_clock = guard_program.now
    with monkeypatch.context() as before_suspend:
        before_suspend.setattr(guard_program, "now", lambda: boot_clock() - 1000)
        guard, kill_time = Guard(), time.monotonic() + 600
    with closing(guard), closing(WorkerProcesses(guard)) as processes:
        processes.kill_at(kill_time)
        worker = subprocess.Popen(["sleep", "60"], env=os.environ | processes.environment(0))
        assert worker.wait(30) == -signal.SIGKILL


def test_a_worker_that_has_only_begun_to_exit_does_not_end_a_plain_wait(guard):
    """The agent polls PyTorch after a wait, and that would signal the other workers while they save."""
    processes = WorkerProcesses(guard)
    lingers = "import atexit, time; input(); atexit._run_exitfuncs(); print(flush=True); time.sleep(60)"
    environment = os.environ | processes.environment(0) | {"PYTHONPATH": startup_path()}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    worker = subprocess.Popen([sys.executable, "-c", lingers], env=environment, start_new_session=True, **pipes)
    try:
        processes.watch({0: worker.pid}, {})
        assert wait_until(processes.read_status, 30)
        os.write(worker.stdin.fileno(), b"\n")
        worker.stdout.readline()
        assert select.select(processes.exit_alarms(), [], [], 30)[0]
        began = time.monotonic()
        processes.wait(0.2)
        assert time.monotonic() - began > 0.19
    finally:
        processes.close()
        worker.communicate()


def test_a_worker_that_has_exited_ends_only_one_wait(guard):
    """Otherwise the agent would spin until the other workers have ended, too."""
    with closing(WorkerProcesses(guard)) as processes, subprocess.Popen(["true"], start_new_session=True) as worker:
        processes.watch({0: worker.pid}, {})
        processes.wait(30)
        assert processes.exit_codes == {0: 0}
        began = time.monotonic()
        processes.wait(0.2)
        assert time.monotonic() - began > 0.19


@pytest.mark.parametrize("has_pidfd", [True, False])
def test_the_worker_of_a_fork_server_runs_until_it_has_ended(guard, monkeypatch, has_pidfd):
    if not has_pidfd:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    command = ["sh", "-c", "setsid sleep 60 & echo $!; wait"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server, closing(WorkerProcesses(guard)) as processes:
        worker = int(server.stdout.readline())
        processes.watch({0: worker}, {})
        processes.wait(0)
        assert processes.running == {0}
        os.kill(worker, signal.SIGKILL)
        server.wait(30)
        processes.wait(0)
        assert processes.exit_codes == {0: None}


def test_the_guard_wakes_up_for_a_deadline_before_its_next_check():
    source = f"import {guard_program.__name__} as it; it.CHECK_INTERVAL_S = 3600; it.main({os.getpid()}, -1, b'')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", source], bufsize=0, **pipes) as process:
        for lifetime_s in 0, 0.2:  # The first answer shows that the guard has started.
            token = guard_program.create_token()
            process.stdin.write(f"round {token}\ndeadline {guard_program.now() + lifetime_s}\n".encode())
            assert select.select([process.stdout], [], [], 30)[0]
            assert int(process.stdout.readline()) == token


def test_a_child_that_is_too_new_to_be_listed_gets_the_signal_of_its_worker(guard, monkeypatch):
    command = ["sh", "-c", "sleep 60 & echo $!; wait"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as worker,
        closing(WorkerProcesses(guard)) as processes,
    ):
        processes.watch({0: worker.pid}, {})
        child = int(worker.stdout.readline())
        with monkeypatch.context() as patch:
            patch.setattr("rallypoint.impl.agent.workers.guard.list_processes", list)
            processes.send_signal(0, signal.SIGTERM)
        assert wait_until(lambda: not is_alive(child), 30)
