"""A spare: an interpreter with the worker's own command line, which imports modules and then waits for its round.

When ``start`` returns, Python runs the script as it always does. The agent sends one message: the worker's environment
and what has changed in it, together with the descriptors of standard output and standard error.
"""

import _socket
import gc
import marshal
import os
import sys
import time
from _weakref import ref

SPARE_VARIABLE = "RALLYPOINT_SPARE"
PROBLEM_VARIABLE = "RALLYPOINT_SPARE_PROBLEM"
MAX_MESSAGE_BYTES = 1 << 20
OUTPUTS = (1, 2)
ROUND_VARIABLES = """
    RANK WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_RANK ROLE_WORLD_SIZE MASTER_ADDR MASTER_PORT
    TORCHELASTIC_RESTART_COUNT TORCHELASTIC_ERROR_FILE RALLYPOINT_ROUND RALLYPOINT_FAILURE_COUNT
"""
STRING_OPERATORS = "getattribute repr bool hash eq lt le gt ge int float len getitem add radd mul mod fspath"


class RoundVariableError(Exception):
    """An import depends on the variable that this error names."""


class EnvironmentWatch:
    """Finds out what imports take from the environment.

    Libraries such as tqdm go through all variables to find their own, which is harmless. So a listing has each variable
    of the round, with a placeholder for its value, and only an import that uses or keeps a placeholder depends on it.
    """

    def __init__(self) -> None:
        self.variables: set[str] = set()
        self._plain = type(os.environ)
        self._environments: tuple[object, ...] = os.environ, os.environb
        self._listed = {name: name for name in ROUND_VARIABLES.split()}
        self._used: set[str] = set()
        self._placeholders: list[tuple[str, ref[object]]] = []

    def __enter__(self) -> None:
        methods = {
            "__getitem__": lambda environment, name: self._read(environment, name),  # noqa: PLW0108
            "__iter__": lambda environment: iter(self._list(environment)),
            "__repr__": lambda environment: f"environ({dict(environment)})",
        }
        for environment in self._environments:
            environment.__class__ = type(self._plain.__name__, (self._plain,), methods)

    def __exit__(self, *_: object) -> None:
        for environment in self._environments:
            environment.__class__ = self._plain

    def copied_variables(self) -> "list[str]":
        """Return the variables of the round whose placeholders were used, or are still kept."""
        if any(placeholder() is not None for _, placeholder in self._placeholders):
            gc.collect()
        kept = {name for name, placeholder in self._placeholders if placeholder() is not None}
        return [name for name in self._listed if name in self._used | kept]

    def _list(self, environment: "os._Environ[str]") -> "list[str]":
        names = list(self._plain.__iter__(environment))
        if environment is not os.environ:  # It is os.environb, which libraries do not go through.
            self._used.update(self._listed)
            return names
        return [*(name for name in names if name not in self._listed), *self._listed]

    def _read(self, environment: "os._Environ[str]", name: str) -> object:
        if self._listed.get(name) is name:  # The very object tells that this name comes from a listing.
            return self._create_placeholder(name)
        if isinstance(name, str | bytes):
            self.variables.add(os.fsdecode(name))
        return self._plain.__getitem__(environment, name)

    def _create_placeholder(self, name: str) -> object:
        def refuse(*_: object) -> None:
            self._used.add(name)
            raise RoundVariableError(name)

        placeholder = type("Placeholder", (), {f"__{operator}__": refuse for operator in STRING_OPERATORS.split()})()
        self._placeholders.append((name, ref(placeholder)))
        return placeholder


class Preload:
    """Imports modules as the script would, and remembers what the result depends on."""

    def __init__(self, modules: "list[str]") -> None:
        self._environment = EnvironmentWatch()
        self._folder = _script_folder()
        self._outputs = [_create_nameless_file() for _ in OUTPUTS]
        began, local_names = time.time_ns(), _list_names(self._folder)
        self._import(modules)
        self._hiding_names = local_names & sys.modules.keys()
        paths = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
        self._files = {path: _identify_file(path) for path in paths if isinstance(path, str) and os.path.isabs(path)}
        for path, (modified, *_) in list(self._files.items()):
            if began <= modified <= time.time_ns():  # It is unknown which version was read.
                self._files[path] = ()

    def find_doubt(self, changed_variables: "set[str]") -> str:
        """Return why this process might not behave like a new one, or ""."""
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
        values = {name: os.environ.get(name) for name in self._environment.variables}

        def warn_and_put(name: "str | bytes", value: "str | bytes") -> None:
            text = os.fsdecode(name)
            if text in values and values[text] != os.fsdecode(value) and os.getpid() == worker:
                values.clear()
                print(f"rallypoint: the preloaded modules have read {text} before the script set it", file=sys.stderr)
            putenv(name, value)

        vars(os)["putenv"] = warn_and_put

    def _import(self, modules: "list[str]") -> None:
        originals = [os.dup(target) for target in OUTPUTS]
        for target, output in zip(OUTPUTS, self._outputs, strict=True):
            os.dup2(output, target)
        sys.path.insert(0, self._folder)  # Python adds it only after this file has run.
        try:
            with self._environment:
                for name in modules:
                    __import__(name)
            sys.stdout.flush()
        finally:
            sys.path.remove(self._folder)
            _redirect_outputs(originals)
        if names := self._environment.copied_variables():
            raise RoundVariableError(names[0])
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
    environment, changes, outputs = _wait_for_round(int(descriptor))
    if preload is None or (problem := preload.find_doubt(set(changes))):
        print(f"rallypoint: rank {environment.get('RANK')} starts cold: {problem}", file=sys.stderr, flush=True)
        _redirect_outputs(outputs)
        os.execve(sys.executable, sys.orig_argv, environment)
    _redirect_outputs(outputs)
    preload.replay_output()
    for name, value in changes.items():  # The imports may have set variables, too, which must stay.
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    sys.path_importer_cache.clear()
    preload.warn_of_late_variables()


def _preload_or_start_again(modules: "list[str]", descriptor: str) -> Preload:
    """After a problem, the spare waits as an empty interpreter, which holds neither memory nor a device."""
    environment = dict(os.environ)
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.path.dirname(__file__), os.getenv("PYTHONPATH")]))
    try:
        preload = Preload(modules)
        torch = sys.modules["torch"]
        devices = [vars(torch)[name] for name in ("cuda", "npu") if name in vars(torch)]
        problem = "an import has initialized a device" if any(device.is_initialized() for device in devices) else ""
    except RoundVariableError as error:
        problem = f"an import has copied {error}, which only the round sets"
    except (Exception, SystemExit) as error:
        problem = f"an import has failed: {error!r}"
    if problem:
        os.execve(sys.executable, sys.orig_argv, {**environment, SPARE_VARIABLE: descriptor, PROBLEM_VARIABLE: problem})
    return preload


def _wait_for_round(descriptor: int) -> "tuple[dict[str, str], dict[str, str | None], list[int]]":
    connection = _socket.socket(fileno=descriptor)
    connection.settimeout(None)  # A preloaded module may have set a default.
    message, ancillary, _, _ = connection.recvmsg(MAX_MESSAGE_BYTES, _socket.CMSG_SPACE(4 * len(OUTPUTS)))
    connection.close()
    if not message:  # The agent has died.
        os._exit(0)
    environment, changes = marshal.loads(message)
    return environment, changes, list(memoryview(ancillary[0][2]).cast("i"))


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
