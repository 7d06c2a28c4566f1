"""What the harness needs to know of a backend: how to create its handlers, and what its keys and requests mean."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, TypeAlias

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.testing.cluster import FaultKind, JobSpec
from rallypoint.testing.handlers.events import StoredRun
from rallypoint.testing.handlers.gate import AppliedWrite, NodeGate
from rallypoint.testing.handlers.margins import CLOSING_LIMIT_S, JOIN_TIMEOUT_S, LATE_EXPIRY_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.traces.files import Source
from rallypoint.testing.traces.record import History

FACTORIES = {
    "rallypoint-etcd": ("etcd_rendezvous", "create_rdzv_handler"),
    "rallypoint-etcd3": ("etcd_rendezvous", "create_etcd3_handler"),
    "rallypoint-etcd-v2": ("dynamic_rendezvous", "create_etcd_v2_handler"),
    "rallypoint-c10d": ("dynamic_rendezvous", "create_c10d_handler"),
}
"""The module of ``impl/`` and the function that create the handler of each backend."""
Importer: TypeAlias = Callable[[str], Any]
"""Returns a module by its name. A simulated node gets the simulation's copy."""
OnRound: TypeAlias = Callable[[Any], Any]
"""A handler of PyTorch calls it with the number of each round that it joins."""
PYTORCH_RENDEZVOUS = "torch.distributed.elastic.rendezvous"


@dataclass(eq=False)
class HandlerProtocol(ABC):
    """One run, as it looks from outside its nodes."""

    server: Any
    run_id: str
    job: JobSpec
    clock: Callable[[], float] = time.monotonic

    default_conf: ClassVar[Mapping[str, Any]]
    default_heartbeat: ClassVar[Mapping[str, str]] = {"keep_alive_ttl": "10"}
    """The options that give a job the manual's heartbeat timeout."""
    known_defects: ClassVar[Sequence[tuple[str, str, str]]] = ()
    is_etcd_rendezvous: ClassVar[bool] = False
    """Whether this is the protocol of PyTorch's ``EtcdRendezvousHandler``, which alone has extra data."""
    only_rank_0_sees_losses: ClassVar[bool] = False
    """Whether the other members learn of a lost one only when their round ends."""
    failure_replaces_outcome: ClassVar[bool] = True
    """Whether a member's failure still becomes the outcome of a run that is closed."""
    answer_lag_s: ClassVar[float] = 0.0
    """How far the answer of a handler may be behind the store."""
    closing_lag_s: ClassVar[float] = 0.0
    """The same for ``is_closed``, if etcd answers."""
    expiries: ClassVar[tuple[FaultKind, ...]] = ()
    """The faults that ``expire`` accepts."""
    state_losses: ClassVar[tuple[FaultKind, ...]] = ()
    """The faults after which the store counts its rounds anew."""
    stretches_ttl: ClassVar[bool] = False
    """Whether the nodes themselves decide who is lost, and wait longer for that on a slow store."""
    has_pytorch_handler: ClassVar[bool] = True
    needs_own_network: ClassVar[bool] = False
    """Whether something listens on every address."""
    server_type: ClassVar[Any]
    gate_type: ClassVar[type[NodeGate]] = NodeGate

    def __post_init__(self) -> None:
        self.conf = {"last_call_timeout": 0, **self.default_conf, **self.job.conf}
        self.closed_ttl_s = float(self.conf.get("closed_ttl", math.inf))

    @property
    def join_timeout_s(self) -> float:
        return float(self.conf.get("join_timeout", JOIN_TIMEOUT_S))

    @property
    def ttl_s(self) -> float:
        """After this time, a silent node is lost."""
        return float(self.conf["keep_alive_ttl"])

    @property
    def lease_gone_s(self) -> float:
        """After this time, a lease that nobody renews must be gone, even if etcd is late."""
        return self.ttl_s + LATE_EXPIRY_S

    @property
    def closed_for_s(self) -> float:
        """After this time, a closed run that all nodes have left is gone."""
        return self.closed_ttl_s

    @property
    def closing_limit_s(self) -> float:
        """For so long, a node tries to close the run."""
        return min(CLOSING_LIMIT_S, self.join_timeout_s)

    def read_extra_data(self, round_number: int) -> Mapping[str, str]:
        return {}

    def forget_rounds(self) -> None:  # noqa: B027
        """Note that the store has lost the run, or that it has expired."""

    @classmethod
    def create_handler(cls, parameters: RendezvousParameters, module: Importer) -> Any:
        name, function = FACTORIES[parameters.backend]
        return getattr(module(f"rallypoint.impl.{name}"), function)(parameters)

    @classmethod
    def create_pytorch_handler(cls, parameters: RendezvousParameters, module: Importer, on_round: OnRound) -> Any:
        raise NotImplementedError

    @abstractmethod
    def read_run(self) -> StoredRun: ...

    @abstractmethod
    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Does the place of this request among those of other nodes matter? The threads of the gates call this."""

    @abstractmethod
    def note_write(self, node: HandlerNode, write: AppliedWrite) -> dict[str, Any]:
        """Return what the write means, as further fields of the event ``Wrote``."""

    @abstractmethod
    def is_waiting(self, node: HandlerNode, silent_s: float) -> bool:
        """Does the node wait for something that has not happened? It has had no request held for ``silent_s``."""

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

    def complete_trace(self, source: Source) -> History:
        """Return what a node has recorded, together with what only its gate has seen."""
        return list(source.history)
