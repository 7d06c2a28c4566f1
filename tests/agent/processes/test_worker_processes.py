"""What an agent reads about its workers' processes, and which of them get its signals."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest
from driver_contracts.processes import FORKS, open_round
from driver_contracts.scripts import WRAPPER, Script
from hypothesis import given, settings
from hypothesis import strategies as st
from isolated_tests import (
    SLEEP,
    await_that,
    in_own_process,
    is_alive,
    read_file,
    write_file,
)

from rallypoint.impl.agent.workers import gpus, procfs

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


@pytest.mark.ci
@pytest.mark.parametrize("number", [int(signal.SIGTERM), int(signal.SIGUSR1)])
@in_own_process
def test_without_a_hook_the_whole_group_gets_the_signal(number):
    with open_round() as processes:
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
        assert list(filter(is_alive, (worker, heir, saver, loader, program))) == [program]


@pytest.mark.ci
@pytest.mark.parametrize("where", ["main thread", "thread", "child"])
@in_own_process
def test_work_is_counted_for_the_process_and_the_thread_that_do_it(where):
    with open_round() as processes:
        script = Script(f"WHERE = {where!r}{WORK}", processes.environment(0), wrapper=WRAPPER)
        processes.watch({0: script.pid}, {})
        [pid] = script.read_numbers()
        await_that(lambda: processes.read_samples()[0].status.collectives)
        before = processes.read_samples()[0]
        script.resume()
        assert script.read_line() == "done"
        tells_wait = read_file(f"/proc/{script.pid}/wchan") == "do_wait"  # Some kernels do not tell.
        if tells_wait and where != "child" and sys.version_info >= (3, 11):  # An older Python sleeps in ``select``.
            await_that(lambda: (sample := processes.read_samples()[0]).is_asleep and not sample.awaits_disk)
        after = processes.read_samples()[0]
        own_cpu_s, total_cpu_s = after.own.cpu_s - before.own.cpu_s, after.total.cpu_s - before.total.cpu_s
        assert total_cpu_s > 0.03
        assert (total_cpu_s - own_cpu_s > 0.03) == (where == "child")
        assert (after.main.cpu_s - before.main.cpu_s > 0.03) == (where == "main thread")
        if os.path.exists(f"/proc/{pid}/io"):
            assert (after.total.read_bytes - before.total.read_bytes) // 1_000_000 == 3
            assert (after.total.written_bytes - before.total.written_bytes) // 1_000_000 == 1
            assert (after.own.written_bytes - before.own.written_bytes > 500_000) == (where != "child")
            assert (after.main.written_bytes != before.main.written_bytes) == (where == "main thread")
            assert max(it.work for it in processes.list_leftovers()) >= 100


@pytest.mark.ci
@pytest.mark.parametrize("is_signalled", [False, True])
@in_own_process
def test_a_process_that_a_handler_starts_gets_no_signal_of_its_own(is_signalled):
    """It may be writing a checkpoint."""
    with open_round() as processes:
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


FLAGS = {"written": os.O_RDWR, "appended": os.O_WRONLY | os.O_APPEND, "read": os.O_RDONLY, "deleted": os.O_RDWR}


@pytest.mark.ci
@settings(max_examples=20)
@given(uses=st.lists(st.sampled_from([*FLAGS, "device"]), max_size=9))
@in_own_process
def test_the_files_that_are_open_for_writing_are_listed_without_being_touched(uses):
    descriptors, expected = [], []
    for number, use in enumerate(uses):
        path = Path(f"file{number}").resolve()
        descriptors.append(os.open(os.devnull if use == "device" else path, FLAGS.get(use, os.O_RDWR) | os.O_CREAT))
        if use in ("written", "appended"):
            expected.append((str(path), os.write(descriptors[-1], bytes(1 + number)), use == "appended"))
        elif use == "deleted":
            path.unlink()
    with open("output", "wb") as output:
        child = subprocess.Popen(SLEEP, pass_fds=[output.fileno(), *descriptors], stdout=output)
    opened = []
    sys.addaudithook(lambda event, arguments: event == "open" and opened.append(str(arguments[0])))
    with mock.patch.object(os, "stat", side_effect=AssertionError):
        listed = sorted(procfs.list_written_files(child.pid))
    assert all(re.fullmatch(r"/proc/\d+/(io|fdinfo/\d+)", path) for path in opened)
    child.kill()
    child.wait()
    assert [it[:3] for it in listed] == expected


def ended_round_with_tool(command):
    """Return the processes of a round that is over, and the id of its worker. ``command`` stands for nvidia-smi."""
    with open_round() as processes:
        worker = subprocess.Popen(SLEEP)
        processes.watch({0: worker.pid}, {})
    write_file("nvidia-smi", f"#!/bin/sh\necho >> calls\n{command.format(pid=worker.pid)}")
    os.chmod("nvidia-smi", 0o700)
    os.environ["PATH"] = f"{os.getcwd()}:{os.environ['PATH']}"
    assert os.access("nvidia-smi", os.X_OK), "the temporary folder allows no programs: set TMPDIR to one that does"
    return processes, worker.pid


@pytest.mark.ci
@in_own_process
def test_the_next_round_waits_for_the_workers_that_the_gpu_lists():
    gpus.has_host_pids, gpus.TIMEOUT_S = lambda: True, 600
    processes, pid = ended_round_with_tool("echo 1; test -e freed || echo {pid}")
    assert not processes.find_device_holders({"npu"})
    while len(read_file("calls")) < 3:
        assert processes.find_device_holders({"cuda"}) == {pid}
        time.sleep(0.01)
    write_file("freed", "")
    await_that(lambda: not processes.find_device_holders({"cuda"}))


@pytest.mark.ci
@pytest.mark.parametrize("has_host_pids", [False, True])
@in_own_process
def test_a_tool_that_hangs_is_not_awaited_and_none_is_run_in_a_container(has_host_pids):
    gpus.has_host_pids, gpus.TIMEOUT_S = lambda: has_host_pids, 0.2
    processes, _ = ended_round_with_tool("exec sleep 600")
    with mock.patch.object(subprocess.Popen, "wait", side_effect=AssertionError):
        if not has_host_pids:
            with mock.patch.object(subprocess, "Popen", side_effect=AssertionError):
                assert not processes.find_device_holders({"cuda"})
        await_that(lambda: not processes.find_device_holders({"cuda"}))
