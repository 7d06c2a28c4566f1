"""Runs a case in a fork, where it may start processes and change signal handlers and the environment.

The case's parent is a subreaper, so it can end all that the case leaves behind, and nothing else. The case runs in an
empty working directory. It awaits events, and fails if it is not done by one deadline.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, wraps
from pathlib import Path
from typing import NoReturn, TypeVar

from contract import Contract

from rallypoint.testing.processes import tree
from rallypoint.testing.processes.child import ChildError, call_in_fork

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


def in_own_process(test: Callable[..., object]) -> Callable[..., None]:
    """Decorate a test, so that each of its calls is run by ``run_isolated``."""

    @wraps(test)
    def run(*arguments: object, **named: object) -> None:
        run_isolated(partial(test, *arguments, **named))

    return run


def run_isolated(case: Callable[[], object]) -> None:
    """Call the function in a process and a session of its own. Raise an AssertionError if it fails."""

    def run_in_folder(folder: str) -> None:
        _enter_folder(folder)
        _call_with_deadline(case)

    def supervise() -> str:
        _reset_process()
        tree.adopt_orphans()
        with tempfile.TemporaryDirectory(prefix="rallypoint-case-") as folder:
            try:
                call_in_fork(partial(run_in_folder, folder), 1.5 * CASE_TIMEOUT_S)
            except ChildError as error:
                return f"{error}\nThe log ends with {read_file(f'{folder}/.log')[-300:]!r}"
            finally:
                tree.kill_descendants()
        return ""

    if failure := call_in_fork(supervise, 2 * CASE_TIMEOUT_S):
        raise AssertionError(failure)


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


def _call_with_deadline(case: Callable[[], object]) -> None:
    """Interrupt a case that is not done in time, so that its traceback shows what it has waited for."""

    def give_up(*_: object) -> NoReturn:
        raise AssertionError(f"this has not happened within {CASE_TIMEOUT_S:g} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, CASE_TIMEOUT_S)
    try:
        case()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
