"""The standard library as simulated code sees it.

A module in ``PURE_MODULES`` is the real one. Of any other module, simulated code gets the constants, the exception
classes, and what ``REPLACEMENTS`` lists. Calling anything else fails the run, because the simulation would not control
it. To let ``impl/`` use another function, add it here.
"""

from __future__ import annotations

import datetime
import importlib
import io
import logging
import math
import os
import signal
import sys
import traceback
import uuid
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import cache
from random import Random
from types import ModuleType
from typing import Any, NoReturn

from rallypoint.testing.cluster import ClusterError
from rallypoint.testing.simulation import kernel, network, polling, threads
from rallypoint.testing.simulation.kernel import PROCESSOR, current_process, current_task

OPEN_FILES = 1 << 20
PURE_MODULES = frozenset(
    """__future__ abc argparse array ast base64 binascii bisect builtins codecs collections contextlib contextvars copy
    dataclasses difflib enum errno fnmatch functools hashlib heapq httptools importlib inspect io ipaddress itertools
    json math operator pathlib pickle pickletools posixpath re shlex statistics string struct textwrap traceback types
    typing typing_extensions unicodedata urllib warnings zlib""".split()  # noqa: SIM905
)


class SimulatedModule(ModuleType):
    """Stands for a module through which a program could reach the machine."""

    def __init__(self, name: str, replacements: Mapping[str, object]) -> None:
        super().__init__(name)
        # As a method of the class, ``__getattr__`` would also slow down the look-up of every name that is there.
        vars(self).update(replacements, __name__=name, __getattr__=self._find_missing)

    def _find_missing(self, name: str) -> Any:
        value = getattr(importlib.__import__(self.__name__, fromlist=[name]), name)  # It may be a submodule.
        is_error = isinstance(value, type) and issubclass(value, BaseException)
        if is_error or isinstance(value, int | float | str | tuple):
            vars(self)[name] = value
            return value
        return _uncontrolled(f"{self.__name__}.{name}")

    def __setattr__(self, name: str, value: object) -> None:
        """Ignore it. A hook such as ``sys.excepthook`` must not outlive its process."""


@cache
def _uncontrolled(name: str) -> type:
    """Return something that may be imported and named in annotations, but not called."""

    def fail(*_: object, **__: object) -> NoReturn:
        caller = traceback.extract_stack(limit=2)[0]
        problem = f"{caller.filename}:{caller.lineno} calls {name}, which the simulation does not control"
        problem += f": add it to {__file__}"
        if PROCESSOR.task is not None:
            PROCESSOR.task.world.uncontrolled.append(problem)  # The program might catch the error.
        raise ClusterError(problem)

    return type(name, (), {"__new__": fail, "__class_getitem__": classmethod(lambda cls, _: cls)})


class Environment(MutableMapping[str, str]):
    """``os.environ`` of the running process. It is empty while modules are imported."""

    def __getitem__(self, name: str) -> str:
        return ({} if PROCESSOR.task is None else PROCESSOR.task.process.environment)[name]

    def __setitem__(self, name: str, value: str) -> None:
        current_process().environment[name] = value

    def __delitem__(self, name: str) -> None:
        del current_process().environment[name]

    def __iter__(self) -> Iterator[str]:
        return iter(current_process().environment)

    def __len__(self) -> int:
        return len(current_process().environment)


class Finalizer:
    """``weakref.finalize``. It runs when it is called or its process exits, but never from the garbage collector."""

    def __init__(self, owner: object, function: Callable[..., object], *arguments: object) -> None:
        self.alive = self.atexit = True
        self._call = function, arguments
        current_process().exit_handlers.append(lambda: self.atexit and self())

    def __call__(self) -> object:
        was_alive, self.alive = self.alive, False
        return self._call[0](*self._call[1]) if was_alive else None

    def detach(self) -> None:
        self.alive = False


class Logger(logging.Logger):
    """Writes into the world's log what a user would see by default."""

    manager = logging.Manager(logging.root)  # ``logging.disable`` does not reach it.

    def getEffectiveLevel(self) -> int:  # noqa: N802
        return logging.INFO if self.name == "rallypoint.job" else logging.WARNING

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        return level >= self.getEffectiveLevel()

    def hasHandlers(self) -> bool:  # noqa: N802
        return True

    def _log(self, level: int, msg: object, args: Any, exc_info: object = None, *_: Any, **__: Any) -> None:
        text = str(msg) % args if args else str(msg)
        STANDARD_ERROR.write(text.removeprefix("rallypoint: "))
        process = current_process()
        if level >= logging.WARNING and not process.is_dead:
            process.world.warnings.append(process.world.log[-1])
        if exc_info and not process.is_dead:
            process.world.crashes.append(f"{process.name} logs {text}: {traceback.format_exc()}")


class StandardError:
    def write(self, text: str) -> None:
        process = current_process()
        if text.strip() and not process.is_dead:
            process.world.write_log(process.name, text.rstrip())

    def flush(self) -> None:
        pass


class _LikeDatetime(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, datetime.datetime)

    def __getattr__(cls, name: str) -> Any:
        return getattr(datetime.datetime, name)

    def __call__(cls, *arguments: Any, **keywords: Any) -> datetime.datetime:
        return datetime.datetime(*arguments, **keywords)


class Datetime(metaclass=_LikeDatetime):
    """``datetime.datetime`` with the simulated clock. Its instances are those of the real class."""

    @staticmethod
    def now(tz: datetime.tzinfo | None = None) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(kernel.wall_time(), tz)

    today = utcnow = _uncontrolled("datetime.today")


def _set_signal_handler(number: int, handler: object) -> object:
    if current_task() is not current_process().main:
        raise ValueError("signal only works in main thread of the main interpreter")
    previous = _get_signal_handler(number)
    current_process().signal_handlers[number] = handler
    return previous


def _get_signal_handler(number: int) -> object:
    return current_process().signal_handlers.get(number, signal.SIG_DFL)


def _raise_signal(number: int) -> None:
    current_process().send_signal(number)
    current_task().block(0)


def _register_exit_handler(function: Callable[[], object]) -> None:
    current_process().exit_handlers.append(function)


def _random() -> Random:
    return current_task().world.random


def _seeded(method: str) -> Callable[..., Any]:
    def draw(*arguments: object) -> Any:
        return getattr(_random(), method)(*arguments)

    return draw


def _pseudorandom(method: str) -> Callable[..., Any]:
    def draw(*arguments: object) -> Any:
        return getattr(current_process().random, method)(*arguments)

    return draw


def _real(module: str, names: str) -> dict[str, Any]:
    return {name: getattr(importlib.import_module(module), name) for name in names.split()}


def _do_nothing(*_: object, **__: object) -> None:
    pass


STANDARD_ERROR = StandardError()
ENVIRONMENT = Environment()
REPLACEMENTS: dict[str, dict[str, Any]] = {
    "_thread": {"start_new_thread": threads.start_new_thread},
    "atexit": {"register": _register_exit_handler},
    "datetime": {**_real("datetime", "timedelta timezone"), "datetime": Datetime},
    "gc": {"collect": _do_nothing},
    "logging": {
        **_real("logging", "Logger Formatter Filter Handler StreamHandler"),
        "getLogger": cache(Logger),
    },
    "os": {
        **_real("os", "fspath strerror PathLike"),
        "path": os.path,
        "environ": ENVIRONMENT,
        "getenv": ENVIRONMENT.get,
        "getpid": lambda: (PROCESSOR.task or current_task()).process.pid,
        "urandom": _seeded("randbytes"),
        "register_at_fork": _do_nothing,
    },
    "queue": {"SimpleQueue": threads.SimpleQueue},
    "random": {
        name: _pseudorandom(name)
        for name in ("random", "uniform", "randrange", "randint", "choice", "shuffle", "getrandbits", "randbytes")
    },
    "resource": {"getrlimit": lambda _: (OPEN_FILES, OPEN_FILES), "setrlimit": _do_nothing},
    "secrets": {"token_hex": lambda size: _random().randbytes(size).hex(), "randbits": _seeded("getrandbits")},
    "select": {"poll": polling.Poll},
    "signal": {
        **_real("signal", "Signals strsignal default_int_handler"),
        "signal": _set_signal_handler,
        "getsignal": _get_signal_handler,
        "raise_signal": _raise_signal,
        "pthread_kill": lambda _, number: current_process().send_signal(number),
    },
    "socket": {
        "create_connection": network.create_connection,
        "create_server": lambda address, **_: network.Listener(network.current_network_process(), address[1]),
        "socket": network.RouteProbe,
        "socketpair": network.socketpair,
        "getaddrinfo": network.getaddrinfo,
        "gethostname": network.gethostname,
        "getfqdn": lambda name="": name or network.gethostname(),
        "has_dualstack_ipv6": lambda: False,
    },
    "sys": {
        **_real("sys", "exc_info exit intern _getframe"),
        "argv": ["torchrun"],
        "orig_argv": ["python", "torchrun"],
        "is_finalizing": lambda: False,
        "maxsize": sys.maxsize,
        "modules": sys.modules,
        "excepthook": _do_nothing,
        "stderr": STANDARD_ERROR,
        "stdout": STANDARD_ERROR,
    },
    "tempfile": {"TemporaryFile": io.BytesIO},
    "threading": {
        **{kind.__name__: kind for kind in (threads.Lock, threads.RLock, threads.Condition, threads.Event)},
        "Thread": threads.Thread,
        "Timer": threads.Timer,
        "local": threads.Local,
        "current_thread": lambda: current_task().thread,
        "main_thread": lambda: current_process().main,
        "get_ident": lambda: current_task().ident,
    },
    "time": {
        "monotonic": kernel.monotonic,
        "perf_counter": kernel.monotonic,
        "sleep": kernel.sleep,
        "time": kernel.wall_time,
        "time_ns": lambda: math.floor(kernel.wall_time() * 1e9),
    },
    "uuid": {"uuid4": lambda: uuid.UUID(bytes=_random().randbytes(16), version=4)},
    "weakref": {**_real("weakref", "ref WeakMethod WeakSet WeakKeyDictionary"), "finalize": Finalizer},
}
