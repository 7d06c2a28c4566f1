"""What the machine must know of a backend of torchrun. Each protocol's file lists its own in ``BACKENDS``.

May live here: what all of them have to say. Must not live here: anything that only one of them does.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl import torchrun
from rallypoint.live.machine.judge import Judge, RunSnapshot
from rallypoint.live.machine.script import KINDS, Script
from rallypoint.live.machine.seat import AppliedWrite, NodeController, NodeGate
from rallypoint.live.machine.servers import PREFIX
from rallypoint.live.model_walks.coverage import Coverage
from rallypoint.live.proxies.proxy import Exchange
from rallypoint.live.traces.files import Source
from rallypoint.live.traces.record import History


class Backend(ABC):
    """One run, as seen from outside its workers. A fault that a backend does not have does nothing there."""

    name: ClassVar[str]
    options: ClassVar[Mapping[str, Any]]  # of its handlers
    ttl: ClassVar[float]  # seconds after which a silent worker is lost
    closed_ttl: ClassVar[float] = math.inf
    lag: ClassVar[float] = 0.0  # seconds by which a handler's answer may be behind the server
    rare: ClassVar[tuple[str, ...]]  # steps that take seconds, or leave little of a run
    uncounted: ClassVar[tuple[str, ...]] = ()  # what has no floor here
    kinds: ClassVar[tuple[str, ...]] = KINDS  # of workers
    fails_later: ClassVar[bool] = False  # PyTorch's defects show when its workers meet again, not amid a meeting
    listens: ClassVar[bool] = False  # something listens on every address: it needs a network of its own
    server_type: ClassVar[Any]  # of ``servers.py``
    door_type: ClassVar[type[NodeGate]] = NodeGate
    judge_type: ClassVar[type[Judge]] = Judge

    def __init__(self, server: Any, run_id: str, script: Script, prefix: str = PREFIX) -> None:
        self.server = server
        self.prefix = prefix
        self.run_id = run_id
        self.judge = self.judge_type(script.min_workers, script.max_workers, self.closed_ttl)

    @classmethod
    def ours(cls, parameters: RendezvousParameters) -> Any:
        """Our handler, in a worker's process."""
        return getattr(torchrun, cls.name.replace("-", "_"))()(parameters)

    @classmethod
    def theirs(cls, parameters: RendezvousParameters, on_version: Any) -> Any:
        """PyTorch's own handler, in a worker's process. It calls ``on_version`` with each version that it meets in."""
        raise NotImplementedError

    def handler_options(self) -> Mapping[str, Any]:
        return self.options

    @abstractmethod
    def sight(self) -> RunSnapshot:
        """What the server holds now."""

    @abstractmethod
    def matters(self, seat: NodeController, exchange: Exchange) -> bool:
        """The place of this request among those of the others matters: it is held. Asked by the doors' threads."""

    @abstractmethod
    def wrote(self, seat: NodeController, wrote: AppliedWrite) -> None:
        """The server has carried out a write."""

    @abstractmethod
    def waits(self, seat: NodeController) -> bool:
        """It waits for something that has not happened yet."""

    def version(self, seat: NodeController, number: int) -> int:
        """Which version a worker means by this number."""
        return number

    def can_prove(self, seat: NodeController) -> bool:
        """The store that this member was given is still of use."""
        return True

    def keeps(self, lease: str) -> bool:
        """The server has this lease (``Seat.lease``)."""
        return False

    def expire(self, what: str) -> bool:
        """End a lease, the "document" or the "directory" before its time; it was there."""
        return False

    def restarted(self) -> None:
        self.judge.restarts += 1

    def history(self, source: Source) -> History:
        """What a worker has recorded, with what only its door has seen."""
        return list(source.history)

    def cover(self, coverage: Coverage, rules: Any, histories: Sequence[History]) -> None:
        """Add a run that the model has accepted, if the table is about this protocol."""
        return
