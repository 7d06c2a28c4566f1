"""Records a node's requests and replies as JSON lines, if RALLYPOINT_TRACE names a directory.

``rallypoint trace`` validates these files. The format is ``spec/TRACE_FORMAT.md``. Without the variable, a request
costs nothing more, because ``open_trace`` is called only once for each rendezvous object.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, fields
from typing import Any, NamedTuple

from rallypoint.impl.core.owner import get_logger
from rallypoint.model.errors import UnusableError

logger = get_logger(__name__)

TRACE_VARIABLE = "RALLYPOINT_TRACE"
MEET = "meet"  # the worker's machine
ASK = "ask"  # a poll or a lease revocation, outside the machine
LEASE = "lease"  # the keeper


class TraceFormat(NamedTuple):
    """A protocol's traces: their number, the module with the worker's machine, and the requests that only ask."""

    number: int
    machine: Any
    questions: tuple[type, ...] = ()


def open_trace(rules: Any, form: TraceFormat, root: str = "") -> Trace | None:
    """Open a new trace file, or return None if tracing is off. Raises ValueError if that fails.

    ``root``: the name of the run, if its rules have none.
    """
    directory = os.environ.get(TRACE_VARIABLE, "")
    if not directory:
        return None
    try:
        return Trace(directory, rules, form, root)
    except OSError as error:
        reason = UnusableError(
            f"no trace can be written ({error.strerror})", directory, f"name another in {TRACE_VARIABLE}"
        )
        raise ValueError(str(reason)) from error


def encode_message(value: Any) -> dict[str, Any] | None:
    """Return a request or reply as a JSON object, with its kind under "is"."""
    if value is None:
        return None
    return {"is": type(value).__name__, **{name: _to_json(getattr(value, name)) for name in recorded_fields(value)}}


def recorded_fields(message: Any) -> list[str]:
    """Return the fields of a message, or of its class, that a trace has."""
    if hasattr(message, "_fields"):
        return list(message._fields)
    return [field.name for field in fields(message) if field.metadata.get("is_recorded", True)]


def _to_json(value: Any) -> Any:
    if isinstance(value, tuple) and not hasattr(value, "_fields"):
        return [_to_json(item) for item in value]
    return value if value is None or isinstance(value, str | int | float) else encode_message(value)


class Trace:
    """The file of one worker in one process. Each line is one write(2): a kill cuts the last line at most.

    Safe for several threads; in a fork it goes on in a new file. A file that cannot be written any more ends with one
    warning: nobody's training stops for it. Raises OSError if there cannot be a file.
    """

    def __init__(self, directory: str, rules: Any, form: TraceFormat, root: str = "") -> None:
        self._directory = directory
        self._rules = {"root": root, **asdict(rules)}
        self._form = form
        self._lock = threading.Lock()
        self._meets = threading.local()
        self._heard: dict[Any, Any] = {}
        self._last_asked_index = 0
        self._attempts: set[tuple[int, str]] = set()  # By process and id, because a fork has a file of its own.
        self._file: int | None = None
        self._open()

    def _open(self) -> None:
        if self._file is not None:
            os.close(self._file)  # the parent's
        self._file = None
        self._pid = os.getpid()
        self._number = 0
        os.makedirs(self._directory, exist_ok=True)
        name = f"{socket.gethostname()}-{self._pid}-{secrets.token_hex(4)}.jsonl".replace("/", "-")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        self._file = os.open(os.path.join(self._directory, name), flags, 0o644)
        self._write("open", format=self._form.number, host=socket.gethostname(), pid=self._pid, rules=self._rules)

    def __del__(self) -> None:
        if self._file is not None:
            os.close(self._file)

    def _write(self, event: str, **fields: Any) -> int:
        number = self._number
        head = {"event": event, "number": number, "monotonic": time.monotonic(), "wall": time.time()}
        line = json.dumps({**head, **fields}, separators=(",", ":")).encode() + b"\n"
        assert self._file is not None
        self._number += 1  # A signal's handler can raise as soon as the write has returned.
        if os.write(self._file, line) < len(line):
            raise OSError(errno.ENOSPC, "only a part of a line could be written")
        return number

    def line(self, event: str, **fields: Any) -> int:
        """Append one line and return its number."""
        if self._pid != os.getpid():  # Another thread may have held the lock when this process was forked.
            self._lock = threading.Lock()
        with self._lock:
            try:
                if self._pid != os.getpid():
                    self._open()
                return self._write(event, **fields) if self._file is not None else 0
            except OSError as error:
                logger.warning("the trace ends here: %s", error)
                self._file = None
                return 0

    def kind(self) -> str:
        """Return on whose behalf the calling thread makes requests."""
        return getattr(self._meets, "kind", "") or (ASK if getattr(self._meets, "worker", None) is None else MEET)

    @contextlib.contextmanager
    def outside_machine(self, kind: str = LEASE) -> Iterator[None]:
        """Record the calling thread's requests as this ``kind``, so that they are no steps of the machine."""
        outer = getattr(self._meets, "kind", "")
        self._meets.kind = outer or kind
        try:
            yield
        finally:
            self._meets.kind = outer

    def record_attempt(self, worker: Any) -> None:
        """Record that the machine starts."""
        self._meets.worker = worker
        self._attempts.add((os.getpid(), worker.id))
        self.line("attempt", worker=asdict(worker))

    def record_step(self, worker: Any) -> None:
        """Record a step of the machine, which a reply or a timeout has caused."""
        before = self._meets.worker
        self._meets.worker = worker
        self.line("step", by=worker.id, before=before.pc, after=worker.pc, version=worker.version, rank=worker.rank)

    def record_end(self) -> None:
        """Record that the machine has ended, or was left by an exception."""
        worker: Any = self._meets.worker
        self._meets.worker = None
        if worker.pc not in self._form.machine.ENDED:
            self.line("left", by=worker.id, at=worker.pc)

    def record_request(self, request: Any) -> int:
        """Record a request and return the number of its line."""
        kind = self.kind()
        worker = getattr(self._meets, "worker", None)
        by, action = ("", "")
        if kind == MEET and worker is not None and worker.pc in self._form.machine.TABLE:
            by, action = worker.id, self._form.machine.TABLE[worker.pc].action
        return self.line("request", kind=kind, by=by, action=action, request=encode_message(request))

    def record_reply(self, number: int, reply: Any, index: int, reason: str = "") -> None:
        """Record the reply to the request of that line, or the reason why none came."""
        if index and self.kind() == ASK:
            self._last_asked_index = index
        self.line("reply", to=number, reply=encode_message(reply), index=index, reason=reason)

    def record_poll(self, request: Any, reply: Any, index: int) -> None:
        """Record a read and its reply, unless the reply is the same as last time."""
        if reply is not None and self._heard.get(request) != reply:
            self._heard[request] = reply
            self.record_reply(self.record_request(request), reply, index)

    def record_joined(self, version: str, rank: int, world: int, address: str) -> None:
        """Record that ``next_rendezvous`` returns."""
        self.line("met", version=int(version), rank=rank, world=world, address=address)

    def attach(self, *drivers: Any) -> None:
        """Make these drivers and their clients record what they do."""
        for client in {driver.client for driver in drivers}:
            client.perform = functools.partial(self._perform, client, client.perform)
            client.renew = functools.partial(self._renew, client.renew)
        for driver in drivers:
            driver.run = functools.partial(self._run, driver.run)
            driver.request = functools.partial(self._request, driver.request)
            driver.resign = functools.partial(self._resign, driver, driver.resign)

    def _perform(self, client: Any, perform: Callable[..., Any], request: Any, deadline: float) -> Any:
        if isinstance(request, self._form.questions) and self.kind() == ASK:
            before, heard = self._last_asked_index, perform(request, deadline)
            # A poll is recorded only with its reply, so it has no place any more if another thread has overtaken it.
            if self._last_asked_index == before or self._last_asked_index <= client.last_index:
                self.record_poll(request, heard, client.last_index)
            return heard
        number = self.record_request(request)
        try:
            reply = perform(request, deadline)
        except BaseException as error:  # Ctrl-C, too
            self.record_reply(number, None, 0, str(error) or type(error).__name__)
            raise
        self.record_reply(number, reply, 0 if reply is None else client.last_index)
        return reply

    def _request(self, request: Callable[[Any, float], Any], question: Any, deadline: float) -> Any:
        """Send a request, and record it as one from outside the machine.

        The agent also asks between two steps of the machine, when the driver calls its ``JoinPolicy``.
        """
        with self.outside_machine(ASK):
            return request(question, deadline)

    def _resign(self, driver: Any, resign: Callable[[], Any]) -> Any:
        """Let the node resign, and record that it has left.

        If the node leaves in the middle of an attempt, ``record_end`` writes the line.
        """
        worker = driver.worker
        if worker.pc in self._form.machine.ENDED and (os.getpid(), worker.id) in self._attempts:
            self.line("left", by=worker.id, at=worker.pc)
        return resign()

    def _renew(self, renew: Callable[[Any, float], bool], lease: Any, deadline: float) -> bool:
        with self.outside_machine():
            return renew(lease, deadline)

    def _run(self, run: Callable[..., Any], worker: Any, deadline: float, last_call: float, on_step: Any) -> Any:
        def note(after: Any) -> None:
            self.record_step(after)
            on_step(after)

        self.record_attempt(worker)
        with contextlib.ExitStack() as ending:
            ending.callback(self.record_end)
            return run(worker, deadline, last_call, note)
