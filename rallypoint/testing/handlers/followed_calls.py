"""Checks, in a node's process, that a handler does what ``model/calls/machine.py`` has decided."""

from __future__ import annotations

import os
from typing import Any

from rallypoint.model.calls.machine import Calls, Event, Finished, Start, Step


class CallsFollower:
    """Sees each step of the machine."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._states: dict[object, object] = {}
        self._running: set[tuple[object, int]] = set()

    def find_deviation(self, rendezvous: Any, before: Calls, event: Event, step: Step) -> str:
        """Return what is wrong with this step, or "". ``rendezvous`` is that of the node's present handler, if any."""
        if os.getpid() != self._pid:  # An NPU worker is a fork of its node.
            return ""
        owner, (after, effects), kind = vars(event.call.id)["owner"], step, event.call.kind.value
        last, self._states[owner] = self._states.get(owner, before), after
        if last is not before:
            return f"before a call of the kind {kind!r}, the state of the calls has changed without a step"
        if isinstance(event, Finished):
            if (event.call, event.epoch) not in self._running:
                return f"an operation of the kind {kind!r} has finished that the model has not started"
            self._running.remove((event.call, event.epoch))
        self._running.update((it.call, it.epoch) for it in effects if isinstance(it, Start))
        is_settled = getattr(rendezvous, "owner", None) is owner and not before.turns
        if is_settled and before.is_member != rendezvous.is_member:
            expected = "a member" if before.is_member else "no member"
            return f"at a call of the kind {kind!r}, the model of the calls has the node as {expected}, but it differs"
        return ""
