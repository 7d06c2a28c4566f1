"""What the harness needs to know of a backend: how to create its handlers, and what its keys and requests mean."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, TypeAlias

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.testing.cluster import FaultKind, JobSpec
from rallypoint.testing.handlers.gate import AppliedWrite, NodeGate
from rallypoint.testing.handlers.monitor import Monitor, Snapshot
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.traces.files import Source
from rallypoint.testing.traces.record import History

Clock: TypeAlias = Callable[[], float]
Importer: TypeAlias = Callable[[str], Any]
"""Returns a module by its name. A simulated node gets the simulation's copy."""
PYTORCH_RENDEZVOUS = "torch.distributed.elastic.rendezvous"
CLOSING_LIMIT_S = 10.0


class Protocol(ABC):
    """One run, as it looks from outside its nodes."""

    default_conf: ClassVar[Mapping[str, Any]]
    default_heartbeat: ClassVar[Mapping[str, str]] = {"keep_alive_ttl": "10"}
    """The options that give a job the manual's heartbeat timeout."""
    has_extra_data: ClassVar[bool] = False
    failure_replaces_outcome: ClassVar[bool] = True
    """Whether a member's failure still becomes the outcome of a run that is closed."""
    standby_times_out: ClassVar[bool] = True
    operations_beyond_deadline: ClassVar[int] = 0
    """How many unanswered operations a call can still wait for when its deadline has passed."""
    heartbeats_race: ClassVar[bool] = False
    """Whether a heartbeat can be late because it loses a race with the other nodes' writes."""
    poll_interval_s: ClassVar[float] = 0.0
    """How late a node that has waited for long learns that its round is complete."""
    answer_lag_s: ClassVar[float] = 0.0
    """How far the answer of a handler may be behind the store."""
    closing_lag_s: ClassVar[float] = 0.0
    """The same for ``is_closed``, if etcd answers."""
    expiries: ClassVar[tuple[FaultKind, ...]] = ()
    """The faults that ``expire`` accepts."""
    stretches_ttl: ClassVar[bool] = False
    """Whether the nodes themselves decide who is lost, and wait longer for that on a slow store."""
    has_pytorch_handler: ClassVar[bool] = True
    pytorch_fails_on_rejoin: ClassVar[bool] = False
    """Whether PyTorch's defects show only in a later round, and not in the order of requests."""
    needs_own_network: ClassVar[bool] = False
    """Whether something listens on every address."""
    server_type: ClassVar[Any]
    gate_type: ClassVar[type[NodeGate]] = NodeGate
    monitor_type: ClassVar[type[Monitor]] = Monitor

    def __init__(self, server: Any, run_id: str, job: JobSpec, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self.server = server
        self.run_id = run_id
        self.conf = {"last_call_timeout": 0, **self.default_conf, **job.conf}
        self.closed_ttl_s = float(self.conf.get("closed_ttl", math.inf))
        self.monitor = self.monitor_type(job, self.closed_for_s)

    @property
    def ttl_s(self) -> float:
        """After this time, a silent node is lost."""
        return float(self.conf["keep_alive_ttl"])

    @property
    def closed_for_s(self) -> float:
        """After this time, a closed run that all nodes have left is gone."""
        return self.closed_ttl_s

    def closing_limit_s(self, options: Mapping[str, str]) -> float:
        """Return for how long a node with these options tries to close the run."""
        return min(CLOSING_LIMIT_S, float(options.get("join_timeout", math.inf)))

    def forming_round_expiry(self) -> tuple[float, float] | None:
        """Return when the state of the round that is forming was written and its TTL, or None if it has none."""
        return None

    def names_absent_nodes(self) -> bool:
        """Return whether new nodes must first find out that earlier ones are gone. Ask this while no node joins."""
        return False

    def takes_others_for_absent(self) -> bool:
        """Return whether a new node may do so until their next heartbeats, because its clock is ahead."""
        return False

    def read_extra_data(self, round_number: int) -> Mapping[str, str]:
        return {}

    def note_expired_run(self) -> None:  # noqa: B027
        """Note that the store has forgotten the run."""

    @classmethod
    def create_handler(cls, parameters: RendezvousParameters, module: Importer) -> Any:
        return getattr(module("rallypoint.impl.agent.torchrun"), parameters.backend.replace("-", "_"))()(parameters)

    @classmethod
    def create_pytorch_handler(
        cls, parameters: RendezvousParameters, module: Importer, on_round: Callable[[Any], Any]
    ) -> Any:
        """Create PyTorch's handler, which calls ``on_round`` with the number of each round that it joins."""
        raise NotImplementedError

    @abstractmethod
    def read_snapshot(self) -> Snapshot: ...

    @abstractmethod
    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Does the place of this request among those of other nodes matter? The threads of the gates call this."""

    @abstractmethod
    def note_write(self, node: HandlerNode, write: AppliedWrite) -> None: ...

    @abstractmethod
    def is_waiting(self, node: HandlerNode) -> bool:
        """Does the node wait for something that has not happened yet?"""

    @abstractmethod
    def has_lease(self, lease: str) -> bool: ...

    def expire(self, kind: FaultKind, lease: str) -> bool:
        """Remove something before its TTL is over, and return whether it was there."""
        return False

    def unique_round(self, node: HandlerNode, number: int) -> int:
        """Return a number that no other round has, even if the store has begun to count anew."""
        return number

    def can_gather(self, node: HandlerNode) -> bool:
        """Is the store that this member has got still of use?"""
        return True

    def note_restart(self) -> None:
        self.monitor.store_restarted = True

    def complete_trace(self, source: Source) -> History:
        """Return what a node has recorded, together with what only its gate has seen."""
        return list(source.history)
