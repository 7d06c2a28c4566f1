"""Ways to let time pass without waiting for it, so that a busy machine changes no result."""

from __future__ import annotations

from contextvars import ContextVar
from time import monotonic
from types import SimpleNamespace
from typing import Any

from rallypoint.impl.core.leases import LeaseKeeper

MOMENT_S = 0.2


class Clock:
    """A monotonic clock that the test's thread can put forward for itself and for the operations of its calls."""

    def __init__(self) -> None:
        self._ahead: ContextVar[list[float]] = ContextVar("ahead")
        self._ahead.set([0.0])

    def monotonic(self) -> float:
        return monotonic() + self._ahead.get([0.0])[0]

    def skip(self, seconds: float) -> None:
        self._ahead.set(ahead := self._ahead.get([0.0]))
        ahead[0] += max(0.0, seconds)

    def approach(self, deadline: float) -> None:
        """Leave only a moment until the deadline."""
        self.skip(deadline - MOMENT_S - self.monotonic())

    def time_out(self, handler: Any, reason: str) -> None:
        """Let the handler's timeout come close as soon as it waits for this reason."""
        run = handler._rdzv_impl
        on_step = run._on_step

        def skipping(worker: Any) -> None:
            on_step(worker)
            if reason in run._waited_for:
                self.approach(run._deadline)

        run._on_step = skipping


def renew_now(keeper: LeaseKeeper, ticket: int) -> list[bool]:
    """Make the next renewal of a lease due. The returned list gets etcd's answers to all renewals from now on."""
    held, answers = keeper._held[ticket], []
    renew = held.client.renew

    def noted(*request: Any) -> bool:
        answers.append(renew(*request))
        return answers[-1]

    with keeper._condition:
        held.client, held.due = SimpleNamespace(renew=noted), 0
        keeper._condition.notify()
    return answers
