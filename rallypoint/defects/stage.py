"""The setup of a scenario: one implementation's modules, a real etcd behind a fault proxy, handlers and processes.

Both implementations are treated alike, with one exception: a TTL is shortened by an option in ours, and by a constant
of the module in PyTorch's.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cached_property
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import quote

from rallypoint.impl.etcd_server import EtcdServer, find_free_port
from rallypoint.impl.transport.connections import ConnectionPool
from rallypoint.impl.transport.etcd_http import FORM
from rallypoint.testing.processes.child import FORK
from rallypoint.testing.processes.child import wait_until as wait_until  # noqa: PLC0414
from rallypoint.testing.processes.tree import end_with_parent
from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, Predicate

UPSTREAM, OURS = "upstream", "ours"
PACKAGES = {UPSTREAM: "torch.distributed.elastic.rendezvous", OURS: "rallypoint.impl"}
CONSTANTS = {
    "setup_ttl": "CONST_ETCD_SETUP_TTL",
    "joinable_ttl": "CONST_ETCD_JOINABLE_EPHEMERAL_TTL",
    "frozen_ttl": "CONST_ETCD_FROZEN_TTL",
    "keep_alive_ttl": "CONST_WORKER_KEEPALIVE_TTL",
    "run_ttl": "CONST_RUNID_SUBROOT_TTL",
}
DIRECTORY_TTL = "run_ttl"  # Our handler gives the run's directory no TTL.
RUN = "/torchelastic/p2p/run_job"
ACTIVE = RUN + "/rdzv/active_version"


class Side:
    """The modules of one implementation, under the names that both use."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_upstream = name == UPSTREAM

    @property
    def rendezvous(self) -> Any:
        return self.module("etcd_rendezvous")

    def module(self, name: str) -> Any:
        return importlib.import_module(f"{PACKAGES[self.name]}.{name}")

    def handler(self, endpoint: str, min_nodes: int, max_nodes: int, **options: Any) -> Any:
        """Create a handler for the run "job", as torch does. A TTL that is not among the options keeps its default."""
        config = {"timeout": 20, "last_call_timeout": 1, **options}
        for name, constant in CONSTANTS.items():
            if name in config and (self.is_upstream or name == DIRECTORY_TTL):
                seconds = config.pop(name)
                if self.is_upstream:
                    setattr(self.rendezvous, constant, seconds)
        return self.rendezvous.create_rdzv_handler(parameters("etcd", endpoint, min_nodes, max_nodes, **config))

    def named(self, backend: str) -> str:
        """Return this side's name for one of PyTorch's backends."""
        return backend if self.is_upstream else f"rallypoint-{backend}"

    def registered(self, backend: str, *arguments: Any, **options: Any) -> Any:
        """Create the handler that torchrun gets for this side's backend. The arguments are those of ``parameters``."""
        from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

        return get_rendezvous_handler(parameters(self.named(backend), *arguments, **options))


def parameters(backend: str, endpoint: str, low: int = 1, high: int = 2, run_id: str = "job", **options: Any) -> Any:
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    return RendezvousParameters(backend, endpoint, run_id, low, high, **{"local_addr": "127.0.0.1", **options})


class Attempt:
    """Runs a call in its own thread, so that a scenario can observe that it hangs."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self.value: Any = None
        self.error: BaseException | None = None
        self.seconds = 0.0
        self._call = call
        self._ended = threading.Event()
        self._started = time.monotonic()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        try:
            self.value = self._call()
        except BaseException as error:
            self.error = error
        self.seconds = time.monotonic() - self._started
        self._ended.set()

    def ended(self, seconds: float) -> bool:
        """Wait for so many seconds at most, and return whether the call has ended."""
        return self._ended.wait(seconds)

    def returned(self, seconds: float) -> bool:
        """Wait for so many seconds at most, and return whether the call has ended without an error."""
        return self.ended(seconds) and self.error is None

    @property
    def result(self) -> Any:
        """The value, or the name of the error."""
        return self.value if self.error is None else type(self.error).__name__

    def told(self) -> str:
        """Describe the outcome of the call in a few words."""
        if not self._ended.is_set():
            return f"no answer after {time.monotonic() - self._started:.1f} s"
        if self.error is not None:
            words = " ".join(str(self.error).split())[:80]
            return f"{type(self.error).__name__} after {self.seconds:.1f} s{': ' + words if words else ''}"
        return f"{self.value!r} after {self.seconds:.1f} s"


def tried(call: Callable[[], Any], seconds: float) -> Attempt:
    """Start a call, and wait until it ends, for so many seconds at most."""
    attempt = Attempt(call)
    attempt.ended(seconds)
    return attempt


def writes(key: str, *texts: str) -> Predicate:
    """Return a predicate for the writes whose key ends with ``key``, and whose value contains all the texts."""

    def matches(exchange: Exchange) -> bool:
        value = exchange.form.get("value", "")
        return exchange.method == "PUT" and exchange.key.endswith(key) and all(text in value for text in texts)

    return matches


class Participant:
    """A node in its own process, which can be killed or paused. It is a fork, so create it before any thread."""

    def __init__(self, make: Callable[..., Any]) -> None:
        self._pipe, theirs = FORK.Pipe()
        self._process: Any = FORK.Process(target=self._serve_calls, args=(make, theirs), daemon=True)
        self._process.start()
        theirs.close()

    def order(self, call: str, *arguments: Any, **options: Any) -> None:
        """Call a handler method in the child process. The first call creates the handler from the other arguments."""
        self._pipe.send((call, arguments, options))

    def answer(self, seconds: float) -> Any:
        """Return the call's result: rank and world size for ``next_rendezvous``, and name and message for an error."""
        if not self._pipe.poll(seconds):
            raise TimeoutError(f"the worker process did not answer in {seconds} s")
        return self._pipe.recv()

    def pause(self) -> None:
        os.kill(self._process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self._process.pid, signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.join()

    @staticmethod
    def _serve_calls(make: Callable[..., Any], pipe: Connection) -> None:
        end_with_parent()
        handler: Any = None
        while True:
            call, arguments, options = pipe.recv()
            try:
                handler = handler or make(*arguments, **options)
                answer = getattr(handler if hasattr(handler, call) else handler._rdzv_impl, call)()
                pipe.send((answer.rank, answer.world_size) if call == "next_rendezvous" else answer)
            except Exception as error:
                pipe.send(f"{type(error).__name__}: {error}")


class Stage(ExitStack):
    """A scenario's own etcd and a fault proxy in front of it, which start when they are first needed.

    etcd advertises the proxy, so that a client that looks for other servers stays behind it. To advertise another URL,
    set ``advertised``.
    """

    advertised = ""

    def __init__(self, side: Side) -> None:
        super().__init__()
        self.side = side

    def nowhere(self) -> str:
        """Return an endpoint that refuses connections. Its port is bound, so that no other program can take it."""
        return f"127.0.0.1:{self.enter_context(find_free_port()).getsockname()[1]}"

    def participant(self, make: Callable[..., Any] | None = None) -> Participant:
        """Start a node whose handler ``make`` creates. The default is the handler of the backend ``etcd``."""
        participant = Participant(make or self.side.handler)
        self.callback(participant.kill)
        return participant

    @cached_property
    def _started(self) -> tuple[EtcdServer, FaultProxy]:
        reserved = find_free_port()
        advertised = self.advertised or f"http://127.0.0.1:{reserved.getsockname()[1]}"
        server = self.enter_context(EtcdServer(extra_args=["--advertise-client-urls", advertised]))
        return server, self.enter_context(FaultProxy(("127.0.0.1", server.get_port()), reserved))

    @property
    def server(self) -> EtcdServer:
        return self._started[0]

    @property
    def proxy(self) -> FaultProxy:
        return self._started[1]

    @property
    def direct(self) -> str:
        """The HOST:PORT of etcd itself, without the proxy."""
        return f"127.0.0.1:{self.server.get_port()}"

    def handler(self, min_nodes: int, max_nodes: int, *, endpoint: str = "", **options: Any) -> Any:
        return self.side.handler(endpoint or self.direct, min_nodes, max_nodes, **options)

    def member(self, *nodes: int, **options: Any) -> Any:
        """Return a handler that has completed a round alone."""
        handler = self.handler(*nodes, **options)
        handler._rdzv_impl.rendezvous_barrier()
        return handler

    def meeting(self, *nodes: int, **options: Any) -> Attempt:
        """Let a new node begin to join, in a thread."""
        return Attempt(self.handler(*nodes, **options)._rdzv_impl.rendezvous_barrier)

    def client(self, *, endpoint: str = "", read_timeout: float = 10) -> Any:
        """Return a python-etcd client, which the constructors of both sides accept."""
        import etcd

        host, port = (endpoint or self.direct).split(":")
        return etcd.Client(host, int(port), read_timeout=read_timeout, allow_reconnect=True)

    def raw(self, method: str, key: str, form: str = "", *, recursive: bool = False) -> bytes:
        """Send a request directly to etcd, and return the body of the reply."""
        path = f"/v2/keys{quote(key)}{'?recursive=true' if recursive else ''}"
        with closing(ConnectionPool("127.0.0.1", self.server.get_port(), None)) as etcd:
            return etcd.ask(method, path, FORM, form.encode(), time.monotonic() + 5).content

    def node(self, key: str) -> dict[str, Any]:
        """Return etcd's description of a key, or {} if it does not exist."""
        return dict(json.loads(self.raw("GET", key)).get("node", {}))

    def document(self) -> dict[str, Any]:
        """Return the rendezvous document, or {} if there is none."""
        return dict(json.loads(self.node(ACTIVE).get("value", "{}")))

    def restart(self, away: float) -> None:
        """Kill etcd, and start it again on the same data after so many seconds."""
        self.server.kill()
        time.sleep(away)
        self.server.start()
