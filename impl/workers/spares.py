"""Keeps a spare interpreter for each local rank, for ``preload``. ``startup/rallypoint_spare.py`` runs in them."""

from __future__ import annotations

import hashlib
import logging
import marshal
import math
import os
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, NamedTuple

from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import LEARNED_MODULES
from rallypoint.impl.workers.guard import KILL_TIMEOUT_S, mark_by_environment
from rallypoint.impl.workers.hooks import startup_path
from rallypoint.impl.workers.startup.rallypoint_spare import LEARN, SPARE_VARIABLE
from rallypoint.model.workers.imports import MAX_LIST_BYTES, describe_refusals, extend_imports, format_imports

REFILL_DELAY_S = 2.0  # The next spares must not compete with the start of this round's workers.


class Command(NamedTuple):
    """A worker's command line, and those of its variables that are the same in every round."""

    words: tuple[str, ...]
    variables: Mapping[str, str]


class _Spare:
    def __init__(self, command: Command, modules: Sequence[str]) -> None:
        self.words = command.words
        self.imports: Mapping[str, str] = {}
        self._report: IO[bytes] | None = None
        self._environment = {**os.environ, **command.variables, "PYTHONPATH": startup_path()}
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        with theirs:
            environment = {**self._environment, SPARE_VARIABLE: " ".join([str(theirs.fileno()), *modules])}
            self.process = subprocess.Popen(
                command.words, env=environment, pass_fds=[theirs.fileno()], start_new_session=True
            )

    def teach(self, imports: Mapping[str, str], refused: set[str]) -> None:
        """Have it import these modules, too. A list can be too long for a message, so it is passed as a file."""
        self._report = self._report or tempfile.TemporaryFile()  # noqa: SIM115
        with tempfile.TemporaryFile() as lesson:
            lesson.write(marshal.dumps((dict(imports), refused)))
            lesson.flush()
            socket.send_fds(self._socket, [LEARN], [lesson.fileno(), self._report.fileno()])
        self.imports = imports

    def read_refusals(self) -> dict[str, str]:
        """If it has ended because of learned modules, return them with the reasons."""
        if self._report is not None and self.process.poll() is not None:
            with suppress(EOFError, ValueError, TypeError):
                return dict(marshal.loads(os.pread(self._report.fileno(), MAX_LIST_BYTES, 0)))
        return {}

    def wake(self, environment: Mapping[str, str], outputs: Sequence[int], import_log: str) -> None:
        """Raises OSError if the spare has died. One that is still importing becomes the worker when it is done."""
        names = {*environment, *self._environment}
        changes = {
            name: environment.get(name) for name in names if environment.get(name) != self._environment.get(name)
        }
        if self.process.poll() is None:
            mark_by_environment(self.process.pid, environment)
        socket.send_fds(self._socket, [marshal.dumps((dict(environment), changes, import_log))], outputs)
        self._disconnect()

    def _disconnect(self) -> None:
        self._socket.close()
        if self._report is not None:
            self._report.close()

    def close(self) -> None:
        self._disconnect()
        self.process.kill()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(KILL_TIMEOUT_S)


class Spares:
    """``commands`` are those of the local ranks, in their order. Without any, there are no spares."""

    def __init__(self, modules: Sequence[str], commands: Sequence[Command]) -> None:
        self._modules = [name for name in modules if name != LEARNED_MODULES]
        self._commands = commands
        self._spares: dict[int, _Spare] = {}
        self._refill_at = math.inf
        self._lock = threading.RLock()  # Another thread calls ``learn``.
        self._imports: dict[str, str] = {}
        self._refused: set[str] = set()
        self._import_log: IO[bytes] | None = None
        self._unread = b""
        self._text = b""
        self.is_learning = bool(commands) and LEARNED_MODULES in modules
        self.script_digest = _digest_script(commands[0].words) if self.is_learning else ""
        self.starts = 0
        """How often this node has started its workers."""
        self.has_first_rank = False
        """Whether its latest workers include the first one of their role."""

    @property
    def is_enabled(self) -> bool:
        return bool(self._commands)

    def refill_when_due(self) -> None:
        if time.monotonic() >= self._refill_at:
            self.refill()

    def refill(self) -> None:
        """Start the spares that are missing."""
        self._refill_at = math.inf
        with self._lock:
            for local_rank in range(len(self._commands)):
                if local_rank not in self._spares:
                    self._start(local_rank)

    def _start(self, local_rank: int) -> None:
        try:
            self._spares[local_rank] = _Spare(self._commands[local_rank], self._modules)
        except OSError as error:
            tell(f"cannot preload for local rank {local_rank}: {error}", logging.WARNING)

    def learn(self, shared: bytes) -> bytes:
        """Teach the spares the new imports of local rank 0 and another node's list. Return the whole list."""
        with self._lock:
            self._extend(shared)
            for local_rank, spare in list(self._spares.items()):
                if refusals := spare.read_refusals():
                    if line := describe_refusals(refusals, self._refused):
                        tell(line)
                    self._refused.update(refusals)
                    self._spares.pop(local_rank).close()
                    self._start(local_rank)
                elif self._imports and spare.imports is not self._imports:
                    with suppress(OSError):  # The next call tries again, and ``take`` reports a spare that has died.
                        spare.teach(self._imports, self._refused)
            return self._text

    def _extend(self, shared: bytes = b"") -> None:
        if self._import_log is not None:
            self._unread += self._import_log.read(MAX_LIST_BYTES)
        lines, end, self._unread = self._unread.rpartition(b"\n")
        if (text := lines + end + shared) and (imports := extend_imports(self._imports, text)) != self._imports:
            self._imports, self._text = imports, format_imports(imports)

    def _begin_round(self, environment: Mapping[str, str]) -> str:
        """Return the file in which the new worker shall record its imports, or ""."""
        self.starts += 1
        self.has_first_rank = environment.get("ROLE_RANK") == "0"
        self._extend()
        self._close_import_log()
        if (digest := _digest_script(self._commands[0].words)) != self.script_digest:
            self.close()  # The new script may prepare its imports in another way.
            self.script_digest, self._imports, self._refused, self._text = digest, {}, set(), b""
            tell("preload learns anew, because the script has changed")
            self.refill()
        try:
            self._import_log = tempfile.NamedTemporaryFile(buffering=0, prefix="rallypoint-imports-")  # noqa: SIM115
        except OSError as error:
            tell(f"preload cannot learn what the workers import: {error}", logging.WARNING)
            return ""
        return self._import_log.name

    def _close_import_log(self) -> None:
        if self._import_log is not None:
            with suppress(OSError):  # A cleaner of temporary files may have removed it.
                self._import_log.close()
        self._import_log, self._unread = None, b""

    def take(
        self, local_rank: int, words: Sequence[str], environment: Mapping[str, str], outputs: Sequence[int]
    ) -> subprocess.Popen[bytes] | None:
        """Turn a spare into the worker with this command, and return it. Return None if the worker must start cold."""
        with self._lock:
            import_log = self._begin_round(environment) if self.is_learning and local_rank == 0 else ""
            spare = self._spares.pop(local_rank, None)
        self._refill_at = time.monotonic() + REFILL_DELAY_S
        if spare is None:
            problem = "it has no warm interpreter"
        elif spare.words != tuple(words):
            problem = "its command is not that of its warm interpreter"
        else:
            try:
                spare.wake(environment, outputs, import_log)
                return spare.process
            except OSError as error:
                problem = f"its warm interpreter is gone (exit code {spare.process.poll()}; {error})"
        if spare is not None:
            spare.close()
        tell(f"rank {environment.get('RANK')} starts cold: {problem}", logging.WARNING)
        return None

    def close(self) -> None:
        with self._lock:
            self._close_import_log()
            while self._spares:
                self._spares.popitem()[1].close()


def _digest_script(words: Sequence[str]) -> str:
    """Return a digest of the script, or of a module below the working directory, or "" if there is no such file."""
    path, *arguments = (word for word in words[1:] if word != "-u")
    if path == "-m" and arguments:
        path = arguments[0].replace(".", os.sep)
        path = os.path.join(path, "__main__.py") if os.path.isdir(path) else f"{path}.py"
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as script:
            return hashlib.sha256(script.read()).hexdigest()
    return ""
