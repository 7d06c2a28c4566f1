"""The hook: a thread in the worker that sleeps until the agent asks what the worker is doing.

Each byte from the agent is a question, and each answer is one line with a dictionary: the fields of ``WorkerStatus``.
On ``STACKS_SIGNAL``, the stacks of all threads are written to the same connection, even if a thread holds the GIL.
Whatever goes wrong here only costs the agent its answers, and the worker one line of its output.
"""

# ruff: noqa: SIM105 (contextlib is not loaded yet)

import _socket
import _thread
import atexit
import faulthandler
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

HOOK_VARIABLE = "RALLYPOINT_HOOK"
STACKS_SIGNAL = 57  # A real-time signal, far from those that libraries take at either end of the range.
FINISH_TIMEOUT_S = 5
MAX_ERRORS = 5
MAX_ERROR_LENGTH = 1000

# A thread that stands still in one of these modules, or in one of these calls, waits for its peers or its device.
WAITING_MODULES = ("torch.distributed", "torch.autograd", "torch.nn.parallel", "torch.cuda", "torch_npu", "torch._ops")
WRITING_MODULES = ("torch.distributed.checkpoint", "torch_npu.utils.serialization")
WAITING_CALLS = (".item()", ".tolist()", ".cpu()", ".wait()")


class Hook:
    """Create it in the thread that runs the user's code."""

    def __init__(self, address: str, local_rank: str) -> None:
        self._pid = os.getpid()
        self._thread_id = _thread.get_ident()
        self._has_warned = False
        self._lock = _thread.allocate_lock()
        self._socket = _socket.socket(_socket.AF_UNIX)
        self._socket.settimeout(None)  # A preloaded module may have set a default.
        self._socket.connect(f"\0{address}")
        self._socket.sendall(f"{local_rank}\n".encode())
        faulthandler.register(STACKS_SIGNAL, self._socket.fileno())
        os.register_at_fork(after_in_child=self._socket.close)
        atexit.register(self._finish)  # It is registered first, so it runs last.
        _thread.start_new_thread(self._serve, ())

    def _serve(self) -> None:
        signals = __import__("_signal")
        signals.pthread_sigmask(signals.SIG_BLOCK, signals.valid_signals())  # They must interrupt the main thread.
        try:
            while self._socket.recv(1):
                with self._lock:
                    self._answer(is_exiting=False)
        except OSError:
            pass

    def _finish(self) -> None:
        """Keep the lock for good: a thread that is inside torch while Python shuts down aborts the process."""
        if os.getpid() == self._pid and self._lock.acquire(timeout=FINISH_TIMEOUT_S):
            self._answer(is_exiting=True)

    def _answer(self, *, is_exiting: bool) -> None:
        try:
            uncaught = getattr(sys, "last_value", None)
            frame = sys._current_frames().get(self._thread_id)
            status = {
                "errors": _describe_errors(uncaught or self._handled_error()),
                "is_uncaught": uncaught is not None,
                "is_exiting": is_exiting,
                "collectives": _count_collectives(),
                "position": frame and f"{frame.f_code.co_filename}:{frame.f_lineno}:{frame.f_lasti}",
                "is_waiting": frame is not None and _is_waiting(frame),
                "in_long_phase": bool(getattr(sys.modules.get("rallypoint.worker"), "_open_phases", None)),
            }
            self._socket.sendall(f"{status!a}\n".encode(), _socket.MSG_NOSIGNAL)
        except OSError:
            pass  # The agent has gone.
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                _warn(error)

    def _handled_error(self) -> "BaseException | None":
        """Return the exception whose ``except`` or ``finally`` block the user's code is in."""
        handled: Any = sys._current_exceptions().get(self._thread_id)
        error: BaseException | None = handled[1] if isinstance(handled, tuple) else handled
        return None if isinstance(error, StopIteration | GeneratorExit) else error


def start() -> None:
    """Start the hook, if the agent asks for it. The worker's children get none."""
    if setting := os.environ.pop(HOOK_VARIABLE, ""):
        try:
            Hook(*setting.split())
        except Exception as error:
            _warn(error)


def _warn(error: Exception) -> None:
    line = f"rallypoint: the agent cannot see this worker's errors and hangs: {error!r}\n"
    try:
        os.write(2, line.encode(errors="replace"))
    except OSError:
        pass


def _describe_errors(error: "BaseException | None") -> "tuple[str, ...]":
    """Describe an exception, and those that led to it."""
    errors: list[str] = []
    while error is not None and len(errors) < MAX_ERRORS:
        errors.append(f"{type(error).__name__}: {error}"[:MAX_ERROR_LENGTH].removesuffix(": "))
        error = error.__cause__ or error.__context__
    return tuple(errors)


def _count_collectives() -> "dict[str, int] | None":
    """Return the sequence number of each process group by its name, or None if this torch does not tell them."""
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if c10d is None or getattr(c10d.__spec__, "_initializing", False):
        return {}
    try:
        return {str(name): _sequence_number(group) for group, name in list(c10d._world.pg_names.items())}
    except Exception:
        return None


def _sequence_number(group: "Any") -> int:
    """A group can have one backend for each kind of device, and each backend counts for itself."""
    backends = {backend.name(): backend for backend in map(group._get_backend, group._device_types)}
    return sum(int(backend._get_sequence_number_for_group()) for backend in backends.values())


def _is_waiting(frame: "FrameType") -> bool:
    module = str(frame.f_globals.get("__name__"))
    if module.startswith(WRITING_MODULES):
        return False
    if module.startswith(WAITING_MODULES):
        return True
    linecache = sys.modules.get("linecache")  # torch imports it.
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0) if linecache else ""
    return any(call in line for call in WAITING_CALLS)
