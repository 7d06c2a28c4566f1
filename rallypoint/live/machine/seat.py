"""One worker as the controller sees it: its process, its door to the server, its traces, and where it stands.

Where it stands is always one of: before a request that is held at its door; in a wait; in no call (idle); gone; or
under way between two of these. May live here: that. Must not live here: what comes next, or what is right.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.live.proxies.gate import Gate, HeldRequest, is_renewal, is_watch
from rallypoint.live.proxies.proxy import Exchange, Fault, is_write
from rallypoint.live.traces.record import Met


class AppliedWrite(NamedTuple):
    """A write that the server has carried out. ``lost``: if its reply was, ``Seat.lines`` at that time."""

    exchange: Exchange
    reply: bytes
    lost: dict[Path, int] | None = None


Tell = Callable[["NodeController", HeldRequest | AppliedWrite | Exchange], None]


class NodeGate(Gate):
    """The gate of one worker. It tells of each request that ``matters``, which it holds, of each long poll, and of each
    write that took effect.

    It answers for etcd where a client asks for other members: behind the door there is only the door.
    """

    def __init__(
        self, upstream: tuple[str, int], seat: NodeController, tell: Tell, matters: Callable[[Exchange], bool]
    ) -> None:
        self._seat = seat
        self._tell = tell
        self.matters = matters
        super().__init__(upstream, self._arrived)

    def lead_to(self, upstream: tuple[str, int]) -> None:
        """To another member from now on."""
        self._upstream = upstream
        self.cut()

    def _arrived(self, held: HeldRequest) -> None:
        if held.exchange.path == "/v2/machines":
            held.answer("200 OK", f"http://{self.endpoint}")
        elif is_watch(held.exchange):
            self._tell(self._seat, held.exchange)
        elif self._seat.call == "meet" and self.matters(held.exchange):
            self._tell(self._seat, held)
            if not self._seat.free:
                return
        held.release()

    def _update(self, exchange: Exchange, status: int, reply: bytes) -> None:
        super()._update(exchange, status, reply)
        if is_write(exchange) and status < 300 and not is_renewal(exchange):
            lost = exchange.fault is Fault.DROP_REPLY
            self._tell(self._seat, AppliedWrite(exchange, reply, self._seat.lines() if lost else None))


@dataclass(eq=False, slots=True)
class NodeController:
    number: int
    kind: str
    traces: Path = Path()
    fate: str = ""  # when it is to be killed: a word of the step "start_doomed"
    door: NodeGate = field(init=False)
    pid: int = 0
    pipe: Connection = field(init=False)
    alive: bool = True
    killed: bool = False
    stopped: bool = False
    isolated: bool = False
    free: bool = False  # nothing is held at its door
    call: str = ""  # what it is doing, "" if idle
    calls: int = 0
    value: Any = None  # what the last one returned
    held: HeldRequest | None = None
    parked: Exchange | None = None  # its long poll
    request: Any = None  # of the model: what its machine has asked, and has no reply to
    stirred: float = 0.0  # when it was last given something to do
    dropping: bool = False  # the reply to what is held will be lost
    losses: list[str] = field(default_factory=list)  # the steps of this call whose replies were lost
    cuts: int = 0
    member: Met | None = None  # until it meets again or leaves
    meetings: int = 0
    groups: int = 0
    renewed: bool = False  # its lease was, since it has met
    lease: str = ""  # its last keep-alive or place in the queue
    left: str = ""  # that, from when it leaves until it meets again
    ends: list[dict[Path, int]] = field(default_factory=list)  # ``lines`` each time that it has left, or died

    @property
    def reachable(self) -> bool:
        """It lives, runs, and gets to the server."""
        return self.alive and not self.stopped and not self.isolated

    def lines(self) -> dict[Path, int]:
        """How long its traces are now."""
        return {path: path.read_bytes().count(b"\n") for path in self.traces.glob("*.jsonl")}

    def forget_request(self) -> None:
        """What it was at is over, or under way."""
        self.held = self.parked = None
        self.dropping = False

    def release(self) -> None:
        """Let the request go that it stands before."""
        held, dropping = self.held, self.dropping
        if held is not None:
            self.forget_request()
            held.release(drop_reply=dropping)

    def order(self, call: str) -> None:
        """Have it call a method of its handler; it is idle."""
        assert not self.call
        self.call = call
        self.calls += 1
        self.value = None
        self.losses = []
        if call in ("meet", "leave", "shutdown"):
            self.member = None
            self.left = "" if call == "meet" else self.lease
        with contextlib.suppress(OSError):
            self.pipe.send(call)

    def signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def describe(self) -> str:
        """One clause for messages."""
        if not self.alive:
            where = "killed" if self.killed else "ended"
        elif self.member is not None:
            where = f"member of version {self.member.version}, rank {self.member.rank} of {self.member.world}"
        else:
            at = self.request or self.held or (self.parked and f"a watch of {self.parked.key}")
            where = f"in {self.call}, at {at or 'nothing'!s:.60}" if self.call else "idle"
        marks = [word for word in ("stopped", "isolated") if getattr(self, word)]
        return " ".join([f"node {self.number} ({self.kind}) {where}", *marks])
