"""The HTTP requests that the model's requests must become. They are stated again here, to check the real client.

Round numbers need a translation. A run's first number comes from etcd's index, which is 0 in the model and arbitrary on
a real server. So whatever is read from the real etcd is converted to the model's numbers before it is compared.
"""

from __future__ import annotations

import http.client
import json
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from rallypoint.model.etcd import store as etcd
from rallypoint.testing.proxies.proxy import Exchange

_NUMBERS = re.compile(r'(/v_|"version": ?")(\d+)')
COUNTER = "/version_counter"


def _wire(method: str, key: str, **form: str) -> str:
    """Return a request as one line of text, in which requests are compared."""
    return f"{method} {key} " + "&".join(f"{name}={value}" for name, value in sorted(form.items()))


def _ttl(seconds: float | None) -> dict[str, str]:
    return {} if seconds is None else {"ttl": str(math.ceil(seconds))}


def expected(request: etcd.Request) -> str:
    """Return the HTTP request that must arrive at the gate. For an ``Await``, that is its first read."""
    key = request.key
    match request:
        case etcd.Create(value=value, ttl=ttl):
            return _wire("PUT", key, value=value, prevExist="false", **_ttl(ttl))
        case etcd.Put(value=value, ttl=ttl):
            return _wire("PUT", key, value=value, **_ttl(ttl))
        case etcd.Cas(prev=prev, value=value, ttl=ttl):
            return _wire("PUT", key, value=value, prevValue=prev, **_ttl(ttl))
        case etcd.Mkdir():
            return _wire("PUT", key, dir="true", prevExist="false")
        case etcd.Cad(prev=prev):
            return _wire("DELETE", key, prevValue=prev)
        case etcd.Delete():
            return _wire("DELETE", key)
        case etcd.Get() | etcd.List() | etcd.Await():
            return _wire("GET", key, quorum="true")
    raise ValueError(f"a rendezvous does not send {request}")


def looks(request: etcd.Await, crowd: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Return the reads of the keep-alives that follow an ``Await``'s first read if the document is unchanged.

    They are repeated once if the ``crowd`` that was found is incomplete, because the client then waits for more.
    """
    places = {key.rpartition("/")[0] if len(request.alive) > 1 or request.crowd else key for key in request.alive}
    found = tuple(_wire("GET", place, quorum="true") for place in sorted(places))
    return found * 2 if request.crowd is not None and 0 < len(crowd) < request.crowd.most else found


def watch(request: etcd.Await) -> str:
    """Return the long poll of an ``Await``, without its index."""
    several = request.crowd is not None
    return _wire("GET", "" if several else request.key, wait="true", recursive=str(several).lower())


@dataclass(slots=True)
class Numbers:
    """Translates the keys and the round numbers of a real run into the model's."""

    root: str
    """The run's directory, which is removed from real keys."""
    known: dict[int, int] = field(default_factory=dict)
    """The model's number for each real one."""

    def model(self, live: int) -> int:
        """Return the model's number for a real one, or -1 if it is not known."""
        return self.known.get(live, -1)

    def text(self, live: str) -> str:
        """Translate a key or a document."""
        short = live.replace(self.root, "")
        return _NUMBERS.sub(lambda found: found[1] + str(self.model(int(found[2]))), short)

    def value(self, key: str, live: str) -> str:
        """Translate the value of a key, whose name is already the model's."""
        return str(self.model(int(live))) if key == COUNTER and live.isdigit() else self.text(live)

    def seen(self, request: Exchange) -> str:
        """Translate a real request into the form of ``expected``. The index of a watch is left out."""
        key = self.text(request.key)
        form = {
            name: self.value(key, value) if name in ("value", "prevValue") else value
            for name, value in request.form.items()
            if name != "waitIndex"
        }
        return _wire(request.method, key, **form)


class Reader(http.client.HTTPConnection):
    """Reads and deletes keys directly in etcd, bypassing the gates. ``index`` is etcd's index in the last reply."""

    index = 0

    def ask(self, method: str, key: str) -> list[dict[str, Any]]:
        """Send a recursive request, and return all keys below ``key``."""
        self.request(method, f"/v2/keys{key}?recursive=true")
        response = self.getresponse()
        body = json.loads(response.read())
        self.index = int(body.get("index", response.headers["X-Etcd-Index"]))
        return list(_below(body.get("node", {})))


def _below(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for child in node.get("nodes", ()):
        yield child
        yield from _below(child)
