"""What a ``CallMachine`` records: each call, the faults of its requests, and when etcd was disturbed."""

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rallypoint.testing.gates.faults import LOSSES, STALLS, Fate, Plan, RequestKind, Symptom
from rallypoint.testing.handlers.margins import ATTEMPT_S
from rallypoint.testing.linearizability import Operation

OBSERVER = "observer"
"""This client reaches etcd directly, and reads what has changed after each step."""
RECOVERY_S = 12.0
"""After this time a client has got over a fault. It may have to give up a silent watch, and then a silent read."""
UNNOTICED_DELAY_S = 0.4
"""No client gives up a request that is held for less than this."""


@dataclass(eq=False)
class RecordedCall:
    """One call of a public method, and what has become of it."""

    client: str
    method: str
    arguments: tuple = ()
    plan: Plan = field(default_factory=Plan)
    start: float = math.inf
    end: float = math.inf
    result: Any = None
    error: Exception | None = None
    strikes: list = field(default_factory=list)
    requests: dict = field(default_factory=dict)
    """The time at which each one has first reached its member of etcd."""
    unanswered: list = field(default_factory=list)
    """The requests whose replies it may have missed."""
    late: list = field(default_factory=list)
    """The writes among them that may arrive after it has given them up."""
    reached_stall_at: list[float] = field(default_factory=list)
    """When its requests have reached a stalled member."""
    foreign_events: range = range(0)
    """The numbers of the writes that other users of etcd have made during the call."""

    @property
    def has_ended(self):
        return self.end < math.inf

    def note_doubt(self, request):
        """Note a request that the call may give up, and that etcd may perform afterwards."""
        self.unanswered.append(request)
        self.late += [request] * (request.kind is RequestKind.WRITE)

    def as_operation(self, apply, **fields):
        """Return an operation that takes effect during this call. If the call has raised, it may be later, or never."""
        return Operation(self.start, None if self.error else self.end, apply, text=str(self), **fields)

    def __str__(self):
        outcome = f"raises {self.error!r}" if self.error else f"-> {self.result!r}" if self.has_ended else "goes on"
        faults = f"  [{', '.join(map(str, self.strikes))}]" if self.strikes else ""
        return f"{self.client}.{self.method}({', '.join(map(repr, self.arguments))}) {outcome}{faults}"


class Disturbance(NamedTuple):
    """A fault that may delay the calls with which it overlaps."""

    client: str | None
    """None stands for all clients."""
    start: float
    end: float
    recovery_s: float = RECOVERY_S
    """A call must have got over the fault so long after it was first struck, even if the fault goes on."""


@dataclass
class CallHistory:
    members: int
    prompt_s: float
    """An undisturbed call takes no longer than this."""
    calls: list[RecordedCall] = field(default_factory=list)
    strikes: list = field(default_factory=list)
    disturbances: list[Disturbance] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)
    """What else has happened, for the message of a failure."""
    foreign_events: int = 0
    """How often other users of etcd have written."""

    def note_strike(self, call, request, strike, now):
        call.strikes.append(strike)
        self.strikes.append(strike)
        if strike.fault.fate is Fate.LATE:
            call.note_doubt(request)
        elif strike.fault.fate in LOSSES:
            call.unanswered.append(request)
        elif strike.fault.fate in STALLS:
            self.note_stall(now, strike.fault.amount)
        if strike.symptom:
            self.disturbances.append(
                Disturbance(call.client, now, now + ATTEMPT_S * (strike.symptom is Symptom.SILENCE))
            )

    def note_arrival(self, call, request, now, *, is_member_stalled):
        """Note that a request has reached its member. One that was held does so a second time."""
        since = call.requests.setdefault(request, now)
        if held_s := now - since:
            recovery_s = RECOVERY_S if held_s > UNNOTICED_DELAY_S else held_s
            self.disturbances.append(Disturbance(call.client, since, now, recovery_s))
        if is_member_stalled and request.exchange.path != "/health":  # That is asked while another request waits.
            call.reached_stall_at.append(now)
        if is_member_stalled or held_s > ATTEMPT_S - UNNOTICED_DELAY_S:
            call.note_doubt(request)

    def note_stall(self, now, seconds):
        """Of three members the other two go on, so no call may wait for the stalled one to recover."""
        self.disturbances.append(Disturbance(None, now, now + seconds, RECOVERY_S + seconds * (self.members == 1)))

    def note_broken_connections(self, now):
        self.disturbances.append(Disturbance(None, now, now))
        for call in self.calls:
            if call.requests and not call.has_ended:
                call.note_doubt(list(call.requests)[-1])

    def find_recovery(self, call):
        """Return the time from which no fault excuses a delay of this call.

        The call may begin at a stalled member, and each failure of any call may turn the client to that member again.
        The next request that the member keeps is then a fault, too. A further one is not: the client must move on.
        """
        faults = [it for it in self.disturbances if it.client in (None, call.client)]
        met = [it for it in faults if it.start <= call.end and call.start <= it.end]
        ends = [max(call.start, it.start) + it.recovery_s for it in met]
        for turned_at in call.start, *(it.start for it in met if it.recovery_s >= RECOVERY_S):
            ends += [time + ATTEMPT_S for time in call.reached_stall_at if time >= turned_at][:1]
        return max(ends, default=call.start)

    def __str__(self):
        lines = [(call.start, f"{call.start:8.3f} to {call.end:8.3f} s  {call}") for call in self.calls]
        lines += [(time, f"{time:8.3f} s{'':14}{event}") for time, event in self.events]
        return "\n".join(line for _, line in sorted(lines))
