"""Runs contracts in forks, where they may start processes and change signal handlers and the environment.

A *keeper* is forked for each contract. It is a subreaper, so it can end all that a case leaves behind, and nothing
else. Each case runs in an empty working directory. It awaits events, and fails if it is not done by one deadline.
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

from rallypoint.live.processes import tree
from rallypoint.testing.contracts.contract import Contract

CASE_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.005
KEPT_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX")
PR_GET_CHILD_SUBREAPER = 37
SLEEP = ("sleep", "300")

_T = TypeVar("_T")


@dataclass(frozen=True)
class IsolatedContract(Contract):
    """Its cases share the keeper's process. Hypothesis tries every case if there are no more than ``max_cases``."""

    symbolic: bool = False
    max_cases: int = 100

    def try_cases(self, count: int, seed: int, *, shrinks: bool = True) -> int:
        return call_in_fork(partial(self._keep, min(count, self.max_cases), seed, shrinks))

    def _keep(self, count: int, seed: int, shrinks: bool) -> int:
        _reset_process()
        tree.adopt_orphans()
        environment = dict(os.environ)
        with tempfile.TemporaryDirectory(prefix="rallypoint-contract-") as folder:

            def try_case(**arguments: object) -> None:
                _enter_folder(tempfile.mkdtemp(dir=folder))
                try:
                    self._run(partial(_call_with_deadline, partial(self.check, **arguments)))
                finally:
                    _end_descendants()
                    os.environ.clear()
                    os.environ.update(environment)

            return self._search(try_case, count, seed, shrinks)

    def _search(self, try_case: Callable[..., None], count: int, seed: int, shrinks: bool) -> int:
        return Contract(try_case, self.about, self.arguments).try_cases(count, seed, shrinks=shrinks)

    def _run(self, case: Callable[[], None]) -> None:
        case()


@dataclass(frozen=True)
class ProcessContract(IsolatedContract):
    """Its cases await other processes. A failure may take the whole deadline, so it is not repeated or shrunk."""

    def _search(self, try_case: Callable[..., None], count: int, seed: int, shrinks: bool) -> int:
        failures: list[Exception] = []

        def try_until_failure(**arguments: object) -> None:
            if not failures:
                try:
                    try_case(**arguments)
                except Exception as error:
                    vars(error)["__notes__"] = [f"Falsifying example: {arguments}"]
                    failures.append(error)

        tried = super()._search(try_until_failure, count, seed, shrinks)
        if failures:
            raise failures[0]
        return tried


@dataclass(frozen=True)
class ForkingContract(ProcessContract):
    """Each case also has a process and a session of its own, which it may change for good."""

    def _run(self, case: Callable[[], None]) -> None:
        def run_in_session() -> None:
            os.setsid()
            case()

        call_in_fork(run_in_session, 1.5 * CASE_TIMEOUT_S)


@dataclass(frozen=True)
class _IsolatedCombinations(IsolatedContract):
    """All combinations share one working directory and one deadline, because there may be hundreds."""

    def _keep(self, count: int, seed: int, shrinks: bool) -> int:
        _reset_process()
        with tempfile.TemporaryDirectory(prefix="rallypoint-contract-") as folder:
            _enter_folder(folder)
            return _call_with_deadline(partial(Contract.try_cases, self, count, seed))


def isolated(contract: Contract) -> Contract:
    """Run a contract of ``for_all`` in a fork."""
    return _IsolatedCombinations(contract.check, contract.about, contract.arguments, choices=contract.choices)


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
            plain = AssertionError(str(error) if isinstance(error, AssertionError) else repr(error))
            vars(plain)["__notes__"] = getattr(error, "__notes__", [])
            writer.send((None, plain))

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
    """The error names the statement of the contract that has failed, because its traceback stays in this process."""

    def give_up(*_: object) -> NoReturn:
        raise AssertionError(f"this has not happened within {CASE_TIMEOUT_S:g} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, CASE_TIMEOUT_S)
    try:
        return case()
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        own = [it for it in frames if Path(it.filename).parent == Path(__file__).parent and it.filename != __file__]
        place = (own or frames)[-1]
        where = f"`{place.line}` in line {place.lineno} of {Path(place.filename).name}"
        failure = AssertionError(f"{error!r} at {where}; the log ends with {read_log()[-300:]!r}")
        vars(failure).update(__notes__=getattr(error, "__notes__", []))
        raise failure from error
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _end_descendants() -> None:
    with suppress(ChildProcessError):
        while True:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                for pid in list_children(os.getpid()):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
