"""What several jobs of bare handlers share: a store, a process that has imported torch, and the devices."""

from __future__ import annotations

import itertools
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

from rallypoint.model.errors import UnusableError
from rallypoint.npu.pool import lease_for
from rallypoint.testing.cluster import ClusterError, JobSpec
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.hosts import RealHosts
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.run import HandlerRun
from rallypoint.testing.handlers.servers import RunningEtcd
from rallypoint.testing.handlers.simulated_hosts import SimulatedHosts
from rallypoint.testing.handlers.subclasses import Subclass
from rallypoint.testing.handlers.tried import MAX_NODES
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.validation import validate_requests

SESSION_TIMEOUT_S = 24 * 3600.0


class Session:
    """Real jobs, whose rounds have at most ``max_nodes`` workers."""

    kind = "real"

    def __init__(self, server: Any, fork_server: Any, max_nodes: int = MAX_NODES, device: str = "cpu") -> None:
        self.device = device
        self.max_nodes = max_nodes
        self.owns_store = not isinstance(server, RunningEtcd)
        self.results: list[Result] = []
        """The state machine adds one for each example that has passed."""
        self.attempts: Counter[str] = Counter()
        """How often the examples have drawn each value of an argument."""
        self.failure: AssertionError | UnusableError | None = None
        """That of the last example that has failed."""
        self._server = server
        self.fork_server = fork_server
        self._numbers = itertools.count(1)

    def create_cluster(self, job: JobSpec, subclass: Subclass | None = None) -> HandlerCluster:
        hosts = RealHosts(self._server, self.fork_server, self.device)
        return HandlerCluster(job, hosts, f"{self._server.run_name}-{next(self._numbers)}", subclass)

    def play(self, schedule: Schedule) -> Result:
        """Play a schedule up to its first violation."""
        try:
            with self.create_cluster(schedule.job) as cluster:
                run = HandlerRun(cluster, only=schedule.only)
                run.play(schedule.steps)
        except ClusterError as error:
            return Result(errors=[str(error)])
        return run.result()


class SimulatedSession(Session):
    """Simulated jobs share nothing. Each node is its own only worker."""

    kind = "simulated"

    def __init__(self) -> None:
        super().__init__(None, None)

    def create_cluster(self, job: JobSpec, subclass: Subclass | None = None) -> HandlerCluster:
        return HandlerCluster(replace(job, workers=1), SimulatedHosts(job, subclass), "machine")


@contextmanager
def open_session(
    backend: str,
    endpoint: str = "",
    device: str = "cpu",
    environment: Mapping[str, str] | None = None,
    max_nodes: int = MAX_NODES,
    members: int = 1,
) -> Iterator[Session]:
    """Start a store with so many ``members``, or use the etcd at ``endpoint``. Raises UnusableError."""
    server_type = PROTOCOLS[backend].server_type
    with ExitStack() as resources:
        leased = resources.enter_context(lease_for(device, environment or os.environ, max_nodes))
        fork_server = resources.enter_context(closing(ForkServer(device, leased)))
        server = RunningEtcd(endpoint, server_type.client_type) if endpoint else server_type(members, fork_server)
        yield Session(resources.enter_context(closing(server)), fork_server, max_nodes, fork_server.device)


def play_on_new_store(schedules: Sequence[Schedule]) -> list[Result]:
    """Play real schedules that all have the same kind of store. Raises UnusableError."""
    job = schedules[0].job

    def play_all() -> list[Result]:
        with open_session(job.backend, members=job.store_members) as session:
            return [session.play(schedule) for schedule in schedules]

    return isolated(SESSION_TIMEOUT_S)(play_all)() if PROTOCOLS[job.backend].needs_own_network else play_all()


def replay_handlers(schedule: Schedule) -> Result:
    """Play one schedule, and let TLC validate its requests. Raises UnusableError."""
    started_at = time.monotonic()
    [result] = [SimulatedSession().play(schedule)] if schedule.is_simulated else play_on_new_store([schedule])
    validate_requests([result])
    return replace(result, seconds=time.monotonic() - started_at)
