"""What one worker asked etcd and what came back: the history that all judges take, and its JSON form.

May live here: what a history consists of, and what tells a controller of a worker's requests. Must not live here:
judgement.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import asdict, dataclass
from functools import cache
from types import UnionType
from typing import Any, NamedTuple, TypeAlias, Union, get_args, get_origin, get_type_hints

from rallypoint.impl.driver import Driver
from rallypoint.impl.etcd_http import EtcdHttp
from rallypoint.impl.etcd_v2 import EtcdUnavailable, EtcdV2
from rallypoint.impl.trace import ASK, LEASE, MEET, encoded
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.store import Reply, Request
from rallypoint.model.etcd.worker import Rules, Worker
from rallypoint.model.etcd3 import store as etcd3

__all__ = [  # with the kinds of a record, and its JSON form, which the traces share
    "ASK",
    "LEASE",
    "MEET",
    "Attempt",
    "History",
    "Killed",
    "Met",
    "Moved",
    "Record",
    "RecordedDriver",
    "RecordedEtcd",
    "Recorder",
    "Send",
    "Stand",
    "Waited",
    "built",
    "decoded",
    "die",
    "encoded",
    "note",
    "tell_of",
]

Send: TypeAlias = Callable[[dict[str, Any]], None]


class Stand(NamedTuple):
    """Where a machine says that it is."""

    pc: str
    version: int | None = None
    rank: int | None = None


@dataclass(frozen=True, slots=True)
class Record:
    """One request and its reply (None: no reply came). ``index``: as the client's ``last_index`` has it.

    ``number`` counts the records of one worker, ``kind`` says on whose behalf it was. ``after``: where the machine
    is then, None if it was not asked. ``by``: the id of its attempt, "" for the last one that began.
    ``action``: of its machine. ``turn``: among the records with its index, where the record alone does not tell.
    """

    number: int
    kind: str
    request: Any
    reply: Any
    index: int
    after: Stand | None = None
    by: str = ""
    action: str = ""
    turn: int = 0


@dataclass(frozen=True, slots=True)
class Attempt:
    """The machine was started, as ``worker``, before record ``number``."""

    number: int
    worker: Any


@dataclass(frozen=True, slots=True)
class Waited:
    """The machine's wait told it nothing, before record ``number``: it asks again."""

    number: int
    request: Any
    by: str


@dataclass(frozen=True, slots=True)
class Moved:
    """The machine went on from ``before`` without a reply, before record ``number``: time has passed."""

    number: int
    before: str
    after: Stand
    by: str


@dataclass(frozen=True, slots=True)
class Met:
    """next_rendezvous returned, before record ``number``."""

    number: int
    version: int
    rank: int
    world: int
    address: str


@dataclass(frozen=True, slots=True)
class Killed:
    """The process was killed, after record ``number`` - 1."""

    number: int


History: TypeAlias = "list[Attempt | Record | Waited | Moved | Met | Killed]"


def note(history: History, report: dict[str, Any]) -> None:
    """Add what belongs to the history of a worker."""
    if report["event"] == "record":
        request, reply = decoded(etcd.Request, report["request"]), decoded(etcd.Reply | None, report["reply"])
        history.append(Record(report["number"], report["kind"], request, reply, report["index"]))
    elif report["event"] == "attempt":
        history.append(Attempt(report["number"], built(Worker, report["worker"])))


def decoded(kind: Any, data: Any) -> Any:
    """The inverse of ``encoded``: a value of that type, or of one of a union. Raises ValueError."""
    types = _types(kind)
    if isinstance(data, dict):
        if (named := types.get(str(data.get("is")))) is not None:
            return built(named, {name: value for name, value in data.items() if name != "is"})
    elif isinstance(data, list):
        if (many := types.get("tuple")) is not None:
            kinds = get_args(many)
            kinds = kinds[:1] * len(data) if kinds[-1] is ... else kinds
            if len(kinds) == len(data):
                return tuple(map(decoded, kinds, data))
    elif type(data).__name__ in types or (isinstance(data, int) and "float" in types):
        return data
    raise ValueError


def built(kind: Any, data: dict[str, Any], later: AbstractSet[str] = frozenset()) -> Any:
    """A value of this class from its fields; those in ``later`` may be missing. Raises ValueError."""
    hints = _hints(kind)
    if data.keys() != hints.keys() and not set(hints) - later <= set(data) <= set(hints):
        raise ValueError(f"missing or unknown fields: {', '.join(sorted(set(hints) - later ^ set(data) - later))}")
    values = {}
    for name, value in data.items():
        try:
            values[name] = decoded(hints[name], value)
        except ValueError as error:
            raise ValueError(str(error) or f"{name} is {value!r:.60}") from error
    return kind(**values)


@cache
def _types(kind: Any) -> dict[str, Any]:
    """The members of a union, or the type itself, by name."""
    return {one.__name__: one for one in (get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,))}


@cache
def _hints(kind: Any) -> dict[str, Any]:
    return get_type_hints(kind)


def die() -> None:
    """SIGKILL to this process."""
    os.kill(os.getpid(), signal.SIGKILL)


class Recorder:
    """Numbers and sends the records of one worker; ends the process at the request that it is told to."""

    def __init__(self, send: Send, moment: str | None = None, count: int = 0) -> None:
        self._send = send
        self._fate = (moment, count)
        self._main = threading.get_ident()
        self._lock = threading.Lock()
        self._records = 0
        self._requests = 0
        self._meeting = False

    def tell(self, report: dict[str, Any]) -> None:
        """Send a report from any thread."""
        with self._lock:
            self._send(report)

    def meets(self, meeting: bool) -> None:
        """The machine starts, or has ended."""
        self._meeting = meeting

    def start(self, worker: Worker) -> None:
        """The machine starts."""
        with self._lock:
            self.meets(True)
            self._send({"event": "attempt", "number": self._records, "worker": asdict(worker)})

    def kind(self) -> str:
        """On whose behalf the calling thread asks."""
        if threading.get_ident() != self._main:
            return LEASE
        return MEET if self._meeting else ASK

    def asks(self, kind: str, waits: bool) -> None:
        """The worker is about to ask, or to wait for a change."""
        if kind == MEET:
            self._requests += 1
            if self._fate == ("before", self._requests):
                die()
            self.tell({"event": "asks", "count": self._requests, "waits": waits})

    def asked(self, kind: str) -> None:
        """The worker has its reply, or none."""
        if kind == MEET and self._fate == ("after", self._requests):
            die()

    def after(self, kind: str, request: Request, reply: Reply | None, index: int) -> None:
        """The reply is there, or is lost."""
        fields_ = {"kind": kind, "request": encoded(request), "reply": encoded(reply), "index": index}
        with self._lock:
            self._send({"event": "record", "number": self._records, **fields_})
            self._records += 1
        self.asked(kind)


class RecordedEtcd(EtcdV2):
    """An ``EtcdV2`` that tells a recorder of every attempt."""

    def __init__(self, recorder: Recorder, http: EtcdHttp, root: str) -> None:
        super().__init__(http, root)
        self.recorder = recorder

    def perform(self, request: Request, deadline: float) -> Reply | None:
        kind = self.recorder.kind()
        self.recorder.asks(kind, isinstance(request, etcd.Await))
        try:
            reply = super().perform(request, deadline)
        except EtcdUnavailable:
            self.recorder.after(kind, request, None, 0)
            raise
        if reply is not None:
            self.recorder.after(kind, request, reply, self.last_index)
        return reply


class RecordedDriver(Driver):
    """A ``Driver`` that tells a recorder when its machine starts and ends."""

    def __init__(self, recorder: Recorder, client: EtcdV2, rules: Rules) -> None:
        super().__init__(client, rules)
        self.recorder = recorder

    def run(self, worker: Worker, deadline: float, last_call: float, on_step: Callable[[Worker], None]) -> Worker:
        self.recorder.start(worker)
        try:
            return super().run(worker, deadline, last_call, on_step)
        finally:
            self.recorder.meets(False)


def tell_of(run: Any, recorder: Recorder) -> None:
    """From now on, a run of either API tells the recorder when its machine starts and ends, how often it asks etcd,
    whether it waits, and of renewals; the requests themselves are in its trace."""
    driver = run._driver
    client = driver.client
    perform, renew, course = client.perform, client.renew, driver.run

    def told_perform(request: Any, deadline: float) -> Any:
        kind = recorder.kind()
        recorder.asks(kind, isinstance(request, etcd.Await | etcd3.Await))
        reply = perform(request, deadline)
        recorder.asked(kind)
        return reply

    def told_renew(lease: Any, deadline: float) -> bool:
        alive: bool = renew(lease, deadline)
        if alive and getattr(lease, "guard", None) is None:  # a key of its own, not the document
            recorder.tell({"event": "renewed"})
        return alive

    def told_course(*course_of: Any) -> Any:
        recorder.meets(True)
        try:
            return course(*course_of)
        finally:
            recorder.meets(False)

    client.perform, client.renew, driver.run = told_perform, told_renew, told_course
