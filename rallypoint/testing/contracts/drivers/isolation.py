"""Runs a case in a fork, where it may start processes and change signal handlers and the environment.

The case's parent is a subreaper, so it can end all that the case leaves behind, and nothing else. The case runs in an
empty working directory. It awaits events, and fails if it is not done by one deadline.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import multiprocessing
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from rallypoint.testing.contracts.contract import Contract
from rallypoint.testing.processes import tree

CASE_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.005
KEPT_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX")
PR_GET_CHILD_SUBREAPER = 37
SLEEP = ("sleep", "300")

_T = TypeVar("_T")


@dataclass(frozen=True)
class ProcessContract(Contract):
    """A contract whose cases run isolated. A failure may take the whole deadline, so it is not repeated or shrunk."""

    symbolic: bool = False
    # Hypothesis tries every case if there are no more than these.
    max_cases: int = 100

    def try_cases(self, count: int, seed: int, *, shrinks: bool = True) -> int:
        failures: list[AssertionError] = []

        def try_until_failure(**arguments: object) -> None:
            if not failures:
                try:
                    run_isolated(partial(self.check, **arguments))
                except AssertionError as error:
                    vars(error)["__notes__"] = [f"Falsifying example: {arguments}"]
                    failures.append(error)

        tried = Contract(try_until_failure, self.arguments).try_cases(min(count, self.max_cases), seed)
        if failures:
            raise failures[0]
        return tried


def run_isolated(case: Callable[[], object]) -> None:
    """Call the function in a process and a session of its own. Raise an AssertionError if it fails."""

    def run_in_session(folder: str) -> None:
        os.setsid()
        _enter_folder(folder)
        _call_with_deadline(case)

    def supervise() -> None:
        _reset_process()
        tree.adopt_orphans()
        with tempfile.TemporaryDirectory(prefix="rallypoint-contract-") as folder:
            try:
                call_in_fork(partial(run_in_session, folder), 1.5 * CASE_TIMEOUT_S)
            finally:
                _end_descendants()

    call_in_fork(supervise)


def start_fork(function: Callable[[], object]) -> int:
    """Return the id of a child that calls the function and exits."""
    if pid := os.fork():
        return pid
    try:
        function()
    except BaseException:
        os.write(2, traceback.format_exc().encode(errors="replace"))
    finally:
        os._exit(0)


def call_in_fork(function: Callable[[], _T], timeout_s: float | None = None) -> _T:
    """Return what the function returns in a child process, or raise its error."""
    reader, writer = multiprocessing.Pipe(duplex=False)

    def answer() -> None:
        try:
            writer.send((function(), None))
        except Exception as error:
            writer.send((None, AssertionError(str(error) if isinstance(error, AssertionError) else repr(error))))

    with reader:
        with writer:
            pid = start_fork(answer)
        if not reader.poll(timeout_s):
            os.kill(pid, signal.SIGKILL)
        try:
            result: tuple[_T, AssertionError | None] = reader.recv()
        except EOFError:
            raise AssertionError("the process of this case has died, or was killed at its deadline") from None
        finally:
            os.waitpid(pid, 0)
    if result[1] is not None:
        raise result[1]
    return result[0]


def await_that(condition: Callable[[], _T | None]) -> _T:
    while not (result := condition()):
        time.sleep(POLL_INTERVAL_S)
    return result


def is_alive(pid: int) -> bool:
    return _read_stat(pid)[:1] not in ([], [b"Z"], [b"X"])


def list_children(parent: int) -> list[int]:
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())
    return [pid for pid in pids if _read_stat(pid)[1:2] == [b"%d" % parent]]


def is_subreaper() -> bool:
    answer = ctypes.c_int()
    ctypes.pythonapi.prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(answer), *map(ctypes.c_ulong, (0, 0, 0)))
    return bool(answer.value)


def write_file(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def read_file(path: str) -> str:
    """A file that does not exist yet is empty."""
    return Path(path).read_text(errors="replace") if os.path.exists(path) else ""


def read_log() -> str:
    """Return what this case and its children have logged, or written to the outputs that they have inherited."""
    return read_file(".log")


def _read_stat(pid: int) -> list[bytes]:
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b") ")[2].split()
    return []


def _reset_process() -> None:
    """Nothing may depend on how the caller was started, for example under nohup or Slurm."""
    gc.freeze()
    for name in os.environ.keys() - KEPT_VARIABLES:
        del os.environ[name]
    for number in signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    logger = logging.getLogger("rallypoint")
    logger.handlers, logger.propagate = [logging.StreamHandler()], False
    logger.setLevel(logging.INFO)


def _enter_folder(folder: str) -> None:
    os.chdir(folder)
    tempfile.tempdir = folder
    with open(".log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)


def _call_with_deadline(case: Callable[[], _T]) -> _T:
    """The error names the statement of the case that has failed, because its traceback stays in this process."""

    def give_up(*_: object) -> NoReturn:
        raise AssertionError(f"this has not happened within {CASE_TIMEOUT_S:g} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, CASE_TIMEOUT_S)
    try:
        return case()
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        case_file = next((it.filename for it in frames if it.filename != __file__), __file__)
        place = [it for it in frames if it.filename == case_file][-1]
        where = f"`{place.line}` in line {place.lineno} of {Path(place.filename).name}"
        raise AssertionError(f"{error!r} at {where}; the log ends with {read_log()[-300:]!r}") from error
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _end_descendants() -> None:
    with suppress(ChildProcessError):
        while True:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                for pid in list_children(os.getpid()):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
