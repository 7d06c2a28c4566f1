"""A spare: an interpreter with the worker's own command line, which imports modules and then waits for its round.

When ``start`` returns, Python runs the script as it always does. Each message of the agent has two descriptors.
``LEARN`` comes with an import list and a file for the modules that are refused. The last message has the worker's
environment, what has changed in it, and where to record imports. It comes with standard output and standard error.
"""

import _socket
import gc
import marshal
import os
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:  # The agent imports this file for its constants.
    from .rallypoint_environment import EnvironmentWatch, RoundVariableError
    from .rallypoint_imports import VARIABLE_MARK, ImportRecorder, LibraryGate, Refusal
else:
    from rallypoint_environment import EnvironmentWatch, RoundVariableError
    from rallypoint_imports import VARIABLE_MARK, ImportRecorder, LibraryGate, Refusal
if TYPE_CHECKING:
    from collections.abc import Callable

SPARE_VARIABLE = "RALLYPOINT_SPARE"
PROBLEM_VARIABLE = "RALLYPOINT_SPARE_PROBLEM"
MAX_MESSAGE_BYTES = 1 << 20
OUTPUTS = (1, 2)
LEARN = b"learn"
GENERATED_MODULE = "_remote_module_non_scriptable"  # An older torch writes this file anew in each process.


class Preload:
    """Imports modules as the script would, and remembers what the result depends on."""

    def __init__(self, modules: "list[str]") -> None:
        self._environment = EnvironmentWatch()
        self._folder = _script_folder()
        self._outputs = [_create_nameless_file() for _ in OUTPUTS]
        self._gate = LibraryGate(self._folder)
        self._files: dict[str, tuple[int, ...]] = {}
        self.refusals: dict[str, str] = {}
        """Why learned modules cannot be preloaded. After such an attempt, this process must not run the script."""
        local_names = _list_names(self._folder)
        self._run_imports(lambda: [__import__(name) for name in modules])
        self._hiding_names = local_names & sys.modules.keys()
        if names := self._environment.take_used_variables() or self._environment.find_kept_variables():
            raise RoundVariableError(names[0])

    def learn(self, entries: "dict[str, str]", skipped: "set[str]", report: int, is_due: "Callable[[], bool]") -> None:
        """Import the libraries of a list, until the next message ``is_due``."""

        def import_libraries() -> None:
            for name in entries:
                if name.startswith(VARIABLE_MARK):
                    self._environment.mark_unknown(name.removeprefix(VARIABLE_MARK))
                elif name not in skipped and self._gate.should_import(name):
                    if is_due():
                        break
                    os.pwrite(report, marshal.dumps({**self.refusals, name: "it ends the interpreter"}), 0)
                    if not self._try_import(name):
                        break

        self._environment.is_strict = True
        self._gate.locations = {name: location for name, location in entries.items() if location}
        for name, location in self._gate.locations.items():
            if self._gate.begun.get(name, location) != location:
                self.refusals[name] = "the worker finds it in another place"
        sys.meta_path.insert(0, self._gate)
        self._run_imports(import_libraries)
        sys.meta_path.remove(self._gate)
        os.pwrite(report, marshal.dumps(self.refusals), 0)

    def _try_import(self, name: str) -> bool:
        """Return whether the faults of further modules can still be told from those of this one."""
        begun = self._gate.begun.copy()
        try:
            __import__(name)
        except BaseException as error:
            self.refusals[name] = str(error) if isinstance(error, Refusal) else f"it raises {error!r}"
            self._gate.begun = begun
        kept = self._environment.find_kept_variables()
        if names := self._environment.take_used_variables() or kept:
            self.refusals[name] = f"it reads {names[0]}, which the round or the script sets"
        if has_device := _is_device_initialized():
            self.refusals[name] = "it initializes a device"
        return not kept and not has_device

    def enter_round(self, rank: str, changed_variables: "set[str]") -> str:
        """Return why this process might not behave like a new one, or ""."""
        for name, reason in self.refusals.items():
            return f"{name} cannot be preloaded: {reason}"
        if not self._environment.hand_over_rank(rank):
            return "an import has copied Lightning's rank, which only the round sets"
        if names := sorted(self._environment.variables & changed_variables):
            return f"an import has read {', '.join(names)}, which only the round sets"
        for path, identity in self._files.items():
            if _identify_file(path) != identity:
                return f"{path} has changed"
        if _script_folder() != self._folder:
            return "the script has moved to another folder"
        if names := sorted((_list_names(self._folder) & sys.modules.keys()) - self._hiding_names):
            return f"{os.path.join(self._folder, names[0])} is new, and may hide a module"
        return ""

    def replay_output(self) -> None:
        """Write what the imports have printed to where the worker's output goes."""
        for target, output in zip(OUTPUTS, self._outputs, strict=True):
            if size := os.fstat(output).st_size:
                os.write(target, os.pread(output, size, 0))
            os.close(output)

    def warn_of_late_variables(self) -> None:
        """Say once that the script changes a variable that the imports have read. ``os.environ`` calls ``putenv``."""
        putenv, worker = os.putenv, os.getpid()
        values = {name: os.environ.get(name) for name in filter(self._environment.is_late, self._environment.variables)}

        def warn_and_put(name: "str | bytes", value: "str | bytes") -> None:
            text = os.fsdecode(name)
            if text in values and values[text] != os.fsdecode(value) and os.getpid() == worker:
                values.clear()
                print(f"rallypoint: the preloaded modules have read {text} before the script set it", file=sys.stderr)
            putenv(name, value)

        vars(os)["putenv"] = warn_and_put

    def _run_imports(self, run: "Callable[[], object]") -> None:
        began = time.time_ns()
        originals = [os.dup(target) for target in OUTPUTS]
        for target, output in zip(OUTPUTS, self._outputs, strict=True):
            os.dup2(output, target)
        sys.path.insert(0, self._folder)  # Python adds it only after this file has run.
        try:
            with self._environment:
                run()
            sys.stdout.flush()
        finally:
            sys.path.remove(self._folder)
            _redirect_outputs(originals)
        for name, module in list(sys.modules.items()):
            path = None if name == GENERATED_MODULE else _find_file(module)
            if isinstance(path, str) and os.path.isabs(path) and path not in self._files:
                identity = _identify_file(path)
                is_version_unknown = began <= identity[0] <= time.time_ns()
                self._files[path] = () if is_version_unknown else identity
        self._environment.find_kept_variables()  # This collects placeholders, which is impossible once they are frozen.
        gc.freeze()  # The collector need not walk through the modules again, which also shortens the worker's exit.


def start() -> None:
    """If this process is a spare, preload, and return when it has become a worker."""
    if not (setting := os.environ.pop(SPARE_VARIABLE, "")):
        return
    try:
        _become_worker(setting)
    except BaseException as error:  # Python would go on, and run the script outside any round.
        try:
            os.write(2, f"rallypoint: a warm interpreter has failed: {error!r}\n".encode(errors="replace"))
        finally:
            os._exit(1)


def _become_worker(setting: str) -> None:
    descriptor, *modules = setting.split()
    problem = os.environ.pop(PROBLEM_VARIABLE, "")
    preload = None if problem else _preload_or_start_again(modules, descriptor)
    message, outputs = _wait_for_round(int(descriptor), preload)
    environment, changes, import_log = marshal.loads(message)
    if preload is None or (problem := preload.enter_round(environment["RANK"], set(changes))):
        print(f"rallypoint: rank {environment.get('RANK')} starts cold: {problem}", file=sys.stderr, flush=True)
        _redirect_outputs(outputs)
        os.execve(sys.executable, sys.orig_argv, environment)
    _confirm_warm_start(environment)
    _redirect_outputs(outputs)
    preload.replay_output()
    for name, value in changes.items():  # The imports may have set variables, too, which must stay.
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    sys.path_importer_cache.clear()
    preload.warn_of_late_variables()
    if import_log:
        sys.meta_path.insert(0, ImportRecorder(import_log))


def _confirm_warm_start(environment: "dict[str, str]") -> None:
    """One line for each node is enough, because every worker that starts cold says so."""
    if environment.get("LOCAL_RANK") == "0" and environment.get("LOGLEVEL", "INFO") in ("INFO", "DEBUG"):
        line = f"rallypoint: rank {environment['RANK']} starts warm, with {len(sys.modules)} modules preloaded\n"
        try:  # noqa: SIM105 (contextlib may not be loaded)
            os.write(2, line.encode())
        except OSError:
            pass


def _preload_or_start_again(modules: "list[str]", descriptor: str) -> Preload:
    """After a problem, the spare waits as an empty interpreter, which holds neither memory nor a device."""
    environment = dict(os.environ)
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.path.dirname(__file__), os.getenv("PYTHONPATH")]))
    try:
        preload = Preload(modules)
        problem = "an import has initialized a device" if _is_device_initialized() else ""
    except RoundVariableError as error:
        problem = f"an import has copied {error}, which only the round sets"
    except (Exception, SystemExit) as error:
        problem = f"an import has failed: {error!r}"
    if problem:
        os.execve(sys.executable, sys.orig_argv, {**environment, SPARE_VARIABLE: descriptor, PROBLEM_VARIABLE: problem})
    return preload


def _is_device_initialized() -> bool:
    torch = vars(sys.modules["torch"])
    return any(torch[name].is_initialized() for name in ("cuda", "npu") if name in torch)


def _wait_for_round(descriptor: int, preload: "Preload | None") -> "tuple[bytes, list[int]]":
    connection = _socket.socket(fileno=descriptor)
    connection.settimeout(None)  # A preloaded module may have set a default.
    while True:
        message, ancillary, _, _ = connection.recvmsg(MAX_MESSAGE_BYTES, _socket.CMSG_SPACE(4 * len(OUTPUTS)))
        if not message:  # The agent has died, or will replace this process.
            os._exit(0)
        descriptors = list(memoryview(ancillary[0][2]).cast("i"))
        if message != LEARN:
            connection.close()
            return message, descriptors
        lesson, report = descriptors
        if preload is not None and not preload.refusals:
            entries, skipped = marshal.loads(os.pread(lesson, os.fstat(lesson).st_size, 0))
            preload.learn(entries, skipped, report, lambda: _has_message(connection))
            if preload.refusals:
                connection.shutdown(_socket.SHUT_RD)  # A round that has come already is still received.
        os.close(lesson)
        os.close(report)


def _has_message(connection: _socket.socket) -> bool:
    try:
        connection.recv(1, _socket.MSG_PEEK | _socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    return True


def _find_file(module: object) -> object:
    """Asking a lazy module for an attribute would load it."""
    try:
        return object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return None


def _create_nameless_file() -> int:
    """This does without tempfile, because a module that is imported here would hide one beside the script."""
    try:
        return os.memfd_create("output")
    except (AttributeError, OSError):  # Python was built for an old C library, or the kernel refuses.
        folders = filter(None, [os.getenv("TMPDIR"), "/tmp", "/dev/shm"])
        folder = next((folder for folder in folders if os.access(folder, os.W_OK)), ".")
        path = os.path.join(folder, f"rallypoint-{os.urandom(8).hex()}")
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        os.unlink(path)
        return descriptor


def _redirect_outputs(descriptors: "list[int]") -> None:
    for target, descriptor in zip(OUTPUTS, descriptors, strict=True):
        os.dup2(descriptor, target)
        os.close(descriptor)


def _script_folder() -> str:
    return os.getcwd() if sys.argv[0] == "-m" else os.path.dirname(os.path.realpath(sys.argv[0]))


def _list_names(folder: str) -> "set[str]":
    """Return the names of the modules and packages in a folder."""
    try:
        names = os.listdir(folder)
    except OSError:
        return set()
    packages = {name for name in names if os.path.exists(os.path.join(folder, name, "__init__.py"))}
    return packages | {name.partition(".")[0] for name in names if name.endswith((".py", ".so"))}


def _identify_file(path: str) -> "tuple[int, ...]":
    try:
        status = os.stat(path)
    except OSError:
        return (0,)
    return status.st_mtime_ns, status.st_size, status.st_ino
