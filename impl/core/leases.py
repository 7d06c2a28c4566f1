"""A keeper's thread renews leases and heartbeats, also through outages.

The model says what is leased (``worker.leases``), and the transports send the requests.

A lease is renewed three times per TTL; after a failure the keeper tries again at once and then every
``RENEWAL_RETRY_S`` seconds, for as long as it is held. It is lost only when the store says that the key is gone.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from rallypoint.impl.core.interruption import Interrupted, Interruption, interrupted_by
from rallypoint.model.errors import Unavailable, UnusableError

logger = logging.getLogger(__name__)

MAX_WAIT_S = 3600.0  # seconds; what a Condition can wait is limited, and a TTL need not be
MIN_PAUSE_S = 0.01  # On a slow store, renewals without a pause would keep the client's lock from the agent.
RENEWAL_RETRY_S = 0.5  # seconds between two attempts to renew while the store cannot be reached


class Lease(Protocol):
    """A protocol's lease or heartbeat: a tuple that begins with its name."""

    @property
    def ttl(self) -> float: ...
    def __getitem__(self, index: int, /) -> object: ...


class LeaseRenewer(Protocol):
    """Something that can renew a lease on its store."""

    def renew(self, lease: Any, deadline: float, /) -> bool:
        """Keep the lease alive. False: it is gone. Raises Unavailable, UnusableError."""


@dataclass
class _HeldLease:
    """A lease in hand. ``client``: the store that it lives on; ``due``: its next renewal, in monotonic seconds."""

    client: LeaseRenewer
    lease: Lease
    due: float
    lost: bool = False
    cut_off: bool = False


class LeaseKeeper:
    """Renews leases until they are released. Safe for several threads; its thread lives while there is a lease."""

    def __init__(self) -> None:
        self._numbers = itertools.count()  # never starts anew: a ticket from before a fork must not be one of the fork
        self.forget()

    def forget(self) -> None:
        """Start anew: in a forked child there is no keeper thread, and the leases are its parent's."""
        self._condition = threading.Condition()
        self._held: dict[int, _HeldLease] = {}
        self._thread: threading.Thread | None = None
        self._interruption = Interruption()

    def hold(self, client: LeaseRenewer, lease: Lease, age: float = 0.0) -> int:
        """Keep ``lease`` alive, whose TTL began at most ``age`` seconds ago. Returns a ticket for ``release``."""
        with self._condition:
            ticket = next(self._numbers)
            self._held[ticket] = _HeldLease(client, lease, time.monotonic() - age + lease.ttl / 3)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="rallypoint-leases", daemon=True)
                self._thread.start()
            self._condition.notify()
            return ticket

    def release(self, ticket: int) -> None:
        """Stop renewing. A renewal that is under way may still arrive."""
        with self._condition:
            self._held.pop(ticket, None)
            self._condition.notify()

    def wait_for_end(self, timeout: float) -> None:
        """If no lease is held any more, interrupt the last renewal, and wait until the thread has ended."""
        if (thread := self._thread) is not None and not self._held:
            self._interruption.set(is_urgent=True)
            thread.join(timeout)

    def lost(self, ticket: int) -> bool:
        """Return whether the store has said that this lease is gone."""
        held = self._held.get(ticket)
        return held is not None and held.lost

    def _run(self) -> None:
        while (task := self._wait_for_due_lease()) is not None:
            ticket, held = task
            with suppress(Interrupted), interrupted_by(self._interruption):
                wait = self._renew(ticket, held)
                held.due = time.monotonic() + wait

    def _wait_for_due_lease(self) -> tuple[int, _HeldLease] | None:
        """The next lease that is due; None when nothing is held any more."""
        with self._condition:
            while leases := self._held.copy():  # the finalizer of a run can release one at any time, in this thread
                ticket, held = min(leases.items(), key=lambda item: item[1].due)
                wait = held.due - time.monotonic()
                if wait <= 0:
                    self._interruption = Interruption()
                    return ticket, held
                self._condition.wait(min(wait, MAX_WAIT_S))
            self._thread = None
            return None

    def _renew(self, ticket: int, held: _HeldLease) -> float:
        """Renew one lease, and return the seconds until its next renewal.

        A loss is told after RENEWAL_RETRY_S only: who gives up a lease has it revoked, and then releases it.
        """
        lease = held.lease
        if held.lost:
            logger.warning("lease of %s is lost: the store says that it is gone", lease[0])
            return math.inf
        began = time.monotonic()
        try:
            alive = held.client.renew(lease, began + max(0.5, lease.ttl / 2))
        except (Unavailable, UnusableError) as error:
            if not held.cut_off and ticket in self._held:
                logger.warning("lease of %s not renewed, trying again: %s", lease[0], error)
            wait = RENEWAL_RETRY_S if held.cut_off else 0
            held.cut_off = True
            return wait
        except Exception:
            logger.exception("lease of %s not renewed, trying again", lease[0])
            return RENEWAL_RETRY_S
        held.cut_off = False
        if not alive:
            held.lost = True
            return RENEWAL_RETRY_S
        # The TTL may have run since long before a late reply.
        return max(MIN_PAUSE_S, began + lease.ttl / 3 - time.monotonic())


_keepers: dict[tuple[tuple[str, int], ...], LeaseKeeper] = {}


def keeper_of(endpoints: tuple[tuple[str, int], ...]) -> LeaseKeeper:
    """Return the keeper of this process's leases in one etcd. If that hangs, it holds up no lease in another."""
    return _keepers.setdefault(endpoints, LeaseKeeper())


def _forget_leases() -> None:
    for keeper in _keepers.values():
        keeper.forget()


os.register_at_fork(after_in_child=_forget_leases)
