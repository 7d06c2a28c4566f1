"""The contracts of what an agent sees of its workers' processes, and of the signals that it sends them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from hypothesis import strategies as st

from rallypoint.impl.workers import guard, procfs
from rallypoint.impl.workers.fencing import Guard
from rallypoint.impl.workers.processes import WorkerProcesses
from rallypoint.testing.contracts.drivers.isolation import (
    SLEEP,
    ForkingContract,
    IsolatedContract,
    ProcessContract,
    await_that,
    is_alive,
    is_subreaper,
    read_file,
    write_file,
)
from rallypoint.testing.contracts.drivers.scripts import WRAPPER, Script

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
WORK = """
import types, _thread
group = types.SimpleNamespace(name=lambda: "gloo", _get_sequence_number_for_group=lambda: 20)
world = types.SimpleNamespace(pg_names={type("Group", (), dict(_device_types=[0], _get_backend=lambda *_: group))(): 0})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
def work():
    with open("/dev/zero", "r+b", 0) as file:
        file.read(3_000_000)
        file.write(bytes(1_000_000))
    began = time.thread_time()
    while time.thread_time() < began + 0.08:
        sum(range(1000))
    say("done")
def work_aside():
    os.read(0, 1)
    work()
    time.sleep(300)
if WHERE == "child":
    os.fork() or work_aside()
    say(os.getpid())
    os.wait()
elif WHERE == "thread":
    _thread.start_new_thread(work_aside, ())
    say(os.getpid())
else:
    pause(os.getpid())
    work()
time.sleep(300)
"""


@contextmanager
def _open_round() -> Iterator[WorkerProcesses]:
    with closing(Guard()) as round_guard, closing(WorkerProcesses(round_guard)) as processes:
        yield processes


@ForkingContract.drawing(exit_codes=st.permutations([0, 3, -9, -15, 255]), max_cases=3)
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
def a_fork_runs_its_own_handler_and_never_an_inherited_one(number: int, is_wrapped: bool, spares: bool) -> None:
    """The heir is a fork that has kept the script's handler, and the saver has installed its own."""
    with _open_round() as processes:
        script = Script(FORKS.format(number=number), processes.environment(0), wrapper=WRAPPER if is_wrapped else ())
        processes.watch({0: script.pid}, {})
        script.resume()
        worker, heir, saver, loader, program = script.read_numbers()
        assert processes.catches(0, number)
        assert not processes.catches(0, signal.SIGUSR2)
        processes.send_signal(0, number, spares_children=spares)
        handled = {f"script {worker}"} if spares else {f"script {worker}", f"own {saver}"}
        await_that(lambda: handled <= set(read_file("handled").splitlines()))
        if not spares and number == signal.SIGTERM:
            await_that(lambda: not is_alive(loader))
        leftovers = {it.pid: it for it in processes.list_leftovers()}
        for pid in heir, saver, program:
            assert leftovers[pid].is_fork == (pid != program)
            assert leftovers[pid].was_shielded == (pid != program and not spares)
            assert not leftovers[pid].was_signalled
            assert not leftovers[pid].only_loads_data
            assert not leftovers[pid].may_run_inherited_handler
        assert not spares or leftovers[loader].only_loads_data
        for pid in heir, saver, loader, program:
            if pid in leftovers:
                processes.terminate_leftover(pid)
        await_that(lambda: not any(map(is_alive, (heir, loader, program))))
        if number == signal.SIGTERM:
            handled.add(f"own {saver}")
            await_that(lambda: f"own {saver}" in read_file("handled"))
            assert [it.was_signalled for it in processes.list_leftovers() if it.pid == saver] == [True]
        assert sorted(read_file("handled").splitlines()) == sorted(handled)


@ProcessContract.drawing(number=STOP_SIGNALS)
def without_a_hook_the_whole_group_gets_the_signal(number: int) -> None:
    with _open_round() as processes:
        script = Script(FORKS.format(number=number), processes.environment(0), has_hook=False)
        processes.watch({0: script.pid}, {})
        script.resume()
        worker, heir, saver, loader, program = script.read_numbers()
        assert processes.catches(0, number)
        assert processes.read_status() == {}
        doubtful = {it.pid for it in processes.list_leftovers() if it.may_run_inherited_handler}
        assert doubtful == ({heir, saver} if number == signal.SIGTERM else set())
        processes.send_signal(0, number)
        await_that(
            lambda: {f"script {worker}", f"script {heir}", f"own {saver}"} <= set(read_file("handled").split("\n"))
        )
        signalled = {it.pid: it.was_signalled for it in processes.list_leftovers() if it.pid not in (worker, loader)}
        assert signalled == {heir: True, saver: True, program: False}
        processes.kill()
        assert not any(map(is_alive, (worker, heir, saver, loader, program)))


@ProcessContract.drawing(where=st.sampled_from(["main thread", "thread", "child"]))
def work_is_counted_for_the_process_and_the_thread_that_do_it(where: str) -> None:
    with _open_round() as processes:
        script = Script(f"WHERE = {where!r}{WORK}", processes.environment(0), wrapper=WRAPPER)
        processes.watch({0: script.pid}, {})
        [pid] = script.read_numbers()
        await_that(lambda: processes.read_samples()[0].status.collectives)
        before = processes.read_samples()[0]
        script.resume()
        assert script.read_line() == "done"
        tells_wait = read_file(f"/proc/{script.pid}/wchan") == "do_wait"  # Some kernels do not tell.
        if tells_wait and where == "child":
            await_that(lambda: processes.awaits_child(0))
        elif tells_wait and sys.version_info >= (3, 11):  # An older Python sleeps in ``select``.
            await_that(lambda: (sample := processes.read_samples()[0]).is_asleep and not sample.awaits_disk)
            assert not processes.awaits_child(0)
        after = processes.read_samples()[0]
        own_cpu_s, total_cpu_s = after.own.cpu_s - before.own.cpu_s, after.total.cpu_s - before.total.cpu_s
        assert total_cpu_s > 0.03
        assert (total_cpu_s - own_cpu_s > 0.03) == (where == "child")
        assert (after.background_cpu_s - before.background_cpu_s > 0.025) or where != "thread"
        assert after.background_cpu_s < after.own.cpu_s - 0.025 or where != "main thread"
        if os.path.exists(f"/proc/{pid}/io"):
            assert (after.total.read_bytes - before.total.read_bytes) // 1_000_000 == 3
            assert (after.total.written_bytes - before.total.written_bytes) // 1_000_000 == 1
            assert (after.own.written_bytes - before.own.written_bytes > 500_000) == (where != "child")
            assert max(it.work for it in processes.list_leftovers()) >= 1_000_000


@ProcessContract.drawing()
def a_process_that_a_handler_starts_gets_no_signal_of_its_own(is_signalled: bool) -> None:
    """It may be writing a checkpoint."""
    with _open_round() as processes:
        command = ["sh", "-c", 'exec 3<&0; (trap "" TERM; echo; read go <&3; sleep 300 & echo $!; wait) & wait']
        pipe = subprocess.PIPE
        worker = subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True)
        assert worker.stdin is not None
        assert worker.stdout is not None
        processes.watch({0: worker.pid}, {})
        worker.stdout.readline()
        if is_signalled:
            processes.send_signal(0, signal.SIGTERM)
        worker.stdin.write(b"\n")
        child = int(worker.stdout.readline())
        assert [it.was_signalled for it in processes.list_leftovers() if it.pid == child] == [is_signalled]


@IsolatedContract.drawing(name=st.text("() Z1\n", max_size=8), max_cases=10)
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


@IsolatedContract.drawing(
    uses=st.lists(st.sampled_from(["written", "read", "deleted", "pipe", "device"]), max_size=9),
    age_s=st.sampled_from([0, 1000]),
    max_cases=20,
)
def only_regular_files_that_are_open_for_writing_are_listed(uses: Sequence[str], age_s: int) -> None:
    files = {}
    for number, use in enumerate(uses):
        path = Path(f"file{number}")
        if use == "pipe":
            os.mkfifo(path)
        else:
            path.write_bytes(b"head%d" % number)
            os.utime(path, (time.time() - age_s,) * 2)
        files[path] = os.open(os.devnull if use == "device" else path, os.O_RDONLY if use == "read" else os.O_RDWR)
        if use == "deleted":
            path.unlink()
    with open("output", "wb") as output:
        child = subprocess.Popen(SLEEP, pass_fds=[output.fileno(), *files.values()], stdout=output)
    for descriptor in files.values():
        os.close(descriptor)
    listed = sorted(procfs.list_written_files(child.pid))
    child.kill()
    child.wait()
    if not os.getcwd().startswith("/dev/"):  # Shared memory is no place for a checkpoint.
        written = [number for number, use in enumerate(uses) if use == "written"]
        assert [it[:2] for it in listed] == [(f"file{number}", b"head%d" % number) for number in written]
        assert all(age_s - 5 < it.age_s < age_s + 500 for it in listed)


@ProcessContract.drawing(device=st.sampled_from(["cuda", "npu"]))
def the_next_round_waits_for_the_workers_that_the_gpu_lists(device: str, is_listed: bool) -> None:
    with _open_round() as processes:
        worker = subprocess.Popen(SLEEP)
        processes.watch({0: worker.pid}, {})
    write_file("bin/nvidia-smi", f"#!/bin/sh\necho {os.getpid()}; echo {worker.pid if is_listed else worker.pid * 10}")
    os.chmod("bin/nvidia-smi", 0o700)
    os.environ["PATH"] = os.path.abspath("bin")
    is_held = is_listed and device == "cuda" and os.access("bin/nvidia-smi", os.X_OK)
    assert processes.find_device_holders({device}) == ({worker.pid} if is_held else set())
