"""A child gives its result or says why it has none, and leaves nothing behind."""

import os
import signal
import subprocess
import tempfile
import time
from contextlib import closing
from multiprocessing.connection import Pipe
from types import SimpleNamespace

import pytest

from rallypoint.testing.processes.child import ChildError, ChildTimeoutError, fork, wait_until
from rallypoint.testing.processes.parallel import run_in_forks
from rallypoint.testing.processes.remote import Remote

PATIENCE_S = 60


def test_each_fork_of_a_pool_has_a_result_or_a_reason():
    tasks = {"returns": lambda: 7, "raises": lambda: 1 / 0, "dies": lambda: signal.raise_signal(signal.SIGKILL)}
    results = dict(run_in_forks(lambda name: tasks[name](), tasks, 2))
    assert results.pop("returns") == 7
    assert {type(error) for error in results.values()} == {ChildError}
    assert "ZeroDivisionError" in str(results["raises"])
    assert "killed by SIGKILL" in str(results["dies"])


def test_a_child_that_exceeds_its_time_limit_is_ended_with_its_processes_and_files():
    reading, writing = Pipe()

    def overstay(pipe):
        with subprocess.Popen(["sleep", str(2 * PATIENCE_S)], pass_fds=[writing.fileno()]):
            pipe.send(tempfile.mkdtemp())

    with writing, closing(fork(overstay, own_folder=True)) as child:
        folder = child.receive(PATIENCE_S)
        with pytest.raises(ChildTimeoutError):
            child.receive(0)
    assert not os.path.exists(folder)
    with reading:
        assert reading.poll(PATIENCE_S), "a process still holds the other end"


def marks_its_end(file):
    return lambda: SimpleNamespace(tick=lambda: None, close=file.touch, folder=tempfile.gettempdir)


def test_a_remote_object_is_closed_although_a_later_fork_holds_its_pipe(tmp_path):
    first = Remote(marks_its_end(tmp_path / "first"))
    with closing(Remote(marks_its_end(tmp_path / "second"))):
        first.close()
        assert os.listdir(tmp_path) == ["first"]


def test_a_remote_object_cleans_up_after_a_caller_that_is_killed(tmp_path):
    def call(pipe):
        remote = Remote(marks_its_end(tmp_path / "closed"), own_network=True)
        pipe.send(remote.call("folder"))
        time.sleep(2 * PATIENCE_S)

    with closing(fork(call)) as caller:
        folder = caller.receive(PATIENCE_S)
    assert wait_until(lambda: not os.path.exists(folder), PATIENCE_S)
    assert (tmp_path / "closed").exists()
