"""Requests repeated until etcd answers, and what became of a write whose reply was lost.

A write is repeated only in a form that can take effect once: create-only, or on the modifiedIndex that was read. When a
repetition is refused, etcd's own history (its last 1000 events) tells whether it was the first attempt that did it.
The state machine in ``model/register`` decides when to repeat a write and when to search, and ``perform_write`` obeys.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import INDEX_CLEARED, Answer, EtcdHttp, Refusal
from rallypoint.impl.transport.etcd_keyspace import retry_with_backoff
from rallypoint.model.etcd.store import NOT_FOUND, CasIndex, Done, Failed, Get
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import IDLE, Client, Find

HISTORY_WAIT_S = 0.5  # seconds without an event after which an absent key is taken to have no further history
_IF_ABSENT = {"prevExist": "false"}


class HistoryLostError(Exception):
    """Etcd no longer has the events that would tell whether a write took effect."""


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


def write_once(
    http: EtcdHttp, key: str, params: Mapping[str, str], was: tuple[int, int], deadline: float
) -> Answer | Refusal:
    """Write on the state that was read, once, whatever happens to replies.

    ``params``: "value", and "ttl" if wanted. ``was``: (modifiedIndex of the key, 0 if it was absent; etcd's index at
    that time). The value must be one that no other write on the same state carries, or one whose authors need not be
    told apart. An Answer: it took effect. A Refusal: the key had changed, and the write will not take effect any more.
    Raises HistoryLostError when that cannot be told, OutOfTimeError, or UnusableError.
    """
    modified, index = was
    client = register.start_set(register.HARDENED, Client(), params["value"], modified or None)
    if isinstance(register.want(client), Get):  # The caller has already made this read, and found no key.
        client = step_client(client, None)
    return perform_write(http, key, params, client, index, deadline)[1]


def perform_write(
    http: EtcdHttp, key: str, params: Mapping[str, str], client: Client, since: int, deadline: float
) -> tuple[Client, Answer | Refusal]:
    """Send the writes and searches that a client of the register's model wants, until it is idle or wants a read.

    ``params`` are added to each write. ``since`` is an index at which the key was absent, if the client creates it.
    Return the client, and the write that took effect or else etcd's refusal. Raises as ``write_once`` does.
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
                check = {"prevIndex": str(request.prev_index)} if isinstance(request, CasIndex) else _IF_ABSENT
                reply = http.call("PUT", key, {"value": request.value, **params, **check}, deadline)
            if reply is not None:
                replies.append(reply)
            client = step_client(client, reply)

    retry_with_backoff(attempt, deadline, writes=True)
    return client, replies[-1]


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
        first = next(key_history(http, key, modified, deadline, existed=True), None)
        return first if first is not None and first.node.value == value else None
    except HistoryLostError:
        now = retry_until_answered(http, "GET", key, {}, deadline).reply
        if isinstance(now, Answer) and now.node.value == value:
            return now
        raise


def find_value(http: EtcdHttp, key: str, value: str, since: int, deadline: float) -> Answer | None:
    """Return the read or the event that shows that the key got this value after index ``since``, or None.

    Raises as ``write_once`` does.
    """
    now = retry_until_answered(http, "GET", key, {}, deadline).reply
    if isinstance(now, Answer) and now.node.modified > since and now.node.value == value:
        return now
    return next((event for event in key_history(http, key, since, deadline) if event.node.value == value), None)


def delete_once(http: EtcdHttp, key: str, modified: int, deadline: float) -> bool:
    """Delete the key as it was read. False: it had changed. Raises as ``write_once``.

    If the reply is lost, a deletion of the same state by somebody else in that moment counts as this one.
    """
    outcome = retry_until_answered(http, "DELETE", key, {"prevIndex": str(modified)}, deadline)
    if isinstance(outcome.reply, Answer):
        return True
    if not outcome.unsure:
        return False
    first = next(key_history(http, key, modified, deadline, existed=True), None)
    return first is not None and first.action == "compareAndDelete"


def key_history(http: EtcdHttp, key: str, since: int, deadline: float, *, existed: bool = False) -> Iterator[Answer]:
    """Yield the events of one key after index ``since``, in order. Raises as ``write_once`` does.

    If the key ``existed`` at that index and is gone now, there is a first event, however slow etcd is to tell it.
    """
    now = retry_until_answered(http, "GET", key, {}, deadline).reply
    if since > now.index:  # It is no index of this etcd, such as a token from before etcd lost its data.
        return
    last = now.node.modified if isinstance(now, Answer) else None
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
    while time.monotonic() < end:
        try:
            event = http.watch(key, index, end, recursive=False)
        except EtcdUnavailable:
            sleep_within(BACKOFF_PAUSES_S[0], end)
            continue
        if isinstance(event, Answer):
            if f"{key}/".startswith(f"{event.node.key}/"):
                return event
            index = event.node.modified + 1  # etcd tells the deletion of a folder /run-1 to who asks for /run-10, too
        if isinstance(event, Refusal) and event.code == INDEX_CLEARED:
            raise HistoryLostError(f"etcd's history of {key} after index {index} is gone")
    if end < deadline:
        return None
    raise OutOfTimeError("etcd did not tell the history of the key")


def is_absent(reply: Answer | Refusal) -> bool:
    """Does the reply say that the key does not exist?"""
    return isinstance(reply, Refusal) and reply.code == NOT_FOUND
