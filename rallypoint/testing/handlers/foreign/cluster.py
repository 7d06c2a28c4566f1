"""Runs foreign handlers as processes, each behind a relay to the endpoint that the test can cut."""

from __future__ import annotations

import os
import pickle
import secrets
import socket
import sys
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from importlib import import_module
from multiprocessing.connection import wait
from typing import Any, NamedTuple

from torch.distributed.elastic.rendezvous import RendezvousError, RendezvousParameters

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.model.errors import UnusableError
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.gate import NodeGate
from rallypoint.testing.handlers.hosts import LOOPBACK_NETWORK
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import HandlerConfig, HandlerProcess, gather_timeout
from rallypoint.testing.handlers.protocol import HandlerProtocol
from rallypoint.testing.schedule import Method

CALL_S = 15.0  # A call that waits for no other node ends within this time.
ARRIVALS_KEY, TOKEN_KEY = "rallypoint_arrivals", "rallypoint_round"


class Subject(NamedTuple):
    """The handler under test. The fields are those of ``ForeignMachine``, in a form that a node can be sent."""

    pickled_factory: bytes
    module: str
    """The module of the machine, which may register the backend."""
    search_path: tuple[str, ...]
    endpoint: str
    address: tuple[str, int] | None
    """The host and the port of the endpoint, if it has that form."""
    absence_s: float
    recovery_s: float
    faults: tuple[()] = ()
    """No fault strikes the user's server."""


class FactoryError(Exception):
    """A handler could not be created."""


class ForeignProcess(HandlerProcess):
    def __init__(self, subject: Subject, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._subject = subject
        del os.environ[TRACE_VARIABLE]  # The handler may wrap one of ours.

    def _create_handler(self) -> Any:
        sys.path[:] = self._subject.search_path
        try:
            import_module(self._subject.module)
            return pickle.loads(self._subject.pickled_factory)(RendezvousParameters(**self._config.parameters))
        except RendezvousError:
            raise
        except Exception as error:
            raise FactoryError(f"{type(error).__name__}: {error}") from error

    def next_rendezvous(self, *timeout: float) -> tuple[int, int, int, str, int]:
        """The first node that gets a store writes a random token to it, which stands for the number of the round."""
        try:
            info = self._info = self._handler.next_rendezvous()
        except RendezvousError as error:  # The promises know only PyTorch's classes.
            base = next(it for it in type(error).__mro__ if it.__module__ == RendezvousError.__module__)
            raise base(str(error)) from error
        if info.store.add(ARRIVALS_KEY, 1) == 1:
            info.store.set(TOKEN_KEY, str(secrets.randbits(31)))
        info.store.wait([TOKEN_KEY], timedelta(seconds=CALL_S))
        self._round, master = int(info.store.get(TOKEN_KEY)), info.bootstrap_store_info
        host, port = (master.master_addr, master.master_port) if master else ("", 0)
        return self._round, info.rank, info.world_size, host, port

    def gather(self, idle_s: float = 0.0) -> Any:
        """The workers try the master address only if it is a node's own. A name of the machine fits every node."""
        master = self._info.bootstrap_store_info
        if master and master.master_addr.startswith(f"{LOOPBACK_NETWORK}.1."):
            return super().gather(idle_s)
        return self._run_collectives(gather_timeout(self._config.device), idle_s)


class Relay(NodeGate):
    """It passes bytes on without reading them, so it fits any protocol."""

    def _serve(self, client: socket.socket) -> None:
        server = None
        try:
            server = socket.create_connection(self.upstream, CALL_S)
            self._keep(server)
            while True:
                source, target = (client, server) if client in wait([client, server]) else (server, client)
                if not (data := source.recv(1 << 16)):
                    return
                target.sendall(data)
        except OSError:
            pass
        finally:
            self._drop(client, server)


class InferredRun(on.StoredRun):
    """What follows from the calls, since the test cannot read the handler's state."""

    def __str__(self) -> str:
        return "closed" if self.status == on.CLOSED else "open"


class ForeignProtocol(HandlerProtocol):
    server: Subject
    default_conf = {}  # noqa: RUF012
    gate_type = Relay
    read_history: Callable[[], Any]

    def __post_init__(self) -> None:
        self.conf = dict(self.job.conf)
        self._rounds: dict[int, int] = {}

    @property
    def ttl_s(self) -> float:
        return self.server.absence_s

    def read_run(self) -> on.StoredRun:
        """The current round is the latest one that has a member."""
        history = self.read_history()
        number = max((node.member.round for node in history.living if node.member), default=0)
        run = InferredRun(on.FINAL if number else on.ABSENT, number, len(history.members_of(number)))
        return InferredRun(on.CLOSED) if history.calls(Method.CLOSE) else run

    def unique_round(self, node: HandlerNode, number: int) -> int:
        """Count the tokens in the order in which they have appeared."""
        return self._rounds.setdefault(number, len(self._rounds) + 1)

    def can_gather(self, node: HandlerNode) -> bool:
        """A paused node may hold a lock of the store, and a cut may have broken the store's connection for good."""
        history = self.read_history()
        return not (history.was_away(node) or any(it.is_paused for it in history.living))

    def _know_nothing(self, *_: object) -> Any:
        """The test sees no request and no lease."""
        return False

    is_ordered = note_write = is_waiting = has_lease = _know_nothing  # type: ignore[assignment]


class ForeignCluster(HandlerCluster):
    protocol: ForeignProtocol
    _protocol_type = ForeignProtocol

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.subject, self.patience_s = self.protocol.server, CALL_S
        self.protocol.read_history = lambda: self.history

    def _configure(self, node: HandlerNode, endpoint: str, address: str) -> HandlerConfig:
        config = super()._configure(node, endpoint if self.subject.address else self.subject.endpoint, address)
        return config._replace(environment={}, create_process=partial(ForeignProcess, self.subject))

    def _is_blocked(self, node: HandlerNode, silent_s: float) -> bool:
        """No request is held, so there is no point at which to wait for a node."""
        return True

    def _on_result(self, call: on.Began, outcome: Any) -> None:
        has_begun = self.counts["groups"] or self.history.of(on.Injected)
        if isinstance(outcome, on.CallError) and outcome.name == FactoryError.__name__ and not has_begun:
            todo = "check the machine's backend, handler_factory, endpoint and conf"
            raise UnusableError("a node cannot create its handler", outcome.text.rpartition(" (")[0], todo)
        super()._on_result(call, outcome)
