"""A cluster of simulated machines, on which PyTorch's launcher runs the real agent."""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, TypeVar

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.model.agent.job.events import Event
from rallypoint.testing.agent.simulation.places import is_within
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.agent.simulation.training import Activity, Agent, Habit, Training, WorkerProcess
from rallypoint.testing.cluster import (
    HANDLER_ONLY_FAULTS,
    Cluster,
    ClusterError,
    EtcdRoute,
    Fault,
    FaultKind,
    JobSpec,
    Join,
    LogLine,
    NodeSpec,
    Worker,
)
from rallypoint.testing.simulation.etcd import SimulatedEtcd, UnfitServer
from rallypoint.testing.simulation.kernel import Process, Task, World, current_task
from rallypoint.testing.simulation.network import (
    MISHAPS,
    STORE_ADDRESS,
    Cut,
    Firewall,
    Mishap,
    Network,
    NetworkProcess,
    Server,
    Socket,
)
from rallypoint.testing.simulation.tcpstore import TcpStoreServer

C10D, ETCD3 = "rallypoint-c10d", "rallypoint-etcd3"
BACKENDS = (C10D, ETCD3, "rallypoint-etcd", "rallypoint-etcd-v2")
SCRIPT = "/train"
SLOW_REPLY_S = 1.1
LAUNCH_S = 0.2
"""The longest time that an agent needs before its first request."""
SIMULATED_FAULTS = frozenset(FaultKind) - HANDLER_ONLY_FAULTS
MISSING_FAULTS = {C10D: {FaultKind.STORE_FULL, FaultKind.STORE_RESTART}, ETCD3: set()}

_PLAIN_NODE = NodeSpec()
_T = TypeVar("_T")


@cache
def installed_program() -> Program:
    """Return the copy of this installation that all simulated clusters share."""
    return Program()


@dataclass
class _Trap:
    fault: Fault
    requests_left: int


class SimulatedCluster(Cluster):
    """One job under deterministic simulation. The same calls with the same ``job.seed`` give the same run.

    ``struck`` lists the faults that have happened, with their times and nodes. A fault with ``at_request`` and without
    a node hits the node that sends that request, or the store. ``key_counts`` has the number of keys in the store at
    each time at which a group began to train.
    """

    is_simulated = True
    poll_s = 0.25

    def __init__(self, job: JobSpec, program: Program | None = None) -> None:
        super().__init__(job)
        if job.backend not in (*BACKENDS, "rallypoint"):
            raise ClusterError(f"the simulation has no backend {job.backend!r}: choose one of {', '.join(BACKENDS)}")
        self.program = program or installed_program()
        self.world = World(job.seed)
        self.network = Network(self.world)
        self.network.before_send = self._before_send
        self.agents: dict[str, Agent] = {}
        self.misfits: list[tuple[float, Agent]] = []
        """The nodes that must never get into the job, with the times of their starts. They are not in ``agents``."""
        self.struck: list[tuple[float, Fault]] = []
        self.requests = 0
        self.key_counts: list[tuple[float, int]] = []
        self.store_port = 29400 if job.backend == C10D else 2379
        self.endpoint = f"{STORE_ADDRESS}:{self.store_port}"
        self.etcd: SimulatedEtcd | None = None
        if job.backend != C10D:
            self.etcd = SimulatedEtcd(NetworkProcess(self.network, "etcd", self._add_machine()), self.store_port)
            self.etcd.route = job.route
            if job.route in (EtcdRoute.BAD_ENDPOINT, EtcdRoute.BAD_ADDRESS):
                self.endpoint = self._add_unfit_address()
        self._training = Training(
            self.network, collectives_hang=job.collectives_hang, on_change=self._note_change, on_group=self._note_group
        )
        self._traps: list[_Trap] = []
        self._reply_faults: dict[Process, Fault] = {}
        self._powered_off: dict[str, Cut] = {}
        self._behind_firewall: list[str] = []
        self._stops_at_changes = False

    @property
    def supported_faults(self) -> frozenset[FaultKind]:
        return SIMULATED_FAULTS - MISSING_FAULTS.get(self.job.backend, {FaultKind.STORE_FULL})

    @property
    def store_node(self) -> str | None:
        return next((name for name, agent in reversed(self.agents.items()) if agent.address == STORE_ADDRESS), None)

    @property
    def now(self) -> float:
        return self.world.now

    def host_name(self, node: str) -> str:
        return next(name for name, address in self.network.names.items() if address == self.agents[node].address)

    def store_keys(self) -> list[str]:
        """Return the keys that the rendezvous store has now."""
        if self.etcd is not None:
            return [*(key for key, _ in self.etcd.v2.store.nodes), *(node.key for node in self.etcd.v3.store.nodes)]
        listener = self.network.listeners.get((STORE_ADDRESS, self.store_port))
        server = listener and listener.server
        return [key.decode() for key in server.keys] if isinstance(server, TcpStoreServer) else []

    def keys_without_lease(self) -> list[str]:
        """Return the keys of etcd's v3 API that will never expire."""
        return [] if self.etcd is None else [node.key for node in self.etcd.v3.store.nodes if not node.lease]

    def make_punctual(self) -> None:
        """Keep all threads from stalling or oversleeping, so that a time shows only what the product has waited."""
        self.world.stall_chance = self._training.oversleep_s = 0

    def record_traces(self) -> Mapping[str, bytearray]:
        """Trace the agents that start from now on, as RALLYPOINT_TRACE does. The result grows while the job runs."""
        self._training.traces = {}
        return self._training.traces

    def record_requests(self) -> Sequence[tuple[str, list[str]]]:
        """Do the same for their requests to the rendezvous store. Each trace has a node's name and lines."""
        self._training.request_traces = []
        return self._training.request_traces

    def record_writes(self) -> Sequence[Event]:
        """Return the writes of the job's record that agents have sent, and those that the store has confirmed."""
        return self._training.record_writes

    def start_node(self, name: str, spec: NodeSpec = _PLAIN_NODE, **options: Any) -> None:
        """Start a node's agent.

        ``options`` replace arguments of this node's ``LaunchConfig``. Its ``rdzv_configs`` add to the job's.
        """
        if name in self.agents:
            raise ClusterError(f"there has been a node {name!r} already")
        if spec.host:
            self._require_node(spec.host, "NodeSpec.host")
        address = self.agents[spec.host].address if spec.host else self._add_machine()
        if address in self._powered_off:
            self.network.remove_cut(self._powered_off.pop(address))
        try:
            agent = self.agents[name] = Agent(self._training, name, address, spec)
        except ValueError as error:
            raise ClusterError(f"NodeSpec.habits of {name}: {error}; choose from {', '.join(Habit)}") from None
        agent.on_death.append(self._note_change)
        self.program.prepare(agent)
        self.world.write_log(name, f"starts on {self.host_name(name)} ({address})")
        Task(agent, partial(self._run_agent, agent, options))

    def call(self, function: Callable[[], _T], timeout_s: float = 3600) -> _T:
        """Run a function in a new process on a machine of its own, and return its result or raise its error.

        The function must take its modules, ``time`` included, from ``program.module``.
        """
        results: list[_T] = []
        errors: list[Exception] = []

        def run() -> None:
            try:
                results.append(function())
            except Exception as error:
                errors.append(error)
            self._note_change()

        process = NetworkProcess(self.network, "call", self._add_machine())
        self.program.prepare(process)
        Task(process, run)
        if not self.wait_until(lambda: results or errors, timeout_s):
            raise TimeoutError(f"the function has not returned within {timeout_s:g} simulated seconds")
        if errors:
            raise errors[0]
        return results[0]

    def inject(self, fault: Fault) -> None:
        if not isinstance(fault.kind, FaultKind) or fault.seconds < 0:
            raise ClusterError(f"a fault needs a FaultKind and a duration of at least 0 s, unlike {fault}")
        if fault.kind not in self.supported_faults:
            raise ClusterError(f"{self.job.backend} has no fault {fault.kind.value!r}")
        if not (fault.at_request or fault.kind.is_of_store):
            self._require_node(fault.node, "Fault.node")
        if fault.kind is FaultKind.CUT_PEER:
            self._require_node(fault.peer, "Fault.peer")
        if fault.at_request:
            self._traps.append(_Trap(fault, fault.at_request))
        elif fault.kind is FaultKind.FAIL_HEALTH:
            self.agents[fault.node].fail_health_check = partial(self._strike, fault)
        elif fault.kind is FaultKind.MISFIT:
            self._start_misfit(self.agents[fault.node].spec.role)
        else:
            self._strike(fault)

    @property
    def is_armed(self) -> bool:
        """Whether a fault still waits for a request."""
        return bool(self._traps or self._reply_faults)

    def disarm(self) -> None:
        """Forget the faults that still wait for a request."""
        self._traps.clear()
        self._reply_faults.clear()

    def finish_training(self) -> None:
        self._training.finish()

    def advance(self, seconds: float) -> None:
        if seconds < 0:
            raise ClusterError(f"the clock cannot go back by {-seconds:g} s")
        self.world.run(seconds)

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Let time pass until the condition holds, and return False at the timeout.

        The condition is also tested at the instant at which a worker, an agent or a fault changes.
        """
        return self._wait(condition, timeout_s, self.poll_s)

    def wait_for_change(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Like ``wait_until``, but quicker: the condition is tested only at those instants."""
        return self._wait(condition, timeout_s, timeout_s)

    def _wait(self, condition: Callable[[], object], timeout_s: float, poll_s: float) -> bool:
        deadline, self._stops_at_changes = self.now + timeout_s, True
        try:
            while not condition():
                if self.now >= deadline:
                    return False
                self.advance(min(poll_s, deadline - self.now))
            return True
        finally:
            self._stops_at_changes = False

    def workers(self) -> Sequence[Worker]:
        return [worker.record for worker in self._training.workers if worker.record.node in self.agents]

    def joins(self) -> Sequence[Join]:
        return [join for join in self._training.joins if join.node in self.agents]

    def worker_processes(self) -> Sequence[WorkerProcess]:
        return [worker for worker in self._training.workers if worker.record.node in self.agents]

    def activities(self) -> Sequence[Activity]:
        return self._training.activities

    def exit_codes(self) -> Mapping[str, int]:
        return {name: agent.exit_code for name, agent in self.agents.items() if agent.exit_code is not None}

    def logs(self) -> Sequence[LogLine]:
        return self.world.log

    def close(self) -> None:
        self.world.close()

    def _require_node(self, name: str, field: str) -> None:
        if name not in self.agents:
            raise ClusterError(f"{field} must name a node that has been started, not {name!r}")

    def _note_group(self) -> None:
        self.key_counts.append((self.now, len(self.store_keys())))

    def _note_change(self) -> None:
        self.world.is_interrupted = self._stops_at_changes

    def _add_machine(self) -> str:
        number = len(self.network.names)
        address = self.network.names[f"host{number}"] = f"10.0.{number // 256}.{number % 256}"
        return address

    def _add_unfit_address(self) -> str:
        """Start a server that cannot serve, and return an endpoint that leads to it before etcd."""
        address = self._add_machine()
        UnfitServer(NetworkProcess(self.network, "unfit", address), self.store_port)
        if self.job.route is EtcdRoute.BAD_ENDPOINT:
            return f"{address}:{self.store_port},{self.endpoint}"
        self.network.services["etcd"] = [address, STORE_ADDRESS]
        return f"etcd:{self.store_port}"

    def _start_misfit(self, role: str) -> None:
        job, unit = self.job, int(self.job.conf.get("node_unit", 1))
        launches: list[tuple[dict[str, Any], str]] = [({"max_nodes": job.max_nodes + unit}, SCRIPT), ({}, "/evaluate")]
        if job.min_nodes % 2 == job.max_nodes % 2 == 0:
            launches.append(({"rdzv_configs": {"node_unit": "2" if unit == 1 else "1"}}, SCRIPT))
        options, script = launches[(job.seed + len(self.misfits)) % len(launches)]
        agent = Agent(self._training, f"X{len(self.misfits) + 1}", self._add_machine(), NodeSpec(role=role))
        self.misfits.append((self.now, agent))
        self.program.prepare(agent)
        self.world.write_log(agent.name, f"starts with {options or script}")
        Task(agent, partial(self._run_agent, agent, options, script))

    def _run_agent(self, agent: Agent, options: Mapping[str, Any], script: str = SCRIPT) -> None:
        task, job, code = current_task(), self.job, 1
        agent.run_script = self.program.run_script
        task.sleep(self.world.random.random() * LAUNCH_S)
        launcher = self.program.module("torch.distributed.launcher.api")
        arguments = {
            "min_nodes": job.min_nodes,
            "max_nodes": job.max_nodes,
            "nproc_per_node": agent.spec.workers,
            "role": agent.spec.role,
            "max_restarts": job.max_restarts,
            "logs_specs": DefaultLogsSpecs(log_dir=os.devnull),
            "run_id": "job",
            "rdzv_backend": job.backend,
            "rdzv_endpoint": self.endpoint,
            **options,
            "rdzv_configs": {**job.conf, **agent.spec.options, **options.get("rdzv_configs", {})},
        }
        try:
            launcher.launch_agent(launcher.LaunchConfig(**arguments), script, [])
            code, ending = 0, ""
        except ChildFailedError:
            ending = ": its workers have failed"
        except (RendezvousError, SignalException) as error:
            ending = f": {type(error).__name__}: {error}"
        except Exception as error:
            ending = f": {type(error).__name__}: {error}"
            if not agent.is_dead:
                self.world.crashes.append(f"agent {agent.name}: {traceback.format_exc()}")
        try:
            for other in [other for other in agent.tasks if not (other.is_daemon or other is task)]:
                other.joiners.wait_until(partial(getattr, other, "is_done"))
            while agent.exit_handlers:
                agent.exit_handlers.pop()()
        except SignalException:
            pass  # Python reports an error in an exit handler, and exits all the same.
        finally:
            if not agent.is_dead:
                self.world.write_log(agent.name, f"exits with {code}{ending}")
                agent.exit(code)

    def _before_send(self, connection: Socket) -> None:
        self.requests += 1
        sender = connection.process
        sender.request_times.append(self.now)
        for trap in tuple(self._traps):
            if trap.fault.node in ("", sender.name) and sender.name in self.agents and is_within(trap.fault.within):
                trap.requests_left -= 1
                if not trap.requests_left:
                    self._traps.remove(trap)
                    self._strike(replace(trap.fault, node="" if trap.fault.kind.is_of_store else sender.name))
        if sender in self._reply_faults and connection.port == self.store_port:
            fault = self._reply_faults.pop(sender)
            connection.peer.loses_next_message = fault.kind is FaultKind.LOSE_REPLY
            connection.peer.next_delay = fault.seconds if fault.kind is FaultKind.DELAY_REPLY else 0

    def _strike(self, fault: Fault) -> None:
        self.struck.append((self.now, fault))
        duration = f" for {fault.seconds:g} s" if fault.seconds else ""
        self.world.write_log(fault.node, f"FAULT {fault.kind.value} {fault.peer}".rstrip() + duration)
        if fault.kind.is_of_store:
            undo = self._strike_store(fault.kind)
        else:
            undo = self._strike_node(fault, self.agents[fault.node])
        if undo is not None:
            self.world.call_later(fault.seconds, self.world.write_log, fault.node, f"FAULT {fault.kind.value} ends")
            self.world.call_later(fault.seconds, undo)
            self.world.call_later(fault.seconds, self._note_change)
        self._note_change()

    def _strike_node(self, fault: Fault, agent: Agent) -> Callable[[], None] | None:
        """Begin the fault, and return what ends it."""
        here = agent.address
        match fault.kind:
            case FaultKind.FAIL_WORKER if agent.workers:
                agent.workers[-1 - fault.worker % len(agent.workers)].fail(fault.exit_code)
            case FaultKind.SAVE if agent.workers:
                agent.workers[-1 - fault.worker % len(agent.workers)].save(fault.seconds)
                return self._note_change
            case FaultKind.HANG_WORKER if agent.workers:
                agent.workers[-1].hang(fault.seconds)
            case FaultKind.KILL:
                agent.kill_all()
            case FaultKind.KILL_AGENT:
                agent.exit(-signal.SIGKILL)
            case FaultKind.KILL_GUARD if agent.guard is not None:
                agent.guard.exit(-signal.SIGKILL)
            case FaultKind.POWER_OFF if here not in self._powered_off:
                self._powered_off[here] = lambda source, target, port: here in (source, target)
                self.network.add_cut(self._powered_off[here])
                for other in self.agents.values():
                    if other.address == here:
                        other.kill_all()
            case FaultKind.TERMINATE:
                _terminate(agent)
                if agent.spec.repeat_signal_s:
                    self.world.call_later(agent.spec.repeat_signal_s, _terminate, agent)
            case FaultKind.PAUSE:
                agent.pause()
                return agent.resume
            case FaultKind.BLOCK if agent.main is not None:
                agent.main.pause()
                return agent.main.resume
            case FaultKind.ISOLATE:
                return self._cut(lambda source, target, port: here in (source, target))
            case FaultKind.CUT_STORE:
                return self._cut(lambda source, target, port: here in (source, target) and port == self.store_port)
            case FaultKind.CUT_PEER:
                pair = {here, self.agents[fault.peer].address}
                return self._cut(lambda source, target, port: {source, target} == pair)
            case FaultKind.CUT_INBOUND:
                return self._cut(lambda source, target, port: target == here)
            case FaultKind.REJECT:
                return self._put_behind_firewall(here)
            case FaultKind.REJECT_LIVENESS:
                return self._reject(lambda client, server, port: server == here and self._is_liveness_port(here, port))
            case FaultKind.RESET:
                for connection in [file for file in agent.files if isinstance(file, Socket) and file.port]:
                    connection.reset()
            case FaultKind.LOSE_REPLY | FaultKind.DELAY_REPLY:
                self._reply_faults[agent] = fault
        return None

    def _strike_store(self, kind: FaultKind) -> Callable[[], None] | None:
        listener, etcd = self.network.listeners.get((STORE_ADDRESS, self.store_port)), self.etcd
        server = etcd or (listener and listener.server)
        match kind:
            case FaultKind.STORE_SLOW if server:
                _delay_replies(server, SLOW_REPLY_S)
                return partial(_delay_replies, server, -SLOW_REPLY_S)
            case FaultKind.STORE_ERRATIC:
                return self.network.make_erratic(self.store_port, MISHAPS)
            case FaultKind.STORE_REORDERING:
                return self.network.make_erratic(self.store_port, {**MISHAPS, Mishap.OVERTAKEN: 3})
            case FaultKind.STORE_PAUSE if server:
                server.process.pause()
                return server.process.resume
            case FaultKind.STORE_FULL if etcd:
                etcd.v3.alarms += 1
                return etcd.v3.disarm_alarm
            case FaultKind.STORE_RESTART if etcd:
                etcd.stop()
                return etcd.start
        return None

    def _cut(self, cut: Cut) -> Callable[[], None]:
        self.network.add_cut(cut)
        return partial(self.network.remove_cut, cut)

    def _reject(self, firewall: Firewall) -> Callable[[], None]:
        self.network.add_firewall(firewall)
        return partial(self.network.remove_firewall, firewall)

    def _put_behind_firewall(self, address: str) -> Callable[[], None]:
        inside = self._behind_firewall
        inside.append(address)
        remove_firewall = self._reject(lambda client, server, port: (client in inside) != (server in inside))

        def let_out() -> None:
            inside.remove(address)
            remove_firewall()

        return let_out

    def _is_liveness_port(self, address: str, port: int) -> bool:
        """Return whether a liveness socket listens here. All other ports are those of a store."""
        listener = self.network.listeners.get((address, port))
        return listener is not None and listener.server is None


def _terminate(agent: Agent) -> None:
    agent.signalled_at.append(agent.world.now)
    agent.send_signal(signal.SIGTERM)


def _delay_replies(server: Server, seconds: float) -> None:
    server.reply_delay = round(server.reply_delay + seconds, 3)
