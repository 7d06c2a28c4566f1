"""Runs a protocol's model on a real store: performs its requests, and tells it the replies and the time.

It has the clocks and the pauses. Each decision about the rendezvous is in the protocol's ``worker.py`` in ``model/``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, Generic, Protocol, TypeVar

from rallypoint.impl.core import interruption
from rallypoint.impl.core.leases import LeaseKeeper, LeaseRenewer
from rallypoint.impl.core.outage import OutageMemory
from rallypoint.impl.core.owner import get_logger, note_closed_run
from rallypoint.impl.core.policy import Consultation
from rallypoint.impl.core.retry import RETRY_PAUSE_S, retry_while_unavailable, sleep_within
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.model.core import waiting
from rallypoint.model.core.waiting import LastCall, LastCallTimer, WaitForOthers
from rallypoint.model.errors import Unavailable

logger = get_logger(__name__)

LAST_CALL_POLL_S = 0.25
WATCHED_WAIT_S = 10.0
EXPIRY_LAG_S = 1.0  # seconds by which etcd may be late to remove a key whose TTL has run out
WITHDRAWAL_GRACE_S = 2.0  # seconds after the deadline for giving up the lease


class Rules(Protocol):
    """The parameters of a run that the driver needs."""

    @property
    def keep_alive_ttl(self) -> float: ...


class Worker(Protocol):
    """The fields of a node's state that the driver needs."""

    @property
    def id(self) -> str: ...
    @property
    def pc(self) -> str: ...
    @property
    def version(self) -> int | None: ...
    @property
    def rank(self) -> int | None: ...
    @property
    def world(self) -> int | None: ...
    @property
    def address(self) -> str: ...
    @property
    def outcome(self) -> str: ...


R = TypeVar("R", bound=Rules)
W = TypeVar("W", bound=Worker)
_R_contra = TypeVar("_R_contra", bound=Rules, contravariant=True)


class Machine(Protocol[_R_contra, W]):
    """The decisions of a protocol: the module ``worker`` of its folder in ``model/``, which documents them."""

    @property
    def ENDED(self) -> tuple[str, ...]: ...  # noqa: N802
    @property
    def MEMBER(self) -> str: ...  # noqa: N802
    def reenter(self, rules: _R_contra, worker: W, new_id: str, /) -> W: ...
    def want(self, rules: _R_contra, worker: W, /) -> Any: ...
    def step(self, rules: _R_contra, worker: W, reply: Any, /) -> W: ...
    def notice(self, rules: _R_contra, worker: W, seen: Any, /) -> W: ...
    def deadline(self, rules: _R_contra, worker: W, /) -> W: ...
    def owns_last_call(self, rules: _R_contra, worker: W, /) -> bool: ...
    def last_call_over(self, worker: W, /) -> W: ...
    def awaits_others(self, worker: W, /) -> bool: ...
    def others_stay(self, rules: _R_contra, worker: W, /) -> W: ...
    def leases(self, rules: _R_contra, worker: W, /) -> tuple[Any, ...]: ...
    def reason(self, rules: _R_contra, worker: W, /) -> str: ...


class Client(LeaseRenewer, Protocol):
    """Performs a protocol's requests on its store. See the protocol's ``client.py``."""

    def perform(self, request: Any, deadline: float, /) -> Any: ...


class ProtocolDriver(Generic[R, W]):
    """Drives one node of one run. Its ``keeper`` renews its leases.

    Only the operation that has its turn in ``model/calls/machine.py`` may run it, or make it resign.

    Attributes:
        worker: The node as it is now. It is ``nobody`` while the node takes no part, as at first in a fork.
        agent_store: Where the store of the workers is, if this node becomes rank 0.
    """

    agent_store: WorkerStore | None = None
    waits: tuple[type, ...]
    """The kinds of requests that wait for other nodes."""

    def __init__(self, client: Client, rules: R, machine: Machine[R, W], nobody: W, keeper: LeaseKeeper) -> None:
        self.worker = self._idle_state = nobody
        self.client = client
        self.rules = rules
        self.machine = machine
        self.consultation = Consultation()
        self.keeper = keeper
        self._tickets: dict[Any, int] = {}
        self.cut_off = ""
        """Why nothing answers at the moment."""
        self.outages = OutageMemory(rules.keep_alive_ttl)
        self._entered_state_at = time.monotonic()
        self._last_call: LastCallTimer | None = None
        self._last_call_s = 0.0
        self._pid = os.getpid()

    @property
    def slack(self) -> float:
        """The seconds to add to a short deadline, because the store has lately been slow."""
        return 0.0

    def run(self, worker: W, deadline: float, last_call: float, on_step: Callable[[W], None]) -> W:
        """Run the machine until it has ended, at most WITHDRAWAL_GRACE_S after ``deadline``.

        ``deadline`` in monotonic seconds, ``last_call`` in seconds. ``on_step`` sees the worker after each change.
        Raises BrokenDocumentError if the document is none, UnusableError if etcd cannot be used, and Interrupted.
        """
        machine = self.machine
        self._entered_state_at = time.monotonic()
        self._last_call, self._last_call_s = None, last_call
        others: WaitForOthers | None = None
        while worker.pc not in machine.ENDED:
            interruption.check()
            now = time.monotonic()
            if now >= deadline:
                worker = self._enter_state(machine.deadline(self.rules, worker), on_step)
                deadline += WITHDRAWAL_GRACE_S + self.slack
                continue
            if (interrupted := self._apply_local_event(worker)) is not None:
                worker = self._enter_state(interrupted, on_step)
                continue
            until = deadline
            if machine.owns_last_call(self.rules, worker):
                if (next_look := self._next_look_in_last_call(worker)) is None:
                    worker = self._enter_state(machine.last_call_over(worker), on_step)
                    continue
                until = min(until, next_look)
            else:
                self._last_call = waiting.pause_last_call(self._last_call, worker.pc)
            if machine.awaits_others(worker):
                others = waiting.resume_wait(others, worker.version, now, is_cut_off=bool(self.cut_off))
                others, ends_at = waiting.wait_for_others(others, self._patience_s(), EXPIRY_LAG_S, now)
                if now >= ends_at:
                    worker = self._enter_state(machine.others_stay(self.rules, worker), on_step)
                    continue
                until = min(until, ends_at)
            reply = self._perform_watched(worker, until)
            if reply is None:
                worker = self._note_no_reply(worker)
            else:
                worker = self._enter_state(machine.step(self.rules, worker, reply), on_step)
        return worker

    def request(self, request: Any, deadline: float) -> Any:
        """Perform one request outside the machine, and repeat it until it is answered. Raises Unavailable."""
        reply = retry_while_unavailable(lambda: self.client.perform(request, deadline), deadline)
        assert reply is not None
        return reply

    def renew(self, lease: Any, deadline: float) -> bool:
        """Renew a lease, unless the agent is blocked. Return False if the store says that it is gone."""
        if self.consultation.watchdog.has_fired:
            return True
        with self.outages.timing_renewal(self._heartbeat_scale()):
            is_alive = self._send_renewal(lease, deadline)
        self.consultation.watchdog.check()
        return is_alive

    def prepare_worker_store(self, store: WorkerStore) -> None:
        """Close the previous workers' store, and use this one from now on."""
        if self.agent_store is not None:
            self.agent_store.close()
        self.agent_store = store

    def release(self) -> None:
        """Stop renewing all leases, and serving the workers' store."""
        self._hold_leases(())
        if self.agent_store is not None:
            self.agent_store.close()

    def resign(self) -> W:
        """Stop taking part without telling anyone, and return the node's last state."""
        self.release()
        worker, self.worker = self.worker, self._idle_state
        return worker

    def notice(self, worker: W, seen: Any) -> W:
        """Return the node after it has noticed what a question has read. ``worker`` must be from before that read."""
        if (noticed := self.machine.notice(self.rules, worker, seen)) is not worker:
            note_closed_run(lambda: setattr(self, "worker", noticed))
        return noticed

    def reset_after_fork(self) -> None:
        """In a fork, forget the parent's membership and leases; they stay kept there."""
        if self._pid != os.getpid():
            self._pid, self._tickets, self.worker = os.getpid(), {}, self._idle_state

    def reason(self, worker: W) -> str:
        """Say what the node waits for, or why it has ended."""
        return self.machine.reason(self.rules, worker)

    def _send_renewal(self, lease: Any, deadline: float) -> bool:
        return self.client.renew(lease, deadline)

    def _next_look_in_last_call(self, worker: W) -> float | None:
        """Return until when the owner of the last call waits for the next node, or None if the last call is over."""
        ends_at, verdict = self._time_last_call(worker), self._judge_last_call(worker)
        return waiting.next_look_in_last_call(ends_at, verdict, LAST_CALL_POLL_S + self.slack, time.monotonic())

    def _time_last_call(self, worker: W) -> float:
        """Return when ``last_call_timeout`` is over."""
        begun_now = LastCallTimer(*self._identify_last_call(worker), time.monotonic() + self._last_call_s)
        self._last_call = waiting.time_last_call(self._last_call, begun_now)
        return self._last_call.ends_at

    def _identify_last_call(self, worker: W) -> tuple[int | None, str]:
        """Return a number that changes with each new last call, and the state in which its owner waits."""
        return worker.version, worker.pc

    def _judge_last_call(self, worker: W) -> LastCall | None:
        return self.consultation.judge_last_call(lambda: self._joined_nodes(worker))

    def _joined_nodes(self, worker: W) -> frozenset[str]:
        """Return the ids of the nodes in the last call that this node owns, if it has seen them yet."""
        raise NotImplementedError

    def _heartbeat_scale(self) -> float:
        """Return by what factor the heartbeat timeout is longer at the moment. A store's own TTL never changes."""
        return 1.0

    def _patience_s(self) -> float:
        """Return for how long ``awaits_others`` lasts: as long as the store keeps the lease of a node that has died."""
        return self.rules.keep_alive_ttl

    def _apply_local_event(self, worker: W) -> W | None:
        """Return the node's state after an event that is not a reply, or None if there was none."""
        return None

    def _note_no_reply(self, worker: W) -> W:
        """Return the node after its request has got no reply. It stays at the same step, with the same leases."""
        return worker

    def _perform_watched(self, worker: W, until: float) -> Any:
        """Perform the node's next request, and feed the agent's watchdog.

        While the keeper renews its leases, a node waits in short turns, so that the watchdog sees it act.
        """
        if self._tickets:
            until = min(until, time.monotonic() + max(WATCHED_WAIT_S, self.rules.keep_alive_ttl) + self.slack)
        self.consultation.watchdog.feed(until - time.monotonic())
        reply = self._perform(worker, until)
        self.consultation.watchdog.feed()
        return reply

    def _perform(self, worker: W, until: float) -> Any:
        """Perform the node's next request. Return None if no reply came in time."""
        try:
            reply = self._send_next_request(worker, until)
        except Unavailable as error:
            if not self.cut_off:
                logger.warning("%s, while %s; trying again", error, self.reason(worker))
            self.cut_off = str(error)
            self.outages.note_failure()
            sleep_within(RETRY_PAUSE_S, until)
            return None
        self.cut_off = ""
        return reply

    def _send_next_request(self, worker: W, until: float) -> Any:
        request = self.machine.want(self.rules, worker)
        with nullcontext() if isinstance(request, self.waits) else interruption.finishing_request():
            return self.client.perform(request, until)

    def _enter_state(self, worker: W, on_step: Callable[[W], None]) -> W:
        # The TTL of a new lease may have begun with the first attempt of the request whose reply has come only now.
        self._hold_leases(self.machine.leases(self.rules, worker), age=time.monotonic() - self._entered_state_at)
        self.worker = worker
        on_step(worker)
        self._entered_state_at = time.monotonic()
        return worker

    def _hold_leases(self, leases: tuple[Any, ...], age: float = 0.0) -> None:
        self.reset_after_fork()
        for lease in set(self._tickets) - set(leases):
            self.keeper.release(self._tickets.pop(lease))
        for lease in leases:
            if lease not in self._tickets:
                self._tickets[lease] = self.keeper.hold(self, lease, age)
