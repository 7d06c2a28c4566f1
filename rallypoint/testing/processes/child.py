"""Runs a function in a child process, with a deadline for each answer, and cleans up after it.

``fork`` makes a child that has all that this process has imported, and ``spawn`` starts a new interpreter. The function
gets its end of a pipe, and what it returns or raises is its last message. Each child has a session of its own, so
Ctrl-C goes to the parent alone, and a shell that ends sends no SIGHUP to processes that a test has stopped.
"""

from __future__ import annotations

import gc
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection, Pipe
from typing import IO, Any, NamedTuple, TypeAlias, TypeVar, cast

from rallypoint.model.errors import UnusableError
from rallypoint.testing.processes.imports import lasting_objects
from rallypoint.testing.processes.namespaces import NoNetworkError, enter_namespaces
from rallypoint.testing.processes.tree import end_with_parent, name_signal

Main: TypeAlias = Callable[[Connection], object]
Result = TypeVar("Result")

FORK = get_context("fork")
"""Starts the nodes under test, which have an exit code and no result."""
EXIT_TIMEOUT_S = 60.0
REMOVAL_TIMEOUT_S = 5.0
TAIL_BYTES = 2000
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class ChildError(Exception):
    """The child has ended without a result. If its function has raised an error, the text is the traceback."""


class ChildTimeoutError(ChildError, TimeoutError):
    """The child has not answered in time."""


class _Raised(NamedTuple):
    """The message by which a child makes ``receive`` raise an error."""

    kind: type[Exception]
    arguments: tuple[str, ...]


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether the condition comes true within so many seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.02)
    return True


class _ForkedProcess:
    """Offers the part of ``Popen`` that ``Child`` needs."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._exit_code: int | None = None

    def poll(self) -> int | None:
        if self._exit_code is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self._exit_code = os.waitstatus_to_exitcode(status) if pid else None
            except ChildProcessError:  # A signal has interrupted the call that reaped it.
                self._exit_code = 1
        return self._exit_code


class Child:
    """The parent's side of a child from ``fork`` or ``spawn``. It must be closed.

    A child with ``grace_s`` must end by itself when its pipe is closed, and has that long to clean up. Any other child
    is killed at once by ``close``, and by the end of the thread that has started it.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes] | _ForkedProcess,
        pipe: Connection,
        grace_s: float,
        *,
        kill_signal: int = signal.SIGKILL,
        folder: str = "",
        log: IO[bytes] | None = None,
    ) -> None:
        self.pid = process.pid
        self.pipe = pipe
        self._process = process
        self._grace_s = grace_s
        self._kill_signal = kill_signal
        self._folder = folder
        self._log = log

    def send(self, message: object) -> None:
        with suppress(OSError):  # If the child has ended, ``receive`` says why.
            self.pipe.send(message)

    def has_news(self) -> bool:
        """Return whether ``receive`` would not wait, because there is a message or the child has ended."""
        if self._process.poll() is not None and not self.pipe.poll():
            self.hang_up()  # A descendant still holds the child's end of the pipe.
        return self.pipe.poll(0)

    def receive(self, timeout_s: float) -> Any:
        """Return the child's next message. Raises ChildError, or the UnusableError that its function has raised."""
        try:
            has_answered = self.pipe.poll(timeout_s) or self.has_news()
            message = self.pipe.recv() if has_answered else None
        except (EOFError, OSError):
            raise ChildError(f"its process has ended without a result ({self.describe_exit()})") from None
        if not has_answered:
            raise ChildTimeoutError(f"not done after {timeout_s:g} s")
        if isinstance(message, _Raised):
            raise message.kind(*message.arguments)
        return message

    def describe_exit(self) -> str:
        """Wait for a child that is ending, and say how it has ended."""
        self._wait(EXIT_TIMEOUT_S)
        code = self._process.poll()
        return f"killed by {name_signal(-code)}" if code and code < 0 else f"exit code {code}"

    def tail(self) -> str:
        """Return the end of the output that was captured."""
        if self._log is None or self._log.closed:
            return ""
        start = max(0, os.fstat(self._log.fileno()).st_size - TAIL_BYTES)
        return os.pread(self._log.fileno(), TAIL_BYTES, start).decode(errors="replace").strip()

    def hang_up(self) -> None:
        """Let the child see the end of its pipe, even if another thread or a later fork still holds our end."""
        with suppress(OSError), socket.socket(fileno=os.dup(self.pipe.fileno())) as connection:
            connection.shutdown(socket.SHUT_RDWR)

    def kill(self) -> None:
        if self._process.poll() is None:
            os.kill(self.pid, self._kill_signal)
            self._wait(EXIT_TIMEOUT_S)

    def close(self) -> None:
        """End and reap the child, kill its process group, and remove its files."""
        if self.pipe.closed:
            return
        self.hang_up()
        self._wait(self._grace_s)
        self.kill()
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        self.pipe.close()
        if self._log is not None:
            self._log.close()
        if self._folder:  # The reaper of an etcd may still be at work in there.
            wait_until(partial(_remove_folder, self._folder), REMOVAL_TIMEOUT_S)

    def _wait(self, timeout_s: float) -> bool:
        return wait_until(lambda: self._process.poll() is not None, timeout_s)


def fork(
    main: Main, *, own_network: bool = False, own_folder: bool = False, grace_s: float = 0.0, capture: bool = False
) -> Child:
    """Call ``main`` in a fork of this process.

    With ``own_folder``, its temporary files are removed when it is closed. With ``own_network`` they are, too, all its
    descendants end with it, and it reaches only its own loopback; ``receive`` may then raise NoNetworkError.
    """
    folder = tempfile.mkdtemp(prefix="rallypoint-child-") if own_network or own_folder else ""
    log = tempfile.TemporaryFile() if capture else None  # noqa: SIM115

    def prepare_and_run(pipe: Connection) -> object:
        gc.freeze()  # A collection of the parent's objects can hold up all threads for seconds.
        os.setsid()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if log is not None:
            for descriptor in 1, 2:
                os.dup2(log.fileno(), descriptor)
        if not grace_s:
            end_with_parent()
            if os.getppid() != parent:  # It has ended already.
                os._exit(1)
        if folder:
            os.chmod(folder, 0o755)
            os.environ["TMPDIR"] = tempfile.tempdir = folder
        if own_network:
            enter_namespaces(partial(_remove_folder, folder))
        return main(pipe)

    ours, theirs = Pipe()
    _flush_output()
    parent, mask = os.getpid(), signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        # A signal to our process group must not make the new child run the clean-up of its parent.
        signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
        if (pid := os.fork()) == 0:
            try:
                ours.close()
                os._exit(_run(prepare_and_run, theirs))
            finally:
                os._exit(1)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    theirs.close()
    kill_signal = signal.SIGTERM if own_network else signal.SIGKILL
    return Child(_ForkedProcess(pid), ours, grace_s, kill_signal=kill_signal, folder=folder, log=log)


def call_in_fork(function: Callable[[], Result], timeout_s: float = 60.0, *, own_network: bool = False) -> Result:
    """Return what the function returns in a ``fork``. Raises what ``Child.receive`` does."""
    with closing(fork(lambda _: function(), own_network=own_network)) as child:
        return cast(Result, child.receive(timeout_s))


def spawn(main: Main, grace_s: float, environment: Mapping[str, str] | None = None, *, capture: bool = False) -> Child:
    """Pickle ``main``, and call it in a new interpreter. Unless it is captured, all its output goes to stderr."""
    log = tempfile.TemporaryFile() if capture else None  # noqa: SIM115
    ours, theirs = Pipe()
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-c", f"from {__name__} import _run_spawned; _run_spawned({theirs.fileno()})"],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=log or 2,
            stderr=log,
            env=environment,
            start_new_session=True,
        )
    child = Child(process, ours, grace_s, log=log)
    child.send(main)
    return child


def _run_spawned(descriptor: int) -> None:
    def load_and_run(pipe: Connection) -> object:
        with lasting_objects():
            main = pipe.recv()
        return main(pipe)

    os.set_inheritable(descriptor, False)
    exit_code = _run(load_and_run, Connection(descriptor))
    gc.freeze()  # Python's last collections would keep the parent waiting, for seconds after a proof.
    sys.exit(exit_code)


def _run(main: Main, pipe: Connection) -> int:
    """Send what the function returns or raises, and return the exit code."""
    try:
        result = main(pipe)
        _flush_output()
        pipe.send(result)
        return 0
    except UnusableError as error:
        kind = NoNetworkError if isinstance(error, NoNetworkError) else UnusableError
        raised = _Raised(kind, (error.what, error.where, error.todo))
    except KeyboardInterrupt:
        raised = _Raised(ChildError, ("a signal has interrupted its process",))
    except BaseException:
        raised = _Raised(ChildError, (traceback.format_exc(),))
    _flush_output()
    with suppress(OSError):
        pipe.send(raised)
    return 1


def _flush_output() -> None:
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError, ValueError):
            stream.flush()


def _remove_folder(folder: str) -> bool:
    shutil.rmtree(folder, ignore_errors=True)
    return not os.path.exists(folder)
