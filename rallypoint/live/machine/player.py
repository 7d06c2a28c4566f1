"""Plays a script step by step, and lets the job heal in the end.

May live here: carrying out steps, and the heal phase. Must not live here: how everybody comes to stand still between
them (``stage.py``), what is right (``judge.py``), what comes next (``draw.py``).
"""

from __future__ import annotations

import math
import signal
import time
from bisect import bisect_right
from dataclasses import replace
from pathlib import Path
from typing import Any

from rallypoint.live.machine.judge import ABSENT, CLOSED, FINAL, RunSnapshot
from rallypoint.live.machine.script import MOST, OURS, UPSTREAM, Step, dumps
from rallypoint.live.machine.seat import NodeController
from rallypoint.live.machine.stage import RunUnderTest
from rallypoint.live.proxies.proxy import Exchange, Fault, is_write
from rallypoint.live.traces.files import read
from rallypoint.live.traces.record import Killed, Record
from rallypoint.live.traces.recorded import InjectedEvent, RecordedRun

SWEEP = 0.8  # seconds by which etcd may be late to remove a key
PAUSE = 0.8  # seconds: who needs longer for a request has paused, or is alone
HEALING = 30.0  # seconds until min live workers must have met
RUNNING = 10.0  # seconds for a "run" at most
TOLD = 5.0  # seconds beyond the TTL until the members know that one of them is dead
REQUESTS = 40  # that one "advance" lets pass at most
ORDERS = {"start", "start_doomed", "run", "meet", "advance", "look", "lose_reply"}
"""Steps that show in what the workers record."""
ASKING = 0.1  # seconds between two questions to a member while the job heals
UNRENEWED = "a lease is not renewed"


class Player(RunUnderTest):
    """``take`` steps, then ``heal``, in the end ``close``. ``short``: the script of the steps that did something."""

    def __init__(self, *stage: Any) -> None:
        super().__init__(*stage)
        self.short = replace(self.script, steps=())
        self._deeds: list[tuple[Step, dict[Path, int]]] = []

    def recorded(self) -> RecordedRun | None:
        """What our workers have traced, once they have ended. Who has left is another one for the model from there."""
        lanes, histories, lines = [], [], {}
        for seat in self.seats:
            for source in (read(path) for path, length in seat.lines().items() if length):
                history, lines[source.path] = self.backend.history(source), source.lines
                for end in sorted({ends.get(source.path, 0) for ends in seat.ends} - {0}):
                    place = bisect_right(source.lines, end)
                    history.insert(place, Killed(sum(isinstance(item, Record) for item in history[:place])))
                    source.lines.insert(place, end)
                lanes.append(f"node {seat.number}")
                histories.append(history)
        deeds = tuple(
            InjectedEvent(
                f"{step.do} {step.word}".strip(),
                "" if step.worker is None else f"node {step.worker}",
                tuple(bisect_right(numbers, lengths.get(path, 0)) for path, numbers in lines.items()),
            )
            for step, lengths in self._deeds
        )
        return RecordedRun(dumps(self.short), source.rules, (*lanes,), (*histories,), deeds, None) if lanes else None

    def take(self, step: Step) -> None:
        """Carry out one step and judge. Raises UnusableError if the nursery or the server fails."""
        before, words = self._mark(), [step.word] if step.word else []
        lengths = {path: length for seat in self.seats for path, length in seat.lines().items()}
        self.judge.disturbed |= step.do not in ("start", "start_doomed", "advance", "run", "kill")
        if step.worker is None:
            getattr(self, f"_{step.do}")(*words)
        elif step.worker < len(self.seats) and self.seats[step.worker].alive:
            getattr(self, f"_{step.do}")(self.seats[step.worker], *words)
        self._after()
        if step.do == "wait" or self._mark() != before:
            self.short = self.short.then(step)
            if step.do not in ORDERS:
                self._deeds.append((step, lengths))
        self.counts["steps"] += 1

    def _mark(self) -> tuple[object, ...]:
        """All that a step can change."""
        seats = [
            (seat.alive, seat.calls, seat.call, seat.held, seat.parked, seat.stopped, seat.isolated, seat.dropping)
            for seat in self.seats
        ]
        return seats, +self.counts, len(self.judge.findings), self.judge.last

    # --- steps of the job ---------------------------------------------------------------------------------------------

    def _start(self, kind: str, fate: str = "") -> None:
        if len(self.living) < MOST:
            self._meet(self._new(kind, fate))

    def _start_doomed(self, fate: str) -> None:
        self._start(OURS, fate)

    def _run(self) -> None:
        deadline = time.monotonic() + RUNNING
        while time.monotonic() < deadline and not self.failure:
            if sum(seat.reachable for seat in self.seats) < self.script.min_workers or not self._go_on():
                break
        self._rest()

    def _wait(self) -> None:
        self._pass(self.backend.ttl + SWEEP)
        self._rest()
        self._see()
        self.judge.waited(self.seats, self.backend.keeps)

    def _pass(self, seconds: float) -> None:
        self._until(lambda: False, seconds)

    def _expire(self, what: str) -> None:
        self.counts["expiries"] += self.backend.expire(what)

    def _restart(self) -> None:
        self.backend.server.restart()
        self._come_back()

    def _kill_leader(self) -> None:
        if self.backend.server.members > 1:
            self.backend.server.kill_leader()
            for seat in self.seats:
                seat.door.lead_to(self.backend.server.address)
            self._come_back()

    def _come_back(self) -> None:
        """The server was away: all long polls have ended."""
        self.counts["restarts"] += 1
        self.backend.restarted()
        for seat in self.seats:
            seat.parked = None
        self._rest()

    def _clear_history(self) -> None:
        self.backend.server.clear_history()
        self.counts["cleared"] += 1

    def _reuse(self) -> None:
        if self._see().status == CLOSED and self.backend.closed_ttl < math.inf:
            for seat in self.seats:
                self._end(seat)
            self._pass(self.backend.closed_ttl + SWEEP)
            self.counts["reuses"] += 1
            self._see()
            self.judge.reused()

    # --- steps of one worker ------------------------------------------------------------------------------------------

    def _meet(self, seat: NodeController) -> None:
        if not seat.call and seat.reachable:
            seat.order("meet")
            self._settle(seat)

    def _advance(self, seat: NodeController, how: str) -> None:
        if seat.isolated:
            return
        self._settle(seat)
        for number in range(REQUESTS):
            held = seat.held
            if held is None or seat.stopped or (how == "write" and number and is_write(held.exchange)):
                return
            begun = time.monotonic()
            seat.release()
            self._settle(seat)
            self._wake()
            if how == "request" or time.monotonic() - begun > PAUSE or self.failure:
                return

    def _lose_reply(self, seat: NodeController, nth: str) -> None:
        def picked(exchange: Exchange) -> bool:
            return is_write(exchange) and seat.door.matters(exchange)

        self.counts["losses ordered"] += 1
        count = int(nth) - (seat.held is not None and picked(seat.held.exchange))
        if count:
            seat.door.order(Fault.DROP_REPLY, picked, nth=count)
        else:
            seat.dropping = True

    def _lose_request(self, seat: NodeController) -> None:
        if seat.held is not None:
            held = seat.held
            seat.forget_request()
            seat.cuts += 1
            held.refuse()
            self.counts["requests lost"] += 1
            self._settle(seat)

    def _delay(self, seat: NodeController) -> None:
        seat.door.order(Fault.DELAY_REPLY, seat.door.matters, seconds=0.4)
        self.counts["delays"] += 1

    def _cut(self, seat: NodeController) -> None:
        seat.cuts += 1
        self.counts["cuts"] += 1
        seat.forget_request()
        seat.door.cut()
        self._settle(seat)

    def _isolate(self, seat: NodeController) -> None:
        seat.isolated = True
        seat.cuts += 1
        self.counts["cuts"] += 1
        seat.forget_request()
        seat.door.refuse()

    def _reconnect(self, seat: NodeController) -> None:
        if seat.isolated:
            seat.isolated = False
            seat.door.admit()
            self._settle(seat)

    def _look(self, seat: NodeController) -> None:
        if seat.member and not seat.call and not seat.stopped and (seat.kind == OURS or not seat.isolated):
            self._ask(seat, "look")

    def _ask_closed(self) -> None:
        for seat in self.seats:
            if seat.kind == OURS and seat.reachable and not seat.call:
                self._ask(seat, "is_closed")

    def _ask(self, seat: NodeController, call: str) -> None:
        """Its answer must fit what the server holds, if that has not changed for as long as answers may lag."""
        sight = self._see()
        since = time.monotonic()
        while True:
            asked = time.monotonic()
            if not self._calls([seat], call) or seat.value is None:
                return
            objection = self.judge.objection(seat, call, sight)
            if objection is None or self._see() != sight:
                return
            if asked - since >= self.backend.lag:
                self.judge.find(*objection, seat, dead=seat in self._members(sight.version))
                return
            self._pass(ASKING)

    def _leave(self, seat: NodeController) -> None:
        if not seat.call and seat.reachable:
            self._calls([seat], "leave")

    def _close(self, seat: NodeController) -> None:
        if self._closes(seat, "close"):
            self._ask_closed()

    def _shutdown(self, seat: NodeController) -> None:
        if self._closes(seat, "shutdown") and seat.value is False:
            absent = self._see().status == ABSENT
            self.judge.find("ClosingCloses", f"node {seat.number}: shutdown returned False", seat, absent=absent)

    def _closes(self, seat: NodeController, call: str) -> bool:
        if seat.call or not seat.reachable:
            return False
        if self._see().status != CLOSED:
            self.judge.closing = time.monotonic()
        return self._calls([seat], call)

    def _stop(self, seat: NodeController) -> None:
        if not seat.stopped:
            seat.stopped = True
            self.counts["stops"] += 1
            seat.signal(signal.SIGSTOP)

    def _resume(self, seat: NodeController) -> None:
        if seat.stopped:
            seat.stopped = False
            seat.signal(signal.SIGCONT)
            self._settle(seat)

    def _expire_lease(self, seat: NodeController) -> None:
        if seat.lease:
            self._expire(seat.lease)

    # --- the end ------------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """No more faults: min live workers form a new version, in time; or, if the run is closed, all calls end.

        PyTorch's workers are killed first: what they do is nothing that ours can promise.
        """
        self._ask_closed()  # while all stand still
        for seat in self.seats:
            if seat.kind == UPSTREAM:
                self._end(seat)
            seat.free = True
            self._resume(seat)
            self._reconnect(seat)
        deadline = time.monotonic() + HEALING + self.script.last_call
        broken: dict[NodeController, tuple[int, float]] = {}
        while not self.failure:
            if self._see().status != CLOSED:
                for seat in self.seats:
                    if seat.member and seat.member.version in self.judge.over:
                        self._end(seat)
                while len(self.living) < self.script.min_workers:
                    self._new(OURS)
            asked = time.monotonic()
            if not (lacks := self._go_on()):
                break
            self._untold(broken, asked)
            if asked > deadline:
                state = "; ".join([lacks, self.judge.last.text, *(seat.describe() for seat in self.seats)])
                ours = next((seat for seat in self.seats if seat.kind == OURS), None)
                self.judge.find("EventuallyFinal", f"not healed within {HEALING} s: {state}", ours)
        self._rest()

    def _untold(self, broken: dict[NodeController, tuple[int, float]], asked: float) -> None:
        """``broken``: by member, its version and since when it has a dead member. ``asked``: when all last looked."""
        for seat in self.living:
            if seat.member and seat.value == 0 and not all(one.alive for one in self.judge.of(seat.member.version)):
                version, since = broken.get(seat, (None, 0.0))
                if version != seat.member.version:
                    broken[seat] = seat.member.version, time.monotonic()
                elif asked - since > self.backend.ttl + TOLD:
                    text = f"not told within {self.backend.ttl + TOLD} s that version {version} has lost a member"
                    self.judge.find("EventuallyTold", f"node {seat.number} was {text}", seat)

    def _rest(self) -> None:
        """All come to stand still: what others have seen of a request is to be in its own worker's trace, too."""
        for seat in self.seats:
            seat.free = False
        for seat in self.seats:
            self._settle(seat)

    def _go_on(self) -> str:
        """What agents do, all at once: who is no member meets, who is told meets again. What the job lacks then."""
        seats = [seat for seat in self.seats if seat.reachable]
        for seat in seats:
            seat.free = True
            seat.release()
        self._pass(ASKING)
        self._after()
        idle = [seat for seat in seats if not seat.call and self.judge.last.status != CLOSED]
        for seat in idle:
            self._look(seat)
        lacks = self._lacking(self._see(), [seat for seat in seats if seat.alive])
        for seat in idle if lacks not in ("", UNRENEWED) else ():
            if seat.alive and not seat.call and (seat.member is None or seat.value):
                seat.order("meet")
        return lacks

    def _lacking(self, sight: RunSnapshot, seats: list[NodeController]) -> str:
        """To be at a version that is final, whose members live, keep their leases and have proved it."""
        if sight.status == CLOSED:
            return "a call has not ended" if any(seat.call for seat in seats) else ""
        members = self._members(sight.version)
        if sight.status != FINAL or not members:
            return "no version is final"
        if sight.version not in self._proved:
            return "the members have not proved that they are one group"
        if not len(members) == sight.kept == len(self.judge.of(sight.version)):
            return f"{len(members)} members live, {sight.kept} have their leases"
        # Without a last call, min workers at a time go ahead and turn the others away, again and again.
        if self.script.last_call and len(members) < min(len(seats), self.script.max_workers):
            return f"only {len(members)} of {len(seats)} nodes are members"
        return "" if all(seat.renewed or seat.kind == UPSTREAM for seat in members) else UNRENEWED
