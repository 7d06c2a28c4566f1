"""The hook: a thread in the worker that sleeps until the agent asks what the worker is doing.

Each byte from the agent is a question, and each answer is one line: a dictionary of arguments for ``make_status``.
On ``STACKS_SIGNAL``, the stacks of all threads are written to the same connection, even if a thread
holds the GIL. A question that comes at a bad moment gets the answer None, and the next one is answered as usual.

A frame or an exception that this thread refers to keeps the tensors of the training alive. Python can switch threads
between any two lines, so no variable here ever holds one. Instead, a chain of built-in iterators finds them and reduces
them to plain values within one call, during which no other thread runs.

``sitecustomize.py`` starts the hook, restores PYTHONPATH, and runs the user's own ``sitecustomize``. That also works
across ``os.exec``, and through a shell script that keeps PYTHONPATH. ``rallypoint_collectives.py`` says what the hook
reads from torch, and when it reads nothing.
"""

# ruff: noqa: SIM105 (contextlib is not loaded yet)

import _socket
import atexit
import faulthandler
import os
import sys
from _operator import attrgetter, itemgetter, methodcaller
from _thread import allocate_lock, get_ident, start_new_thread  # Later, gevent may replace them in their module.
from itertools import accumulate, chain, compress, islice, repeat, starmap, takewhile
from select import POLLIN, poll

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:  # The agent imports this file, too.
    from .rallypoint_collectives import Collectives, find_loaded, list_at_once
else:
    from rallypoint_collectives import Collectives, find_loaded, list_at_once
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    Stack = list[tuple[str, str, int, int, tuple[str, ...]]]
    """The file, function, first line, current instruction and used names of each frame, innermost first."""

HOOK_VARIABLE = "RALLYPOINT_HOOK"
STACKS_SIGNAL = 57  # It is a real-time signal, which programs rarely use.

FINISH_TIMEOUT_S = 5
MAX_ERRORS = 5
MAX_ERROR_LENGTH = 1000
C10D_FILE = "/torch/distributed/distributed_c10d.py"
CONNECTING_FUNCTION = "_create_c10d_store"
BACKWARD_FILES = ("/torch/autograd/", "/torch/nn/parallel/", "/torch/distributed/", "/torch/_ops.py")
SAVING_FUNCTIONS = (
    *("save", "save_file", "save_state", "save_pretrained", "save_checkpoint", "_save_checkpoint"),
    "new_checkpoint",  # It syncs the files after they were closed.
)

_signal: "Any" = __import__("_signal")
_FrameType = type(sys._getframe())
hooks: "list[Hook]" = []
"""The hook of this process, if it has one. ``rallypoint.worker`` finds it here."""


class Hook:
    """Answers the agent's questions from inside a worker. Create it in the thread that runs the user's code."""

    def __init__(self, setting: str) -> None:
        if start_new_thread.__module__ != "_thread":
            raise RuntimeError("a library has replaced Python's threads")
        self.function_error: BaseException | None = None
        self.pid = os.getpid()
        self._thread_id = get_ident()
        self._lock = allocate_lock()
        self._handled_since: dict[tuple[int, str], int] = {}
        self._inherited_errors = getattr(sys, "last_value", None), sys.exc_info()[1]  # A fork has its parent's.
        self._collectives = Collectives()
        self._was_asynchronous = self._has_script_ended = False
        self._connect(setting)
        os.register_at_fork(after_in_child=lambda: self._socket.close())  # noqa: PLW0108 (each round has a new one)
        _follow_exec(lambda: self._setting)

    def reconnect(self, setting: str) -> None:
        """Begin another round in the same process. The agent has closed the last connection, which ends its thread."""
        with self._lock:
            last = self._socket
            self._collectives.begin_next_round()
            self._connect(setting)
            last.close()

    def _connect(self, setting: str) -> None:
        address, local_rank = setting.split()
        connection = _socket.socket(_socket.AF_UNIX)
        connection.settimeout(None)  # A preloaded module may have set a default.
        connection.connect(f"\0{address}")
        connection.sendall(f"{local_rank}\n".encode())
        self._socket, self._setting = connection, setting
        faulthandler.register(STACKS_SIGNAL, connection.fileno())
        self._start_thread(connection)

    def _start_thread(self, connection: _socket.socket) -> None:
        """The thread waits in built-in calls alone. It then has no frame, so a script's dump of all stacks omits it."""
        poller = poll()
        poller.register(connection, POLLIN)
        # The signals must interrupt the main thread.
        blocking = starmap(_signal.pthread_sigmask, [(_signal.SIG_BLOCK, _signal.valid_signals())])
        answers = map(self._answer, repeat(connection), iter(poller.poll, None))
        start_new_thread(all, (chain(map(id, blocking), answers),))

    def tell_of_phases(self) -> None:
        """Send the marked phases to the agent at once.

        A phase may begin with a call that keeps the GIL, so this cannot wait for the next question.
        """
        try:
            self._socket.send(f"!{_marked_phases()!a}\n".encode(), _socket.MSG_NOSIGNAL | _socket.MSG_DONTWAIT)
        except OSError:
            pass

    def _answer(self, connection: _socket.socket, events: object) -> bool:
        """Answer the question that has arrived, and return whether more can come."""
        try:
            if not connection.recv(1):
                return False
        except OSError:
            return False
        with self._lock:
            self._send(self._try_status(False))
        return True

    def _tell_of_end(self) -> None:
        """Send the status to the agent as soon as the script has ended.

        torch_npu's exit handler breaks the collectives of the others, and may keep the GIL for a long time.
        """
        self._has_script_ended = True
        if os.getpid() == self.pid and self._lock.acquire(timeout=FINISH_TIMEOUT_S):
            try:
                self._send(self._try_status(False))
            finally:
                self._lock.release()

    def finish(self) -> None:
        """Keep the lock for good: a thread that is inside torch while Python shuts down aborts the process."""
        if os.getpid() == self.pid and self._lock.acquire(timeout=FINISH_TIMEOUT_S):
            self._send(self._try_status(True))

    def _send(self, answer: object) -> None:
        try:
            self._socket.sendall(f"{answer!a}\n".encode(), _socket.MSG_NOSIGNAL)
        except OSError:
            pass  # The agent has gone.

    def _try_status(self, is_exiting: bool) -> "dict[str, object] | None":
        try:
            return self._read_status(is_exiting)
        except Exception:  # The agent watches no hangs meanwhile, and says so if this lasts.
            return None

    def _read_status(self, is_exiting: bool) -> "dict[str, object]":
        collectives = self._collectives.read(is_exiting)
        if collectives["is_asynchronous"] and not self._was_asynchronous and not is_exiting:
            self._was_asynchronous = True
            atexit.register(self._tell_of_end)  # It is registered after the backend's handler, so it runs before that.
        uncaught = self._find_uncaught_error()
        errors = self._list_errors(uncaught)
        stacks = _read_stacks()
        stack = stacks.pop(self._thread_id, [])
        file, function, line, instruction, names = stack[0] if stack else ("", "", 0, 0, ())
        is_destroying = function == "destroy_process_group"
        has_left = self._has_script_ended or is_destroying or collectives["has_left_groups"]
        phases = _marked_phases()
        return {
            "exceptions": errors,
            "is_uncaught": uncaught is not None,
            "is_exiting": is_exiting,
            **collectives,
            "has_left": self._was_asynchronous and has_left,
            "is_in_collective": file.endswith(C10D_FILE),
            "is_in_backward": any(part in file for part in BACKWARD_FILES),
            "may_call_wait": "wait" in names,
            "position": f"{file}:{line}:{instruction}" if stack else "",
            "in_long_phase": phases["in_long_phase"],
            "is_saving": phases["is_saving"] or _is_saving(stack, list(stacks.values())),
            "handlers": _list_handlers(),
            "awaited_store": _read_awaited_store(self._thread_id) if function == CONNECTING_FUNCTION else None,
        }

    def _find_uncaught_error(self) -> "BaseException | None":
        """Return the exception that has ended the script, if any.

        An extension that only prints an error sets ``sys.last_value``, too. Then the failed code has a caller.
        """
        error, traceback = getattr(sys, "last_value", None), getattr(sys, "last_traceback", None)
        has_ended_script = isinstance(error, SyntaxError) if traceback is None else traceback.tb_frame.f_back is None
        return self.function_error or (error if has_ended_script and error is not self._inherited_errors[0] else None)

    def _list_errors(self, uncaught: "BaseException | None") -> "list[tuple[str, bool, int]]":
        """Describe the exception that has ended the script or whose block it is in, and those that led to it."""
        if uncaught is None:
            found = _read_errors(lambda: _find_handled_error(self._thread_id), _read_text_arguments)
        else:
            found = _read_errors(lambda: iter([uncaught]), lambda errors: map(_read_message, errors))
        total, errors, since = self._collectives.total, [], {}
        for identity, kind, message in found[:MAX_ERRORS]:
            if issubclass(kind, StopIteration | GeneratorExit) or identity in map(id, self._inherited_errors):
                break
            text = f"{kind.__name__}: {message}"[:MAX_ERROR_LENGTH].removesuffix(": ")
            key = identity, text
            since[key] = self._handled_since.get(key, total)
            errors.append((text, issubclass(kind, RuntimeError), total - since[key]))
        self._handled_since = since
        return errors


def start(preload: "Callable[[], None]" = lambda: None) -> None:
    """Start the hook once ``preload`` has returned, if the agent asks for it. The worker's children get none."""
    atexit.register(lambda: hooks[-1].finish() if hooks else None)  # It is registered first, so it runs last.
    preload()
    connect()


def connect() -> None:
    """Connect this process's hook to the agent. A worker that keeps its process calls this again in each round."""
    if setting := os.environ.pop(HOOK_VARIABLE, ""):
        sys.modules["rallypoint_hook"] = sys.modules[__name__]
        try:
            if hooks and hooks[-1].pid == os.getpid():
                hooks[-1].reconnect(setting)
            else:
                hooks.append(Hook(setting))
        except Exception as error:
            line = f"rallypoint: the agent cannot see this worker's errors and hangs: {error!r}\n"
            try:
                os.write(2, line.encode(errors="replace"))
            except OSError:
                pass


def _follow_exec(read_setting: "Callable[[], str]") -> None:
    """Give the hook to the program by which this process replaces itself. All of ``os.exec*`` end in these two."""
    execv, execve, worker = os.execv, os.execve, os.getpid()

    def execve_with_hook(path: "Any", argv: "Any", env: "Any") -> None:
        if os.getpid() == worker:
            env = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
            env["PYTHONPATH"] = os.pathsep.join(filter(None, [os.path.dirname(__file__), env.get("PYTHONPATH")]))
            env[HOOK_VARIABLE] = read_setting()
        execve(path, argv, env)

    def execv_with_hook(path: "Any", argv: "Any") -> None:
        if os.getpid() == worker:
            execve_with_hook(path, argv, os.environ)
        execv(path, argv)

    for name, wrapper in ("execv", execv_with_hook), ("execve", execve_with_hook):
        wrapper.__module__, wrapper.__name__, wrapper.__qualname__ = "os", name, name  # pickle looks it up by these.
        setattr(os, name, wrapper)
    if execve in os.supports_fd:
        os.supports_fd.add(execve_with_hook)


def _find_for_thread(take_snapshot: "Callable[[], dict[int, Any]]", thread_id: int) -> "Iterator[Any]":
    """Yield the thread's entry, or None. The snapshot is taken only when the iterator is used."""
    return map(methodcaller("get", thread_id), starmap(take_snapshot, [()]))


def _follow_links(first: "Iterator[Any]", link: str, kind: type) -> "Iterator[Any]":
    """Yield the first object, its attribute ``link``, that one's attribute, and so on while they are of this kind."""
    return takewhile(kind.__instancecheck__, accumulate(chain(first, repeat(link)), getattr))


def _read_stacks() -> "dict[int, Stack]":
    describe = attrgetter("f_code.co_filename", "f_code.co_name", "f_code.co_firstlineno", "f_lasti", "f_code.co_names")
    stacks = {}
    for thread_id in list_at_once(chain.from_iterable(starmap(sys._current_frames, [()]))):
        if thread_id != get_ident():
            frames = _follow_links(_find_for_thread(sys._current_frames, thread_id), "f_back", _FrameType)
            stacks[thread_id] = list_at_once(map(describe, frames))
    return stacks


def _read_awaited_store(thread_id: int) -> "tuple[str, int] | None":
    """Return the address at which ``init_process_group`` expects the agent's store, while it connects to that."""
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return None
    frames, named = (_find_for_thread(sys._current_frames, thread_id) for _ in range(2))
    connecting = compress(frames, map(CONNECTING_FUNCTION.__eq__, map(attrgetter("f_code.co_name"), named)))
    found = list_at_once(map(itemgetter("hostname", "port"), map(attrgetter("f_locals"), connecting)))
    return (str(found[0][0]), int(found[0][1])) if found else None


def _find_handled_error(thread_id: int) -> "Iterator[Any]":
    found = _find_for_thread(sys._current_exceptions, thread_id)
    return found if sys.version_info >= (3, 12) else map(itemgetter(1), filter(None, found))


def _read_errors(
    find_first: "Callable[[], Iterator[Any]]", read_messages: "Callable[[Iterator[Any]], Iterator[str]]"
) -> "list[tuple[int, type, str]]":
    """Return the id, the class and the message of an exception, of its causes, and of its context."""

    def describe(link: str) -> "Iterator[tuple[int, type, str]]":
        ids, kinds, messages = (_follow_links(find_first(), link, BaseException) for _ in range(3))
        return zip(map(id, ids), map(type, kinds), read_messages(messages), strict=False)

    # At its end, ``islice`` lets go of the iterators before it, and so of the exception at which they stand.
    found = [list_at_once(islice(describe(link), MAX_ERRORS)) for link in ("__cause__", "__context__")]
    return list(dict.fromkeys(chain(*found)))


def _read_text_arguments(errors: "Iterator[BaseException]") -> "Iterator[str]":
    """Join the string arguments of each error.

    ``str`` could run code of the script, and so let the training go on while this thread holds the exception.
    """
    return map(", ".join, map(filter, repeat(str.__instancecheck__), map(attrgetter("args"), errors)))


def _read_message(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return ""


def _list_handlers() -> "tuple[int, ...]":
    if (is_suspended := find_loaded("rallypoint.impl.training.rounds.outdated", "is_suspended")) and is_suspended():
        return ()
    return tuple(number for number in range(1, _signal.NSIG) if callable(_signal.getsignal(number)))


def _marked_phases() -> "dict[str, bool]":
    phases = find_loaded("rallypoint.worker", "_open_phases") or ()
    return {"in_long_phase": bool(phases), "is_saving": "saving" in phases}


def _is_saving(main_stack: "Stack", other_stacks: "list[Stack]") -> bool:
    """Return whether one of the stacks is inside a function that saves.

    Of other threads only torch's functions count, because a script's thread may wait in its ``save`` for good.
    """
    frames = [*main_stack, *(frame for stack in other_stacks for frame in stack if "/torch/" in frame[0])]
    return any(function in SAVING_FUNCTIONS for _, function, *_ in frames)
