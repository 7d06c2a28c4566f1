"""Requests that are repeated until etcd's v2 API answers, and searches of its history for a write without a reply.

All functions raise OutOfTimeError at the deadline, or UnusableError as ``EtcdHttp.call``. A search raises
HistoryLostError if its event is not among the 1000 that etcd keeps. It raises EtcdUnavailable if a watch fails, and can
then be repeated.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, repeat

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.store.retries import HistoryLostError, retry_with_backoff
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import INDEX_CLEARED, Answer, EtcdHttp, Refusal

HISTORY_WAIT_S = 0.5  # seconds without an event after which an absent key is taken to have no further history
HISTORY_EVENTS = 1000
IF_ABSENT = {"prevExist": "false"}


class _IndexClearedError(HistoryLostError):
    """Etcd has dropped the events at the start of a search. Later ones may still be there."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The definite reply. ``unsure``: an earlier attempt may have been carried out, its reply was lost."""

    reply: Answer | Refusal
    unsure: bool


def retry_until_answered(http: EtcdHttp, method: str, key: str, params: Mapping[str, str], deadline: float) -> Outcome:
    """Repeat one request until etcd answers it."""

    def attempt(unsure: bool) -> Outcome:
        return Outcome(http.call(method, key, params, deadline), unsure)

    return retry_with_backoff(attempt, deadline, writes=method != "GET")


def replacing_event(http: EtcdHttp, key: str, token: int, deadline: float, since: int = 0) -> Answer | None:
    """Return the event that replaced or deleted the value with this modifiedIndex, or None if there is none.

    The token 0 asks for the key's creation. The key had the token at index ``since``, or when it was written. That may
    be longer ago than etcd's history.
    """
    start = max(token, since)
    with suppress(_IndexClearedError):
        events = key_history(http, key, start, deadline, existed=True)
        return next((event for event in events if token or not event.replaced), None)
    margin = 0  # The history moves on between the read and the watch.
    while margin < HISTORY_EVENTS:
        oldest = retry_until_answered(http, "GET", key, {}, deadline).reply.index - HISTORY_EVENTS + margin
        try:
            first = next(key_history(http, key, max(start, oldest), deadline), None)
        except _IndexClearedError:
            margin = 2 * margin + 10
            continue
        if first is not None and first.replaced == token:
            return first
        break
    raise HistoryLostError(f"etcd's history of {key} after index {start} is gone")


def key_history(http: EtcdHttp, key: str, since: int, deadline: float, *, existed: bool = False) -> Iterator[Answer]:
    """Yield the events of one key after index ``since``, in order.

    If the key ``existed`` at that index and is gone now, there is a first event, however slow etcd is to tell it.
    """
    now = retry_until_answered(http, "GET", key, {}, deadline).reply
    if since > now.index:  # It is no index of this etcd, such as a token from before etcd lost its data.
        return
    last = now.node.modified if isinstance(now, Answer) and not now.node.is_dir else None
    index = since + 1
    while last is None or index <= last:
        event = _event(http, key, index, deadline, exists=last is not None or (existed and index == since + 1))
        if event is None:
            return
        yield event
        index = event.node.modified + 1


def _event(http: EtcdHttp, key: str, index: int, deadline: float, *, exists: bool) -> Answer | None:
    """Return the key's first event from ``index`` on. Unless one is known to exist, return None after a while."""
    end = deadline if exists else min(deadline, time.monotonic() + HISTORY_WAIT_S)
    pauses_s = chain(BACKOFF_PAUSES_S, repeat(BACKOFF_PAUSES_S[-1]))
    while time.monotonic() < end:
        event = None
        with suppress(EtcdUnavailable):
            event = http.watch(key, index, end, recursive=False)
        if isinstance(event, Answer):
            if f"{key}/".startswith(f"{event.node.key}/"):
                return event
            index = event.node.modified + 1  # etcd tells the deletion of a folder /run-1 to who asks for /run-10, too
            continue
        if isinstance(event, Refusal) and event.code == INDEX_CLEARED:
            raise _IndexClearedError(f"etcd's history of {key} after index {index} is gone")
        if exists:  # The next search begins with a read. Unlike a watch, that leaves a member that hangs.
            raise EtcdUnavailable(f"no watch has told the history of {key} after index {index}", maybe_applied=True)
        sleep_within(next(pauses_s), end)
    if end < deadline:
        return None
    raise OutOfTimeError("etcd did not tell the history of the key")
