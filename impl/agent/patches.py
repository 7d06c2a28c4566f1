"""Replaces parts of PyTorch for the time of a block, above all the way in which it starts a worker's process.

It also finds what other packages have replaced in PyTorch's agent.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

from torch.distributed.elastic.multiprocessing.errors import ProcessFailure
from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler

from rallypoint.impl.agent.workers.keeper import Keeper
from rallypoint.impl.agent.workers.spares import Spares

DECORATING_MODULES = ("contextlib", "functools", "typing_extensions", "warnings", "_py_warnings")
"""PyTorch may wrap its own methods with the decorators of these modules."""

_spares_lock = threading.Lock()  # Agents in several threads would undo each other's replacement of ``_popen``.


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Replace an attribute for the time of a block. Do nothing if there is no such attribute."""
    if not hasattr(owner, name):
        yield
        return
    was_own, original = name in vars(owner), getattr(owner, name)
    try:
        setattr(owner, name, value)
        yield
    finally:
        if was_own:
            setattr(owner, name, original)
        else:
            with suppress(AttributeError):
                delattr(owner, name)


def find_foreign_methods(agent: type) -> list[str]:
    """Return the methods that other packages have put into this class or its bases, as MindCluster's TaskD does."""
    return [
        f"{kind.__name__}.{name}"
        for kind in agent.__mro__
        if kind.__module__ not in ("abc", "builtins")
        for name, value in vars(kind).items()
        if _is_foreign(name, value)
    ]


def require_own_method(has_run: bool, agent: object, method: str) -> None:
    """Raise TypeError if the state is missing that this method of ``RallypointAgent`` keeps.

    Only that shows the mistake, because a subclass can call the method in any way, and may never need that state.
    """
    if not has_run:
        raise TypeError(
            f"{type(agent).__name__} overrides {method} without calling RallypointAgent's: call super().{method}, "
            "or derive the agent from PyTorch's LocalElasticAgent, which also works with rallypoint's handlers"
        )


def _is_foreign(name: str, value: object) -> bool:
    """A wrapper may have copied the name and module of PyTorch's method, but not the place of its code."""
    if isinstance(value, staticmethod | classmethod):
        return _is_foreign(name, value.__func__)
    if isinstance(value, property | cached_property):
        return _is_foreign(name, value.fget if isinstance(value, property) else value.func)
    if type(value) is not FunctionType:  # ``isinstance`` would believe a proxy, such as those of wrapt.
        is_method = not isinstance(value, type) and (callable(value) or hasattr(value, "__get__"))
        return is_method and not name.startswith("__")
    module, wrapped = value.__globals__.get("__name__", ""), getattr(value, "__wrapped__", None)
    is_decorator = wrapped is not None and module in DECORATING_MODULES
    is_known = is_decorator or "/torch/distributed/" in value.__code__.co_filename or "rallypoint." in module
    return not is_known or _is_foreign(name, wrapped)


def why_no_spares(spec: Any) -> str:
    """Return why the workers of this ``WorkerSpec`` cannot be started from spares, or "" if they can."""
    arguments = [str(word) for word in spec.args]
    program = next((word for word in arguments if word != "-u"), "-")
    if spec.entrypoint != sys.executable or (program.startswith("-") and program != "-m"):
        return "they are no script or module that torchrun's own Python runs"
    if getattr(spec, "numa_options", None) is not None:
        return "they are bound to NUMA nodes"
    return ""


@contextmanager
def starting_from(*sources: Keeper | Spares) -> Iterator[None]:
    """Let PyTorch get each worker that this thread starts from the first of these that has a process for it."""
    thread = threading.get_ident()

    def start(handler: Any, words: Sequence[str], environment: dict[str, str]) -> Any:
        if threading.get_ident() == thread and {"local_rank_id", "_stdout", "_stderr"} <= vars(handler).keys():
            files = {1: handler._stdout, 2: handler._stderr}
            outputs = [file.fileno() if file else inherited for inherited, file in files.items()]
            for source in sources:
                if process := source.take(handler.local_rank_id, words, environment, outputs):
                    return process
        return start_cold(handler, words, environment)

    with _spares_lock:
        start_cold: Any = SubprocessHandler._popen
        with replaced(SubprocessHandler, "_popen", start):
            yield


def take_process(context: Any, local_rank: int) -> Any:
    """Take a worker's ``Popen`` away from PyTorch's context, to which that worker has then exited with 0."""
    handler = context.subprocess_handlers[local_rank]
    process, handler.proc = handler.proc, SimpleNamespace(pid=handler.proc.pid, poll=lambda: 0, wait=lambda *_: 0)
    return process


def reap_workers(context: Any, local_ranks: Collection[int]) -> None:
    """Reap workers that have ended through PyTorch's own objects, which keep their exit codes."""
    for local_rank in local_ranks:
        if hasattr(context, "_pc"):
            context._pc.processes[local_rank].is_alive()
        elif handler := getattr(context, "subprocess_handlers", {}).get(local_rank):
            handler.proc.poll()


def find_failed_functions(context: Any) -> dict[int, int]:
    """Return the exit codes by local rank. Those of a fork server's children are known only to ``multiprocessing``."""
    processes = context._pc.processes if hasattr(context, "_pc") else ()
    return {local_rank: code for local_rank, process in enumerate(processes) if (code := process.exitcode)}


@contextmanager
def sparing_workers(context: Any) -> Iterator[None]:
    """After a failure, PyTorch's poll would stop the other workers, with its own signal and timeout.

    For functions, ``join`` does that. The poll needs it only once all have returned, and then passes no timeout.
    """
    with ExitStack() as replacements:
        replacements.enter_context(replaced(context, "close", lambda *_, **__: None))
        if hasattr(context, "_pc"):
            join = context._pc.join
            replacements.enter_context(replaced(context._pc, "join", lambda timeout=None: timeout is None and join()))
        yield


def choose_reported_function(context: Any, local_rank: int) -> None:
    """Of functions, PyTorch logs and reports only one. After a stop, that would be the lowest rank that has ended."""
    if local_rank in find_failed_functions(context):
        context._pc.sentinels = {context._pc.processes[local_rank].sentinel: local_rank}


def read_failure(local_rank: int, pid: int, exitcode: int, error_file: str) -> ProcessFailure:
    """Stands for ``ProcessFailure``, which raises if a full disk has left the error file incomplete."""
    try:
        if os.path.isfile(error_file):
            json.loads(Path(error_file).read_bytes())  # PyTorch would log this error with a traceback.
        return ProcessFailure(local_rank, pid, exitcode, error_file)
    except (OSError, ValueError, LookupError, TypeError):
        with suppress(OSError):
            os.replace(error_file, f"{error_file}.broken")
        return ProcessFailure(local_rank, pid, exitcode, "")
