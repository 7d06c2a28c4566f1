"""One worker process: it calls what it is told to call on its handler, and reports what came of it.

Ours is made as torchrun makes it, and is traced. May live here: calls and reports. Must not live here: judgement.
"""

from __future__ import annotations

import contextlib
import datetime
import gc
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.rendezvous import RendezvousError, RendezvousParameters

from rallypoint.impl.core import trace
from rallypoint.impl.core.driver import ProtocolDriver
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.script import UPSTREAM
from rallypoint.live.mutants import faults
from rallypoint.npu.pool import start_allowance
from rallypoint.npu.worker import prove

GROUP = {"cpu": 8.0, "npu": 12.0}  # seconds for a group to form and gather, apart from the start of its devices
IN_VAIN = 1.0  # seconds for one that has lost a member
BACKENDS = backends()


def observe_calls(kind: type, method: str, then: Callable[..., object]) -> None:
    """Pass the result and the arguments of every later call to ``then``."""
    original = getattr(kind, method)

    def call(*arguments: Any) -> Any:
        result = original(*arguments)
        then(result, *arguments)
        return result

    setattr(kind, method, call)


class RemoteNode:
    """A node in a process of its own that follows the player's commands. ``main`` describes ``job``."""

    def __init__(self, job: dict[str, Any], pipe: Connection) -> None:
        self.job = job
        self.pipe = pipe
        self.info: Any = None
        self.version = 0
        self._moments: Counter[str] = Counter()
        self._lock = threading.Lock()
        observe_calls(trace.Trace, "record_request", lambda _, traced, request: self._asks(traced, "before", request))
        observe_calls(trace.Trace, "record_reply", lambda _, traced, *reply: self._asks(traced, "after", None))
        observe_calls(trace.Trace, "record_joined", lambda _, traced, version, *rest: self._note(version))
        observe_calls(ProtocolDriver, "renew", self._renewed)

    def tell(self, event: str, about: Any = None) -> None:
        with self._lock:
            self.pipe.send((event, about))

    def run(self) -> None:
        """Obey until this process is killed."""
        while call := self.pipe.recv():
            try:
                value = getattr(self, call)()
            except Exception as error:
                kind, documented = type(error).__name__, isinstance(error, RendezvousError)
                self.tell("raised", {"kind": kind, "documented": documented, "text": str(error)[:500]})
            else:
                self.tell("returned", value)

    def _asks(self, traced: trace.Trace, moment: str, request: Any) -> None:
        """A doomed worker dies by its own hand, so that the moment is exact while all run at once."""
        if traced.kind() == trace.MEET:
            self._moments[moment] += 1
            if self.job["fate"] == f"{moment} {self._moments[moment]}":
                self.tell("dies")
                os.kill(os.getpid(), signal.SIGKILL)
            self.tell("asks", request)

    def _renewed(self, alive: bool, _: object, lease: Any, deadline: float) -> None:
        if alive and getattr(lease, "guard", None) is None:  # its own, not the document's
            self.tell("renewed")

    def _note(self, version: str | int) -> None:
        self.version = int(version)

    @cached_property
    def handler(self) -> Any:
        parameters = RendezvousParameters(local_addr="127.0.0.1", **self.job["parameters"])
        if self.job["kind"] == UPSTREAM:
            return BACKENDS[parameters.backend].theirs(parameters, self._note)
        return BACKENDS[parameters.backend].ours(parameters)

    # --- calls --------------------------------------------------------------------------------------------------------

    def meet(self) -> tuple[int, int, int, str]:
        """next_rendezvous: version, rank, world size and address."""
        info = self.info = self.handler.next_rendezvous()
        store = info.bootstrap_store_info
        return self.version, info.rank, info.world_size, f"{store.master_addr}:{store.master_port}"

    def prove(self) -> dict[str, Any]:
        """Over the returned store: an all-gather of (version, rank, world size), and the sum of all ranks + 1."""
        info, device = self.info, self.job["device"]
        with contextlib.suppress(dist.DistNetworkError):
            info.store.check(["any"])  # a TCPStore's client learns of a cut by the next request
        seconds = GROUP[device] + start_allowance(device)
        rows = prove(device, info.store, info.rank, info.world_size, self.version, seconds)
        timeout = datetime.timedelta(seconds=seconds)
        group: Any = dist.ProcessGroupGloo(PrefixStore("sum", info.store), info.rank, info.world_size, timeout)
        total = torch.tensor([info.rank + 1])
        group.allreduce([total]).wait()
        return {"rows": [list(row) for row in rows], "sum": int(total.item())}

    def prove_in_vain(self) -> None:
        """A member is dead. That is to end, and to leave the process fit for its next group."""
        with contextlib.suppress(RuntimeError, LookupError, ValueError):
            prove(self.job["device"], self.info.store, self.info.rank, self.info.world_size, self.version, IN_VAIN)

    def look(self) -> int:
        return int(self.handler.num_nodes_waiting())

    def is_closed(self) -> bool:
        return bool(self.handler.is_closed())

    def leave(self) -> None:
        """Give up membership. PyTorch's handlers have no word for it but to go out of use."""
        self.info = None
        if self.job["kind"] == UPSTREAM:
            vars(self).pop("handler", None)
            gc.collect()  # which ends their threads
        else:
            self.handler._rdzv_impl.leave()

    def close(self) -> None:
        self.handler.set_closed()

    def shutdown(self) -> bool:
        return bool(self.handler.shutdown())


def main(job: dict[str, Any], pipe: Connection) -> None:
    """``job``: kind and fate (as of ``Seat``), device ("cpu" or "npu"), parameters (torch's), environment (what is
    added to it), fault (a name of ``faults.FAULTS`` or None, for ours)."""
    os.environ.update(job["environment"])
    with faults.inject_fault(None if job["kind"] == UPSTREAM else job["fault"]):
        RemoteNode(job, pipe).run()
