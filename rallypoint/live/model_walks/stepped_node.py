"""One live worker of a walk: our own rendezvous in a thread, a gate before its etcd, and a clock that obeys.

A worker is a thread, not a process: its requests, which are all that the others see of it, pass its own gate, so a
crash is a gate that answers nothing any more and a thread that is abandoned; no key is given up, no lease renewed.
(Real SIGKILLs are the live property run's.) Its clock stands still but for the moment of a step that time causes, so
"the last call is over" is a decision of the controller, carried out by the driver's own comparison of times.
"""

from __future__ import annotations

import contextlib
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from rallypoint.impl.core import leases
from rallypoint.impl.core.identity import new_identity
from rallypoint.impl.etcd import client as etcd_client
from rallypoint.impl.etcd import rendezvous as etcd_run
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous, EtcdRendezvousHandler
from rallypoint.impl.transport.etcd_http import Access, EtcdHttp
from rallypoint.live.proxies.gate import Gate, HeldRequest
from rallypoint.model.etcd.worker import Rules

TTLS = {"setup_ttl": 601, "joinable_ttl": 602, "frozen_ttl": 603, "keep_alive_ttl": 604}
"""Seconds: all different, so that none passes for another, and longer than a walk, so that none runs out."""
IMPL = "rallypoint.impl."
PREFIX = "/walks"
LAST_CALL = 10_000.0  # seconds on a clock that stands still
TIMEOUT = 1_000_000.0
START = 1_000.0
BOUND = 10.0  # real seconds that a worker is waited for
NOTICING = 20  # reads that a worker may still try before it looks at its clock


class DifferenceError(Exception):
    """The live system is not where the model is."""


def expect(what: str, wanted: object, seen: object) -> None:
    if wanted != seen:
        raise DifferenceError(f"{what}: expected {wanted}, seen {seen}")


class _Call(threading.Thread):
    """One of a worker, which is ``identity`` in it. ``now``: its time, in monotonic seconds."""

    identity = ""
    now = START


def _now() -> float:
    return getattr(threading.current_thread(), "now", time.monotonic())


def _sleep(seconds: float) -> None:
    """A pause orders nothing that the gates do not order."""
    if not isinstance(threading.current_thread(), _Call):
        time.sleep(seconds)


def _identity() -> str:
    return getattr(threading.current_thread(), "identity", "") or new_identity()


@contextlib.contextmanager
def controlled_clocks() -> Iterator[None]:
    """Workers' threads have the clocks and the names that the controller gave them; all other threads the real ones."""
    clocks = SimpleNamespace(**{**vars(time), "monotonic": _now, "sleep": _sleep})
    with contextlib.ExitStack() as patches:
        for name, module in list(sys.modules.items()):
            if name.startswith(IMPL) and hasattr(module, "time") and module is not leases:  # that renews in real time
                patches.enter_context(mock.patch.object(module, "time", clocks))
        patches.enter_context(mock.patch.object(etcd_run, "new_identity", _identity))
        for trusting in ("_known_index", "_watch_next_value"):
            patches.enter_context(mock.patch.object(etcd_client.EtcdV2, trusting, return_value=None))
        patches.enter_context(mock.patch.object(etcd_client, "FIRST", 60.0))
        yield


class SteppedNode:
    """The worker in one slot, for as many walks as you like.

    ``at``: its request at the gate, or what its call has returned or raised; ``arrivals``: what has followed that.
    ``parked``: in a long poll. ``closing``: in set_closed. ``base``: etcd's index when it found no counter.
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

    def sit_down(self, rules: Rules, run_id: str) -> None:
        """A new process in this slot, for this run, that has asked nothing yet."""
        self.abandon()
        self.gate.hand_to(HeldRequest.release)
        sizes = rules.min_workers, rules.max_workers
        self.run = EtcdRendezvous(self._http, PREFIX, run_id, *sizes, TIMEOUT, LAST_CALL, ttls=TTLS)
        self.handler = EtcdRendezvousHandler(self.run, "127.0.0.1")

    def call(self, identity: str, call: Callable[[], object], *, held: bool = True) -> None:
        """Up to its first request; to its end if nothing is to be ``held``."""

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
        """Wait for its next request, or for the end of its call."""
        try:
            self.at, self.parked = self.arrivals.get(timeout=BOUND), False
        except queue.Empty:
            expect(f"node {self.slot}", "a request or the end of its call", f"nothing within {BOUND:g} s")

    def go_on(self, *, drop_reply: bool = False) -> None:
        """By one request."""
        self.held.release(drop_reply=drop_reply)
        self.arrive()

    def let_time_pass(self, action: str) -> None:
        """Its clock jumps for as long as it takes to notice; what it was about to ask, it asks no more."""
        self._call.now = {
            "LastCallOver": START + LAST_CALL,
            "OthersStay": START + TTLS["keep_alive_ttl"] + 2,
            "Deadline": self.run._deadline,
        }[action]
        for _ in range(NOTICING):
            if self.parked:
                self.gate.cut()
            else:
                self.held.refuse()
            self.arrive()
            if not isinstance(self.at, HeldRequest) or self.at.exchange.method != "GET":
                self._call.now = START
                return
        expect("the node", f"to notice that time has passed ({action})", self.at)

    def abandon(self) -> None:
        """The process is gone: nothing of it reaches etcd any more. Raises RuntimeError if its call does not end."""
        self.gate.hand_to(HeldRequest.deny)
        self.gate.cut()
        if self._call.is_alive():
            self._call.join(BOUND)
        if self._call.is_alive():
            raise RuntimeError(f"{self._call.name} still runs")
        if self.run is not None:
            self.run._driver.release()
        self.run, self.parked, self.arrivals = None, False, queue.SimpleQueue()

    def close(self) -> None:
        self.gate.close()
        self._http.close()
