"""The process of one bare handler. It makes the calls that it is sent, and reports their results."""

from __future__ import annotations

import gc
import itertools
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.rendezvous import RendezvousError, RendezvousParameters

from rallypoint.impl.core import trace
from rallypoint.impl.core.driver import ProtocolDriver
from rallypoint.impl.etcd_rendezvous_backend import create_backend
from rallypoint.live.mutants.faults import inject_fault
from rallypoint.npu.pool import start_allowance
from rallypoint.npu.worker import prove
from rallypoint.testing.cluster import Fault, KillPoint, NodeKind
from rallypoint.testing.handlers.backend_calls import BackendCall
from rallypoint.testing.handlers.dynamic import create_dynamic_handler
from rallypoint.testing.handlers.monitor import CallError
from rallypoint.testing.handlers.registry import PROTOCOLS

GATHER_TIMEOUT_S = {"cpu": 8.0, "npu": 12.0}
BROKEN_GATHER_TIMEOUT_S = 1.0


class HandlerConfig(NamedTuple):
    kind: NodeKind
    parameters: Mapping[str, Any]
    environment: Mapping[str, str]
    device: str = "cpu"
    bug: str = ""


def serve_calls(config: HandlerConfig, pipe: Connection) -> None:
    os.environ.update(config.environment)
    with inject_fault(config.bug or None):
        _HandlerProcess(config, pipe).serve()


def _observe(owner: type, method: str, observer: Callable[..., object]) -> None:
    """Pass the result and the arguments of every later call to the observer."""
    original = getattr(owner, method)

    def call(*arguments: Any) -> Any:
        result = original(*arguments)
        observer(result, *arguments)
        return result

    setattr(owner, method, call)


class _HandlerProcess:
    def __init__(self, config: HandlerConfig, pipe: Connection) -> None:
        self._config = config
        self._pipe = pipe
        self._info: Any = None
        self._round = 0
        self._kill_countdowns: Counter[str] = Counter()
        self._backend_calls = itertools.count()
        self._lock = threading.Lock()
        _observe(trace.Trace, "record_request", lambda _, traced, request: self._on_request(traced, request))
        _observe(trace.Trace, "record_reply", lambda _, traced, *reply: self._on_request(traced, None))
        _observe(trace.Trace, "record_joined", lambda _, traced, number, *rest: self._on_round(number))
        _observe(ProtocolDriver, "renew", self._on_renewal)

    def serve(self) -> None:
        while message := self._pipe.recv():
            if isinstance(message, Fault):
                self._kill_countdowns[message.within or KillPoint.BEFORE] = message.at_request
                continue
            try:
                result = getattr(self, message)()
            except Exception as error:
                result = CallError(type(error).__name__, str(error)[:500], isinstance(error, RendezvousError))
            self._report("result", result)

    def _report(self, event: str, value: Any = None) -> None:
        with self._lock:
            self._pipe.send((event, value))

    def _on_request(self, traced: trace.Trace, request: Any) -> None:
        """The process kills itself, so that the moment is exact even while all nodes run freely."""
        if traced.kind() == trace.MEET:
            point = KillPoint.AFTER if request is None else KillPoint.BEFORE
            self._kill_countdowns[point] -= 1
            if self._kill_countdowns[point] == 0:
                self._report("killed")
                os.kill(os.getpid(), signal.SIGKILL)
            self._report("request", request)

    def _on_renewal(self, is_alive: bool, driver: object, lease: Any, deadline: float) -> None:
        if is_alive and getattr(lease, "guard", None) is None:  # A lease with a guard is that of the shared state.
            self._report("renewed")

    def _on_round(self, number: str | int) -> None:
        self._round = int(number)

    @cached_property
    def _handler(self) -> Any:
        parameters = RendezvousParameters(local_addr="127.0.0.1", **self._config.parameters)
        if self._config.kind is NodeKind.HANDLER:
            return PROTOCOLS[parameters.backend].create_handler(parameters)
        if self._config.kind is NodeKind.PYTORCH_HANDLER:
            return PROTOCOLS[parameters.backend].create_pytorch_handler(parameters, self._on_round)
        backend, store = create_backend(parameters)
        for method in ("get_state", "set_state"):
            setattr(backend, method, partial(self._call_backend, getattr(backend, method)))
        return create_dynamic_handler(backend, store, parameters, self._on_round)

    def _call_backend(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Report the call before it is made, too, because other nodes can see its effect before it returns."""
        number, call = next(self._backend_calls), BackendCall(*arguments)
        self._report("backend call", (number, call))
        result = method(*arguments)
        self._report("backend call", (number, call._replace(has_returned=True, result=result)))
        return result

    def next_rendezvous(self) -> tuple[int, int, int, str]:
        info = self._info = self._handler.next_rendezvous()
        store = info.bootstrap_store_info
        return self._round, info.rank, info.world_size, f"{store.master_addr}:{store.master_port}"

    def gather(self) -> dict[str, Any]:
        """Use the round's store for an all-gather of (round, rank, world size), and an all-reduce of rank + 1."""
        info, device = self._info, self._config.device
        with suppress(dist.DistNetworkError):
            info.store.check(["any"])  # The client of a TCPStore notices a reset only at its next request.
        seconds = GATHER_TIMEOUT_S[device] + start_allowance(device)
        rows = prove(device, info.store, info.rank, info.world_size, self._round, seconds)
        timeout = timedelta(seconds=seconds)
        group: Any = dist.ProcessGroupGloo(PrefixStore("sum", info.store), info.rank, info.world_size, timeout)
        total = torch.tensor([info.rank + 1])
        group.allreduce([total]).wait()
        return {"rows": [list(row) for row in rows], "sum": int(total.item())}

    def gather_with_dead_peer(self) -> None:
        """The attempt must end, and leave the process fit for its next group."""
        info = self._info
        with suppress(RuntimeError, LookupError, ValueError):
            prove(self._config.device, info.store, info.rank, info.world_size, self._round, BROKEN_GATHER_TIMEOUT_S)

    def num_nodes_waiting(self) -> int:
        return int(self._handler.num_nodes_waiting())

    def is_closed(self) -> bool:
        return bool(self._handler.is_closed())

    def leave(self) -> None:
        self._info = None
        if self._config.kind is NodeKind.HANDLER:
            self._handler._rdzv_impl.leave()
        else:  # PyTorch's handlers have no such method. Their threads end when they are collected.
            vars(self).pop("_handler", None)
            gc.collect()

    def set_closed(self) -> None:
        self._handler.set_closed()

    def shutdown(self) -> bool:
        return bool(self._handler.shutdown())
