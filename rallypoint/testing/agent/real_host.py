"""The process behind a ``RealCluster``: it owns the agents and the store, injects the faults, and watches the workers.

It has a single thread, so that agents can be its forks. The proxies need threads, so they have a process of their own.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

from rallypoint.npu.pool import start_allowance
from rallypoint.testing.agent.jobs import torchrun_job as rig
from rallypoint.testing.agent.jobs.joins import record_joins
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, Join, LogLine, NodeSpec, Outcome, Worker
from rallypoint.testing.processes import tree
from rallypoint.testing.processes.remote import Remote
from rallypoint.testing.processes.shared_etcd import SharedEtcd
from rallypoint.testing.proxies import proxy

COLLECTIVE_TIMEOUT_S = 30
"""After this time, the peers of a worker that hangs fail."""
TORCH_START_S = 60
PROCESS_FAULTS = frozenset(
    {
        FaultKind.FAIL_WORKER,
        FaultKind.KILL,
        FaultKind.KILL_AGENT,
        FaultKind.POWER_OFF,
        FaultKind.TERMINATE,
        FaultKind.PAUSE,
        FaultKind.HANG_WORKER,
    }
)
PROXY_FAULTS = frozenset({FaultKind.CUT_STORE, FaultKind.LOSE_REPLY, FaultKind.DELAY_REPLY})
V2_BACKENDS = ("etcd", "etcd-v2", "rallypoint-etcd", "rallypoint-etcd-v2")
ETCD_BACKENDS = (*V2_BACKENDS, "rallypoint", "rallypoint-etcd3")


class HostOptions(NamedTuple):
    """The arguments of ``RealCluster``, and the monotonic time at which its clock began."""

    job: JobSpec
    launcher: tuple[str, ...]
    endpoint: str
    device: str
    environment: Mapping[str, str]
    started_at: float


class Snapshot(NamedTuple):
    joins: list[Join]
    workers: list[Worker]
    exit_codes: dict[str, int]
    store_node: str | None
    new_logs: list[LogLine]
    starved_s: dict[int, float]
    """For each process, how long it has been ready to run without getting a processor."""


class Host:
    def __init__(self, options: HostOptions) -> None:
        os.environ.clear()
        os.environ.update(options.environment)
        self._options = options
        self._machines: dict[str, int] = {}
        self._store_node: str | None = None
        self._powered_off: set[str] = set()
        self._fault_ends: dict[tuple[str, str], tuple[float, Callable[[], object]]] = {}
        self._joins: list[Join] = []
        self._workers: list[Worker] = []
        self._alive_at: dict[int, float] = {}
        self._exit_codes: dict[str, int] = {}
        self._starved_s: dict[int, float] = {}
        self._new_logs: list[LogLine] = []
        self._bytes_read: dict[str, int] = {}
        with ExitStack() as resources:
            self._set_up(resources)
            self._resources = resources.pop_all()

    def _set_up(self, resources: ExitStack) -> None:
        job, endpoint = self._options.job, self._options.endpoint
        os.environ["TMPDIR"] = tempfile.tempdir = tempfile.mkdtemp(prefix="rallypoint-")
        resources.callback(shutil.rmtree, tempfile.tempdir, ignore_errors=True)
        self._conf = dict(job.conf)
        self._run_id = f"rallypoint-test-{os.urandom(16).hex()}"
        etcd_address = None
        if endpoint and job.backend in ETCD_BACKENDS:
            shared = SharedEtcd(endpoint, job.conf, needs_v2=job.backend in V2_BACKENDS)
            resources.callback(shared.remove_keys)
            self._run_id = shared.name
            if not job.backend.endswith("-v2"):
                self._conf["etcd_prefix"] = shared.prefix
            if len(shared.access.endpoints) == 1 and shared.access.protocol == "http":
                etcd_address = shared.access.endpoints[0]
        tree.adopt_orphans()
        resources.callback(tree.kill_descendants)
        self._rig = rig.TorchrunJob(
            job.backend,
            f"{job.min_nodes}:{job.max_nodes}",
            f"--max-restarts={job.max_restarts}",
            device=self._options.device,
            endpoint=endpoint,
            launcher=self._options.launcher,
        )
        if self._rig.has_own_etcd:
            etcd_address = ("127.0.0.1", self._rig.etcd.get_port())
        self._proxies = None
        if etcd_address is not None:
            self._proxies = resources.enter_context(closing(Remote(partial(_Proxies, etcd_address))))

    def close(self) -> None:
        self._resources.close()

    @property
    def _now(self) -> float:
        return time.monotonic() - self._options.started_at

    def start_node(self, name: str, spec: NodeSpec) -> None:
        machine = self._machines[spec.host] if spec.host else len(set(self._machines.values())) + 1
        for node in self._powered_off:
            if self._machines[node] == machine:
                self._kill(node)  # The machine boots again.
        self._machines[name] = machine
        conf = dict(self._conf)
        if not self._options.endpoint and not self._rig.has_own_etcd:
            if "c10d" in self._options.job.backend:  # All machines share one name, so torchrun cannot find this out.
                conf["is_host"] = str(machine == 1)
            if machine == 1:
                self._store_node = name
        options = [
            f"--rdzv-endpoint={self._proxies.call('add', name) if self._proxies else self._rig.endpoint}",
            f"--rdzv-id={self._run_id}",
            f"--rdzv-conf={','.join(f'{key}={value}' for key, value in conf.items())}",
            f"--local-addr=127.0.0.{machine}",
            f"--nproc-per-node={spec.workers}",
            f"--role={spec.role}",
        ]
        self._log(name, f"starts on 127.0.0.{machine} with {spec.workers} workers")
        self._rig.launch(name, options, partial(self._prepare_agent, name, spec))

    def _prepare_agent(self, name: str, spec: NodeSpec) -> None:
        torch_start_s = TORCH_START_S if self._options.device else 0  # torch has one timeout, also for connecting.
        variables = {
            "JOB_START_S": spec.start_s,
            "JOB_STOP_S": spec.stop_s,
            "JOB_FINISH_S": spec.finish_s,
            "JOB_COLLECTIVE_TIMEOUT_S": COLLECTIVE_TIMEOUT_S + start_allowance(self._options.device) + torch_start_s,
            "JOB_COLLECTIVES_HANG": self._options.job.collectives_hang,
        }
        os.environ.update({variable: str(value) for variable, value in variables.items() if value})
        if not self._options.launcher:  # Another launcher may give the results of its handler another meaning.
            self._record_joins_of(name)

    def _record_joins_of(self, node: str) -> None:
        """This runs in the agent's process."""
        create_handler = rendezvous_handler_registry.create_handler

        def write(join: Join) -> None:
            with (self._rig.path / "joins").open("a") as file:
                file.write(json.dumps(astuple(join)) + "\n")

        def create_recorded_handler(parameters: Any) -> Any:
            record_joins(handler := create_handler(parameters), node, lambda: self._now, write)
            return handler

        vars(rendezvous_handler_registry)["create_handler"] = create_recorded_handler

    def finish_training(self) -> None:
        self._rig.touch("finish")

    # --- faults ---------------------------------------------------------------------------------------------------

    def supported_faults(self) -> frozenset[FaultKind]:
        faults = PROCESS_FAULTS
        if self._options.job.backend.startswith("rallypoint"):
            faults |= {FaultKind.KILL_GUARD}
        if self._proxies is not None:
            faults |= PROXY_FAULTS
        if not self._options.endpoint:
            faults |= {FaultKind.STORE_PAUSE}
        if self._rig.has_own_etcd:
            faults |= {FaultKind.STORE_RESTART}
        return faults

    def inject(self, fault: Fault) -> None:
        node = fault.node
        self._log(node, f"fault: {fault.kind.value}" + (f" for {fault.seconds:g} s" if fault.seconds else ""))
        if node in self._powered_off:
            return
        match fault.kind:
            case FaultKind.FAIL_WORKER:
                self._signal_worker(node, signal.SIGUSR1)
            case FaultKind.HANG_WORKER:
                self._signal_worker(node, signal.SIGSTOP)
            case FaultKind.KILL:
                self._kill(node)
            case FaultKind.KILL_AGENT:
                self._rig.kill_agent(node)
            case FaultKind.KILL_GUARD:
                tree.send_signal(filter(_is_guard, self._rig.descendants(node)), signal.SIGKILL)
            case FaultKind.TERMINATE:
                self._rig.send_signal(node, signal.SIGTERM)
            case FaultKind.POWER_OFF:  # Frozen processes are as silent, and close no connection either.
                self._rig.signal_node(node, signal.SIGSTOP)
                self._fault_ends.pop(("pause", node), None)
                self._powered_off.add(node)
            case FaultKind.PAUSE:
                self._pause_agent(node, fault.seconds)
            case FaultKind.STORE_PAUSE | FaultKind.STORE_RESTART:
                self._disturb_store(fault)
            case _:
                self._disturb_connection(fault)

    def _signal_worker(self, node: str, number: int) -> None:
        pids = [worker.pid for worker in self._workers if worker.node == node and worker.is_running]
        tree.send_signal(pids[:1], number)

    def _kill(self, node: str) -> None:
        self._rig.signal_node(node, signal.SIGKILL)
        self._rig.kill_agent(node)

    def _pause_agent(self, node: str, seconds: float) -> None:
        self._rig.send_signal(node, signal.SIGSTOP)
        self._end_later("pause", node, seconds, partial(self._rig.send_signal, node, signal.SIGCONT))

    def _disturb_store(self, fault: Fault) -> None:
        if not self._rig.has_own_etcd:
            if self._store_node is not None and self._store_node not in self._powered_off:
                self._pause_agent(self._store_node, fault.seconds)
            return
        etcd = self._rig.etcd
        if ("restart", "") in self._fault_ends:
            self._end_later("restart", "", fault.seconds, etcd.start)
        elif fault.kind is FaultKind.STORE_PAUSE:
            etcd.pause()
            self._end_later("pause", "", fault.seconds, etcd.resume)
        else:
            self._fault_ends.pop(("pause", ""), None)
            etcd.resume()
            self._kill_etcd()
            self._end_later("restart", "", fault.seconds, etcd.start)

    def _kill_etcd(self) -> None:
        """etcd 3.5.1 can lose the last write that it has answered, so that write must be ours."""
        assert self._proxies is not None
        connected = [node for node in self._machines if ("cut", node) not in self._fault_ends]
        for node in connected:
            self._proxies.call("refuse", node)
        self._rig.etcd.get_client().write("/last", "")
        self._rig.etcd.kill()
        for node in connected:
            self._proxies.call("admit", node)

    def _disturb_connection(self, fault: Fault) -> None:
        assert self._proxies is not None
        if fault.kind is FaultKind.CUT_STORE:
            self._proxies.call("refuse", fault.node)
            self._end_later("cut", fault.node, fault.seconds, partial(self._proxies.call, "admit", fault.node))
        elif fault.kind is FaultKind.LOSE_REPLY:
            self._proxies.call("order", fault.node, proxy.ProxyFault.DROP_REPLY, 0)
        else:
            self._proxies.call("order", fault.node, proxy.ProxyFault.DELAY_REPLY, fault.seconds)

    def _end_later(self, what: str, node: str, seconds: float, end: Callable[[], object]) -> None:
        """Of two overlapping faults of one kind, the later end counts."""
        earlier_end, _ = self._fault_ends.get((what, node), (0.0, end))
        self._fault_ends[what, node] = max(earlier_end, self._now + seconds), end

    # --- observation ----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        for (what, node), (due, end) in list(self._fault_ends.items()):
            if due <= self._now:
                del self._fault_ends[what, node]
                end()
                self._log(node, f"the {what} is over")
        self._observe()

    def take_snapshot(self) -> Snapshot:
        self._rig.check_devices()
        new_logs, self._new_logs = self._new_logs, []
        return Snapshot(self._joins, self._workers, self._exit_codes, self._store_node, new_logs, self._starved_s)

    def _observe(self) -> None:
        """The order matters: what a process has recorded is read after its end has been seen, so nothing is missed."""
        exit_codes = self._rig.exit_codes() | dict.fromkeys(self._powered_off, -signal.SIGKILL)
        now, running = self._now, [worker for worker in self._workers if worker.is_running]
        alive = {worker.pid for worker in running if worker.node not in self._powered_off and rig.is_worker(worker.pid)}
        self._alive_at.update(dict.fromkeys(alive, now))
        failures = self._read_new_lines("failures")  # first, so that the start of each of these workers is read, too
        for line in [*self._read_new_lines("events"), *failures]:
            self._apply(rig.WorkerEvent(*json.loads(line)))
        for line in self._read_new_lines("joins"):
            self._joins.append(join := Join(*json.loads(line)))
            result = f"rank {join.rank} of {join.world_size}, at {join.host}:{join.port}"
            self._log(join.node, f"next_rendezvous has returned {result}", join.returned_at)
        for worker in running:
            if worker.is_running and worker.pid not in alive:
                self._end(worker, Outcome.STOPPED, self._alive_at[worker.pid])
        for node in self._machines:
            self._new_logs += [LogLine(now, node, line) for line in self._read_new_lines(f"{node}.log")]
        for node in exit_codes.keys() - self._exit_codes.keys():
            self._exit_codes[node] = exit_codes[node]
            self._log(node, f"the agent has ended with exit code {exit_codes[node]}")
        agents = [agent.pid for node, agent in self._rig.agents.items() if agent.pid and node not in exit_codes]
        for pid in (*agents, *alive):
            self._starved_s[pid] = max(self._starved_s.get(pid, 0), tree.starved_seconds(pid))

    def _apply(self, event: rig.WorkerEvent) -> None:
        when = event.when - self._options.started_at
        self._alive_at[event.pid] = max(when, self._alive_at.get(event.pid, 0))
        if event.kind == "started":
            self._workers.append(worker := Worker(event.node, event.pid, event.environment, when))
            self._log(event.node, f"the worker of rank {worker.rank} of {worker.world_size} has started", when)
            return
        worker = next(worker for worker in reversed(self._workers) if worker.pid == event.pid)
        if event.kind == "connected":
            worker.connected_at, worker.token = when, event.environment["JOB_TOKEN"]
            self._log(event.node, f"the worker of rank {worker.rank} is in the group {worker.token}", when)
        else:
            self._end(worker, Outcome(event.kind), when)

    def _end(self, worker: Worker, outcome: Outcome, when: float) -> None:
        worker.outcome, worker.ended_at = outcome, when
        self._log(worker.node, f"the worker of rank {worker.rank} has ended: {outcome.value}", when)

    def _read_new_lines(self, file_name: str) -> list[str]:
        start = self._bytes_read.get(file_name, 0)
        try:
            with (self._rig.path / file_name).open("rb") as file:
                file.seek(start)
                complete, newline, _ = file.read().rpartition(b"\n")
        except FileNotFoundError:
            return []
        self._bytes_read[file_name] = start + len(complete + newline)
        return complete.decode(errors="replace").splitlines()

    def _log(self, node: str, text: str, when: float | None = None) -> None:
        self._new_logs.append(LogLine(self._now if when is None else when, node, f"[cluster] {text}"))


def _is_guard(pid: int) -> bool:
    try:
        return b"/guard.py\0" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


class _OnlyRoute(proxy.FaultProxy):
    """A proxy that hides the members of etcd, because a node that is cut off must not reach them either."""

    def _decide(self, exchange: proxy.Exchange, client: object) -> bytes | None:
        return b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n" if exchange.path in proxy.MEMBER_LISTS else None


class _Proxies:
    """One proxy in front of etcd for each node. Their faults touch only that node's connections."""

    def __init__(self, etcd_address: tuple[str, int]) -> None:
        self._etcd_address = etcd_address
        self._proxies: dict[str, proxy.FaultProxy] = {}

    def add(self, node: str) -> str:
        self._proxies[node] = _OnlyRoute(self._etcd_address)
        return self._proxies[node].endpoint

    def refuse(self, node: str) -> None:
        self._proxies[node].refuse()

    def admit(self, node: str) -> None:
        self._proxies[node].admit()

    def order(self, node: str, fault: proxy.ProxyFault, seconds: float) -> None:
        self._proxies[node].order(fault, proxy.is_any, seconds=seconds)

    def tick(self) -> None:
        """The proxies' threads do all the work."""

    def close(self) -> None:
        """The threads are daemons, and end with the process."""
