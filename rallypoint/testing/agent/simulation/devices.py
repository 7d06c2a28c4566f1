"""Simulated devices that work asynchronously, as under NCCL and HCCL.

A worker only puts its operations into a queue, and runs ahead until it needs a result or the queue is full.
An operation completes when the devices of all its ranks have reached it. Nothing notices a dead peer except a
watchdog, which ends the rank that has *waited*.
"""

from __future__ import annotations

import signal
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from random import Random
from typing import Protocol

from rallypoint.model.agent.workers.status import WorkerStatus
from rallypoint.testing.cluster import Outcome

TICK_S = 0.1
QUEUE_LENGTH = 16
SETUP_OPERATIONS = 12
DEVICE_ERRORS = (
    "RuntimeError: ACL stream synchronize failed, error code:507048",
    "RuntimeError: a message that the agent has never seen",
)


class Operation(Enum):
    WORLD = "a collective of all ranks"
    PAIR = "a collective in a group of two"
    SEND = "a send or a receive, which only the flight recorder sees"
    REPLAY = "the replay of a graph, which neither a counter nor NCCL's watchdog sees"


@dataclass(frozen=True)
class DeviceSpec:
    step: tuple[Operation, ...] = (Operation.WORLD,)
    run_ahead: tuple[int, ...] = (1,)
    """After how many operations each rank waits for its device. The ranks take these values in turn."""
    is_hccl: bool = False
    """On HCCL, an exception from the device races with the watchdog's abort."""
    has_recorder: bool = True
    watchdog_s: float = 600.0


class Host(Protocol):
    """The worker that drives a device."""

    is_hung: bool
    is_stopping: bool

    @property
    def has_ended(self) -> bool: ...

    def end(self, outcome: Outcome, exit_code: int, error: str = "") -> None: ...


class Device:
    def __init__(self, spec: DeviceSpec, rank: int, host: Host) -> None:
        self.is_stalled = False
        self.completed = 0
        self._spec = spec
        self._rank = rank
        self._host = host
        self._enqueued_at: deque[float] = deque()
        self._counts: Counter[str] = Counter()
        self._recorded = self._recorded_as_complete = 0

    def describe(self, status: WorkerStatus) -> WorkerStatus:
        return status._replace(
            collectives=dict(self._counts),
            recorder=((self._recorded, self._recorded_as_complete),) if self._spec.has_recorder else None,
            unrecorded=() if self._spec.has_recorder else ("nccl",),
            is_asynchronous=True,
            has_graphs=Operation.REPLAY in self._spec.step,
            is_in_collective=False,
            position=str(self._enqueued % 7),
        )

    @property
    def _enqueued(self) -> int:
        return self.completed + len(self._enqueued_at)

    def _operation(self, number: int) -> Operation:
        return Operation.WORLD if number < SETUP_OPERATIONS else self._spec.step[number % len(self._spec.step)]

    def run_host(self, now: float) -> None:
        needs_result = self._enqueued % self._spec.run_ahead[self._rank % len(self._spec.run_ahead)] == 0
        is_blocked = len(self._enqueued_at) >= (1 if needs_result else QUEUE_LENGTH)
        if is_blocked or self._host.is_hung or self._host.is_stopping or self._host.has_ended:
            return
        operation = self._operation(self._enqueued)
        self._enqueued_at.append(now)
        self._recorded += operation is not Operation.REPLAY
        if operation in (Operation.WORLD, Operation.PAIR):
            self._counts["world" if operation is Operation.WORLD else f"pair {self._rank // 2}"] += 1

    def run_queue(self, group: Sequence[Device]) -> None:
        number, operation = self.completed, self._operation(self.completed)
        if operation in (Operation.PAIR, Operation.SEND):
            shift = 1 if operation is Operation.SEND else 0
            group = [peer for peer in group if (peer._rank + shift) // 2 == (self._rank + shift) // 2]
        if all(peer._has_reached(number) for peer in group):
            for peer in group:
                peer.completed += 1
                peer._recorded_as_complete += operation is not Operation.REPLAY
                peer._enqueued_at.popleft()

    def _has_reached(self, number: int) -> bool:
        return self.completed == number < self._enqueued and not self.is_stalled and not self._host.has_ended

    def run_watchdog(self, now: float, random: Random) -> None:
        is_watched = self._spec.is_hccl or self._recorded > self._recorded_as_complete
        if is_watched and self._enqueued_at and now > self._enqueued_at[0] + self._spec.watchdog_s:
            error = random.choice(("", *DEVICE_ERRORS)) if self._spec.is_hccl else ""
            self._host.end(Outcome.LOST_PEER, 1 if error else -signal.SIGABRT, error)


def tick(group: Sequence[Device], now: float, random: Random) -> None:
    for device in random.sample(group, len(group)):
        device.run_host(now)
        device.run_queue(group)
        device.run_watchdog(now, random)
