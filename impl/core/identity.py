"""The id of a node in etcd's keys, which holds its host, process and join time, and the record of a round's members.

The times come from the nodes' own wall clocks. They are for people, and no decision uses them.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import time
from collections.abc import Mapping
from typing import NamedTuple

from rallypoint.model.core.node_ids import ID_FORM

_MEMBERS = "rallypoint/members"
_NAME_SEPARATOR = "~"


def new_identity(node_name: str = "") -> str:
    """Return an id that is unique to one attempt to join, and that an operator can read.

    The node's name in the log follows the host's if they differ. That name alone may not be unique.
    """
    host, name = re.sub(r"[\W_]", "-", socket.gethostname()), re.sub(r"[^\w.:]|_", "-", node_name)
    if name not in ("", host):
        host += _NAME_SEPARATOR + name
    return f"{host}-{os.getpid()}-{int(time.time()):08x}{secrets.token_hex(6)}"


def host_of(identity: str) -> str:
    """Return the host in an id as the log names it, or the whole id if it has another form."""
    form = ID_FORM.fullmatch(identity)
    return form["host"].rpartition(_NAME_SEPARATOR)[2] if form else identity


def join_time_of(identity: str) -> int | None:
    """Return the Unix time at which the node began to join, or None if the id does not tell."""
    form = ID_FORM.fullmatch(identity)
    return int(form["began"], 16) if form else None


class RoundMembers(NamedTuple):
    """The members of a round by rank, and the Unix time at which it formed."""

    at: int
    members: Mapping[int, str]


def encode_members(members: Mapping[int, str]) -> str:
    """Return the record of a round's members. It outlives their leases, so that missing nodes can be named."""
    return json.dumps({_MEMBERS: {"at": int(time.time()), "members": {str(rank): members[rank] for rank in members}}})


def decode_members(text: str | None) -> RoundMembers | None:
    """Return the record in a round's extra data, or None if there is no valid one."""
    try:
        record = json.loads(text or "")[_MEMBERS]
        return RoundMembers(int(record["at"]), {int(rank): str(name) for rank, name in record["members"].items()})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None
