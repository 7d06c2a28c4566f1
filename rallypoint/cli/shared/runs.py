"""What ``status``, ``gc`` and ``doctor`` ask of a protocol: its live runs on one server."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import unquote

from rallypoint.cli.status.report import Report
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.etcd.kv import UnreadableError
from rallypoint.impl.transport.etcd_http import Endpoints, key_segment
from rallypoint.model.errors import UnusableError
from rallypoint.model.job.codec import decode
from rallypoint.model.job.record import Record
from rallypoint.model.job.roster import Roster

PATIENCE = 3.0  # seconds for one request
KEPT, CAN_GO, REMOVED = "kept", "can go", "removed"


class Server(NamedTuple):
    """A kind of server. ``port``: its usual one. ``todo``: if it does not answer."""

    name: str
    port: int
    todo: str


ETCD = Server("etcd", 2379, "check that it runs, and --endpoint; `rallypoint doctor --endpoint HOST:PORT` tells more")
TCPSTORE = Server("TCPStore", 29400, "check --endpoint, and that the job's agent runs there: the store ends with it")


class Found(NamedTuple):
    """What ``gc`` makes of a run, and why."""

    run: str
    verdict: str
    why: str


class Runs(ABC):
    """All calls raise UnusableError and Unavailable. Only ``collect`` ever writes.

    ``ABSENT``: what to do about a server without this protocol, as its UnusableError says it. ``TIDY``: why runs leave
    nothing behind, if that is so. ``place``: where they are on the server.
    """

    SERVER: Server
    ABSENT = TIDY = ""
    place: str

    @property
    @abstractmethod
    def endpoint(self) -> str: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def check(self, run_id: str | None) -> None:
        """May we look at this run (None: at all of them)?"""

    @abstractmethod
    def reports(self, *, leases: bool) -> Mapping[str, Report]:
        """All runs by their ids. ``leases``: with what is left of them, where that takes more requests."""

    @abstractmethod
    def report(self, run_id: str) -> Report | None:
        """None: there is no such run."""

    @abstractmethod
    def read_job_key(self, run_id: str, key: str) -> bytes | None:
        """Read one of the keys that ``impl/agent/record.py`` lists."""

    def with_job(self, run_id: str, report: Report) -> Report:
        """Add the job's record and roster to the report, if the run has valid ones that this user may read."""
        with suppress(ValueError, UnusableError, UnreadableError, OutOfTimeError):
            if text := self.read_job_key(run_id, "record"):
                record = decode(Record, text)
                roster = decode(Roster, self.read_job_key(run_id, f"roster/{record.round_id}") or b"[]")
                return replace(report, record=record, roster=roster)
        return report

    def collect(self, *, remove: bool) -> list[Found]:
        """Whose keys nobody needs any more."""
        return [Found(name, KEPT, self.TIDY) for name in self.reports(leases=False)]


class OnEtcd(Runs):
    """``first``: what the key of each run begins with; its id follows."""

    SERVER = ETCD
    http: Endpoints
    first: str

    @property
    def endpoint(self) -> str:
        return self.http.endpoint

    def close(self) -> None:
        self.http.close()

    def deadline(self) -> float:
        """For a request that may try each endpoint."""
        return time.monotonic() + PATIENCE * len(self.http.access.endpoints)

    def keys_of(self, run_id: str) -> list[str]:
        """Where the run may be: PyTorch's workers write some ids as they are."""
        names = [key_segment(run_id), *([] if "/" in run_id else [run_id])]
        return [self.first + name for name in dict.fromkeys(names)]

    def id_of(self, key: str) -> str:
        """What the run's user has typed."""
        segment = key.removeprefix(self.first)
        typed = unquote(segment)
        return typed if typed and key_segment(typed) == segment else segment
