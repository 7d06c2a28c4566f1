"""Keeps a fork whose signal has come late from replacing or removing a checkpoint with its stale model.

The rule is that such a fork leaves the *protected* files as they are. It can always append to a file, and can open
empty files and those named ``*.lock`` or ``*.pid``.

Inside the inherited handler, every file is protected that the handler has not created, and so is a new file whose name
suggests a checkpoint. ``torch.save``, TorchScript and safetensors save nothing there. Once a write is discarded, the
handler's new files and markers are removed and it creates no more, so that the script does not take its own save for
done. Logs stay, and so does a file with the fork's process ID in its name, unless that is named like a model.
Another process could write the stale model for the handler. So the programs that it runs, the queues of
``multiprocessing`` and the script's sockets do nothing there, and a new connection raises a ``PermissionError``.
After a bare ``os.fork()``, exit handlers count as part of the handler, and so does all that follows its exception.

After the handler, the fork may be doing its proper work. A file is then protected only if another process has written
it during the stop, and the fork has not used it. Once the fork has tried to change such a file, older ones are
protected, too. After a discarded checkpoint, the fork creates no other.

A change of a protected file seems to succeed, so that the fork goes on. For that, the functions that change files are
wrapped. An audit hook notes which files the fork uses, and refuses a change that has passed by the wrappers.
This covers Python's file functions, ``torch.save``, TorchScript, safetensors and h5py, but no other native code.
``io.FileIO`` is not wrapped, so it raises a ``PermissionError`` on a protected file.
"""

# ruff: noqa: SIM105 (contextlib may not be loaded)

import os
import sys
import time
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

HEAD_START_S = 0.1  # The script may handle its signal a moment before its forks do.
NO_CHECKPOINTS = (".lock", ".pid", ".pyc")
LOGS = (".log", ".out", ".err", ".txt", ".csv", ".tsv", ".jsonl")
MODEL_WORDS = (".pt", ".safetensors", "ckpt", "checkpoint", "model", "weights")
STATE_WORDS = (".pkl", ".pickle", ".joblib", ".np", ".h5", ".bin", "state", "snapshot", "step", "epoch", "resume")
"""These words do not count in a name that bears the fork's process ID, which the script would not resume from."""
MODE_FLAGS = {"w": os.O_TRUNC, "x": os.O_EXCL, "a": os.O_APPEND, "+": os.O_RDWR}
WRITING_FLAGS = os.O_WRONLY | os.O_CREAT | sum(MODE_FLAGS.values())
SAFETENSORS = "safetensors._safetensors_rust"
QUEUES = ("Queue", "JoinableQueue", "SimpleQueue")
FUNCTION_TYPES = (type(len), type(lambda: None))
REMEDY = "If the fork must do that, give it a signal handler of its own, or set hook=off"


class HandlerRun:
    """One run of an inherited handler. The threads that it starts belong to it, and the older ones do not."""

    def __init__(self) -> None:
        self.other_threads = set(sys._current_frames()) - {get_ident()}
        self.is_void = False
        """Whether a write was discarded. The run then leaves no files, because they may say that a save was made."""
        self.created: set[str] = set()
        self.held: set[str] = set()
        """The files that the fork itself has open for writing. The handler may rename them."""
        self._copies: dict[int, int] = {}
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor, path, flags in _list_descriptors():
            if descriptor > 2 and flags & os.O_ACCMODE and not path.startswith("/dev/"):
                if path != _read_link(f"/proc/{os.getppid()}/fd/{descriptor}"):
                    self.held.add(path)
                elif not (flags & os.O_APPEND or path.endswith(LOGS + NO_CHECKPOINTS)):
                    self._copies[descriptor] = os.dup(descriptor)
                    os.dup2(null, descriptor)
        os.close(null)

    def restore_descriptors(self) -> None:
        """The files and sockets that the fork shares with its parent have pointed at the null device."""
        for descriptor, copy in self._copies.items():
            os.dup2(copy, descriptor, inheritable=False)
            os.close(copy)

    def forbids_opening(self, path: str, flags: int) -> bool:
        if not os.path.exists(path):
            return self.protects(path) and not _is_log(path, flags)
        if flags & (os.O_EXCL | os.O_APPEND) or not os.path.isfile(path):
            return False
        return self.protects(path) and (os.path.getsize(path) > 0 or self.is_void or _looks_like_checkpoint(path))

    def protects(self, path: str) -> bool:
        names = os.listdir(path) if os.path.isdir(path) and not os.path.islink(path) else ()
        if _looks_like_checkpoint(path) or any(self.protects(f"{path}/{name}") for name in names):
            return True
        is_foreign = os.path.lexists(path) and path not in self.created and not path.endswith(NO_CHECKPOINTS)
        return (self.is_void or is_foreign) and not _bears_own_pid(path)

    def make_void(self) -> None:
        _remove_quietly([it for it in [*self.created] if not self.protects(it) and not _bears_own_pid(it)])
        self.is_void = True


class ProtectedFiles:
    """Decides which changes of files a fork may make. All paths are absolute."""

    def __init__(self, is_late: "Callable[[], bool]") -> None:
        self.runs: list[HandlerRun] = []
        self.has_run_program = False
        """That program may have uploaded any file, which the fork then removes."""
        self.created: set[str] = set()
        self.used = {path for _, path, _ in _list_descriptors()}
        self.kept: set[str] = set()
        """The paths of the discarded changes. The fork is wrong about what they hold, so they stay protected."""
        self._is_late = is_late
        self._protected_since = time.time() - HEAD_START_S

    @property
    def run(self) -> "HandlerRun | None":
        """The run of a handler to which this thread belongs, if any."""
        return next((run for run in self.runs[::-1] if get_ident() not in run.other_threads), None)

    def forbids_opening(self, path: str, flags: int) -> bool:
        if not flags & WRITING_FLAGS or not path or os.path.isdir(path):
            return False
        if (self.run or self.kept) and not os.path.isdir(os.path.dirname(path)):  # Its folder was discarded.
            return True
        if run := self.run:
            return run.forbids_opening(os.path.realpath(path), flags)
        if flags & os.O_EXCL:
            return self.is_kept(path)
        return bool(flags & os.O_TRUNC) and (path in self.kept or self.is_protected(os.path.realpath(path)))

    def forbids_creating(self, path: str) -> bool:
        is_void = (run := self.run) is not None and run.is_void
        return is_void or self.is_kept(path) or (not os.path.lexists(path) and self.is_protected(path))

    def forbids_removing(self, path: str) -> bool:
        return self.is_kept(path) if self.has_run_program and not self.run else self.is_protected(path)

    def forbids_renaming(self, old: str, new: str) -> bool:
        """Outside the handler, a fork may move the script's save to its final place."""
        may_move = (run := self.run) is None or old in run.held
        return self.is_protected(new) or (self.is_kept(old) if may_move else self.is_protected(old))

    def is_kept(self, path: str) -> bool:
        return path in self.kept or (any(path.startswith(f"{it}/") for it in [*self.kept]) and os.path.lexists(path))

    def is_protected(self, path: str) -> bool:
        """A folder is protected as a whole, with its empty markers, if it holds a protected file."""
        if self.is_kept(path):
            return True
        try:
            if path and (run := self.run):
                return run.protects(path)
            has_lost_save = any(map(_looks_like_checkpoint, [*self.kept]))
            if has_lost_save and _looks_like_checkpoint(path) and path not in self.used:
                return self._is_late()
            if os.path.isdir(path) and not os.path.islink(path):
                return any(self.is_protected(f"{path}/{name}") for name in os.listdir(path))
            status = os.lstat(path)
        except OSError:
            return False
        is_newer = status.st_size > 0 and status.st_ctime >= self._protected_since
        return is_newer and not path.endswith(NO_CHECKPOINTS) and path not in self.used and self._is_late()

    def keep(self, path: str) -> None:
        """A fork that has tried to change a newer file is stale, so older files are protected from it, too."""
        if not self.run:
            self.kept.add(path)
            self._protected_since = 0.0

    def note_use(self, path: str, *, is_written: bool) -> None:
        paths = {path, os.path.realpath(path)} if path else set()
        self.used |= paths
        if is_written and not os.path.lexists(path):
            self.created |= paths
            if run := self.run:
                run.created |= paths

    def note_renaming(self, old: str, new: str) -> None:
        for paths in self.used, self.created, *(run.created for run in self.runs):
            paths.update(new + path.removeprefix(old) for path in [*paths] if f"{path}/".startswith(f"{old}/"))
        self.used.add(new)


class WriteFilter:
    """Applies the rule in a fork, from the beginning of a stop."""

    def __init__(self, is_late: "Callable[[], bool]") -> None:
        self._is_late = is_late
        self._has_started = self._has_warned = False

    def start(self) -> None:
        if self._has_started:
            return
        self._has_started = True
        self._files = ProtectedFiles(self._is_late)
        self._unwrapped: dict[tuple[str, str], Callable[..., object]] = {
            ("builtins", "open"): self._open_file,
            ("io", "open"): self._open_file,
            ("os", "open"): self._open_descriptor,
            ("shutil", "rmtree"): self._remove,
            **{("os", name): self._remove for name in ("remove", "unlink", "rmdir", "truncate")},
            **{("os", name): self._rename for name in ("rename", "replace")},
            **{("os", name): self._link for name in ("link", "symlink")},
            **{("shutil", name): self._copy for name in ("copyfile", "copymode", "copystat")},
            ("os", "mkdir"): self._make_folder,
            # These are native, and raise no audit event.
            ("torch._C", "PyTorchFileWriter.__init__"): self._open_archive,
            ("torch._C", "ScriptModule.save"): self._save,
            (SAFETENSORS, "serialize_file"): self._save,
            (SAFETENSORS, "safe_open.__init__"): self._note_reading,
            ("h5py", "File.__init__"): self._open_h5,
            # With these, a handler could write the stale model anywhere, or have another process write it.
            ("torch", "save"): self._skip("save a model", None),
            ("torch._C", "ScriptModule.save_to_buffer"): self._skip("save a model", b""),
            (SAFETENSORS, "serialize"): self._skip("save a model", b""),
            **{("multiprocessing.queues", f"{name}.put"): self._skip("fill a queue", None) for name in QUEUES},
            ("multiprocessing.util", "spawnv_passfds"): self._spawn,
            ("subprocess", "Popen._execute_child"): self._execute,
            ("os", "system"): self._skip("run a program", 0),
            ("_frozen_importlib", "_find_and_load"): self._import,
        }
        sys.addaudithook(self._audit)
        self._wrap_loaded_functions()

    def enter_handler(self) -> None:
        self._files.runs.append(HandlerRun())

    def leave_handler(self) -> None:
        self._files.runs.pop().restore_descriptors()

    def _wrap_loaded_functions(self) -> None:
        wrappers: dict[object, object] = {}
        for module, path in [*self._unwrapped]:
            class_name, _, name = path.rpartition(".")
            owner: Any = sys.modules.get(module)
            owner = getattr(owner, class_name, None) if class_name else owner
            original = getattr(owner, name, None) if owner else None
            if original and (substitute := self._unwrapped.pop((module, path), None)):
                wrapper = _wrap(original, substitute)
                if not class_name:  # Like a built-in function, it must not become a method when a class holds it.
                    wrapper = wrappers[original] = staticmethod(wrapper)
                try:
                    setattr(owner, name, wrapper)
                except TypeError:  # The class is immutable.
                    pass
        if wrappers:
            _replace_imported_names(wrappers)

    def _audit(self, event: str, args: "tuple[Any, ...]") -> None:
        files = self._files
        if event == "open":
            self._refuse_if(files.forbids_opening(path := _locate(args[0]), args[2]), f"change {path}")
            files.note_use(path, is_written=bool(args[2] & os.O_CREAT) and not _is_log(path, args[2]))
        elif event == "os.rename":
            old, new = _locate(args[0], args[2]), _locate(args[1], args[3])
            self._refuse_if(files.forbids_renaming(old, new), f"move {old} to {new}")
            files.note_renaming(old, new)
        elif event in ("os.remove", "os.truncate"):
            path = _locate(args[0], args[1] if event == "os.remove" else None)
            self._refuse_if(files.forbids_removing(path), f"change {path}")
        elif event in ("subprocess.Popen", "os.system") and not files.run:
            files.has_run_program = True
        elif event in ("os.exec", "socket.connect"):
            self._refuse_if(bool(files.run), f"call {event}")

    def _open_file(self, original: "Any", file: object, mode: str = "r", *args: object, **kwargs: object) -> object:
        flags = sum(flag for letter, flag in MODE_FLAGS.items() if letter in mode)
        return self._open(lambda path: original(path, mode, *args, **kwargs), file, _locate(file), flags)

    def _open_descriptor(self, original: "Any", path: object, flags: int, *args: object, **kwargs: "Any") -> object:
        whole = _locate(path, kwargs.get("dir_fd"))
        return self._open(lambda path: original(path, flags, *args, **kwargs), path, whole, flags)

    def _open_h5(self, original: "Any", file: "Any", name: "Any", mode: str = "r", *args: "Any", **more: "Any") -> None:
        flags = os.O_TRUNC if "w" in mode else 0 if mode == "r" else os.O_RDWR
        self._open(lambda path: original(file, path, mode, *args, **more), name, _locate(name), flags)

    def _open(self, open_path: "Callable[[object], object]", path: object, whole: str, flags: int) -> object:
        """A nameless file takes the place of a protected one. Unlike the null device, it can be synced and mapped."""
        if not self._discards(self._files.forbids_opening(whole, flags), whole):
            return open_path(path)
        folders = [it for it in (os.getenv("TMPDIR"), "/tmp") if it and os.access(it, os.W_OK)]
        scratch = os.path.join([*folders, os.path.dirname(whole)][0], f"rallypoint-{os.getpid()}-{os.urandom(8).hex()}")
        try:
            if not flags & (os.O_EXCL | os.O_APPEND):
                _create_scratch_file(scratch, None if flags & os.O_TRUNC else whole)
            return open_path(scratch)
        finally:
            _remove_quietly([scratch])

    def _remove(self, original: "Any", path: object, *args: object, **kwargs: "Any") -> object:
        whole = _locate(path, kwargs.get("dir_fd"))
        return None if self._discards(self._files.forbids_removing(whole), whole) else original(path, *args, **kwargs)

    def _rename(self, original: "Any", src: object, dst: object, **kwargs: "Any") -> None:
        old, new = _locate(src, kwargs.get("src_dir_fd")), _locate(dst, kwargs.get("dst_dir_fd"))
        if not self._discards(self._files.forbids_renaming(old, new), new):
            original(src, dst, **kwargs)
        elif old in self._files.created and not self._files.is_protected(old):
            _remove_quietly([it for it in [*self._files.created] if f"{it}/".startswith(f"{old}/")])
        else:
            self._files.keep(old)

    def _link(self, original: "Any", src: object, dst: object, *args: object, **kwargs: "Any") -> None:
        if self._may_create(_locate(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))):
            original(src, dst, *args, **kwargs)

    def _make_folder(self, original: "Any", path: object, *args: object, **kwargs: "Any") -> None:
        if self._may_create(_locate(path, kwargs.get("dir_fd"))):
            original(path, *args, **kwargs)

    def _may_create(self, path: str) -> bool:
        if self._discards(self._files.forbids_creating(path), path):
            return False
        if not os.path.lexists(path):
            self._files.note_use(path, is_written=True)
        return True

    def _copy(self, original: "Any", src: object, dst: object, **kwargs: object) -> object:
        is_forbidden = self._files.forbids_opening(whole := _locate(dst), os.O_TRUNC)
        return dst if self._discards(is_forbidden, whole) else original(src, dst, **kwargs)

    def _may_save(self, path: object) -> bool:
        whole = _locate(path)
        if self._skips("save a model") or self._discards(self._files.forbids_opening(whole, os.O_TRUNC), whole):
            return False
        self._files.note_use(whole, is_written=True)
        return True

    def _open_archive(self, original: "Any", writer: object, file: object, *args: object, **kwargs: object) -> None:
        original(writer, file if self._may_save(file) else os.devnull, *args, **kwargs)

    def _save(self, original: "Any", *args: object, **kwargs: object) -> object:
        return original(*args, **kwargs) if self._may_save([*args[1:], kwargs.get("filename")][0]) else None

    def _note_reading(self, original: "Any", *args: object, **kwargs: object) -> None:
        self._files.note_use(_locate([*args[1:], kwargs.get("filename")][0]), is_written=False)
        if original is not object.__init__:
            original(*args, **kwargs)

    def _skip(self, action: str, result: object) -> "Callable[..., object]":
        return lambda original, *args, **kwargs: result if self._skips(action) else original(*args, **kwargs)

    def _spawn(self, original: "Any", *args: object) -> object:
        self._refuse_if(bool(self._files.run), "run a program")
        return original(*args)

    def _execute(self, original: "Any", process: object, words: object, executable: object, *args: object) -> object:
        if self._skips("run a program"):
            words, executable = ["true"], None
        return original(process, words, executable, *args)

    def _import(self, original: "Any", *args: object) -> object:
        """An import is no save, so it does not count as part of a handler."""
        runs = [run for run in self._files.runs if get_ident() not in run.other_threads]
        for run in runs:
            run.other_threads.add(get_ident())
        try:
            return original(*args)
        finally:
            for run in runs:
                run.other_threads.remove(get_ident())
            self._wrap_loaded_functions()

    def _discards(self, is_forbidden: bool, path: str) -> bool:
        if is_forbidden:
            self._files.keep(path)
            self._note_loss(f"change {path}")
        return is_forbidden

    def _skips(self, action: str) -> bool:
        if is_in_handler := self._files.run is not None:
            self._note_loss(action)
        return is_in_handler

    def _refuse_if(self, is_forbidden: bool, action: str) -> None:
        if is_forbidden:
            self._note_loss(action)
            raise PermissionError(f"a fork that has inherited its signal handler cannot {action} in a stop. {REMEDY}")

    def _note_loss(self, action: str) -> None:
        if run := self._files.run:
            run.make_void()
        if not self._has_warned:
            self._has_warned = True
            line = (
                f"rallypoint: the fork {os.getpid()} has inherited its signal handler and may hold a stale model, "
                f"so it may not {action}. Such writes are discarded. {REMEDY}\n"
            )
            try:
                os.write(2, line.encode(errors="replace"))
            except OSError:
                pass


def _wrap(original: object, substitute: "Callable[..., object]") -> "Any":
    return lambda *args, **kwargs: substitute(original, *args, **kwargs)


def _replace_imported_names(wrappers: "dict[object, object]") -> None:
    """Reach the copies that ``from os import remove`` makes, and those that pathlib keeps in Python 3.10."""
    for owner in [*sys.modules.values(), getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)]:
        try:
            names = object.__getattribute__(owner, "__dict__").copy()  # A lazy module must not be loaded.
        except AttributeError:
            continue
        for name, value in names.items():
            if type(value) in FUNCTION_TYPES and value in wrappers:
                setattr(owner, name, wrappers[value])


def _locate(path: object, folder: "int | None" = None) -> str:
    """Return the absolute path for the arguments of a call, or "" for a descriptor or a buffer."""
    if not isinstance(path, str | bytes | os.PathLike):
        return ""
    whole = os.path.join("" if folder is None or folder < 0 else f"/proc/self/fd/{folder}", os.fsdecode(path))
    parent, name = os.path.split(whole.rstrip("/"))
    return os.path.normpath(os.path.join(os.path.realpath(parent), name))


def _is_log(path: str, flags: int) -> bool:
    return bool(flags & os.O_APPEND) and path.endswith(LOGS)


def _bears_own_pid(path: str) -> bool:
    return str(os.getpid()) in "".join(it if it.isdigit() else " " for it in os.path.basename(path)).split()


def _looks_like_checkpoint(path: str) -> bool:
    name = os.path.basename(path).lower()
    words = MODEL_WORDS if _bears_own_pid(path) else MODEL_WORDS + STATE_WORDS
    return any(word in name for word in words) and not name.endswith(NO_CHECKPOINTS)


def _create_scratch_file(path: str, source: "str | None") -> None:
    with open(path, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as scratch:
        if source and os.path.exists(source):
            with open(source, "rb") as file:
                scratch.writelines(iter(lambda: file.read(1 << 20), b""))


def _remove_quietly(paths: "list[str]") -> None:
    for path in sorted(paths, reverse=True):
        try:
            (os.rmdir if os.path.isdir(path) and not os.path.islink(path) else os.unlink)(path)
        except OSError:
            pass


def _read_link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""


def _list_descriptors() -> "Iterator[tuple[int, str, int]]":
    """Yield the number, the path and the flags of each open file and socket."""
    import fcntl

    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if (path := _read_link(f"/proc/self/fd/{descriptor}")).startswith(("/", "socket:")):
            try:
                yield descriptor, path, fcntl.fcntl(descriptor, fcntl.F_GETFL)
            except OSError:
                pass
