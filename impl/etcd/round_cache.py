"""Keeps what a member has read of its round for as long as a watch reports no change.

The document and the list of keep-alives grow with the round. If every member read them at each poll, an idle job's
traffic would grow with the square of its size. A renewal of a key wakes no watch.

A watch can go silent, and the v2 API has no cheap way to check one. So the round is read every ``MAX_AGE_S`` anyway.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from rallypoint.impl.transport.connections import LongPoll
from rallypoint.impl.transport.etcd_http import EtcdHttp

MAX_AGE_S = 30.0
REWATCH_PAUSE_S = 2.0  # Each watch takes a new connection, which is not worth it while the round keeps changing.

_Value = TypeVar("_Value")


@dataclass(frozen=True, slots=True)
class _Kept(Generic[_Value]):
    value: _Value
    watch: LongPoll
    turn: int
    """That of the endpoints before the read."""
    read_at: float


class RoundCache(Generic[_Value]):
    """The result of a read of the keys below ``directory``. ``read`` also returns etcd's index at its first request."""

    def __init__(self, http: EtcdHttp, directory: str) -> None:
        self._http = http
        self._directory = directory
        self._kept: _Kept[_Value] | None = None
        self._watched_at = -math.inf

    def get(self, read: Callable[[], tuple[_Value, int]], deadline: float) -> _Value:
        """Return the kept value, which may lag behind etcd, or else read it."""
        now, turn, last = time.monotonic(), self._http.turn, self._kept
        if last is not None and self._is_quiet(last) and now < last.read_at + MAX_AGE_S:
            return last.value
        try:
            value, index = read()
            if last is not None and value != last.value and self._is_quiet(last):
                self._http.watches.note_miss()
        finally:
            self.close()
        if now >= self._watched_at + REWATCH_PAUSE_S and not self._http.watches.must_poll():
            self._watched_at = now
            if (watch := self._http.start_watch(self._directory, index + 1, deadline)) is not None:
                self._kept = _Kept(value, watch, turn, now)
        return value

    def close(self) -> None:
        """End the watch, so that the next value is read. The object stays usable."""
        last, self._kept = self._kept, None
        if last is not None:
            last.watch.close()

    def _is_quiet(self, kept: _Kept[_Value]) -> bool:
        return kept.turn == self._http.turn and kept.watch.is_pending()
