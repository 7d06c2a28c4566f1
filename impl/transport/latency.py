"""Measures how slowly a server answers, so that short deadlines can grow with it.

An agent gives a poll only seconds, because a store that hangs must not keep it from its workers. But one poll takes
several requests, and on an overloaded store it would never succeed. Replies extend a deadline. Silence does not.

Each request under way has its own deadline. So while etcd hangs, a call on ``rallypoint-etcd-v2`` can outlast its
``join_timeout`` or ``close_timeout`` by about 6 s.
"""

from __future__ import annotations

import time

REQUESTS_PER_OPERATION = 6  # The longest is a write that has to log in and to make its lease first.
MAX_SLACK_S = 20.0  # No deadline grows by more, however slow the replies are.
MEMORY_S = 30.0  # A slow reply extends the deadlines for this long.
LATENCY_AFTER_TIMEOUT_S = 0.5


class Latency:
    """The duration of the slowest recent reply. Safe for several threads."""

    def __init__(self) -> None:
        self._slowest_s = 0.0
        self._valid_until = 0.0
        self._has_timed_out = False

    def slack(self) -> float:
        """Return the seconds to add to the deadline of one operation."""
        return min(MAX_SLACK_S, REQUESTS_PER_OPERATION * self._recent_s())

    def note_timeout(self, seconds: float) -> None:
        """Note an attempt that was given up after so many seconds. A short one was only sent just before a deadline."""
        self._has_timed_out |= seconds >= LATENCY_AFTER_TIMEOUT_S

    def note_reply(self, seconds: float) -> None:
        if self._has_timed_out:  # A server with a slow disk may answer reads at once, and no write in time.
            seconds = max(seconds, LATENCY_AFTER_TIMEOUT_S)
            self._has_timed_out = False
        if seconds >= self._recent_s():
            self._slowest_s = seconds
            self._valid_until = time.monotonic() + MEMORY_S

    def _recent_s(self) -> float:
        return self._slowest_s if time.monotonic() < self._valid_until else 0.0
