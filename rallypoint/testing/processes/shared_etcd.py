"""A test's share of an etcd that belongs to somebody else: names that no job uses, and their removal."""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping
from contextlib import closing
from dataclasses import asdict

from rallypoint.impl.etcd_options import parse_etcd_options
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, STORE_PREFIX
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd3_http import Etcd3Http, prefix_range
from rallypoint.impl.transport.etcd_access import access_to
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.errors import Unavailable, UnusableError

TIMEOUT_S = 20.0


class SharedEtcd:
    """Pass ``prefix`` as ``etcd_prefix``, and begin each run id with ``name``: the etcd-v2 backends have no prefix.

    ``conf`` may have the TLS and login options of ``--rdzv-conf``. Raises UnusableError if etcd cannot be used.
    """

    def __init__(self, endpoint: str, conf: Mapping[str, str], *, needs_v2: bool) -> None:
        self.name = f"rallypoint-test-{uuid.uuid4().hex}"
        self.prefix = f"/{self.name}"
        try:
            options = parse_etcd_options(conf)
            self.access = access_to(endpoint, options.protocol, asdict(options))
            with closing(EtcdHttp(self.access)) as http:
                self._has_v2 = http.offers_v2(self.prefix, time.monotonic() + TIMEOUT_S)
                if needs_v2:
                    http.check(self.prefix, time.monotonic() + TIMEOUT_S)
        except (ValueError, Unavailable) as error:
            raise UnusableError("cannot use etcd", f"{endpoint}: {error}", "name a running etcd as HOST:PORT") from None

    def remove_keys(self) -> None:
        """Remove what the test has written. Raises UnusableError if etcd has gone away."""
        deadline = time.monotonic() + TIMEOUT_S
        try:
            with closing(Etcd3Http(self.access)) as http:
                http.call("/kv/deleterange", prefix_range(f"{self.prefix}/"), deadline)
            if self._has_v2:
                self._remove_v2_keys(deadline)
        except Unavailable as error:
            todo = f"remove the keys that contain {self.name}, or let them expire"
            raise UnusableError("cannot remove the test's keys from etcd", str(error), todo) from None

    def _remove_v2_keys(self, deadline: float) -> None:
        with closing(EtcdHttp(self.access)) as http:
            http.call("DELETE", self.prefix, {"recursive": "true"}, deadline)
            states = http.call("GET", STATE_PREFIX, {}, deadline)
            if not isinstance(states, Answer):
                return
            for state in states.node.children:
                if state.key.startswith(f"{STATE_PREFIX}/{self.name}"):
                    http.call("DELETE", state.key, {}, deadline)
            store = KeyValue(http, STORE_PREFIX)
            store.remove_older(lambda key: self.name.encode() in key, states.index + 1, deadline)
