"""Bare handlers as the target of a campaign: what their jobs share, and how much has to happen in them.

In each job, the nodes advance by one request at a time with faults in between, or they race. Each group also runs
collectives, and after the faults the nodes must form a round again. ``FLOORS`` explains the counts that are printed.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar

from rallypoint.npu.pool import lease_for
from rallypoint.testing.cluster import FaultKind, JobSpec, NodeKind
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.generator import MAX_HANDLERS, HandlerGenerator
from rallypoint.testing.handlers.hosts import RealHosts
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.servers import RunningEtcd
from rallypoint.testing.handlers.simulated_hosts import SimulatedHosts
from rallypoint.testing.handlers.subclasses import Subclass
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.target import Target
from rallypoint.testing.validation import count_kinds_of_steps, validate_requests

_T = TypeVar("_T")
OURS, PYTORCH = (NodeKind.HANDLER,), (NodeKind.PYTORCH_HANDLER,)
JOBS_PER_SESSION = 32
SESSION_TIMEOUT_S = 24 * 3600.0


class Profile(NamedTuple):
    jobs: int
    moves: int


PROFILES = {"sample": Profile(20, 20), "ci": Profile(16, 20), "nightly": Profile(300, 30), "deep": Profile(1500, 40)}
FLOORS = {
    "processes": (1, 40, 800, 4000),
    "kills": (1, 3, 80, 400),
    "stops": (0, 3, 60, 300),
    "cuts": (1, 5, 100, 500),
    "replies lost": (1, 4, 100, 500),
    "restarts": (0, 1, 20, 100),
    "cleared": (0, 0, 3, 15),
    "reuses": (0, 0, 3, 15),
    "groups": (5, 12, 250, 1250),
    "requests replayed": (200, 400, 8000, 40_000),
    "events validated": (1, 400, 8000, 40_000),
    "kinds of steps": (0, 45, 62, 65),
}
"""The minimum of each count in each of the profiles. A campaign below it gets more jobs, and then fails.

"stops" counts pauses by SIGSTOP, and "cuts" counts ended connections. "restarts" counts restarts of the server, after
which an etcd has its data and a TCPStore is empty. "cleared" counts how often etcd has lost its history of events, and
"reuses" how often the id of a closed run was used again. No minimum applies with ``--examples``, ``--endpoint`` or
``--device``.
"""


class Session:
    """What several jobs share: a store, a process that has imported torch, and the devices for ``max_nodes``."""

    kind = "real"

    def __init__(self, server: Any, fork_server: Any, max_nodes: int = MAX_HANDLERS, device: str = "cpu") -> None:
        self.device = device
        self.max_nodes = max_nodes
        self.owns_store = not isinstance(server, RunningEtcd)
        self.results: list[Result] = []
        """The state machine adds one for each example that has passed."""
        self._server = server
        self.fork_server = fork_server
        self._numbers = itertools.count(1)

    def create_cluster(self, job: JobSpec, subclass: Subclass | None = None) -> HandlerCluster:
        hosts = RealHosts(self._server, self.fork_server, self.device)
        return HandlerCluster(job, hosts, f"{self._server.run_name}-{next(self._numbers)}", subclass)


class SimulatedSession(Session):
    """Simulated jobs share nothing. Each node is its own only worker."""

    kind = "simulated"

    def __init__(self) -> None:
        super().__init__(None, None)

    def create_cluster(self, job: JobSpec, subclass: Subclass | None = None) -> HandlerCluster:
        return HandlerCluster(replace(job, workers=1), SimulatedHosts(job, subclass), "machine")


@dataclass(frozen=True)
class HandlerTarget(Target):
    """Bare handlers as the target of a campaign. The further fields are the attributes of ``HandlerGenerator``."""

    moves: int = 20
    kinds: tuple[NodeKind, ...] = OURS
    store_members: int = 1
    bug: str = ""
    max_nodes: int = MAX_HANDLERS

    shrinking_s = 60.0
    attempts = 1

    @property
    def jobs_per_session(self) -> int:
        """How many jobs share a session. The user's store and the NPUs serve one session."""
        return sys.maxsize if self.endpoint or self.npus else JOBS_PER_SESSION

    @property
    def workers_import_torch(self) -> bool:
        return False

    def with_profile(self, name: str) -> HandlerTarget:
        """Return this target with a profile's length of jobs, and those of its floors that apply."""
        protocol, column = PROTOCOLS[self.backend], list(PROFILES).index(name)
        applies = {
            "cleared": FaultKind.STORE_CLEAR_HISTORY in protocol.server_type.faults,
            "reuses": "closed_ttl" in protocol.default_conf,
            "requests replayed": self.kinds == OURS,
            "events validated": self.kinds == OURS,
            "kinds of steps": self.kinds == OURS and self.backend == "rallypoint-etcd",
        }
        floors = {count: row[column] for count, row in FLOORS.items() if row[column] and applies.get(count, True)}
        return replace(self, moves=PROFILES[name].moves, floors=floors)

    def first_jobs(self) -> list[Schedule]:
        return []

    def in_session(self, work: Callable[[type[JobGenerator]], _T]) -> _T:
        def start_and_work(environment: Mapping[str, str]) -> _T:
            with self._start_session(environment) as session:
                return work(self.generator_on(session))

        with self._lease_devices() as environment:
            if PROTOCOLS[self.backend].needs_own_network and not self.endpoint:
                return isolated(SESSION_TIMEOUT_S)(start_and_work)(environment)
            return start_and_work(environment)

    @contextmanager
    def open_session(self) -> Iterator[Session]:
        """Start a session in this process's network, for jobs that open no TCPStore. Raises UnusableError."""
        with self._lease_devices() as environment, self._start_session(environment) as session:
            yield session

    def _lease_devices(self) -> AbstractContextManager[Mapping[str, str]]:
        return lease_for(self.device or "cpu", self.environment or os.environ, self.max_nodes)

    @contextmanager
    def _start_session(self, environment: Mapping[str, str]) -> Iterator[Session]:
        server_type = PROTOCOLS[self.backend].server_type
        with closing(ForkServer(self.device or "cpu", environment)) as fork_server:
            if self.endpoint:
                server = RunningEtcd(self.endpoint, server_type.client_type)
            else:
                server = server_type(self.store_members, fork_server)
            with closing(server):
                yield Session(server, fork_server, self.max_nodes, fork_server.device)

    def generator_on(self, session: Session) -> type[HandlerGenerator]:
        class Generator(HandlerGenerator):
            backend = self.backend
            kinds = self.kinds
            store_members = self.store_members
            bug = self.bug
            max_nodes = self.max_nodes

            def create_cluster(self, job: JobSpec) -> HandlerCluster:
                return session.create_cluster(job)

        return Generator


def replay_handlers(schedule: Schedule) -> Result:
    """Play one schedule on a new store, and validate its requests. Raises UnusableError."""
    started_at = time.monotonic()
    target = HandlerTarget(schedule.job.backend, store_members=schedule.job.store_members)
    if schedule.is_simulated:
        result = target.play(target.generator_on(SimulatedSession()), schedule)
    else:
        result = target.in_session(lambda generator: target.play(generator, schedule))
    validate_requests([result])
    count_kinds_of_steps(result)
    return replace(result, seconds=time.monotonic() - started_at)
