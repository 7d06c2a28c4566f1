"""Shields a fork of a worker from the signal handlers that it has inherited. ``model/workers/forks.py`` has the rule.

The agent sees in ``/proc`` that a fork catches the relay signals, and sends those. Other senders notice no difference.
"""

import atexit
import os
import sys
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

# These real-time signals are far from those that libraries take at either end of the range.
RELAY_BASE = 40  # A fork gets this plus the number of a signal for which it has inherited a handler.
RELAYED_SIGNALS = (1, 2, 3, 10, 12, 15)
END_SIGNAL = 56  # It ends such a fork, unless that has installed its own handler for SIGTERM.
DUE_SIGNAL = 58  # The fork now runs its inherited handlers of the signals that were relayed.

OS_CHANGES = ("rename", "replace", "remove", "unlink", "rmdir", "mkdir", "link", "symlink", "truncate", "fsync")
SKIPPED_FUNCTIONS = {
    "os": OS_CHANGES,
    "shutil": ("rmtree",),
    "torch": ("save",),
    "multiprocessing.queues:Queue": ("put",),  # Another process may write the checkpoint.
    "multiprocessing.queues:JoinableQueue": ("put",),
    "multiprocessing.queues:SimpleQueue": ("put",),
}

_signal: "Any" = __import__("_signal")


def shield_inherited_handlers() -> None:
    """Install the handlers of the relay signals in a new fork."""
    handlers = {number: _signal.getsignal(number) for number in RELAYED_SIGNALS}
    inherited = {n: it for n, it in handlers.items() if callable(it) and it is not _signal.default_int_handler}
    delivered: set[int] = set()
    delayed: set[int] = set()
    caller = sys._getframe().f_back
    is_bare = caller is None or not caller.f_code.co_filename.endswith("/popen_fork.py")

    def relay(relay_number: int, frame: object) -> None:
        number = relay_number - RELAY_BASE
        if _signal.getsignal(number) is inherited[number]:
            delayed.add(number)
        else:
            delivered.add(number)
            _signal.raise_signal(number)

    def run_delayed(_: int, frame: "FrameType | None") -> None:
        while delayed:
            number = delayed.pop()
            if _signal.getsignal(number) is inherited[number]:
                _run_inherited(inherited[number], number, frame, is_bare=is_bare)
            else:
                relay(RELAY_BASE + number, frame)

    def end(*_: object) -> None:
        if not delivered:
            if _signal.getsignal(_signal.SIGTERM) is inherited.get(_signal.SIGTERM):
                _signal.signal(_signal.SIGTERM, _signal.SIG_DFL)
            _signal.raise_signal(_signal.SIGTERM)

    for number in inherited:
        _signal.signal(DUE_SIGNAL, run_delayed)
        _signal.signal(END_SIGNAL, end)
        _signal.signal(RELAY_BASE + number, relay)


def _run_inherited(handler: "Callable[..., object]", number: int, frame: "FrameType | None", *, is_bare: bool) -> None:
    """Run the script's handler in this fork, where it can set a flag or exit, but cannot save the stale model.

    Unlike a process of ``multiprocessing``, a bare fork exits through the script's ``finally`` blocks and exit
    handlers, which may save, too.
    """
    barrier = WriteBarrier()
    try:
        handler(number, frame)
    except BaseException as error:
        if is_bare:
            raise
        barrier.lift()
        if isinstance(error, Exception) or not _is_in_pool(frame):
            raise
    else:
        barrier.lift()
        if is_bare:
            atexit.register(WriteBarrier)


def _is_in_pool(frame: "FrameType | None") -> bool:
    """A pool would only replace a process that exits, and wait forever for its task, which may be part of a save."""
    while frame is not None and not frame.f_code.co_filename.endswith("/popen_fork.py"):
        if frame.f_code.co_name == "worker" and frame.f_code.co_filename.endswith("/pool.py"):
            return True
        frame = frame.f_back
    return False


class WriteBarrier:
    """Keeps the thread that creates it from changing files, until it is lifted.

    The usual ways to write seem to succeed, so that a handler goes on to set its flag. All others fail: the kernel
    grants no new descriptor, which also stops native code, and an audit hook refuses the changes that need none.
    """

    def __init__(self) -> None:
        import resource
        from functools import partial

        self._thread_id: int | None = get_ident()
        self._has_warned = False
        self._originals: list[tuple[object, str, object]] = []
        self._files = _detach_inherited_files()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        os.close(lowest_free := os.open(os.devnull, os.O_RDONLY))
        limit = min(lowest_free, 3)  # Under a limit of 0, ``poll`` would fail.
        self._forbid_descriptors = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (limit, hard))
        self._allow_descriptors = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for owner, names in SKIPPED_FUNCTIONS.items():
            for name in names:
                self._replace(owner, name, lambda *_, **__: self._warn())
        self._replace("builtins", "open", self._open_file)
        self._replace("io", "open", self._open_file)
        self._replace("os", "open", self._open_descriptor)
        sys.addaudithook(self._refuse_change)
        self._forbid_descriptors()

    def lift(self) -> None:
        self._thread_id = None
        self._allow_descriptors()
        for owner, name, original in self._originals:
            setattr(owner, name, original)
        for descriptor, copy in self._files.items():
            os.dup2(copy, descriptor, inheritable=False)
            os.close(copy)

    def _replace(self, path: str, name: str, substitute: "Callable[..., object]") -> None:
        module, _, class_name = path.partition(":")
        owner = getattr(sys.modules.get(module), class_name, None) if class_name else sys.modules.get(module)
        if (original := getattr(owner, name, None)) is None:
            return

        def call(*args: object, **kwargs: object) -> object:
            self._allow_descriptors()
            try:
                if get_ident() == self._thread_id:
                    return substitute(original, *args, **kwargs)
                return original(*args, **kwargs)
            finally:
                self._forbid_descriptors()
                if self._thread_id is None:  # The barrier was lifted while another thread made this call.
                    self._allow_descriptors()

        self._originals.append((owner, name, original))
        setattr(owner, name, call)

    def _open_file(self, original: "Any", file: object, mode: str = "r", *args: object, **kwargs: object) -> object:
        if set(mode) & set("wxa+") and not isinstance(file, int):
            self._warn()
            file, mode = os.devnull, mode.replace("x", "w")
        return original(file, mode, *args, **kwargs)

    def _open_descriptor(self, original: "Any", path: object, flags: int, *args: object, **kwargs: object) -> object:
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
            self._warn()
            return original(os.devnull, os.O_RDWR)
        return original(path, flags, *args, **kwargs)

    def _refuse_change(self, event: str, _: object) -> None:
        if get_ident() == self._thread_id and event.removeprefix("os.") in OS_CHANGES:
            self._warn()
            raise PermissionError("a signal handler that a fork has inherited cannot change files")

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            line = (
                f"rallypoint: the fork {os.getpid()} has inherited a signal handler whose writes are discarded, because"
                " they could replace a newer checkpoint. If the fork must write, give it a handler of its own\n"
            )
            try:  # noqa: SIM105 (contextlib may not be loaded)
                os.write(2, line.encode())
            except OSError:
                pass


def _detach_inherited_files() -> "dict[int, int]":
    """Point the files and sockets that this fork shares with its parent at the null device. Return a copy of each."""
    copies, null = {}, os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        link = f"/proc/self/fd/{descriptor}"
        try:
            path, is_written = os.readlink(link), os.lstat(link).st_mode & 0o200
            is_file = descriptor > 2 and path.startswith(("/", "socket:")) and not path.startswith("/dev/")
            if is_file and is_written and path == os.readlink(f"/proc/{os.getppid()}/fd/{descriptor}"):
                copies[descriptor] = os.dup(descriptor)
                os.dup2(null, descriptor)
        except OSError:
            pass
    os.close(null)
    return copies
