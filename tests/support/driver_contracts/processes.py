"""The contracts of what an agent sees of its workers' processes, and of the signals that it sends them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from hypothesis import strategies as st
from isolated_tests import (
    ProcessContract,
    await_that,
    is_alive,
    is_subreaper,
    read_file,
    write_file,
)

from driver_contracts.scripts import WRAPPER, Script
from rallypoint.impl.agent.workers import guard, procfs
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.processes import WorkerProcesses

FORKS = """
import _signal as signal
def note(name):
    def handle(*_):
        with open("handled", "a") as file:
            print(name, os.getpid(), file=file)
    return handle
def start(prepare):
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        prepare()
        os.close(writer)
        idle()
    os.close(writer)
    os.read(reader, 1)
    return pid
def idle():
    for _ in range(6000):
        time.sleep(0.05)
    os._exit(0)
def load_data():
    signal.signal(15, signal.SIG_DFL)
    with open("/proc/self/comm", "w") as file:
        file.write("pt_data_worker")
def run_program():
    os.setsid()
    os.execvp("sleep", ["sleep", "300"])
os.read(0, 1)
signal.signal({number}, note("script"))
heir, saver = start(lambda: None), start(lambda: signal.signal({number}, note("own")))
say(os.getpid(), heir, saver, start(load_data), start(run_program))
idle()
"""


@contextmanager
def open_round() -> Iterator[WorkerProcesses]:
    with closing(Guard()) as round_guard, closing(WorkerProcesses(round_guard)) as processes:
        yield processes


@ProcessContract.drawing(exit_codes=st.permutations([0, 3, -9, -15, 255]), max_cases=3)
def every_exit_is_seen_with_its_code_and_left_for_pytorch(exit_codes: Sequence[int]) -> None:
    """Each worker leaves an orphan, which ends by itself. PyTorch reaps the first one before the agent sees it."""
    round_guard = Guard()
    descriptors = len(os.listdir("/proc/self/fd"))
    processes, workers = WorkerProcesses(round_guard), []
    for local_rank, code in enumerate(exit_codes):
        end = f"exit {code}" if code >= 0 else f"kill {code} $$"
        command = ["sh", "-c", f"read go; sleep 0 & echo $! > orphan{local_rank}; {end}"]
        workers.append(subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True))
    processes.watch({rank: it.pid for rank, it in enumerate(workers)}, {0: "error0.json", 1: "error1.json"})
    write_file("error0.json", json.dumps({"message": {"extraInfo": {"py_callstack": "Traceback"}}}))
    write_file("error1.json", '{"message": ')
    assert [processes.read_traceback(rank) for rank in range(3)] == ["Traceback", "", ""]
    expected: dict[int, int | None] = {}
    for local_rank, worker in enumerate(workers):
        processes.wait(0)
        assert processes.exit_codes == expected
        assert processes.running == set(range(local_rank, len(workers)))
        assert worker.stdin is not None
        worker.stdin.close()
        expected[local_rank] = exit_codes[local_rank]
        if local_rank == 0:
            worker.wait()
            expected[0] = None
        while local_rank in processes.running:
            processes.wait(0.05)
    assert processes.exit_codes == expected
    orphans = [int(read_file(f"orphan{rank}")) for rank in range(len(workers))]
    await_that(lambda: not any(map(is_alive, orphans)))
    processes.close()
    assert [worker.wait() for worker in workers] == list(exit_codes)
    assert not any(os.path.exists(f"/proc/{pid}") for pid in orphans)
    assert len(os.listdir("/proc/self/fd")) == descriptors
    assert not is_subreaper()


STOP_SIGNALS = st.sampled_from([int(signal.SIGTERM), int(signal.SIGUSR1)])


@ProcessContract.drawing(number=STOP_SIGNALS)
def a_fork_gets_its_workers_signal_unless_it_is_spared(number: int, is_wrapped: bool, spares: bool) -> None:
    """The heir is a fork that has kept the script's handler, and the saver has installed its own."""
    with open_round() as processes:
        script = Script(FORKS.format(number=number), processes.environment(0), wrapper=WRAPPER if is_wrapped else ())
        processes.watch({0: script.pid}, {})
        script.resume()
        worker, heir, saver, loader, program = script.read_numbers()
        assert processes.catches(0, number)
        assert not processes.catches(0, signal.SIGUSR2)
        processes.send_signal(0, number, spares_forks=spares)
        everyone = {f"script {worker}", f"script {heir}", f"own {saver}"}
        handled = {f"script {worker}"} if spares else everyone
        await_that(lambda: handled <= set(read_file("handled").splitlines()))
        leftovers = {it.pid: it for it in processes.list_leftovers()}
        for pid in heir, saver, program:
            is_fork = pid != program
            assert leftovers[pid].is_fork == leftovers[pid].may_train == is_fork
            assert leftovers[pid].was_signalled == (is_fork and not spares)
            assert leftovers[pid].may_run_inherited_handler == (is_fork and number == signal.SIGTERM)
        assert leftovers[loader].only_loads_data
        assert sorted(read_file("handled").splitlines()) == sorted(handled)
        processes.signal_spared_forks(number)
        await_that(lambda: everyone <= set(read_file("handled").splitlines()))
        processes.kill()
        assert [pid for pid in (worker, heir, saver, loader, program) if is_alive(pid)] == [program]
        assert sorted(read_file("handled").splitlines()) == sorted(everyone)


@ProcessContract.drawing(name=st.text("() Z1\n", max_size=8), max_cases=10)
def a_process_is_described_truly_whatever_its_name(name: str, has_session: bool) -> None:
    os.symlink("/bin/sh", f"./{name}x")
    pipes = subprocess.PIPE
    command = [f"./{name}x", "-c", "trap : USR1; echo; read go"]
    with subprocess.Popen(command, stdin=pipes, stdout=pipes, start_new_session=has_session) as child:
        assert child.stdout is not None
        child.stdout.readline()
        pid = child.pid
        expected = (pid, f"{name}x".encode(), os.getpid(), os.getpgid(pid), os.getsid(pid), True, False)
        assert (guard.read_process(pid) or ())[:7] == expected
        assert [procfs.catches(pid, it) for it in (signal.SIGKILL, signal.SIGUSR1)] == [False, True]
        assert procfs.find_descendants([os.getpid()]) == {os.getpid(): [os.getpid(), pid]}
        child.kill()
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert (guard.read_process(pid) or ())[5:6] == (False,)
    assert guard.read_process(pid) is None
    assert not procfs.catches(pid, signal.SIGUSR1)
    assert procfs.read_usage([pid]) == (0, 0, 0)
    assert not list(procfs.list_written_files(pid))
