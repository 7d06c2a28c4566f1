"""How the model's requests, keys and numbers look on the wire: said once more, so that the client is checked by it.

May live here: the expected form of requests, the key space read back, version numbers. Must not live here: steps.

Numbers. A run's first version number comes from etcd's index, which is 0 in the model and anything on a real server.
What is read live is therefore told in the model's numbers: a counter that was made with the index stands for the
model's number, and so does the next number, which follows from the counter and from the index at which it was made.
"""

from __future__ import annotations

import http.client
import json
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from rallypoint.live.proxies.proxy import Exchange
from rallypoint.model.etcd import store as etcd

_NUMBERS = re.compile(r'(/v_|"version": ?")(\d+)')
COUNTER = "/version_counter"


def _wire(method: str, key: str, **form: str) -> str:
    """A request below the run's root, in the model's keys and numbers."""
    return f"{method} {key} " + "&".join(f"{name}={value}" for name, value in sorted(form.items()))


def _ttl(seconds: float | None) -> dict[str, str]:
    return {} if seconds is None else {"ttl": str(math.ceil(seconds))}


def expected(request: etcd.Request) -> str:
    """The request as it must come to the gate; of an Await, the first look."""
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
    """The looks that follow an Await's first one while the document has not changed: at the leases, and once more if a
    ``crowd`` is there that others may join."""
    places = {key.rpartition("/")[0] if len(request.alive) > 1 or request.crowd else key for key in request.alive}
    found = tuple(_wire("GET", place, quorum="true") for place in sorted(places))
    return found * 2 if request.crowd is not None and 0 < len(crowd) < request.crowd.most else found


def watch(request: etcd.Await) -> str:
    """The long poll of an Await, without its index."""
    several = request.crowd is not None
    return _wire("GET", "" if several else request.key, wait="true", recursive=str(several).lower())


@dataclass(slots=True)
class Numbers:
    """Live version numbers in the model's terms. ``root``: what is cut off live keys."""

    root: str
    known: dict[int, int] = field(default_factory=dict)

    def model(self, live: int) -> int:
        """The model's number; -1 for one that is not known."""
        return self.known.get(live, -1)

    def text(self, live: str) -> str:
        """A key or a document."""
        short = live.replace(self.root, "")
        return _NUMBERS.sub(lambda found: found[1] + str(self.model(int(found[2]))), short)

    def value(self, key: str, live: str) -> str:
        """The value of a key of the run (whose own name is the model's)."""
        return str(self.model(int(live))) if key == COUNTER and live.isdigit() else self.text(live)

    def seen(self, request: Exchange) -> str:
        """Without the index of a watch."""
        key = self.text(request.key)
        form = {
            name: self.value(key, value) if name in ("value", "prevValue") else value
            for name, value in request.form.items()
            if name != "waitIndex"
        }
        return _wire(request.method, key, **form)


class Reader(http.client.HTTPConnection):
    """Reads and deletes keys on etcd directly, past all gates. ``index``: etcd's, at the last reply."""

    index = 0

    def ask(self, method: str, key: str) -> list[dict[str, Any]]:
        """The nodes below the key. One server, so what has been answered is what is read."""
        self.request(method, f"/v2/keys{key}?recursive=true")
        response = self.getresponse()
        body = json.loads(response.read())
        self.index = int(body.get("index", response.headers["X-Etcd-Index"]))
        return list(_below(body.get("node", {})))


def _below(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for child in node.get("nodes", ()):
        yield child
        yield from _below(child)
