"""A cluster of real torchrun agents on this machine, with any backend or launcher."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from importlib.metadata import entry_points
from typing import Any

import torch.distributed.run  # noqa: F401  (once, for all forks)
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED
from rallypoint.npu import pool
from rallypoint.testing.agent.real_host import Host, HostOptions, Snapshot
from rallypoint.testing.cluster import Cluster, ClusterError, Fault, FaultKind, JobSpec, Join, LogLine, NodeSpec, Worker
from rallypoint.testing.processes.child import ChildError
from rallypoint.testing.processes.remote import Remote

FT_LAUNCHER = (
    "ft_launcher",
    "--monitor-interval=0.1",
    "--ft-gpu-memory-reclaim-timeout=0",
    "--ft-enable-nic-healthcheck=false",
    "--ft-max-no-progress-cycles=0",
)
"""NVIDIA's launcher on a machine without GPUs. The backend name "ft_launcher" stands for it."""


class RealCluster(Cluster):
    """Real agents and workers on Linux. Each machine of the job is an address of the loopback interface.

    Raises UnusableError if the backend, the launcher, the store or the devices cannot be used.

    Args:
        job: Its backend is any that torchrun knows, or "ft_launcher".
        launcher: A command that takes torchrun's options, in place of torchrun.
        endpoint: The ``--rdzv-endpoint`` of a store that is already running, which no fault touches. On an etcd, the
            job gets a prefix of its own, and its keys are removed. Without an endpoint, the job runs in a network
            namespace: on a new etcd if the backend's name contains "etcd", and otherwise with the first node as host.
        device: "cpu" for gloo, or "npu" for hccl. By default the workers use plain sockets, and need not import torch.
        environment: The environment of the agents. For NPUs it is that of ``find_cann``, whose whole pool is leased.
    """

    poll_s = 0.1
    slack_s = 60.0

    def __init__(
        self,
        job: JobSpec,
        launcher: Sequence[str] = (),
        endpoint: str = "",
        device: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(job)
        if job.backend == FT_LAUNCHER[0]:
            job, launcher = replace(job, backend="c10d"), launcher or FT_LAUNCHER
        _check_installed(job.backend, launcher)
        self._logs: list[LogLine] = []
        self._workers_per_node: list[int] = []
        self._npus = 0
        with ExitStack() as resources:
            if device == "npu":
                from rallypoint.npu.cann import find_cann

                environment = environment or find_cann().environment
                self._npus = pool.pool_size(environment)
                environment = resources.enter_context(pool.lease_devices(environment, self._npus))
                self.slack_s += pool.start_timeout(environment)
            self._started_at = time.monotonic()
            variables = dict(environment or os.environ)
            options = HostOptions(job, tuple(launcher), endpoint, device, variables, self._started_at)
            try:
                host = Remote(partial(Host, options), own_network=not endpoint)
            except ChildError as error:
                raise ClusterError(f"{HARNESS_FAILED}: {error}") from None
            self._host = resources.enter_context(closing(host))
            self._faults: frozenset[FaultKind] = self._call("supported_faults")
            self._refresh()
            self._resources = resources.pop_all()

    @property
    def supported_faults(self) -> frozenset[FaultKind]:
        return self._faults

    @property
    def store_node(self) -> str | None:
        return self._snapshot.store_node

    @property
    def now(self) -> float:
        return time.monotonic() - self._started_at

    def start_node(self, name: str, spec: NodeSpec = NodeSpec()) -> None:  # noqa: B008
        self._workers_per_node.append(spec.workers)
        if (needed := sum(sorted(self._workers_per_node)[-self.job.max_nodes :])) > self._npus > 0:
            todo = "lower max_nodes or max_workers: each worker needs a device of its own"
            raise UnusableError(f"{self._npus} NPUs where {needed} may be needed", f"node {name}", todo)
        self._call("start_node", name, spec)
        self._refresh()

    def inject(self, fault: Fault) -> None:
        if fault.kind not in self._faults or fault.at_request:
            raise ClusterError(f"{HARNESS_FAILED}: this cluster cannot inject {fault}")
        self._call("inject", fault)
        self._refresh()

    def finish_training(self) -> None:
        self._call("finish_training")

    def advance(self, seconds: float) -> None:
        time.sleep(seconds)
        self._refresh()

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """As in every cluster. Raises ClusterError if the time has run out on a machine that is too busy."""
        before = self._snapshot.starved_s
        if super().wait_until(condition, timeout_s):
            return True
        waits = (seconds - before.get(pid, 0) for pid, seconds in self._snapshot.starved_s.items())
        if (starved_s := max(waits, default=0)) > self.slack_s:
            raise ClusterError(
                f"{HARNESS_FAILED}: a process of the job has waited for a processor for {starved_s:.0f} s of "
                f"{timeout_s:.0f} s; run the test again when this machine is less busy"
            )
        return False

    def workers(self) -> Sequence[Worker]:
        return self._snapshot.workers

    def joins(self) -> Sequence[Join]:
        return self._snapshot.joins

    def exit_codes(self) -> Mapping[str, int]:
        return self._snapshot.exit_codes

    def logs(self) -> Sequence[LogLine]:
        return sorted(self._logs, key=lambda line: line.time)

    def close(self) -> None:
        self._resources.close()

    def _refresh(self) -> None:
        self._snapshot: Snapshot = self._call("take_snapshot")
        self._logs += self._snapshot.new_logs

    def _call(self, method: str, *arguments: object) -> Any:
        try:
            return self._host.call(method, *arguments)
        except (ChildError, UnusableError) as error:
            raise ClusterError(f"{HARNESS_FAILED}: {error}") from None


def _check_installed(backend: str, launcher: Sequence[str]) -> None:
    if launcher:
        if not entry_points(group="console_scripts", name=launcher[0]) and not shutil.which(launcher[0]):
            raise UnusableError("the launcher is not installed", launcher[0], "install it, or add it to PATH")
    elif backend not in (known := vars(rendezvous_handler_registry)["_registry"]):
        todo = f"install its package, or choose one of {', '.join(sorted(known))}"
        raise UnusableError("torchrun does not know this backend", backend, todo)
