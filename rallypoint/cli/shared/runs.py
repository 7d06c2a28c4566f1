"""The interface through which ``status``, ``gc`` and ``doctor`` read one protocol's runs on a server."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from rallypoint.cli.shared.report import Report
from rallypoint.impl.store.keyspace import KeySpace
from rallypoint.impl.transport.etcd_endpoints import Endpoints
from rallypoint.impl.transport.etcd_keys import key_segment

PATIENCE = 3.0  # The timeout of one request, in seconds.
KEPT, CAN_GO, REMOVED = "kept", "can go", "removed"


class Server(NamedTuple):
    """A kind of server."""

    name: str
    port: int
    """Its default port."""
    todo: str
    """What to do if it does not answer."""


ETCD = Server("etcd", 2379, "check that it runs, and --endpoint; `rallypoint doctor --endpoint HOST:PORT` tells more")
TCPSTORE = Server(
    "TCPStore",
    29400,
    "check --endpoint, and that the job's agent runs there: the store ends with it. "
    "After the job, `rallypoint status LOG_DIR` reads its history from its --log-dir",
)


class Found(NamedTuple):
    """One row of ``rallypoint gc``: a run, whether its keys are kept, and why."""

    run: str
    verdict: str
    why: str


class Runs(ABC):
    """The runs of one protocol on one server. Every method may raise UnusableError or Unavailable.

    Only ``collect`` and ``replace_job_record`` ever write to the server.
    """

    SERVER: Server
    ABSENT = ""
    """The advice in the UnusableError that means that the server does not offer this protocol."""
    TIDY = ""
    """Why the runs of this protocol leave no keys behind. It is empty if they do."""
    place: str
    """Where on the server the runs are, for messages."""

    @property
    @abstractmethod
    def endpoint(self) -> str: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def check(self, run_id: str | None) -> None:
        """Raise UnusableError unless this user may read this run. With None, check for all runs."""

    @abstractmethod
    def reports(self, *, leases: bool) -> Mapping[str, Report]:
        """Return the reports of all runs by id. With ``leases``, also fetch remaining TTLs that take extra requests."""

    @abstractmethod
    def report(self, run_id: str) -> Report | None:
        """Return the report of one run, or None if there is no such run."""

    @abstractmethod
    def read_job_key(self, run_id: str, key: str) -> bytes | None:
        """Read one of the keys that ``impl/agent/job/record.py`` lists."""

    @abstractmethod
    def replace_job_record(self, run_id: str, before: bytes, after: bytes) -> bool:
        """Write the job's record if it is still ``before``, and notify the nodes. Return whether it is ``after``."""

    def collect(self, *, remove: bool) -> list[Found]:
        """Say for each run whether its keys are still needed. With ``remove``, delete those that are not."""
        return [Found(name, KEPT, self.TIDY) for name in self.reports(leases=False)]


class OnEtcd(Runs):
    """The runs of a protocol that keeps them in etcd."""

    SERVER = ETCD
    http: Endpoints
    first: str
    """The beginning of each run's key, which the run id follows."""

    @property
    def endpoint(self) -> str:
        return self.http.last_heard

    def close(self) -> None:
        self.http.close()

    @abstractmethod
    def job_keys(self, run_id: str, key: str) -> tuple[KeySpace[Any], tuple[str, ...]]:
        """Return the space of the job's keys, and the names that this key has in it."""

    def read_job_key(self, run_id: str, key: str) -> bytes | None:
        space, names = self.job_keys(run_id, key)
        return space.read(names, self.deadline()).value

    def replace_job_record(self, run_id: str, before: bytes, after: bytes) -> bool:
        space, names = self.job_keys(run_id, "record")
        return space.update(names, lambda value: after if value == before else None, self.deadline()) == after

    def check_key(self, key: str) -> None:
        """Find an address that can read this key. There is time for two more, because a name can have several."""
        self.http.check(key, self.deadline() + 2 * PATIENCE)

    def deadline(self) -> float:
        """Return a deadline that leaves a request enough time to try every endpoint."""
        return time.monotonic() + PATIENCE * len(self.http.access.endpoints)

    def keys_of(self, run_id: str) -> list[str]:
        """Return the keys at which the run may be. We escape a run id, and PyTorch's nodes use it as it is."""
        names = [key_segment(run_id), *([] if "/" in run_id else [run_id])]
        return [self.first + name for name in dict.fromkeys(names)]

    def id_of(self, key: str) -> str:
        """Return the run id that belongs to a key, as the user has typed it."""
        segment = key.removeprefix(self.first)
        typed = unquote(segment)
        return typed if typed and key_segment(typed) == segment else segment
