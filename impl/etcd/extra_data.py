"""Extra data: one JSON object per version, that its members add to and wait on, as upstream's handler has it."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousStateError, RendezvousTimeoutError

from rallypoint.impl.core.driver import ProtocolDriver
from rallypoint.impl.core.retry import OutOfTimeError, retry_while_unavailable
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.store.exactly_once import IF_ABSENT, key_history, retry_until_answered
from rallypoint.impl.store.retries import HistoryLostError, retry_with_backoff
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.etcd import store as etcd

_UNREAD = "(not read yet)"
"""No value equals this, so a wait begins with a read. A watch from an earlier read would give an outdated value."""


def publish(driver: ProtocolDriver[Any, Any], node: str, key: str, value: str, deadline: float) -> None:
    """Put ``value`` under ``key``, by compare-and-swap. The call is done once it is there, whoever has written it.

    The swap compares the index and not the text, which can come back and so let a late request undo a later call.
    Raises RendezvousStateError if the node holds something else, EtcdUnavailable at the deadline.
    """
    try:
        while not _try_to_publish(_http_of(driver), node, key, value, deadline):
            pass
    except OutOfTimeError as error:
        raise EtcdUnavailable(str(error), maybe_applied=True) from error


def _try_to_publish(http: EtcdHttp, node: str, key: str, value: str, deadline: float) -> bool:
    reply = retry_until_answered(http, "GET", node, {}, deadline).reply
    found = reply.node if isinstance(reply, Answer) else None
    if found and found.is_dir:
        raise RendezvousStateError(f"extra data: {node} is a directory")
    data = _read(found.value if found else None)
    if data.get(key) == value:
        return True
    text, condition = json.dumps({**data, key: value}), {"prevIndex": str(found.modified)} if found else IF_ABSENT
    outcome = retry_until_answered(http, "PUT", node, {"value": text, **condition}, deadline)
    if isinstance(outcome.reply, Answer) or not outcome.unsure:
        return isinstance(outcome.reply, Answer)

    def has_taken_effect(_: bool) -> bool:
        now = retry_until_answered(http, "GET", node, {}, deadline).reply
        if isinstance(now, Answer) and _read(now.node.value).get(key) == value:
            return True
        first = next(key_history(http, node, reply.index, deadline), None)
        return first is not None and first.node.value == text

    try:  # If an earlier attempt has taken effect, a second write could undo a peer's later one.
        return retry_with_backoff(has_taken_effect, deadline, writes=False)
    except HistoryLostError:
        return False


def await_key(driver: ProtocolDriver[Any, Any], node: str, key: str, deadline: float) -> str:
    """The value under ``key`` once it is there (L-T). Raises as ``publish``, and RendezvousTimeoutError."""
    client = EtcdV2(_http_of(driver), "")
    text: str | None = _UNREAD
    while True:
        reply = retry_while_unavailable(partial(client.perform, etcd.Await(node, text), deadline), deadline)
        if not isinstance(reply, etcd.Snapshot):
            if text == _UNREAD:  # A refusal may only have been late, so this counts as a failed connection, too.
                silence = EtcdUnavailable("etcd has not answered", maybe_applied=False)
                raise RendezvousTimeoutError(f"extra data {key!r} could not be read in time") from silence
            raise RendezvousTimeoutError(f"extra data {key!r} was not published in time")
        text = reply.value
        if key in (data := _read(text)):
            value: str = data[key]
            return value


def _http_of(driver: ProtocolDriver[Any, Any]) -> EtcdHttp:
    """Return the connection below the driver. A trace leaves out the extra data, which are no part of the protocol."""
    assert isinstance(driver.client, EtcdV2)
    return driver.client.http


def _read(text: str | None) -> dict[str, Any]:
    """The object; None: nobody has written it."""
    try:
        data = {} if text is None else json.loads(text)
    except (ValueError, RecursionError) as error:
        raise RendezvousStateError(f"extra data is no JSON that can be read: {error}") from error
    if not isinstance(data, dict):
        raise RendezvousStateError(f"extra data is {text!r:.40}: it must be a JSON object")
    return data
