"""A job whose faults can hit a real agent at a named step. This is also the first format of stored schedules."""

from __future__ import annotations

import json
import signal
from typing import NamedTuple

from rallypoint.live.jobs.cluster import BACKENDS
from rallypoint.model.job.codec import decode

_AGENT = "torch.distributed.elastic.agent.server.local_elastic_agent:LocalElasticAgent"
STEPS = {
    "exchange": f"{_AGENT}._assign_worker_ranks",
    "join": "rallypoint.impl.etcd_rendezvous:Handler.next_rendezvous",
    "offer": "rallypoint.impl.job.exchange:RankExchange.publish_offer",
    "plan": "rallypoint.impl.job.exchange:RankExchange.publish_assignments",
    "assignment": "rallypoint.impl.job.exchange:RankExchange.wait_for_assignment",
    "address": "rallypoint.impl.job.exchange:RankExchange.publish_address",
    "start": f"{_AGENT}._start_workers",
    "started": "rallypoint.impl.workers.processes:WorkerProcesses.watch",
    "record": "rallypoint.impl.job.record:JobStore.replace_record",
    "report": "rallypoint.impl.job.record:JobStore.write_report",
    "stop": f"{_AGENT}._stop_workers",
    "barrier": "rallypoint.impl.agent.elastic_agent:RallypointAgent._exit_barrier",
    "close": "rallypoint.impl.core.handler:Handler.end_job",
}
"""The named steps of an agent, and the method that begins each. Random timing would miss these windows."""
FAULTS = {"kill": signal.SIGKILL, "terminate": signal.SIGTERM, "pause": signal.SIGSTOP}
EVENTS = (*FAULTS, "restart container", "fail", "join")
MAX_NODES = 4
MAX_WORKERS = 3
MAX_EVENTS = 3


class Trap(NamedTuple):
    """A fault that hits an agent when it reaches a step, after it has passed that step ``skip`` times."""

    step: str
    fault: str
    skip: int = 0


class NodeSpec(NamedTuple):
    """One of the nodes with which a job starts."""

    workers: int = 1
    role: str = "trainer"
    trap: Trap | None = None


class Event(NamedTuple):
    """Something that happens once the job trains. ``target`` counts through the members that it can happen to."""

    kind: str
    target: int = 0


class Schedule(NamedTuple):
    """One job. After its events it is told to finish, or with ``ends_badly`` its workers fail until it gives up."""

    backend: str
    min_nodes: int
    max_nodes: int
    nodes: tuple[NodeSpec, ...]
    events: tuple[Event, ...] = ()
    ends_badly: bool = False

    @property
    def max_world_size(self) -> int:
        """No group of this job has more workers. A node that is started later has one."""
        workers = sorted((node.workers for node in self.nodes), reverse=True) + [1] * self.max_nodes
        return sum(workers[: self.max_nodes])

    def limited_to(self, devices: int) -> Schedule:
        """Return this job, made smaller if it has more workers than there are devices."""
        if self.max_world_size <= devices:
            return self
        max_nodes = min(self.max_nodes, devices)
        nodes = tuple(node._replace(workers=min(node.workers, devices // max_nodes)) for node in self.nodes)
        return self._replace(min_nodes=min(self.min_nodes, max_nodes), max_nodes=max_nodes, nodes=nodes)

    def dumps(self) -> str:
        return json.dumps({"job": self})


def load_schedule(text: str) -> Schedule:
    """Read what ``Schedule.dumps`` has written. Raises ValueError."""
    try:
        it = decode(Schedule, json.dumps(json.loads(text)["job"]).encode())
    except ValueError as error:
        raise ValueError(f"not the schedule of a job: {error.__cause__}") from None
    traps = [node.trap for node in it.nodes if node.trap]
    unknown = {it.backend} - {*BACKENDS} | {event.kind for event in it.events} - {*EVENTS}
    unknown |= {trap.step for trap in traps} - {*STEPS} | {trap.fault for trap in traps} - {*FAULTS}
    if unknown:
        raise ValueError(f"unknown backend, event, step or fault {min(unknown)!r}")
    is_small = len(it.nodes) <= MAX_NODES and len(it.events) <= MAX_EVENTS and it.max_nodes <= MAX_NODES
    if not (is_small and 1 <= it.min_nodes <= it.max_nodes and all(0 < n.workers <= MAX_WORKERS for n in it.nodes)):
        raise ValueError(f"a job has 1 to {MAX_NODES} nodes of 1 to {MAX_WORKERS} workers, and {MAX_EVENTS} events")
    return it
