"""Keeps a spare interpreter for each local rank, for ``preload``. ``startup/rallypoint_spare.py`` runs in them.

Standbys keep them, too. A worker starts cold in these cases, and the log says why:

* Preloading ends before the first library.
* The script's first imports or a preloaded file have changed, or a new file beside the script hides a module.
* Its warm interpreter has died.
* The worker is a shell script or a function, uses ``PYTHON_EXEC`` or ``--run-path``, or is bound to a NUMA node.

If a round comes before the imports are done, the worker does the rest, which the time lost counts as starting.
"""

from __future__ import annotations

import logging
import marshal
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from typing import NamedTuple

from rallypoint.impl.agent.workers.guard import KILL_TIMEOUT_S, mark_by_environment
from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.startup.rallypoint_environment import ROUND_VARIABLES
from rallypoint.impl.agent.workers.startup.rallypoint_spare import SPARE_VARIABLE
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import SCRIPT_IMPORTS
from rallypoint.model.agent.workers.imports import Import, Plan, Source, plan_imports

REFILL_DELAY_S = 2.0  # The next spares must not compete with the start of this round's workers.


class Command(NamedTuple):
    """A worker's command line, and those of its variables that are the same in every round."""

    words: tuple[str, ...]
    variables: Mapping[str, str]


class _Spare:
    def __init__(self, command: Command, plan: Plan, *, is_named: bool) -> None:
        self.words = command.words
        self.plan = plan
        self._environment = {**os.environ, **command.variables, "PYTHONPATH": startup_path()}
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        with theirs, tempfile.TemporaryFile() as file:
            file.write(marshal.dumps(([tuple(each) for each in plan.imports], plan.variables, plan.end, is_named)))
            file.flush()
            setting = f"{theirs.fileno()} {file.fileno()} {len(plan.imports)}"
            self.process = subprocess.Popen(
                command.words,
                env={**self._environment, SPARE_VARIABLE: setting},
                pass_fds=[theirs.fileno(), file.fileno()],
                start_new_session=True,
            )

    def wake(self, environment: Mapping[str, str], outputs: Sequence[int]) -> None:
        """Raises OSError if the spare has died. One that is still importing becomes the worker when it is done."""
        changes = find_changes(self._environment, environment)
        if self.process.poll() is None:
            mark_by_environment(self.process.pid, environment)
        socket.send_fds(self._socket, [marshal.dumps((dict(environment), changes))], outputs)
        self._socket.close()

    def close(self) -> None:
        self._socket.close()
        self.process.kill()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(KILL_TIMEOUT_S)


class Spares:
    """``commands`` are those of the local ranks, in their order. Without any, there are no spares."""

    def __init__(self, modules: Sequence[str], commands: Sequence[Command]) -> None:
        self._modules = modules
        self._is_named = SCRIPT_IMPORTS not in modules
        self._commands = commands
        self._spares: dict[int, _Spare] = {}
        self._refill_at = math.inf

    @property
    def is_enabled(self) -> bool:
        return bool(self._commands)

    def refill_when_due(self) -> None:
        if time.monotonic() >= self._refill_at:
            self.refill()

    def refill(self) -> None:
        """Start the spares that are missing."""
        self._refill_at = math.inf
        for local_rank, command in enumerate(self._commands):
            if local_rank not in self._spares:
                plan = self._plan(command.words, {**os.environ, **command.variables})
                try:
                    self._spares[local_rank] = _Spare(command, plan, is_named=self._is_named)
                except OSError as error:
                    tell(f"cannot preload for local rank {local_rank}: {error}", logging.WARNING)

    def take(
        self, local_rank: int, words: Sequence[str], environment: Mapping[str, str], outputs: Sequence[int]
    ) -> subprocess.Popen[bytes] | None:
        """Turn a spare into the worker with this command, and return it. Return None if the worker must start cold."""
        spare = self._spares.pop(local_rank, None)
        self._refill_at = time.monotonic() + REFILL_DELAY_S
        if spare is None:
            problem = "it has no warm interpreter"
        elif spare.words != tuple(words):
            problem = "its command is not that of its warm interpreter"
        elif not self._plan(words, environment).has_imports_of(spare.plan):
            problem = "the script no longer begins with the imports of its warm interpreter"
        else:
            try:
                spare.wake(environment, outputs)
                return spare.process
            except OSError as error:
                problem = f"its warm interpreter is gone (exit code {spare.process.poll()}; {error})"
        if spare is not None:
            spare.close()
        tell(f"rank {environment.get('RANK')} starts cold: {problem}", logging.WARNING)
        return None

    def close(self) -> None:
        while self._spares:
            self._spares.popitem()[1].close()

    def _plan(self, words: Sequence[str], environment: Mapping[str, str]) -> Plan:
        if self._is_named:
            return Plan(tuple(map(Import, self._modules)), end="after the named modules")
        with warnings.catch_warnings():  # The worker will show the parser's warnings about its script.
            warnings.simplefilter("ignore")
            return plan_script(words, environment)


def find_changes(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """Return the new value of each variable that differs, and None for one that is gone."""
    return {name: after.get(name) for name in {*before, *after} if before.get(name) != after.get(name)}


def plan_script(words: Sequence[str], environment: Mapping[str, str]) -> Plan:
    """Return what can be imported in advance for a worker with this command line."""
    path, *arguments = (word for word in words[1:] if word != "-u")
    program = arguments[0] if path == "-m" and arguments else ""
    package = program.partition(".")[0]
    libraries = [*os.getenv("PYTHONPATH", "").split(os.pathsep), *sys.path]

    @cache
    def find_own(module: str) -> Source | None:
        """The user's modules are those beside the script, and the package that ``-m`` runs."""
        top, *parts = module.split(".")
        spec = PathFinder.find_spec(top, [folder, *libraries] if top == package else [folder])
        for part in parts:
            spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
        if spec is None or (spec.origin is None and not parts and top != package):
            return None  # A plain folder, such as wandb/ with its logs, hides no installed library.
        if spec.origin is None:
            return Source(f"{module}/__init__.py", b"")
        return _read_source(spec.origin) if isinstance(spec.loader, SourceFileLoader) else None

    try:
        folder = os.getcwd() if program else os.path.dirname(os.path.realpath(path))
        PathFinder.invalidate_caches()
        if program and find_own(f"{program}.__main__"):
            program += ".__main__"
        if script := find_own(program) if program else _read_source(os.path.join(os.getcwd(), path)):
            return plan_imports(program, script, find_own, {**environment, **dict.fromkeys(ROUND_VARIABLES.split())})
    except OSError as error:
        return Plan(end=f"at once ({error})")
    return Plan(end=f"at once (the source of {program} is not found)")


def _read_source(path: str) -> Source:
    if not os.path.isfile(path):  # To read a pipe would take the script away from the worker.
        raise OSError(f"{path} is no regular file")
    return Source(path, Path(path).read_bytes())
