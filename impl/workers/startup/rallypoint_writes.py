"""Keeps a fork whose signal has come late from saving its stale model over the script's checkpoint."""

import os
import stat
import sys
import time
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

OS_CHANGES = ("rename", "replace", "remove", "unlink", "rmdir", "mkdir", "link", "symlink", "truncate", "fsync")
SKIPPED_FUNCTIONS = {
    "os": OS_CHANGES,
    "shutil": ("rmtree",),
    "torch": ("save",),
    "multiprocessing.queues:Queue": ("put",),  # Another process may write the checkpoint.
    "multiprocessing.queues:JoinableQueue": ("put",),
    "multiprocessing.queues:SimpleQueue": ("put",),
}
NATIVE_WRITERS = (("torch.serialization", "_open_zipfile_writer", 0), ("safetensors.torch", "serialize_file", 1))
"""These functions raise no audit event. Each row ends with the position of the path among the arguments."""
HEAD_START_S = 0.1  # The script gets its signal a moment before its forks do.
REPLACES_NEWER = (
    "another process has written this file during the stop, so a fork whose signal was delayed must not replace it. "
    "If the fork must do that, give it a signal handler of its own"
)


class NewerFiles:
    """Protects the files that other processes write from now on.

    With a prompt signal, a fork's last save would have preceded them. So once it gets its late signal, it cannot
    replace or remove them, unless it has read or written them itself, as one does that uploads the script's save.
    """

    def __init__(self, is_late: "Callable[[], bool]") -> None:
        self._is_late = is_late
        self._since = time.time() - HEAD_START_S
        self._has_run_program = False
        """Another program may have read or written any file."""
        self._known = {os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")}
        sys.addaudithook(self._audit)
        for module, name, position in NATIVE_WRITERS:
            if writer := getattr(sys.modules.get(module), name, None):
                setattr(sys.modules[module], name, self._watch(writer, position))

    def _watch(self, writer: "Callable[..., object]", position: int) -> "Callable[..., object]":
        def write(*args: object, **kwargs: object) -> object:
            for path in args[position : position + 1]:
                self._check(path)
            return writer(*args, **kwargs)

        return write

    def _audit(self, event: str, args: "tuple[Any, ...]") -> None:
        if event == "open" and args[2] & os.O_TRUNC:
            self._check(args[0])
        elif event == "open":
            self._known.add(_locate(args[0]))
        elif event == "os.rename":
            self._check(args[1], args[3])
            old, new = _locate(args[0], args[2]), _locate(args[1], args[3])
            self._known |= {new + path.removeprefix(old) for path in self._known if path.startswith(f"{old}/")}
        elif event == "os.remove" and not self._has_run_program:
            self._check(args[0], args[1])
        elif event in ("subprocess.Popen", "os.system"):
            self._has_run_program = True

    def _check(self, path: object, folder: int = -1) -> None:
        whole = _locate(path, folder)
        if whole not in self._known and self._is_newer(whole) and self._is_late():
            raise PermissionError(f"{whole}: {REPLACES_NEWER}")
        self._known.add(whole)

    def _is_newer(self, path: str) -> bool:
        try:
            status = os.lstat(path)
        except OSError:
            return False
        return status.st_ctime >= self._since and (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode))


class WriteBarrier:
    """Keeps the thread that creates it, and any later one, from changing files until it is lifted.

    The usual ways to write seem to succeed, so that a handler goes on to set its flag. All others fail: the kernel
    grants no new descriptor, which also stops native code, and an audit hook refuses the changes that need none.
    """

    def __init__(self) -> None:
        import resource
        from functools import partial

        self._is_lifted = False
        self._free_threads = set(sys._current_frames()) - {get_ident()}
        self._open_calls: list[object] = []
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
        self._replace("_frozen_importlib", "_find_and_load", self._import)
        sys.addaudithook(self._refuse_change)
        self._forbid_descriptors()

    def lift(self) -> None:
        self._is_lifted = True
        self._allow_descriptors()
        for owner, name, original in self._originals:
            setattr(owner, name, original)
        for descriptor, copy in self._files.items():
            os.dup2(copy, descriptor, inheritable=False)
            os.close(copy)

    def _applies(self) -> bool:
        return not self._is_lifted and get_ident() not in self._free_threads

    def _replace(self, path: str, name: str, substitute: "Callable[..., object]") -> None:
        module, _, class_name = path.partition(":")
        owner = getattr(sys.modules.get(module), class_name, None) if class_name else sys.modules.get(module)
        if (original := getattr(owner, name, None)) is None:
            return

        def call(*args: object, **kwargs: object) -> object:
            self._open_calls.append(name)
            self._allow_descriptors()
            try:
                return substitute(original, *args, **kwargs) if self._applies() else original(*args, **kwargs)
            finally:
                self._open_calls.remove(name)
                if not self._open_calls:
                    self._forbid_descriptors()
                if self._is_lifted:  # That may have happened while another thread made this call.
                    self._allow_descriptors()

        self._originals.append((owner, name, original))
        setattr(owner, name, call)

    def _import(self, original: "Any", *args: object) -> object:
        """An import may write bytecode, and is no save."""
        self._free_threads.add(get_ident())
        try:
            return original(*args)
        finally:
            self._free_threads.remove(get_ident())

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
        if self._applies() and event.removeprefix("os.") in OS_CHANGES:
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


def _locate(path: object, folder: int = -1) -> str:
    """Return the absolute path for the arguments of a call, or "" for a descriptor or a buffer."""
    if not isinstance(path, str | bytes | os.PathLike):
        return ""
    whole = os.path.join(f"/proc/self/fd/{folder}" if folder >= 0 else "", os.fsdecode(path))
    parent, name = os.path.split(whole.rstrip("/"))
    return os.path.join(os.path.realpath(parent), name)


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
