"""A spare: an interpreter with the worker's own command line, which imports modules and then waits for its round.

When ``start`` returns, Python runs the script as it always does. The agent passes a file with the plan, which lists the
imports in their order. Its one message has the worker's environment and what has changed in it, and comes with standard
output and standard error.

An import that cannot be done in advance may have left traces. So the spare then starts again, and ends before that one.
That happens at a library that:

* is not installed in ``site-packages`` or by ``pip install --target``, as with an editable installation, or imports
  such a module;
* uses a variable of the round or keeps a copy of the environment, as torch-npu's ``transfer_to_npu`` reads ``RANK``;
* fails, or would initialize a device through torch, as with ``torch.cuda.current_device()`` at its top level;
* changes a name or a variable that the script has taken before, as by a patch after ``from time import sleep``.

Imports may read ``LOCAL_RANK``. Lightning is preloaded although it reads ``RANK``, and gets its rank when the round
starts. Modules that the user has named need not be installed, and the worker warns if its script sets a variable that
they have already read in Python.

These differences from a cold start remain:

* Native code, or a child process, that reads a variable of the round during an import finds it unset.
* A library that opens a device without torch does so in every warm interpreter, beside the running training.
* Under ``-m``, an import finds no ``__file__`` in ``__main__``, and finds ``-m`` in ``sys.argv[0]``.
* An import sees files other than modules as they were when it ran. Its output is not a terminal, and appears before
  the script's own.
"""

import _socket
import gc
import marshal
import os
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:  # The agent imports this file for its constants.
    from .rallypoint_environment import EnvironmentWatch
    from .rallypoint_imports import GENERATED_MODULE, ImportGate, Refusal
else:
    from rallypoint_environment import EnvironmentWatch
    from rallypoint_imports import GENERATED_MODULE, ImportGate, Refusal
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

SPARE_VARIABLE = "RALLYPOINT_SPARE"
END_VARIABLE = "RALLYPOINT_SPARE_END"
MAX_MESSAGE_BYTES = 1 << 20
OUTPUTS = (1, 2)


class Preload:
    """Imports modules as the script would, and remembers what the result depends on.

    ``script_variables`` are those that the script reads between its imports. With ``is_named``, the user has chosen
    the modules.
    """

    def __init__(self, script_variables: "frozenset[str]", is_named: bool) -> None:
        self.count = 0
        """How many of the planned imports are done."""
        self._script_variables = script_variables
        self._environment = EnvironmentWatch()
        self._folder = _script_folder()
        self._gate = ImportGate(self._folder, admits_own_modules=is_named)
        self._outputs = [_create_nameless_file() for _ in OUTPUTS]
        self._late_warnings: list[tuple[list[int], Callable[[], object]]] = []
        self._taken_names: dict[tuple[str, str], object] = {}
        self._files: dict[str, tuple[int, ...]] = {}
        self._hiding_names: set[str] = set()

    def run(self, imports: "list[tuple[str, str, str, str, int]]", is_due: "Callable[[], bool]") -> None:
        """Raises Refusal. Once the round ``is_due``, all libraries but torch are left to the script."""
        began, local_names = time.time_ns(), _list_names(self._folder)
        originals = [os.dup(target) for target in OUTPUTS]
        for target, output in zip(OUTPUTS, self._outputs, strict=True):
            os.dup2(output, target)
        sys.path.insert(0, self._folder)  # Python adds it only after this file has run.
        main = vars(sys.modules["__main__"])
        if sys.argv[0] != "-m":  # Without this name, libraries such as dotenv take the process for an interactive one.
            main["__file__"] = os.path.join(os.getcwd(), sys.argv[0])
        warnings = vars(__import__("warnings"))
        show_warning = warnings["_showwarnmsg"]
        warnings["_showwarnmsg"] = lambda message: self._show_warning(warnings, show_warning, message)
        try:
            with self._environment, self._gate:
                for module, name, importer, path, line in imports:
                    if _is_library(module) and module.partition(".")[0] != "torch" and is_due():
                        break
                    self._import(module, name, importer, path, line)
                    self.count += 1
            sys.stdout.flush()
        finally:
            warnings["_showwarnmsg"] = show_warning
            _redirect_outputs(originals)
        del sys.path[0]
        main.pop("__file__", None)
        self._hiding_names = local_names & sys.modules.keys()
        self._identify_files(began)
        gc.freeze()  # The collector need not walk through the modules again, which also shortens the worker's exit.

    def _import(self, module: str, name: str, importer: str, path: str, line: int) -> None:
        """The statement seems to stand where the script has it, because warnings and their filters name that place."""
        statement = f"from {module} import {name}" if name else f"import {module}"
        names, failure = {"__name__": importer}, ""
        try:
            exec(compile("\n" * (line - 1) + statement, path, "exec"), names)
            failure = self._find_replaced_name()
        except BaseException as error:
            failure = f"it raises {error!r}"
        if problem := self._find_problem() or failure:
            raise Refusal(f"at `{statement}` ({problem})")
        for taken, value in names.items() if name else ():
            if not taken.startswith("__") and _read_names(sys.modules.get(module)).get(taken, self) is value:
                self._taken_names[module, taken] = value

    def _find_replaced_name(self) -> str:
        """A cold script has taken the old value before this import, but a warm one would take the new value."""
        for (module, name), value in self._taken_names.items():
            if getattr(sys.modules[module], name) is not value:
                return f"it replaces {module}.{name}, which the script takes earlier"
        return ""

    def _find_problem(self) -> str:
        """Return why the last import might have had another result in its place in the script, or ""."""
        if variables := self._environment.list_used_variables() or self._environment.find_kept_variables():
            return f"it uses {variables[0]}, which only the round sets"
        if variables := sorted(self._environment.changed & self._script_variables):
            return f"it changes {variables[0]}, which the script reads"
        if sys.path[:1] != [self._folder]:
            return "it puts a folder before the script's on sys.path"
        return self._gate.refusal or ("it initializes a device" if _is_device_initialized() else "")

    def _show_warning(self, warnings: "dict[str, Any]", show: "Callable[[object], None]", message: object) -> None:
        """A handler that needs the rank, as that of torch_npu does, gets the warning when the round has come."""
        handler = warnings.get("showwarning")

        def show_later() -> None:
            latest, warnings["showwarning"] = warnings.get("showwarning"), handler
            try:
                show(message)
            finally:
                warnings["showwarning"] = latest

        if not self._environment.try_without_round(lambda: show(message)):
            self._late_warnings.append((self._measure_outputs(), show_later))

    def _measure_outputs(self) -> "list[int]":
        return [os.fstat(output).st_size for output in self._outputs]

    def _identify_files(self, began: int) -> None:
        for name, module in list(sys.modules.items()):
            path = None if name == GENERATED_MODULE else _read_names(module).get("__file__")
            if isinstance(path, str) and os.path.isabs(path):
                identity = _identify_file(path)
                is_version_unknown = began <= identity[0] <= time.time_ns()
                self._files[path] = () if is_version_unknown else identity

    def enter_round(self, rank: str, changed_variables: "set[str]") -> str:
        """Return why this process might not behave like a new one, or ""."""
        if not self._environment.hand_over_rank(rank):
            return "an import has copied Lightning's rank, which only the round sets"
        if names := sorted(self._environment.variables & changed_variables):
            return f"an import has used {', '.join(names)}, which only the round sets"
        for path, identity in self._files.items():
            if _identify_file(path) != identity:
                return f"{path} has changed"
        if _script_folder() != self._folder:
            return "the script has moved to another folder"
        if names := sorted((_list_names(self._folder) & sys.modules.keys()) - self._hiding_names):
            return f"{os.path.join(self._folder, names[0])} is new, and may hide a module"
        return ""

    def replay_output(self) -> None:
        """Write what the imports have printed to where the worker's output goes, and show their warnings in between."""
        starts = [0] * len(OUTPUTS)
        for ends, show_warning in [*self._late_warnings, (self._measure_outputs(), lambda: None)]:
            for target, output, start, end in zip(OUTPUTS, self._outputs, starts, ends, strict=True):
                if end > start:
                    os.write(target, os.pread(output, end - start, start))
            show_warning()
            starts = ends
        for output in self._outputs:
            os.close(output)

    def warn_of_late_variables(self) -> None:
        """Say once that the script changes a variable that the imports have read. ``os.environ`` calls ``putenv``."""
        putenv, worker = os.putenv, os.getpid()
        values = {name: os.environ.get(name) for name in self._environment.variables}

        def warn_and_put(name: "str | bytes", value: "str | bytes") -> None:
            text = os.fsdecode(name)
            if text in values and values[text] != os.fsdecode(value) and os.getpid() == worker:
                values.clear()
                print(f"rallypoint: the preloaded modules have read {text} before the script set it", file=sys.stderr)
            putenv(name, value)

        vars(os)["putenv"] = warn_and_put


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
    descriptor, plan_file, count = map(int, setting.split())
    connection = _socket.socket(fileno=descriptor)
    connection.settimeout(None)  # The user's sitecustomize may have set a default.
    imports, script_variables, end, is_named = marshal.loads(os.pread(plan_file, os.fstat(plan_file).st_size, 0))
    end = os.environ.pop(END_VARIABLE, end)
    preload, first_environment, first_folder = Preload(script_variables, is_named), dict(os.environ), os.getcwd()
    try:
        preload.run(imports[:count], lambda: _has_message(connection))
    except Refusal as refusal:
        path = os.pathsep.join(filter(None, [os.path.dirname(__file__), first_environment.get("PYTHONPATH")]))
        again = {SPARE_VARIABLE: f"{descriptor} {plan_file} {preload.count}", END_VARIABLE: str(refusal)}
        os.chdir(first_folder)
        os.execve(sys.executable, sys.orig_argv, {**first_environment, **again, "PYTHONPATH": path})
    os.close(plan_file)
    if preload.count < count:
        end = f"before {imports[preload.count][0]} (the round has come)"
    environment, changes, outputs = _wait_for_round(connection)
    has_libraries = any(_is_library(module) for module, *_ in imports[: preload.count])
    problem = preload.enter_round(environment["RANK"], set(changes)) if has_libraries else f"preloading ends {end}"
    if problem:
        print(f"rallypoint: rank {environment['RANK']} starts cold: {problem}", file=sys.stderr, flush=True)
        _redirect_outputs(outputs)
        os.chdir(first_folder)
        os.execve(sys.executable, sys.orig_argv, environment)
    _confirm_warm_start(environment, end)
    _redirect_outputs(outputs)
    for name, value in changes.items():  # The imports may have set variables, too, which must stay.
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    preload.replay_output()
    sys.path_importer_cache.clear()
    if is_named:
        preload.warn_of_late_variables()


def _confirm_warm_start(environment: "dict[str, str]", end: str) -> None:
    """One line for each node is enough, because every worker that starts cold says so."""
    if environment.get("LOCAL_RANK") == "0" and environment.get("LOGLEVEL", "INFO") in ("INFO", "DEBUG"):
        line = f"rank {environment['RANK']} starts warm, with {len(sys.modules)} modules; preloading ends {end}"
        try:  # noqa: SIM105 (contextlib may not be loaded)
            os.write(2, f"rallypoint: {line}\n".encode(errors="replace"))
        except OSError:
            pass


def _is_library(module: str) -> bool:
    return module.partition(".")[0] not in sys.stdlib_module_names


def _is_device_initialized() -> bool:
    torch = _read_names(sys.modules.get("torch"))
    return any(torch[name].is_initialized() for name in ("cuda", "npu", "xpu") if name in torch)


def _wait_for_round(connection: "_socket.socket") -> "tuple[dict[str, str], dict[str, str | None], list[int]]":
    message, ancillary, _, _ = connection.recvmsg(MAX_MESSAGE_BYTES, _socket.CMSG_SPACE(4 * len(OUTPUTS)))
    if not message:  # The agent has died, or will replace this process.
        os._exit(0)
    connection.close()
    environment, changes = marshal.loads(message)
    return environment, changes, list(memoryview(ancillary[0][2]).cast("i"))


def _has_message(connection: _socket.socket) -> bool:
    try:
        connection.recv(1, _socket.MSG_PEEK | _socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    return True


def _read_names(module: object) -> "dict[str, Any]":
    """Asking a lazy module for an attribute would load it."""
    try:
        names: dict[str, Any] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return names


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
