"""The stage of one run: its workers, each behind its door, on a real server, and the judge who looks on.

After a step everybody stands still: before a request, in a wait, idle, or paused. So the order of the requests is the
script's. May live here: bringing that about, and taking in what workers and doors tell. Must not live here: the steps
(``player.py``), and what is right (``judge.py``).
"""

from __future__ import annotations

import functools
import signal
import time
from collections import Counter, deque
from collections.abc import Callable
from multiprocessing.connection import Pipe, wait
from pathlib import Path
from typing import Any

from rallypoint.impl.core import trace
from rallypoint.live.machine import worker
from rallypoint.live.machine.backend import Backend
from rallypoint.live.machine.judge import Finding, RunSnapshot
from rallypoint.live.machine.script import OURS, Script
from rallypoint.live.machine.seat import AppliedWrite, NodeController
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.proxies.gate import HeldRequest
from rallypoint.live.proxies.proxy import Exchange
from rallypoint.live.traces.record import Met
from rallypoint.npu.pool import start_allowance

SETTLING = 3.0  # seconds until a worker stands still: PyTorch's pauses for 1 s now and then
GRACE = 0.02  # seconds in which a wait ends that had nothing to wait for
TICK = 0.2  # seconds between two looks at what nobody tells
ONE_CALL = 15.0  # seconds for a call that does not wait for others


class RunUnderTest:
    """One run, traced in ``folder``. ``against``: the kind of workers whose findings count."""

    def __init__(self, script: Script, backend: Backend, nursery: ForkServer, against: str, folder: Path) -> None:
        self.script = script
        self.backend = backend
        self.judge = backend.judge
        self.nursery = nursery
        self.against = against
        self.folder = folder
        self.seats: list[NodeController] = []
        self.counts: Counter[str] = Counter()
        self._news: deque[tuple[NodeController, HeldRequest | AppliedWrite | Exchange]] = deque()
        self._bell, self._ring = Pipe(duplex=False)  # news wakes who waits for the workers
        self._numbers: dict[int, int] = {}  # by version, what its members call it
        self._proved: set[int] = set()

    @property
    def failure(self) -> Finding | None:
        """The first finding that counts."""
        return next((one for one in self.judge.findings if one.blame in (self.against, "harness")), None)

    @property
    def living(self) -> list[NodeController]:
        return [seat for seat in self.seats if seat.alive]

    def _members(self, version: int | None) -> list[NodeController]:
        return [seat for seat in self.seats if seat.member and seat.member.version == version]

    def _new(self, kind: str, fate: str = "") -> NodeController:
        backend, script = self.backend, self.script
        seat = NodeController(len(self.seats), kind, self.folder / str(len(self.seats)), fate)
        matters = functools.partial(backend.matters, seat)
        seat.door = backend.door_type(backend.server.address, seat, self._tell, matters)
        self.seats.append(seat)
        job = {
            "kind": kind,
            "fate": fate,
            "fault": script.fault,
            "device": self.nursery.device,
            "environment": {
                trace.TRACE_VARIABLE: str(seat.traces),
                "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": str(int(self.against == OURS)),  # as mixed groups need it
            },
            "parameters": {
                "backend": backend.name,
                "endpoint": seat.door.endpoint,
                "run_id": backend.run_id,
                "min_nodes": script.min_workers,
                "max_nodes": script.max_workers,
                "last_call_timeout": script.last_call,
                **backend.handler_options(),
            },
        }
        seat.pid, seat.pipe = self.nursery.start(worker.main, job)
        self.counts["processes"] += 1
        return seat

    def _kill(self, seat: NodeController) -> None:
        self.counts["kills"] += seat.alive
        self._end(seat)

    def _end(self, seat: NodeController) -> None:
        if seat.alive:
            seat.killed = True
            seat.signal(signal.SIGKILL)
            self._until(lambda: not seat.alive, ONE_CALL)

    def _calls(self, seats: list[NodeController], call: str) -> bool:
        """Have them call what waits for nobody else; all have come back."""
        for seat in seats:
            seat.order(call)
        seconds = ONE_CALL + (start_allowance(self.nursery.device) if call == "prove" else 0)
        self._until(lambda: not any(seat.call for seat in seats), seconds)
        late = [seat for seat in seats if seat.call]
        for seat in late:
            self.judge.find("BoundedCalls", f"{call} took more than {seconds} s; {seat.describe()}", seat)
        return not late

    def close(self) -> None:
        """No process and no thread of this run stays."""
        try:
            for seat in self.living:
                if seat.pid:
                    self._bury(seat)
        finally:
            for seat in self.seats:
                seat.door.close()
            self._bell.close()
            self._ring.close()

    def _bury(self, seat: NodeController) -> int:
        with seat.pipe:
            return self.nursery.end(seat.pid)

    # --- after each step ----------------------------------------------------------------------------------------------

    def _after(self) -> None:
        self._wake()
        for version in {seat.member.version for seat in self.seats if seat.member} - self._proved:
            if not self.failure:
                self._prove(version)

    def _see(self) -> RunSnapshot:
        """Judge what the server holds now."""
        sight = self.backend.sight()
        self._take_news()
        self.judge.saw(sight, time.monotonic())
        return sight

    def _wake(self) -> None:
        """Those whose waits have ended come to their doors."""
        self._listen(0)
        self._see()
        for seat in self.seats:
            if (seat.parked or seat.request) and not self._stands(seat):
                self._settle(seat)

    def _stands(self, seat: NodeController) -> bool:
        """One that is free, or cut off from the server, never would."""
        return not seat.reachable or seat.free or not seat.call or seat.held is not None or self.backend.waits(seat)

    def _settle(self, seat: NodeController) -> None:
        """Until the worker stands still."""
        seat.stirred = time.monotonic()
        if self._until(lambda: self._stands(seat), SETTLING) and seat.call and seat.held is None:
            self._until(lambda: seat.held is not None, GRACE)
            self._until(lambda: self._stands(seat), SETTLING)

    def _prove(self, version: int) -> None:
        """A group that is complete proves itself, once."""
        members = self._members(version)
        ready = all(seat.reachable and not seat.call and self.backend.can_prove(seat) for seat in members)
        fallen = [seat for seat in self.judge.of(version) if seat.fate.startswith("member") and not seat.alive]
        if not ready or {seat.member.world for seat in members if seat.member} != {len(members) + len(fallen)}:
            return
        self._proved.add(version)
        if self._calls(members, "prove_in_vain" if fallen else "prove") and not fallen:
            self.counts["groups"] += self.judge.proved(members, self._numbers[version])
            for seat in members:
                seat.groups += 1
                if seat.fate == f"grouped {seat.groups}":
                    self._kill(seat)

    # --- news ---------------------------------------------------------------------------------------------------------

    def _until(self, there: Callable[[], bool], seconds: float) -> bool:
        """Listen until it is so; False if that takes longer."""
        deadline = time.monotonic() + seconds
        self._listen(0)
        while not there():
            left = deadline - time.monotonic()
            if left <= 0:
                return False
            self._listen(min(left, TICK))
        return True

    def _listen(self, seconds: float) -> None:
        """Take in what there is, or what comes first within so many seconds."""
        wait([self._bell, *(seat.pipe for seat in self.living)], seconds)
        self._take_news()
        for seat in self.seats:
            while seat.alive and seat.pipe.poll():
                self._take_news()  # a worker reports what its door has told before
                try:
                    report = seat.pipe.recv()
                except (EOFError, OSError):
                    self._gone(seat)
                else:
                    self._reported(seat, *report)

    def _tell(self, seat: NodeController, about: HeldRequest | AppliedWrite | Exchange) -> None:
        """For the doors' threads."""
        self._news.append((seat, about))
        self._ring.send_bytes(b"")

    def _take_news(self) -> None:
        while self._bell.poll():
            self._bell.recv_bytes()
        while self._news:
            seat, about = self._news.popleft()
            match about:
                case AppliedWrite():
                    self.counts["replies lost"] += about.lost is not None
                    self.backend.wrote(seat, about)
                case Exchange():
                    seat.held, seat.parked = None, about
                case HeldRequest() if seat.call == "meet" and not seat.free:
                    seat.held, seat.parked = about, None
                case _:
                    seat.parked = None
                    about.release()

    def _gone(self, seat: NodeController) -> None:
        code = self._bury(seat)
        seat.alive, seat.call, seat.member = False, "", None
        seat.ends.append(seat.lines())
        if not seat.killed:
            self.judge.find("OnlyDocumented", f"node {seat.number} ended with exit code {code}", seat)

    def _reported(self, seat: NodeController, event: str, about: Any) -> None:
        match event:
            case "asks":
                seat.request = about
            case "renewed":
                seat.renewed = True
            case "dies":
                seat.killed = True
                self.counts["kills"] += 1
            case _:
                (self._raised if event == "raised" else self._returned)(seat, about)
                seat.forget_request()
                seat.call = ""

    def _returned(self, seat: NodeController, value: Any) -> None:
        if seat.call != "meet":
            seat.value = value
            if seat.call in ("leave", "shutdown"):
                seat.ends.append(seat.lines())
            return
        number, *place = value
        met = Met(0, self.backend.version(seat, number), *place)
        self._numbers[met.version] = number
        self.judge.met(seat, met)
        seat.meetings += 1
        if seat.fate == f"member {seat.meetings}":
            self._reported(seat, "dies", None)
            self._gone(seat)
        else:
            seat.member, seat.renewed = met, False

    def _raised(self, seat: NodeController, error: dict[str, Any]) -> None:
        if seat.call == "prove":
            seat.value = error["text"]
            return
        self.judge.raised(seat, error, self._see())  # what it was told of may have been written just now
        if seat.member is None:
            seat.left = seat.lease
            seat.ends.append(seat.lines())
