"""The hook: a thread in the worker that sleeps until the agent asks what the worker is doing.

Each byte from the agent is a question, and each answer is one line: a dictionary of arguments for ``make_status``.
On ``STACKS_SIGNAL``, the stacks of all threads are written to the same connection, even if a thread
holds the GIL. A question that comes at a bad moment gets the answer None, and the next one is answered as usual.
"""

# ruff: noqa: SIM105 (contextlib is not loaded yet)

import _socket
import atexit
import faulthandler
import gc
import os
import sys
from _thread import allocate_lock, get_ident, start_new_thread  # Later, gevent may replace them in their module.

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

HOOK_VARIABLE = "RALLYPOINT_HOOK"

# These real-time signals are far from those that libraries take at either end of the range.
RELAY_BASE = 40  # A fork gets this plus the number of a signal for which it has inherited a handler.
RELAYED_SIGNALS = (1, 2, 3, 10, 12, 15)
END_SIGNAL = 56  # It ends such a fork, unless that has installed its own handler for SIGTERM.
STACKS_SIGNAL = 57

FINISH_TIMEOUT_S = 5
MAX_ERRORS = 5
MAX_ERROR_LENGTH = 1000
C10D = "torch.distributed.distributed_c10d"
RECORDERS = {
    "gloo": ("torch._C._distributed_c10d", "_dump_fr_trace_json"),
    "nccl": ("torch._C._distributed_c10d", "_dump_nccl_trace_json"),
    "hccl": ("torch_npu._C._distributed_c10d", "_dump_hccl_trace_json"),
}
DEVICES = {"cuda": ("torch.cuda", "CUDAGraph"), "npu": ("torch_npu.npu", "NPUGraph")}
SAVING_PACKAGES = ("torch", "torch_npu", "safetensors", "transformers", "accelerate", "lightning", "pytorch_lightning")
SAVING_FUNCTIONS = ("save", "save_file", "save_state", "save_pretrained", "save_checkpoint", "_save_checkpoint")

_signal: "Any" = __import__("_signal")
hooks: "list[Hook]" = []
"""The hook of this process, if it has one. ``rallypoint.worker`` finds it here."""


class Hook:
    """Create it in the thread that runs the user's code."""

    def __init__(self, setting: str) -> None:
        if start_new_thread.__module__ != "_thread":
            raise RuntimeError("a library has replaced Python's threads")
        address, local_rank = setting.split()
        self.function_error: BaseException | None = None
        self._pid = os.getpid()
        self._thread_id = get_ident()
        self._lock = allocate_lock()
        self._collectives: dict[str, int] = {}
        self._had_groups = False
        self._handled_since: dict[tuple[int, str], int] = {}
        self._graphs = 0, False
        self._was_asynchronous = self._has_script_ended = False
        self._socket = _socket.socket(_socket.AF_UNIX)
        self._socket.settimeout(None)  # A preloaded module may have set a default.
        self._socket.connect(f"\0{address}")
        self._socket.sendall(f"{local_rank}\n".encode())
        faulthandler.register(STACKS_SIGNAL, self._socket.fileno())
        os.register_at_fork(after_in_child=self._socket.close)
        os.register_at_fork(after_in_child=_shield_inherited_handlers)
        _follow_exec(setting)
        atexit.register(self._finish)  # It is registered first, so it runs last.
        start_new_thread(self._serve, ())

    def tell_of_phases(self) -> None:
        """The phase may begin with a call that keeps the GIL, so this cannot wait for the next question."""
        try:
            self._socket.send(f"!{_marked_phases()!a}\n".encode(), _socket.MSG_NOSIGNAL | _socket.MSG_DONTWAIT)
        except OSError:
            pass

    def _serve(self) -> None:
        _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())  # They must interrupt the main thread.
        try:
            while self._socket.recv(1):
                with self._lock:
                    self._send(self._try_status(False))
        except OSError:
            pass

    def _tell_of_end(self) -> None:
        """torch_npu's exit handler breaks the collectives of the others, and may keep the GIL for a long time."""
        self._has_script_ended = True
        if os.getpid() == self._pid and self._lock.acquire(timeout=FINISH_TIMEOUT_S):
            try:
                self._send(self._try_status(False))
            finally:
                self._lock.release()

    def _finish(self) -> None:
        """Keep the lock for good: a thread that is inside torch while Python shuts down aborts the process."""
        if os.getpid() == self._pid and self._lock.acquire(timeout=FINISH_TIMEOUT_S):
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
        frames, exceptions = _inspect_threads()
        collectives, backends = _count_collectives()
        stands_still = collectives == self._collectives and not is_exiting  # Otherwise, training is not disturbed.
        self._collectives = collectives
        # Groups can come and go between two questions, but the exception hook of ``init_process_group`` stays.
        self._had_groups |= bool(collectives) or getattr(sys.excepthook, "__module__", "") == C10D
        uncaught = self.function_error or _uncaught_error()
        errors = self._current_errors(uncaught, exceptions.get(self._thread_id))
        frame = frames.get(self._thread_id)
        module = str(frame.f_globals.get("__name__")) if frame else ""
        device = next((kind for kind, (name, _) in DEVICES.items() if _find(name, "_initialized")), "")
        phases = _marked_phases()
        is_asynchronous = bool(backends - {"gloo"})
        if is_asynchronous and not self._was_asynchronous and not is_exiting:
            self._was_asynchronous = True
            atexit.register(self._tell_of_end)  # It is registered after the backend's handler, so it runs before that.
        is_destroying = frame is not None and frame.f_code.co_name == "destroy_process_group"
        return {
            "exceptions": errors,
            "is_uncaught": uncaught is not None,
            "is_exiting": is_exiting,
            "uses_torch": C10D in sys.modules,
            "collectives": collectives,
            "has_left_groups": self._had_groups and not collectives,
            "recorder": _read_recorders(backends) if stands_still else None,
            "is_asynchronous": is_asynchronous,
            "has_left": self._was_asynchronous and (self._has_script_ended or is_destroying or not collectives),
            "has_graphs": bool(device) and stands_still and self._has_graphs(device),
            "is_in_collective": module == C10D,
            "is_in_backward": module.startswith(
                ("torch.autograd", "torch.nn.parallel", "torch.distributed.", "torch._ops")
            ),
            "position": f"{frame.f_code.co_filename}:{frame.f_lineno}:{frame.f_lasti}" if frame else "",
            "in_long_phase": phases["in_long_phase"],
            "is_saving": phases["is_saving"] or any(map(_is_saving, frames.values())),
            "device": device,
        }

    def _current_errors(self, uncaught: "BaseException | None", handled: "Any") -> "list[tuple[str, bool, int]]":
        """Describe the exception that has ended the script or whose block it is in, and those that led to it."""
        error = uncaught or (handled[1] if isinstance(handled, tuple) else handled)
        total, errors, since = sum(self._collectives.values()), [], {}
        for _ in range(MAX_ERRORS):
            if error is None or isinstance(error, StopIteration | GeneratorExit):
                break
            text = _describe_error(error)
            key = id(error), text
            since[key] = self._handled_since.get(key, total)
            errors.append((text, isinstance(error, RuntimeError), total - since[key]))
            error = error.__cause__ or error.__context__
        self._handled_since = since
        return errors

    def _has_graphs(self, device: str) -> bool:
        """Each instance refers to its class, so the slow search is repeated only when that count has changed."""
        kind = _find(*DEVICES[device])
        if isinstance(kind, type) and (references := sys.getrefcount(kind)) != self._graphs[0]:
            self._graphs = references, any(type(referrer) is kind for referrer in gc.get_referrers(kind))
        return self._graphs[1]


def start() -> None:
    """Start the hook, if the agent asks for it. The worker's children get none."""
    if setting := os.environ.pop(HOOK_VARIABLE, ""):
        sys.modules["rallypoint_hook"] = sys.modules[__name__]
        try:
            hooks.append(Hook(setting))
        except Exception as error:
            line = f"rallypoint: the agent cannot see this worker's errors and hangs: {error!r}\n"
            try:
                os.write(2, line.encode(errors="replace"))
            except OSError:
                pass


def _follow_exec(setting: str) -> None:
    """Give the hook to the program by which this process replaces itself. All of ``os.exec*`` end in these two."""
    execv, execve, worker = os.execv, os.execve, os.getpid()

    def execve_with_hook(path: "Any", argv: "Any", env: "Any") -> None:
        if os.getpid() == worker:
            env = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
            env["PYTHONPATH"] = os.pathsep.join(filter(None, [os.path.dirname(__file__), env.get("PYTHONPATH")]))
            env[HOOK_VARIABLE] = setting
        execve(path, argv, env)

    def execv_with_hook(path: "Any", argv: "Any") -> None:
        if os.getpid() == worker:
            execve_with_hook(path, argv, os.environ)
        execv(path, argv)

    vars(os).update(execv=execv_with_hook, execve=execve_with_hook)


def _shield_inherited_handlers() -> None:
    """Keep the agent's signals from the handlers that this fork has inherited, which would save a stale model.

    The agent sees in ``/proc`` that the relay signals are caught, and sends those. Other senders notice no difference.
    """
    handlers = {number: _signal.getsignal(number) for number in RELAYED_SIGNALS}
    inherited = {n: it for n, it in handlers.items() if callable(it) and it is not _signal.default_int_handler}
    delivered = set()

    def relay(relay_number: int, frame: object) -> None:
        number = relay_number - RELAY_BASE
        if _signal.getsignal(number) is not inherited[number]:
            delivered.add(number)
            _signal.raise_signal(number)

    def end(*_: object) -> None:
        if not delivered:
            if _signal.getsignal(_signal.SIGTERM) is inherited.get(_signal.SIGTERM):
                _signal.signal(_signal.SIGTERM, _signal.SIG_DFL)
            _signal.raise_signal(_signal.SIGTERM)

    for number in inherited:
        _signal.signal(RELAY_BASE + number, relay)
        _signal.signal(END_SIGNAL, end)


def _inspect_threads() -> "tuple[dict[int, FrameType], dict[int, Any]]":
    """Return the frames and exceptions of the threads. CPython 3.11 deadlocks if it collects garbage meanwhile."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frames, exceptions = sys._current_frames(), sys._current_exceptions()
    finally:
        if was_enabled:
            gc.enable()
    del frames[get_ident()]  # This frame would form a cycle, and keep the tensors of all other frames alive.
    return frames, exceptions


def _find(module: str, name: str) -> "Any":
    """Return a name of a module, or None. This imports nothing, and the module may be only half imported."""
    return getattr(sys.modules.get(module), "__dict__", {}).get(name)


def _marked_phases() -> "dict[str, bool]":
    phases = _find("rallypoint.worker", "_open_phases") or ()
    return {"in_long_phase": bool(phases), "is_saving": "saving" in phases}


def _is_saving(frame: "FrameType | None") -> bool:
    while frame is not None:
        if (
            frame.f_code.co_name in SAVING_FUNCTIONS
            and str(frame.f_globals.get("__name__")).partition(".")[0] in SAVING_PACKAGES
        ):
            return True
        frame = frame.f_back
    return False


def _uncaught_error() -> "BaseException | None":
    """An extension that only prints an error sets ``sys.last_value``, too. But then the failed code has a caller."""
    error, traceback = getattr(sys, "last_value", None), getattr(sys, "last_traceback", None)
    if traceback is None:
        return error if isinstance(error, SyntaxError) else None
    return error if traceback.tb_frame.f_back is None else None


def _describe_error(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"[:MAX_ERROR_LENGTH].removesuffix(": ")
    except Exception:
        return type(error).__name__


def _count_collectives() -> "tuple[dict[str, int], set[str]]":
    """Return the sequence number of each process group by its name, and the backends that have been used."""
    world = _find(C10D, "_world")
    counts: dict[str, int] = {}
    used: set[str] = set()
    for group, name in list(world.pg_names.items()) if world else ():
        try:  # A group can have one backend for each kind of device, and each backend counts for itself.
            backends = {backend.name(): backend for backend in map(group._get_backend, group._device_types)}
            counts[str(name)] = sum(int(backend._get_sequence_number_for_group()) for backend in backends.values())
            used |= backends.keys()
        except (RuntimeError, AttributeError):
            pass  # Backends such as ``fake`` tell no number.
    return counts, used


def _read_recorders(backends: "set[str]") -> "tuple[tuple[int, int], ...] | None":
    """Return None unless the flight recorder of every device is on. This reads no entry, and asks no device."""
    numbers = []
    for backend in sorted(backends):
        try:
            dump = _find(*RECORDERS[backend])(includeCollectives=False)
            groups = sys.modules["json"].loads(dump)["pg_status"].values()
            found = [(int(it["last_enqueued_collective"]), int(it["last_completed_collective"])) for it in groups]
        except (LookupError, TypeError, ValueError, RuntimeError, AttributeError):
            found = []
        if not found and backend != "gloo":
            return None
        numbers += found
    return tuple(numbers) or None
