"""Requests that are repeated until etcd's v2 API answers, and searches of its history for a write without a reply.

``perform_write`` sends the writes and searches that ``model/register`` wants. etcd keeps its last 1000 events.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.store.keyspace import HistoryLostError, retry_with_backoff
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import INDEX_CLEARED, Answer, EtcdHttp, Refusal
from rallypoint.model.etcd.store import NOT_FOUND, CasIndex, Done, Failed, Get
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import IDLE, Client, Find

HISTORY_WAIT_S = 0.5  # seconds without an event after which an absent key is taken to have no further history
HISTORY_EVENTS = 1000
IF_ABSENT = {"prevExist": "false"}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The definite reply. ``unsure``: an earlier attempt may have been carried out, its reply was lost."""

    reply: Answer | Refusal
    unsure: bool


def retry_until_answered(
    http: EtcdHttp,
    method: str,
    key: str,
    params: Mapping[str, str],
    deadline: float,
    *,
    settled: Callable[[], Answer | None] = lambda: None,
) -> Outcome:
    """Repeat one request until etcd answers it.

    ``settled`` is asked before a request is repeated that may have been carried out: an answer from it ends the matter.
    Raises OutOfTimeError at the deadline, or UnusableError as ``EtcdHttp.call``.
    """

    def attempt(unsure: bool) -> Outcome:
        return Outcome((settled() if unsure else None) or http.call(method, key, params, deadline), unsure)

    return retry_with_backoff(attempt, deadline, writes=method != "GET")


def perform_write(
    http: EtcdHttp, key: str, params: Mapping[str, str], client: Client, since: int, deadline: float
) -> tuple[Client, Answer | Refusal]:
    """Send the writes and searches that a client of the register's model wants, until it is idle or wants a read.

    ``params`` are added to each write. ``since`` is an index at which the key was absent, if the client creates it.
    Return the client, and the write that took effect or else etcd's refusal. Raises HistoryLostError if etcd cannot
    tell which it is, OutOfTimeError at the deadline, or UnusableError.
    """
    replies: list[Answer | Refusal] = []

    def attempt(unsure: bool) -> None:
        nonlocal client
        if unsure:  # Only a write can have failed, because a search repeats its own requests.
            client = register.lost(register.HARDENED, client)
        while client.pc != IDLE and not isinstance(request := register.want(client), Get):
            reply: Answer | Refusal | None
            if isinstance(request, Find):
                reply = _find_write(http, key, request, since, deadline)
            else:
                check = {"prevIndex": str(request.prev_index)} if isinstance(request, CasIndex) else IF_ABSENT
                reply = http.call("PUT", key, {"value": request.value, **params, **check}, deadline)
            if reply is not None:
                replies.append(reply)
            client = step_client(client, reply)

    retry_with_backoff(attempt, deadline, writes=True)
    return client, replies[-1]


def write_if_unchanged(http: EtcdHttp, key: str, value: str, read: Answer | Refusal, deadline: float) -> bool:
    """Write the value if the key is still as it was ``read``, and return whether it is. Raises as ``perform_write``."""
    token = read.node.modified if isinstance(read, Answer) else None
    client = Client("swap" if token else "create", value=value, given=token)
    return perform_write(http, key, {}, client, read.index, deadline)[0].result in (register.WRITTEN, register.FOUND)


def step_client(client: Client, reply: Answer | Refusal | None) -> Client:
    """Pass etcd's reply to a client of the register's model. None means that nothing was found."""
    if isinstance(reply, Answer):
        answer = register.Answer(Done(reply.node.value), reply.node.modified)
    else:
        answer = register.Answer(Failed(NOT_FOUND if reply is None else reply.code), 0)
    return register.step(register.HARDENED, client, answer)


def _find_write(http: EtcdHttp, key: str, wanted: Find, since: int, deadline: float) -> Answer | None:
    if wanted.over:
        return _find_own_swap(http, key, wanted.value, wanted.over, deadline)
    return find_value(http, key, wanted.value, since, deadline)


def _find_own_swap(http: EtcdHttp, key: str, value: str, modified: int, deadline: float) -> Answer | None:
    """Return the event that changed the key after index ``modified``, if it wrote this value.

    Where the history is gone, the value that the key holds now must do.
    """
    try:
        first = replacing_event(http, key, modified, deadline)
        return first if first is not None and first.node.value == value else None
    except HistoryLostError:
        now = retry_until_answered(http, "GET", key, {}, deadline).reply
        if isinstance(now, Answer) and now.node.value == value:
            return now
        raise


def find_value(http: EtcdHttp, key: str, value: str, since: int, deadline: float) -> Answer | None:
    """Return the read or the event that shows that the key was created with this value after index ``since``, or None.

    Raises as ``perform_write`` does.
    """

    def read_if_created() -> Answer | None:
        now = retry_until_answered(http, "GET", key, {}, deadline).reply
        if isinstance(now, Answer) and now.node.created == now.node.modified > since and now.node.value == value:
            return now
        return None

    creations = (event for event in key_history(http, key, since, deadline) if not event.replaced)
    try:
        return read_if_created() or next((event for event in creations if event.node.value == value), None)
    except HistoryLostError:
        if now := read_if_created():  # A late request may have arrived since the first read.
            return now
        raise


def replacing_event(http: EtcdHttp, key: str, token: int, deadline: float) -> Answer | None:
    """Return the event that replaced or deleted the value with this modifiedIndex, or None if there is none.

    The value may be older than etcd's history. Raises as ``perform_write`` does.
    """
    with suppress(HistoryLostError):
        return next(key_history(http, key, token, deadline, existed=True), None)
    margin = 0  # The history moves on between the read and the watch.
    while margin < HISTORY_EVENTS:
        since = retry_until_answered(http, "GET", key, {}, deadline).reply.index - HISTORY_EVENTS + margin
        try:
            first = next(key_history(http, key, max(token, since), deadline), None)
        except HistoryLostError:
            margin = 2 * margin + 10
            continue
        if first is not None and first.replaced == token:
            return first
        break
    raise HistoryLostError(f"etcd's history of {key} after index {token} is gone")


def events_below(http: EtcdHttp, folder: str, indices: range, deadline: float) -> Iterator[Answer]:
    """Yield the events below a folder that have these indices. It must have an event after them."""
    index = indices.start
    while index in indices:
        event = _event(http, folder, index, deadline, exists=True, recursive=True)
        assert event is not None
        if event.node.modified in indices:
            yield event
        index = event.node.modified + 1


def key_history(http: EtcdHttp, key: str, since: int, deadline: float, *, existed: bool = False) -> Iterator[Answer]:
    """Yield the events of one key after index ``since``, in order. Raises as ``perform_write`` does.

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


def _event(
    http: EtcdHttp, key: str, index: int, deadline: float, *, exists: bool, recursive: bool = False
) -> Answer | None:
    """Return the key's first event from ``index`` on. Unless one is known to exist, return None after a while.

    A proxy may let no watch through. So the history counts as lost when watches have missed an event for half of the
    time that was left, although reads were answered.
    """
    end = deadline if exists else min(deadline, time.monotonic() + HISTORY_WAIT_S)
    patience_s = (deadline - time.monotonic()) / 2
    while (began := time.monotonic()) < end:
        try:
            event = http.watch(key, index, end, recursive=recursive)
        except EtcdUnavailable:
            sleep_within(BACKOFF_PAUSES_S[0], end)
            event = None
        if isinstance(event, Answer):
            if recursive or f"{key}/".startswith(f"{event.node.key}/"):
                return event
            index = event.node.modified + 1  # etcd tells the deletion of a folder /run-1 to who asks for /run-10, too
        if isinstance(event, Refusal) and event.code == INDEX_CLEARED:
            raise HistoryLostError(f"etcd's history of {key} after index {index} is gone")
        if event is None and exists:
            waited_s, turn = time.monotonic() - began, http.turn
            retry_until_answered(http, "GET", key, {}, deadline)  # Unlike a watch, it leaves a member that hangs.
            patience_s -= waited_s if http.turn == turn else 0
            if patience_s <= 0:
                raise HistoryLostError(f"no watch has told the history of {key} after index {index}")
    if end < deadline:
        return None
    raise OutOfTimeError("etcd did not tell the history of the key")


def is_absent(reply: Answer | Refusal) -> bool:
    """Does the reply say that the key does not exist?"""
    return isinstance(reply, Refusal) and reply.code == NOT_FOUND
