"""Calls in a network of their own, in which there is nothing but loopback.

torch's TCPStore listens on every address of a machine. In such a network that is loopback, every port is free, and
nothing outside can be reached. When the call is over, every process that it has started has ended, too, and its
temporary files are gone.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import gc
import os
import platform
import signal
import socket
import struct
import sys
import tempfile
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from typing import NoReturn, ParamSpec, TypeVar

from rallypoint.model.errors import UnusableError

NEW_USER, NEW_PIDS, NEW_NET = 0x10000000, 0x20000000, 0x40000000  # flags of unshare(2)
NEW_MOUNTS = 0x20000
ALL_PRIVATE, NO_PROGRAMS = 0x44000, 0xE  # MS_REC | MS_PRIVATE, and MS_NOSUID | MS_NODEV | MS_NOEXEC of mount(2)
DIE_WITH_PARENT = 1  # PR_SET_PDEATHSIG of prctl(2)
GET_FLAGS, SET_FLAGS, UP = 0x8913, 0x8914, 1  # SIOCGIFFLAGS, SIOCSIFFLAGS and IFF_UP of netdevice(7)
Result = TypeVar("Result")
Given = ParamSpec("Given")


class NoNetworkError(UnusableError):
    """This system lets us make no network of our own: what needs one is not checked."""


def isolated(seconds: float) -> Callable[[Callable[Given, Result]], Callable[Given, Result]]:
    """A decorator: the function, a test for example, runs in a network of its own, for so many seconds at most.

    It runs in a fork, so it takes any arguments; what it returns is pickled. What it raises is an AssertionError here,
    with the traceback as its text, but for an UnusableError. Raises NoNetworkError where there can be no such network,
    TimeoutError if it overstays.
    """

    def decorate(function: Callable[Given, Result]) -> Callable[Given, Result]:
        @functools.wraps(function)
        def run(*args: Given.args, **kwargs: Given.kwargs) -> Result:
            return _apart(lambda: function(*args, **kwargs), seconds)

        return run

    return decorate


def why_unavailable() -> str:
    """Return why this system allows no isolated network, or "" if it does."""
    try:
        return _apart(str, 60)
    except NoNetworkError as error:
        return str(error)


def _apart(call: Callable[[], Result], seconds: float) -> Result:
    if platform.system() != "Linux":
        raise NoNetworkError("no network of its own", platform.system(), "run this on Linux")
    reading, writing = Pipe(duplex=False)
    sys.stdout.flush()
    sys.stderr.flush()
    with tempfile.TemporaryDirectory(prefix="rallypoint-network-", ignore_cleanup_errors=True) as place:
        os.chmod(place, 0o755)
        pid = os.fork()
        if pid == 0:
            reading.close()
            _keep(call, writing, place)
        writing.close()
        try:
            if not reading.poll(seconds):
                raise TimeoutError(f"not done after {seconds:g} s")
            error, value = reading.recv()
            reading.poll(seconds)  # until it is closed: then all in there have ended
        except EOFError:
            raise AssertionError("its process was ended") from None
        finally:
            reading.close()
            os.kill(pid, signal.SIGTERM)
            os.waitpid(pid, 0)
    if error is not None:
        raise error(*value)
    return value  # type: ignore[no-any-return]


# --- in the forks -----------------------------------------------------------------------------------------------------


def _keep(call: Callable[[], object], report: Connection, place: str) -> NoReturn:
    """The parent of the first process in there, with which the kernel ends all others. SIGTERM ends it."""
    try:
        libc = ctypes.CDLL(None, use_errno=True)
        libc.prctl(DIE_WITH_PARENT, signal.SIGKILL)
        user, group = os.geteuid(), os.getegid()
        if libc.unshare(NEW_NET | NEW_PIDS | (NEW_USER if user else 0)):
            why = f"unshare: {os.strerror(ctypes.get_errno())}"
            report.send((NoNetworkError, ("no network of its own", why, "run this as root, or allow user namespaces")))
            os._exit(0)
        if user:
            for name, text in ("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1"):
                with open(f"/proc/self/{name}", "w") as file:
                    file.write(text)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        pid = os.fork()
        if pid == 0:
            libc.prctl(DIE_WITH_PARENT, signal.SIGKILL)
            if not libc.unshare(NEW_MOUNTS) and not libc.mount(None, b"/", None, ALL_PRIVATE, None):
                libc.mount(b"proc", b"/proc", b"proc", NO_PROGRAMS, None)  # so that /proc/PID means our PID
            os.environ["TMPDIR"] = tempfile.tempdir = place
            gc.freeze()  # A collection of the caller's objects can hold up all threads for seconds.
            report.send(_outcome(call))
            os._exit(0)
        signal.signal(signal.SIGTERM, lambda *_: os.kill(pid, signal.SIGKILL))
        report.close()
        os.waitpid(pid, 0)
    finally:
        os._exit(0)


def _outcome(call: Callable[[], object]) -> tuple[type[Exception] | None, object]:
    """None and what it returns, or the error that is to be raised and its arguments."""
    try:
        _loopback_up()
        return None, call()
    except UnusableError as error:
        return UnusableError, (error.what, error.where, error.todo)
    except BaseException:
        return AssertionError, (traceback.format_exc(),)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()


def _loopback_up() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        asked = fcntl.ioctl(any_socket, GET_FLAGS, struct.pack("16sh14x", b"lo", 0))
        flags = struct.unpack("16sh14x", asked)[1]
        fcntl.ioctl(any_socket, SET_FLAGS, struct.pack("16sh14x", b"lo", flags | UP))
