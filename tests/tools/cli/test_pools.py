"""A command with a pool ends on a signal at any moment, or when one of its processes dies, and leaves none behind."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from rallypoint.testing.processes.child import ChildError, wait_until
from rallypoint.testing.processes.parallel import NoResultError, compute_in_forks, run_in_forks

pytestmark = pytest.mark.ci

TIMEOUT_S = 180

AT_EVERY_LINE = """
import mmap, os, select, signal, sys, time
from collections import Counter
import click
from rallypoint.cli.main import interrupt_on_signals, main
from rallypoint.testing.processes import child, parallel

is_signalled = mmap.mmap(-1, 1)

def work(share):
    time.sleep(0.005)
    while is_signalled[0]:  # From now on, only the pool can end this process.
        time.sleep(1)

command = click.command("pool")(lambda: list(parallel.compute_in_forks(work, range(2), 2)) and 0)

def run(moment, number):
    '''Send the signal to our process group at the nth visit to a line of the pool. Return the exit code.'''
    pid = os.getpid()

    def trace(frame, event, _):
        if frame.f_code.co_filename not in (child.__file__, parallel.__file__) or os.getpid() != pid:
            return None
        if event == "line":
            line = frame.f_code.co_filename, frame.f_lineno
            visits[line] += 1
            if (line, visits[line]) == moment:
                is_signalled[0] = 1
                os.killpg(0, number)
        return trace

    sys.settrace(trace)
    return main([], command)

visits = Counter()
signal.signal(signal.SIGINT, signal.default_int_handler)
interrupt_on_signals()
assert run(None, 0) == 0
sys.settrace(None)
moments = sorted({(line, visit) for line, count in visits.items() for visit in (1, min(count, 2))})
visits.clear()
for index, moment in enumerate(moments):
    number, is_signalled[0] = (signal.SIGTERM, signal.SIGINT)[index % 2], 0
    reader, writer = os.pipe()  # It is closed when the command and all its forks have ended.
    if not (pid := os.fork()):
        os.setsid()
        os._exit(run(moment, number))
    os.close(writer)
    if not select.select([reader], [], [], 60)[0]:
        os.kill(pid, signal.SIGKILL)
        sys.exit(f"a process is left after a signal at {moment}")
    os.close(reader)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code == (128 + number if is_signalled[0] else 0), (moment, code)
print(len(moments))
"""


def test_a_signal_at_any_line_of_the_pool_ends_all_processes():
    ran = subprocess.run(
        [sys.executable, "-c", AT_EVERY_LINE], capture_output=True, text=True, timeout=600, check=False
    )
    assert set(ran.stderr.splitlines()) - {""} == {"rallypoint: interrupted"}
    assert ran.returncode == 0
    assert int(ran.stdout) > 100


def test_the_death_of_a_fork_is_noticed_while_its_own_child_holds_the_pipe():
    def die(_):
        if os.fork():
            os.kill(os.getpid(), signal.SIGKILL)
        signal.pause()

    with pytest.raises(NoResultError, match="killed by SIGKILL"):
        list(compute_in_forks(die, [0], 1))


def test_a_fork_that_dies_of_a_signal_without_a_name_is_reported():
    number = signal.SIGRTMIN + 1
    with pytest.raises(NoResultError, match=f"signal {number}"):
        list(compute_in_forks(signal.raise_signal, [number], 1))


def test_an_interrupted_fork_is_reported_without_a_traceback():
    [(_, error)] = run_in_forks(signal.raise_signal, [signal.SIGINT], 1)
    assert isinstance(error, ChildError)
    assert "Traceback" not in str(error)


def children_of(pid):
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def forks_of(pid):
    """Return the children that have their own session and the parent's command line, unlike a passing helper."""
    forks, command = [], Path(f"/proc/{pid}/cmdline").read_bytes()
    for child in children_of(pid):
        with suppress(OSError):
            forks += [child] * (os.getsid(child) == child and Path(f"/proc/{child}/cmdline").read_bytes() == command)
    return forks


@contextmanager
def simulating(folder):
    """Yield a long campaign and its two forks. They all hold its pipes, so ``communicate`` waits for them all."""
    command = [sys.executable, "-m", "rallypoint", "simulate", "--jobs=100000", "--processes=2", "--seed=1"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=folder, text=True, start_new_session=True, **pipes) as process:
        try:
            assert wait_until(lambda: len(forks_of(process.pid)) == 2, TIMEOUT_S)
            yield process, forks_of(process.pid)
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("send", "number"), [(os.killpg, signal.SIGTERM), pytest.param(os.kill, signal.SIGINT, marks=pytest.mark.slow)]
)
def test_simulate_ends_on_a_signal(send, number, tmp_path):
    with simulating(tmp_path) as (process, _):
        send(process.pid, number)
        _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 128 + number
    assert "Traceback" not in stderr


def test_simulate_says_that_one_of_its_processes_has_died(tmp_path):
    with simulating(tmp_path) as (process, forks):
        os.kill(forks[0], signal.SIGKILL)
        _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 2
    assert "has died (killed by SIGKILL)" in stderr.splitlines()[-1]
