"""The faults that can strike the requests of a handler's call, in the words of the store's state machine."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from random import Random

from rallypoint.testing.calls.wire import Fate, Fault, Symptom
from rallypoint.testing.proxies.gate import is_renewal, is_watch
from rallypoint.testing.proxies.proxy import V3_WATCH, Exchange, is_write

LOSSES = (Fate.LOST, Fate.REPLY_LOST, Fate.LATE)
STALLS = (Fate.MEMBER_HANGS, Fate.MEMBER_LAGS)
PASSES = Fault("next", Fate.PASSES)
FAULTS = {
    str(fault): fault
    for target in ("next", "write", "watch")
    for fault in (
        *(Fault(target, Fate.HELD, steps) for steps in (1, 2)),
        *(Fault(target, fate) for fate in (Fate.PASSES, Fate.LOST, Fate.REPLY_LOST, Fate.HISTORY_FORGOTTEN, *STALLS)),
        *(Fault(target, Fate.LATE, writes) for writes in (1, 2, 3, 5, 1000) if target != "watch"),
    )
}
"""All faults, by their texts. A late write is overtaken by so many writes of its own node.

A watch whose reply is lost begins, but its first event does not arrive. A member stalls until it is told to recover.
"""
AGAIN = "and so on"
"""After these words, one request passes, and then the earlier faults strike again, ``REPETITIONS`` times in all."""
REPETITIONS = 8


def split_faults(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]


def parse_faults(text: str, skipped: int) -> list[Fault]:
    """Return the faults of a step ``Begin``, one for each request."""
    texts = split_faults(text)
    faults = [FAULTS[text] for text in texts if text != AGAIN]
    passes = [Fault(first.target, Fate.PASSES) for first in faults[:1]]
    return passes * skipped + ((faults + passes) * REPETITIONS if AGAIN in texts else faults)


def kind_of(exchange: Exchange) -> str:
    return "watch" if is_watch(exchange) or exchange.path == V3_WATCH else "write" if is_write(exchange) else "read"


def renews_lease(exchange: Exchange) -> bool:
    return is_renewal(exchange) or exchange.path == "/v3/lease/keepalive"


class Plan:
    """The faults that have yet to strike the requests of a node's ``call``. Without a call, they are for renewals."""

    def __init__(
        self, call: str = "", faults: Iterable[Fault] = (), symptom: Symptom = Symptom.RESET, seed: int = 0
    ) -> None:
        self.call = call
        self.faults = deque(faults)
        self.symptom = symptom
        """That of the latest loss."""
        self._losses = symptom
        self._random = Random(seed)

    def choose_symptom(self, *, has_connected: bool) -> None:
        self.symptom = self._losses.choose(self._random, has_connected=has_connected)

    @property
    def has_hold(self) -> bool:
        return any(fault.fate is Fate.HELD for fault in self.faults)

    def drop_holds(self) -> None:
        self.faults = deque(fault for fault in self.faults if fault.fate is not Fate.HELD)

    def take_fault(self, exchange: Exchange, running_call: str) -> Fault:
        """Return the fault that strikes this request of a node that is in this call."""
        if self.call:
            is_exposed = running_call == self.call and not renews_lease(exchange)
        else:
            is_exposed = renews_lease(exchange) or not running_call
        if is_exposed and self.faults and self.faults[0].target in ("next", kind_of(exchange)):
            return self.faults.popleft()._replace(target=kind_of(exchange))
        return PASSES
