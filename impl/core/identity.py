"""Who a worker is, as its keys name it: host, process, and when it began this attempt to meet; and who has met.

May live here: writing and reading that name and that record. Must not live here: anything that decides by them; the
times are the workers' own wall clocks, and for people only.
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

_MEMBERS = "rallypoint/members"
_FORM = re.compile(r"(?P<host>.+)-(?P<pid>[0-9]+)-(?P<began>[0-9a-f]{8})[0-9a-f]{12}")


def new_identity() -> str:
    """Unique per attempt to meet, readable by an operator."""
    host = "".join(letter if letter.isalnum() or letter == "-" else "-" for letter in socket.gethostname())
    return f"{host}-{os.getpid()}-{int(time.time()):08x}{secrets.token_hex(6)}"


def host_of(identity: str) -> str:
    """The host in a name; of a name of another form, all of it."""
    form = _FORM.fullmatch(identity)
    return form["host"] if form else identity


def process_of(identity: str) -> str:
    """Host and process in a name; of a name of another form, all of it."""
    return identity.rpartition("-")[0] if _FORM.fullmatch(identity) else identity


def began(identity: str) -> int | None:
    """When the worker began this attempt, in seconds since 1970 by its own clock; None: the name does not tell."""
    form = _FORM.fullmatch(identity)
    return int(form["began"], 16) if form else None


class Met(NamedTuple):
    """Who met in a version, by rank, and when, in seconds since 1970 by the clock of its rank 0."""

    at: int
    members: Mapping[int, str]


def members_record(members: Mapping[int, str]) -> str:
    """The version's extra data with a record of who met. It outlives their leases, so that the missing can be named."""
    return json.dumps({_MEMBERS: {"at": int(time.time()), "members": {str(rank): members[rank] for rank in members}}})


def members_in(text: str | None) -> Met | None:
    """The record in a version's extra data; None: there is none that can be read."""
    try:
        record = json.loads(text or "")[_MEMBERS]
        return Met(int(record["at"]), {int(rank): str(name) for rank, name in record["members"].items()})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None
