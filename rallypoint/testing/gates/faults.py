"""What can happen to a request on its way to etcd.

A call comes with a plan of faults, which a story writes as ``["write: reply lost", "next: held for 1 step"]``. The
first fault waits for the call's next request of the named kind, and then the second one takes its turn. While a request
is held, the test goes on with other steps. So any call can happen between any two requests of another.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from rallypoint.testing.proxies.gate import is_watch
from rallypoint.testing.proxies.proxy import V3_WATCH, Exchange, is_write

HISTORY_EVENTS = 1000
"""The v2 API remembers so many events."""


class RequestKind(str, Enum):
    """The kind of request for which a fault waits."""

    NEXT = "next"
    """Any request."""
    READ = "read"
    WRITE = "write"
    WATCH = "watch"

    @staticmethod
    def of(exchange: Exchange) -> RequestKind:
        if is_watch(exchange) or exchange.path == V3_WATCH:
            return RequestKind.WATCH
        has_changes = b"request_put" in exchange.body or b"request_delete" in exchange.body
        is_change = is_write(exchange) and (has_changes or exchange.path != "/v3/kv/txn")
        return RequestKind.WRITE if is_change else RequestKind.READ


class Fate(Enum):
    PASSES = "passes"
    HELD = "held"
    LOST = "lost"
    REPLY_LOST = "reply lost"
    """A watch with this fate begins, but its first event does not arrive."""
    REPLY_DELAYED = "reply delayed"
    LATE = "late"
    """The sender takes the write for lost, and yet it arrives."""
    MEMBER_HANGS = "member hangs"
    """The member begins to hang just as the request reaches it."""
    MEMBER_LAGS = "member lags"
    """The member begins to lag just as the request reaches it."""
    HISTORY_FORGOTTEN = "history forgotten"
    """Others write so often just before the request that etcd forgets all earlier events."""


class Stall(Enum):
    """How a member of etcd fails to serve."""

    HANGS = "hangs"
    """It accepts connections and does nothing. When it recovers, it performs even abandoned writes."""
    LAGS = "lags"
    """It passes requests on, but answers only the reads that need no quorum, and those from its old keys."""
    IS_DOWN = "is down"


LOSSES = (Fate.LOST, Fate.REPLY_LOST, Fate.LATE)
STALLS = {Fate.MEMBER_HANGS: Stall.HANGS, Fate.MEMBER_LAGS: Stall.LAGS}


class Symptom(Enum):
    """What a client sees in place of a reply."""

    RESET = "reset"
    CLOSED = "closed"
    """The connection ends in order."""
    SILENCE = "silence"
    ERROR = "error"
    NO_LEADER = "no leader"
    BAD_GATEWAY = "bad gateway"
    NOT_FOUND = "not found"
    """A proxy has lost its route to etcd."""
    REDIRECT = "redirect"
    FOREIGN = "foreign page"
    CUT_OFF = "cut off"
    """The reply reports a success, but its body ends early."""
    ANY = "any"
    """Each loss has one of the other symptoms."""

    @property
    def is_reply(self) -> bool:
        return self not in (Symptom.RESET, Symptom.CLOSED, Symptom.SILENCE)

    def reply_to(self, exchange: Exchange) -> tuple[str, str]:
        """Return the status and the body that etcd or a proxy sends in place of the result."""
        is_v3 = exchange.path.startswith("/v3/")
        reason = f"etcdserver: {'no leader' if self is Symptom.NO_LEADER else 'request timed out'}"
        v2_error = 500, json.dumps({"errorCode": 300, "message": "Raft Internal Error", "cause": reason, "index": 0})
        v3_error = 503, json.dumps({"error": reason, "code": 14, "message": reason})
        status, body = {
            Symptom.BAD_GATEWAY: (502, "Bad Gateway"),
            Symptom.NOT_FOUND: (404, "404 page not found"),
            Symptom.REDIRECT: (307, ""),
            Symptom.FOREIGN: (200, '{"status": "under maintenance"}'),
            Symptom.CUT_OFF: (200, '{"header": {"revision": "1' if is_v3 else '{"action": "get", "node": {"key": "/'),
        }.get(self, v3_error if is_v3 else v2_error)
        return f"{status} -", body


SYMPTOMS = tuple(symptom for symptom in Symptom if symptom is not Symptom.ANY)


@dataclass(frozen=True, slots=True)
class RequestFault:
    target: RequestKind
    fate: Fate
    amount: float = 0
    """For how many steps the request is held, how many requests overtake it, or how many seconds a delay lasts.

    A member without an amount stalls until it is told to recover.
    """

    def __str__(self) -> str:
        unit = {Fate.HELD: " for {} step", Fate.LATE: " by {} request"}.get(self.fate, " for {} second")
        amount = unit.format(self.amount) + "s" * (self.amount > 1) if self.amount else ""
        return f"{self.target.value}: {self.fate.value}{amount}"


FAULTS = {
    str(fault): fault
    for target in (RequestKind.NEXT, RequestKind.WRITE, RequestKind.WATCH)
    for fault in (
        *(RequestFault(target, Fate.HELD, steps) for steps in (1, 2)),
        *(
            RequestFault(target, it)
            for it in (Fate.PASSES, Fate.LOST, Fate.REPLY_LOST, Fate.HISTORY_FORGOTTEN, *STALLS)
        ),
        *(RequestFault(target, Fate.LATE, count) for count in (1, 2, 3, 5, 1000) if target is not RequestKind.WATCH),
    )
}
"""The faults that a schedule can name, by their texts."""
AGAIN = "and so on"
"""After these words, one request passes, and then the earlier faults strike again, ``REPETITIONS`` times in all."""
REPETITIONS = 8


def split_faults(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]


def parse_faults(text: str, skipped: int) -> list[RequestFault]:
    """Return the faults of a step ``Begin``, one for each request."""
    texts = split_faults(text)
    faults = [FAULTS[text] for text in texts if text != AGAIN]
    passes = [RequestFault(first.target, Fate.PASSES) for first in faults[:1]]
    return passes * skipped + ((faults + passes) * REPETITIONS if AGAIN in texts else faults)


class Plan:
    """The faults that have yet to strike the requests of a ``call``, and what a client sees of its ``losses``."""

    def __init__(
        self, call: str = "", faults: Iterable[RequestFault] = (), losses: Symptom = Symptom.RESET, seed: int = 0
    ) -> None:
        self.call = call
        self.faults = deque(faults)
        self._losses = losses
        self._random = Random(seed)

    @property
    def has_hold(self) -> bool:
        return any(fault.fate is Fate.HELD for fault in self.faults)

    def drop_holds(self) -> None:
        self.faults = deque(fault for fault in self.faults if fault.fate is not Fate.HELD)

    def take_fault(self, kind: RequestKind) -> RequestFault | None:
        """Return the fault that strikes a request of this kind. Only a write can be late, so any other one is lost."""
        if not self.faults or self.faults[0].target not in (RequestKind.NEXT, kind):
            return None
        fault = replace(self.faults.popleft(), target=kind)
        return RequestFault(kind, Fate.LOST) if fault.fate is Fate.LATE and kind is not RequestKind.WRITE else fault

    def choose_symptom(self, *, has_connected: bool) -> Symptom:
        """Return the symptom of one loss. A client rightly gives up if its very first reply is "not found"."""
        symptom = self._random.choice(SYMPTOMS) if self._losses is Symptom.ANY else self._losses
        return Symptom.BAD_GATEWAY if symptom is Symptom.NOT_FOUND and not has_connected else symptom
