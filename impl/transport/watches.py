"""Tracks whether watches get through to etcd, so that a client polls while they do not.

A proxy can pass every other request, and yet refuse a watch, hold back its whole reply, or pass on only its beginning.
A watch only saves time and requests. So a wrong guess here costs one of these, and changes no result.

A node that polls logs that once, and reads etcd several times a second until watches work again. A watch that starts
and then stays silent delays a node until its next check (``WATCH_CHECK_INTERVAL_S`` on the v3 API, at most
``MAX_AGE_S`` on v2). If watches are refused and a member hangs as well, each read can take the whole
``ATTEMPT_TIMEOUT``.

Buffering does not affect the v2 API. But there, only a watch can tell what became of a write whose reply was lost.
Without one, a call of the store or of the backend can take longer, and fails if another client has interfered.
"""

from __future__ import annotations

import math
import time

from rallypoint.impl.core.owner import get_logger

logger = get_logger(__name__)

POLL_INTERVAL_S = 0.2
WATCH_REPLY_S = 0.5  # How long a fast etcd may take to confirm a watch, or to report a past event.
RETRY_PAUSES_S = (0.0, 0.5, 4.0, 15.0, 60.0)  # After each watch in a row that has not started. The last one repeats.
FAILED_STARTS_TO_WARN = 3
POLLING_AFTER_MISS_S = 15.0
MAX_EVENT_LAG_S = 3.0
PROXY_ADVICE = "let any proxy in front of etcd pass replies on as they come (nginx: proxy_buffering off)"


class WatchHealth:
    """What the watches of one client have done lately. Safe for several threads."""

    def __init__(self) -> None:
        self._failed_starts = 0
        self._retry_at = -math.inf
        self._missed_at = -math.inf
        self._silent_from = math.inf
        self._warnings = iter(["etcd answers requests, but its watches %s, so this node polls, which is slower: %s"])

    def may_start(self) -> bool:
        """Return whether it is time to try a new watch."""
        return time.monotonic() >= self._retry_at

    def is_silent(self) -> bool:
        """Return whether watches have missed several changes, and reported none since. The first yes is logged."""
        if is_silent := time.monotonic() >= self._silent_from:
            self._warn_once("stay silent")
        return is_silent

    def must_poll(self) -> bool:
        """Return whether even a watch that has started cannot be relied on."""
        return self.is_silent() or time.monotonic() < self._missed_at + POLLING_AFTER_MISS_S

    def note_start(self) -> None:
        self._failed_starts = 0

    def note_failed_start(self) -> None:
        """Note that a watch has not started, although the same address has then answered a read."""
        self._retry_at = time.monotonic() + RETRY_PAUSES_S[min(self._failed_starts, len(RETRY_PAUSES_S) - 1)]
        self._failed_starts += 1
        if self._failed_starts >= FAILED_STARTS_TO_WARN:
            self._warn_once("stay silent or are refused")

    def note_event(self) -> None:
        self._missed_at, self._silent_from = -math.inf, math.inf

    def note_miss(self) -> None:
        """Note a change that a read has found, and a watch has not reported. One miss may be one lost connection."""
        now = time.monotonic()
        if self._missed_at > -math.inf:
            self._silent_from = min(self._silent_from, now + MAX_EVENT_LAG_S)
        self._missed_at = now

    def _warn_once(self, symptom: str) -> None:
        for warning in self._warnings:  # Unlike a flag, an iterator serves only one of several threads.
            logger.warning(warning, symptom, PROXY_ADVICE)
