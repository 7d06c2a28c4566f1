"""The conditional writes on etcd's v2 API that the store of earlier releases made. ``moved.txt`` leads here."""

from __future__ import annotations

from collections.abc import Mapping

from rallypoint.impl.store.exactly_once import perform_write, replacing_event, retry_until_answered, step_client
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Refusal
from rallypoint.model.etcd.store import Get
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import Client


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


def delete_once(http: EtcdHttp, key: str, modified: int, deadline: float) -> bool:
    """Delete the key as it was read. False: it had changed. Raises as ``write_once``.

    If the reply is lost, a deletion of the same state by somebody else in that moment counts as this one.
    """
    outcome = retry_until_answered(http, "DELETE", key, {"prevIndex": str(modified)}, deadline)
    if isinstance(outcome.reply, Answer):
        return True
    if not outcome.unsure:
        return False
    first = replacing_event(http, key, modified, deadline)
    return first is not None and first.action == "compareAndDelete"
