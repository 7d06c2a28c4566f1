"""What a test can do to a job, and what it can see of it.

A cluster runs one job. It starts nodes, injects faults and lets time pass. It shows only what a user could see: the
results of ``next_rendezvous``, the workers, the agents' exit codes and their logs. It knows nothing of a backend's
protocol, and it checks nothing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from enum import Enum
from typing import Any, NamedTuple, TypeVar

_ClusterT = TypeVar("_ClusterT", bound="Cluster")


class ClusterError(Exception):
    """The cluster itself has failed. That says nothing about the job."""


class _Kind(str, Enum):
    def __repr__(self) -> str:
        """Spell the member as code, so that the rules that hypothesis prints can be pasted into a test."""
        return f"{type(self).__name__}.{self.name}"


class _PrintedBriefly:
    def _repr_pretty_(self: Any, printer: Any, is_cycle: bool) -> None:
        """Let hypothesis print a dataclass in one line, without the fields that have their defaults."""
        given = (each.name for each in fields(self) if getattr(self, each.name) != each.default)
        printer.text(f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in given)})")


class NodeKind(_Kind):
    """What runs on a node. A job has either agents or bare handlers."""

    AGENT = "agent"
    HANDLER = "handler"
    """rallypoint's rendezvous handler, without an agent or workers. The schedule calls its methods."""
    PYTORCH_HANDLER = "pytorch handler"
    """PyTorch's own handler for the same protocol."""
    PYTORCH_HANDLER_ON_OUR_BACKEND = "pytorch handler on our backend"
    """For rallypoint-etcd-v2: PyTorch's dynamic handler, on what our ``create_backend`` returns."""
    FOREIGN_HANDLER = "foreign handler"
    """Any ``RendezvousHandler``, of which the test knows only PyTorch's interface."""


class EtcdRoute(_Kind):
    """What stands between the nodes and a simulated etcd, for the whole life of a job."""

    DIRECT = "direct"
    BUFFERED = "buffered"
    """A proxy holds back each reply until it is complete, which a watch of the v3 API never is."""
    NO_WATCHES = "no watches"
    """A proxy refuses every watch."""
    NO_EVENTS = "no events"
    """Watches start, but never report anything."""
    BAD_ENDPOINT = "bad endpoint"
    """The first of two endpoints answers but cannot serve, like a web server or a member without a leader."""
    BAD_ADDRESS = "bad address"
    """The endpoint is a name, and the first of its two addresses is like that."""
    LATE_EVENTS = "late events"
    """Watches report everything, but up to 0.4 s later than other replies come."""

    @property
    def hinders_watches(self) -> bool:
        return self in (EtcdRoute.BUFFERED, EtcdRoute.NO_WATCHES, EtcdRoute.NO_EVENTS, EtcdRoute.LATE_EVENTS)


class HostKind(_Kind):
    """What a node finds when it asks for its host's name, its process id and the time."""

    ORDINARY = "ordinary"
    ALIKE = "alike"
    """As in containers of one image, all have the same name and process id. They also seed ``random`` alike."""
    FALLING_PIDS = "falling pids"
    """A later node has a lower process id, which on the dynamic protocol gives it a lower rank."""
    SKEWED_CLOCKS = "skewed clocks"
    """The wall clocks differ by up to two hours."""


@dataclass(frozen=True)
class JobSpec(_PrintedBriefly):
    """The options that all nodes of a job pass to torchrun."""

    backend: str
    min_nodes: int
    max_nodes: int
    max_restarts: int = 0
    conf: Mapping[str, str] = field(default_factory=dict)
    """The entries of ``--rdzv-conf``."""
    collectives_hang: bool = False
    """Whether a collective hangs when a peer dies, as NCCL's can. Otherwise it fails, as gloo's does."""
    seed: int = 0
    """Decides the timing of a simulated cluster. A real cluster ignores it."""
    kind: NodeKind = NodeKind.AGENT
    """The kind of nodes that is under test. PyTorch's handlers may also take part in a job of ours."""
    store_members: int = 1
    """For bare handlers: whether etcd has 1 or 3 members."""
    bug: str = ""
    """For bare handlers: the name of a bug of ``tools/mutants/faults.py`` that is planted in ours."""
    workers: int = 1
    """For bare handlers on real hosts: how many workers of each member take part in the collectives."""
    route: EtcdRoute = EtcdRoute.DIRECT
    """Only a simulated cluster with etcd has other routes."""
    endpoints: int = 1
    """For simulated bare handlers: whether each node is given 1 or 2 endpoints of etcd."""
    hosts: HostKind = HostKind.ORDINARY
    """For simulated bare handlers: how the machines of our nodes differ from each other."""


@dataclass(frozen=True)
class NodeSpec(_PrintedBriefly):
    """How one node differs from the others."""

    workers: int = 1
    role: str = "default"
    host: str = ""
    """The name of an earlier node, on whose machine this one starts. By default, a node gets a new machine."""
    start_s: float = 0
    """How long its workers take before they connect to their peers."""
    stop_s: float = 0
    """How long its workers take to end after SIGTERM."""
    finish_s: float = 0
    """How long its workers go on after their last collective."""
    habits: str = ""
    """How each simulated worker spends ``stop_s``: values of ``Habit``, joined by commas and taken in turn."""
    conf: str = ""
    """A simulated node's own ``--rdzv-conf``, which goes before the job's."""
    kind: NodeKind = NodeKind.AGENT
    repeat_signal_s: float = 0
    """If it is not 0, a simulated agent gets SIGTERM again this long after the first, as from a wrapper script."""

    @property
    def options(self) -> dict[str, str]:
        entries = (entry.partition("=") for entry in self.conf.split(",") if entry)
        return {name: value for name, _, value in entries}


class FaultKind(_Kind):
    """What can go wrong. The first six kinds happen once, and most others last for ``Fault.seconds``."""

    FAIL_WORKER = "fail worker"
    """One worker of the node exits with an error."""
    KILL = "kill"
    """All processes of the node get SIGKILL, as when its container is killed. The machine closes their connections."""
    KILL_AGENT = "kill agent"
    """Only the agent gets SIGKILL."""
    KILL_GUARD = "kill guard"
    """Only the guard gets SIGKILL: the process that ends the workers of a dead or paused agent of rallypoint."""
    POWER_OFF = "power off"
    """The node's machine goes silent for good, and closes no connection."""
    TERMINATE = "terminate"
    """The agent gets SIGTERM."""
    PAUSE = "pause"
    """All threads of the agent stand still, as after SIGSTOP. Its workers go on."""
    BLOCK = "block"
    """Only the agent's main thread stands still, as on a full log pipe. Its heartbeats go on."""
    HANG_WORKER = "hang worker"
    """One worker of the node makes no progress and ignores SIGTERM."""
    ISOLATE = "isolate"
    """No packet reaches or leaves the node's machine."""
    CUT_STORE = "cut store"
    """The node cannot reach the rendezvous store, but it reaches everything else."""
    CUT_PEER = "cut peer"
    """No packet passes between the machines of the node and of ``Fault.peer``."""
    CUT_INBOUND = "cut inbound"
    """The node's packets arrive, but it receives none."""
    REJECT = "reject"
    """A firewall resets the connections of the node's machine, and rejects new ones in both directions.

    Machines that have this fault at the same time are behind one firewall, and reach each other.
    """
    REJECT_LIVENESS = "reject liveness"
    """A firewall does that only to the connections to the node's liveness port, so that its agent seems to be dead."""
    RESET = "reset"
    """All connections of the agent are reset, once."""
    LOSE_REPLY = "lose reply"
    """The store performs the node's next request, and the connection is reset in place of the reply."""
    DELAY_REPLY = "delay reply"
    """The store performs the node's next request, and the reply comes ``Fault.seconds`` late."""
    STORE_SLOW = "store slow"
    """Every reply of the store takes more than a second."""
    STORE_ERRATIC = "store erratic"
    """Any request or reply of any node can be late, split or lost, and notifications lag behind by up to 2 s."""
    STORE_REORDERING = "store reordering"
    """The store is erratic, and can perform a request up to 2 s after its sender has seen the connection fail."""
    STORE_PAUSE = "store pause"
    """The process that serves the store stands still."""
    STORE_FULL = "store full"
    """etcd is out of space, and refuses writes."""
    STORE_RESTART = "store restart"
    """etcd is down, and then starts again with its data."""
    FAIL_HEALTH = "fail health"
    """The node's health command fails from now on. The fault strikes when the agent next runs that command."""
    SAVE = "save"
    """One worker of the node writes a checkpoint."""
    MISFIT = "misfit"
    """A node starts that has this node's role, but another ``--nnodes``, ``node_unit`` or program."""
    LOSE_REQUEST = "lose request"
    """The request that is held at a bare handler's gate never reaches the store."""
    EXPIRE_LEASE = "expire lease"
    """The node's keep-alive, or its place in the queue, expires before its TTL."""
    STORE_EXPIRE_STATE = "store expire state"
    """The key with the state of the rendezvous expires before its TTL."""
    STORE_EXPIRE_RUN = "store expire run"
    """The directory with all keys of the run expires, if PyTorch's handler has given it a TTL."""
    STORE_KILL_LEADER = "store kill leader"
    """The leader of three members of etcd is killed, and starts again after the election."""
    STORE_CLEAR_HISTORY = "store clear history"
    """etcd forgets its past events, so that no earlier watch can go on."""
    HANG_ENDPOINT = "hang endpoint"
    """Of a simulated bare handler's two endpoints, the one in use accepts requests and answers none.

    When it recovers, it performs them all, even those whose sender has given up.
    """
    HANG_STORE = "hang store"
    """All endpoints of that node hang in this way."""
    LAG_ENDPOINT = "lag endpoint"
    """The member in use passes that node's requests on, but answers only reads that need no quorum, from old keys."""

    @property
    def is_of_store(self) -> bool:
        """Whether the fault strikes the store, and so needs no node."""
        return self.name.startswith("STORE_")


HANDLER_ONLY_FAULTS = frozenset(
    {FaultKind.LOSE_REQUEST, FaultKind.EXPIRE_LEASE, FaultKind.STORE_EXPIRE_STATE, FaultKind.STORE_EXPIRE_RUN}
    | {FaultKind.STORE_KILL_LEADER, FaultKind.STORE_CLEAR_HISTORY, FaultKind.HANG_ENDPOINT, FaultKind.HANG_STORE}
    | {FaultKind.LAG_ENDPOINT}
)


class KillPoint(str, Enum):
    """What ``Fault.at_request`` counts until a bare handler is killed. It is given as ``Fault.within``."""

    BEFORE = "before request"
    AFTER = "after request"
    JOINED = "joined"
    """``next_rendezvous`` has returned."""
    GATHERED = "gathered"
    """The members of its round have run their collectives."""


@dataclass(frozen=True)
class Fault(_PrintedBriefly):
    """One fault. Those of the store need no ``node``."""

    kind: FaultKind
    node: str = ""
    seconds: float = 0
    peer: str = ""
    at_request: int = 0
    """If it is not 0, the fault waits until the node sends that many more requests, and strikes at the last one."""
    within: str = ""
    """With ``at_request``: count only the requests that are sent in this phase, action or Python function."""
    worker: int = 0
    """Which simulated worker fails or saves, counted from the node's last one."""
    exit_code: int = 1
    """What a simulated worker fails with. As in a shell, 128 plus a number stands for that signal."""


class Outcome(str, Enum):
    """Why a worker has ended."""

    FINISHED = "finished"
    """It has exited with 0."""
    FAILED = "failed"
    """It has exited with an error because the test told it to."""
    LOST_PEER = "lost peer"
    """It has exited with an error because a collective or the connection to its peers failed."""
    STOPPED = "stopped"
    """A signal has ended it, or its machine has lost power."""


@dataclass
class Worker:
    """One training process and what has happened to it so far. Times are those of ``Cluster.now``."""

    node: str
    pid: int
    environment: Mapping[str, str]
    started_at: float
    connected_at: float | None = None
    """When it completed its first collective."""
    token: str = ""
    """What it received in that collective: a value that rank 0 made up. Workers with one token are one group."""
    ended_at: float | None = None
    """When it ended. A cluster that cannot know this gives the last time at which the worker was surely alive."""
    outcome: Outcome | None = None

    @property
    def is_running(self) -> bool:
        return self.ended_at is None

    @property
    def rank(self) -> int:
        return int(self.environment["RANK"])

    @property
    def world_size(self) -> int:
        return int(self.environment["WORLD_SIZE"])


@dataclass(frozen=True)
class Join:
    """What one call of ``next_rendezvous`` has returned to an agent. Times are those of ``Cluster.now``."""

    node: str
    called_at: float
    returned_at: float
    rank: int
    world_size: int
    host: str
    port: int
    round: int | None = None
    """The number of its round, if the handler tells it."""
    counter_before: int = 0
    counter_after: int = 0
    """The values of a counter in the returned store, by which ``jobs/joins.py`` recognizes that store."""


class LogLine(NamedTuple):
    """One line of an agent's log, or of the cluster's own about a fault or a worker."""

    time: float
    node: str
    text: str


class Cluster(ABC):
    """The machines, the store and the nodes of one job. Close it, or use it in a ``with`` statement."""

    poll_s = 0.05
    """How often ``wait_until`` tests its condition."""
    slack_s = 0.0
    """What a test adds to each time limit, for starting processes and for a busy machine."""
    is_simulated = False
    """Whether waiting costs nothing, runs repeat exactly, and ``Fault.at_request`` works."""

    def __init__(self, job: JobSpec) -> None:
        self.job = job

    @property
    @abstractmethod
    def supported_faults(self) -> frozenset[FaultKind]:
        """The faults that ``inject`` accepts for this job."""

    @property
    @abstractmethod
    def store_node(self) -> str | None:
        """The latest node whose agent hosts the rendezvous store, or None if the store is a server of its own."""

    @property
    @abstractmethod
    def now(self) -> float:
        """The seconds since the cluster was created."""

    @abstractmethod
    def start_node(self, name: str, spec: NodeSpec = NodeSpec()) -> None:
        """Start an agent under a new name. If an agent hosts the store, it does so on the first node's machine."""

    @abstractmethod
    def inject(self, fault: Fault) -> None:
        """Begin a fault and return at once. The cluster ends it after ``fault.seconds``, while time advances."""

    @abstractmethod
    def finish_training(self) -> None:
        """Let the workers of each complete group, from now on, do a last collective and exit with 0."""

    @abstractmethod
    def advance(self, seconds: float) -> None:
        """Let this much time pass."""

    @abstractmethod
    def workers(self) -> Sequence[Worker]:
        """Return all workers that have ever started, in the order of their starts."""

    def joins(self) -> Sequence[Join]:
        """Return all results of the agents' ``next_rendezvous``, if this cluster can see them."""
        return ()

    @abstractmethod
    def exit_codes(self) -> Mapping[str, int]:
        """Return the exit codes of the agents that have ended. A signal's number is negative."""

    @abstractmethod
    def logs(self) -> Sequence[LogLine]:
        """Return the logs of all nodes, in the order of time."""

    @abstractmethod
    def close(self) -> None:
        """End every process of the cluster. ``workers``, ``exit_codes`` and ``logs`` still work afterwards."""

    def __enter__(self: _ClusterT) -> _ClusterT:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Let time pass until the condition is true, and return whether that happened in time."""
        deadline = self.now + timeout_s
        while not condition():
            if self.now >= deadline:
                return False
            self.advance(self.poll_s)
        return True

    def training_nodes(self) -> list[str]:
        """Return the nodes of the latest group whose workers are all connected and running, by rank, or no nodes."""
        groups: dict[str, list[Worker]] = {}
        for worker in self.workers():
            if worker.token and worker.is_running:
                groups.setdefault(worker.token, []).append(worker)
        for group in reversed(groups.values()):
            if len(group) == group[0].world_size:
                return list(dict.fromkeys(worker.node for worker in sorted(group, key=lambda worker: worker.rank)))
        return []

    def timeline(self) -> str:
        """Return the logs of all nodes as one text."""
        return "\n".join(f"{line.time:9.3f} {line.node:>5} | {line.text}" for line in self.logs())
