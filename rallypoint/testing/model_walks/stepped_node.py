"""One real node of a walk: our rendezvous in a thread, with a gate in front of its etcd and a controlled clock.

A thread is enough, because other nodes see only its requests, and those all pass its gate. A crash is therefore a gate
that no longer answers: the node deletes no key and renews no lease. The stateful tests kill real processes.

The node's clock stands still, except during a step that a timer causes. So the walk decides when the last call is over,
but the driver's own comparison of times carries that out.
"""

from __future__ import annotations

import contextlib
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any
from unittest import mock

from rallypoint.impl.core import leases, owner, retry
from rallypoint.impl.core.identity import new_identity
from rallypoint.impl.etcd import client as etcd_client
from rallypoint.impl.etcd import rendezvous as etcd_run
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous, EtcdRendezvousHandler
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.etcd.worker import Rules
from rallypoint.testing.proxies.gate import Gate, HeldRequest

TTLS = {"setup_ttl": 601, "joinable_ttl": 602, "frozen_ttl": 603, "keep_alive_ttl": 604}
"""The TTLs in seconds. They differ so that a mix-up is noticed, and outlast a walk so that none runs out."""
IMPL = "rallypoint.impl."
PREFIX = "/walks"
LAST_CALL_S = 10_000.0  # This and the next two are in seconds on the controlled clock.
TIMEOUT_S = 1_000_000.0
START_S = 1_000.0
ARRIVAL_TIMEOUT_S = 10.0  # For how many real seconds a node is waited for.
MAX_READS_BEFORE_TIMER = 20  # How many more reads a node may try before it checks its clock.


class DifferenceError(Exception):
    """The real system differs from the model."""


def expect(what: str, wanted: object, seen: object) -> None:
    if wanted != seen:
        raise DifferenceError(f"{what}: expected {wanted}, seen {seen}")


class _Call(threading.Thread):
    """The thread of one call of a node. It carries the node's id, and its controlled time in seconds."""

    identity = ""
    now = START_S

    def run(self) -> None:
        _CURRENT_CALL.set(self)
        super().run()


_CURRENT_CALL: ContextVar[_Call | None] = ContextVar("call", default=None)
"""The handler's operations inherit it from their caller."""


def _now() -> float:
    return time.monotonic() if (call := _CURRENT_CALL.get()) is None else call.now


def _sleep(seconds: float) -> None:
    """Skip a node's pauses, because the gates alone decide the order of requests."""
    if _CURRENT_CALL.get() is None:
        time.sleep(seconds)


def _identity(node_name: str = "") -> str:
    return getattr(_CURRENT_CALL.get(), "identity", "") or new_identity(node_name)


@contextlib.contextmanager
def controlled_clocks() -> Iterator[None]:
    """Give the nodes' threads their controlled clocks and ids, and disable the client's shortcuts after a watch."""
    clocks = SimpleNamespace(**{**vars(time), "monotonic": _now, "sleep": _sleep})
    with contextlib.ExitStack() as patches:
        for name, module in list(sys.modules.items()):
            if (
                name.startswith(IMPL) and hasattr(module, "time") and module not in (leases, owner)
            ):  # They need real time.
                patches.enter_context(mock.patch.object(module, "time", clocks))
        patches.enter_context(mock.patch.object(retry, "sleep", _sleep))
        patches.enter_context(mock.patch.object(etcd_run, "new_identity", _identity))
        for shortcut in ("_known_index", "_watch_next_value"):
            patches.enter_context(mock.patch.object(etcd_client.EtcdV2, shortcut, return_value=None))
        patches.enter_context(mock.patch.object(etcd_client, "FIRST", 60.0))
        yield


class SteppedNode:
    """The node in one slot. It can be reused for any number of walks.

    ``at`` is its request that is held at the gate, or else what its call has returned or raised. ``arrivals`` has
    whatever came after that. It is ``parked`` while in a long poll, and ``closing`` while in ``set_closed``. ``base``
    is etcd's index at the moment when the node found no version counter.
    """

    def __init__(self, slot: int, upstream: tuple[str, int]) -> None:
        self.slot = slot
        self.gate = Gate(upstream)
        self.arrivals: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.at: Any = None
        self.run: Any = None
        self.parked = self.closing = False
        self.base = 0
        self._http = EtcdHttp(Access(endpoints=((self.gate.host, self.gate.port),)), attempt_timeout=120)
        self._call = _Call()

    @property
    def held(self) -> HeldRequest:
        if not isinstance(self.at, HeldRequest):
            raise DifferenceError(f"the node: expected a request, seen {self.at!r}")
        return self.at

    def restart(self, rules: Rules, run_id: str) -> None:
        """Replace the node by a new one for this run, which has sent nothing yet."""
        self.abandon()
        self.gate.hand_to(HeldRequest.release)
        sizes = rules.min_workers, rules.max_workers
        self.run = EtcdRendezvous(self._http, PREFIX, run_id, *sizes, TIMEOUT_S, LAST_CALL_S, ttls=TTLS)
        self.handler = EtcdRendezvousHandler(self.run, "127.0.0.1")

    def call(self, identity: str, call: Callable[[], object], *, held: bool = True) -> None:
        """Start a call, and wait for its first request. Unless its requests are ``held``, wait for its end."""

        def work() -> None:
            try:
                self.arrivals.put(call())
            except Exception as error:
                self.arrivals.put(error)

        self.gate.hand_to(self.arrivals.put if held else HeldRequest.release)
        self._call = _Call(target=work, name=f"walk node {self.slot}", daemon=True)
        self._call.identity = identity
        self._call.start()
        self.arrive()

    def arrive(self) -> None:
        """Wait for the node's next request, or for the end of its call."""
        try:
            self.at = self.arrivals.get(timeout=ARRIVAL_TIMEOUT_S)
            self.parked = False
        except queue.Empty:
            expect(f"node {self.slot}", "a request or the end of its call", f"nothing within {ARRIVAL_TIMEOUT_S:g} s")

    def go_on(self, *, drop_reply: bool = False) -> None:
        """Release the held request, and wait for the next one."""
        self.held.release(drop_reply=drop_reply)
        self.arrive()

    def let_time_pass(self, action: str) -> None:
        """Fire a timer: advance the clock, and fail the node's reads until it has noticed. Then set the clock back."""
        self._call.now = {
            "LastCallOver": START_S + LAST_CALL_S,
            "OthersStay": START_S + TTLS["keep_alive_ttl"] + 2,
            "Deadline": self.run._deadline,
        }[action]
        for _ in range(MAX_READS_BEFORE_TIMER):
            if self.parked:
                self.gate.cut()
            else:
                self.held.refuse()
            self.arrive()
            if not isinstance(self.at, HeldRequest) or self.at.exchange.method != "GET":
                self._call.now = START_S
                return
            if action == "OthersStay":  # The node looks once more before it gives up.
                self._call.now += TTLS["keep_alive_ttl"] + 2
        expect("the node", f"to notice that time has passed ({action})", self.at)

    def abandon(self) -> None:
        """Simulate a crash, after which nothing reaches etcd. Raises RuntimeError if the node's call does not end."""
        self.gate.hand_to(HeldRequest.deny)
        self.gate.cut()
        if self._call.is_alive():
            self._call.join(ARRIVAL_TIMEOUT_S)
        if self._call.is_alive():
            raise RuntimeError(f"{self._call.name} still runs")
        if self.run is not None:
            self.run._driver.release()
        self.run = None
        self.parked = False
        self.arrivals = queue.SimpleQueue()

    def close(self) -> None:
        self.gate.close()
        self._http.close()
