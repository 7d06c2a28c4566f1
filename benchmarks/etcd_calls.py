"""The calls of the backend and the store, for ``etcd_classes.py``: on loopback, with fsync, and on a distant etcd."""

from __future__ import annotations

import itertools
import re
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from typing import Any

import etcd
from distant_server import DistantServer
from etcd_report import DELAY_MS, DISTANT, DURABLE, OURS, OURS_V3, PYTORCH
from results import Record, Values, current_origin
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access

PACKAGES = {PYTORCH: "torch.distributed.elastic.rendezvous", OURS: "rallypoint.impl"}
METRICS_TIMEOUT_S = 60
CALLS_PER_RUN, DISTANT_CALLS_PER_RUN = 50, 10
STORE_SIZES = (8, 1000)
MANY_KEYS = 64
COUNTING_DELAY_S = 0.1  # A client has the time to send all that it can before the first reply comes.
VALUE = b"x" * 100
STATE = b"x" * 1000

Calls = dict[str, Callable[[], object]]


def count_requests(server: EtcdServer) -> float:
    with closing(HTTPConnection(server.get_endpoint(), timeout=METRICS_TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"(?m)^etcd_http_received_total\S* (\S+)", metrics)))


def backend_calls(side: str, server: EtcdServer) -> Calls:
    create = import_module(f"{PACKAGES[side]}.etcd_rendezvous_backend").create_backend
    params = RendezvousParameters("etcd-v2", server.get_endpoint(), uuid.uuid4().hex, 1, 1)
    backend, _ = create(params)
    _, token, _ = backend.set_state(STATE)

    def set_state() -> None:
        nonlocal token
        _, token, is_written = backend.set_state(STATE, token)
        assert is_written

    return {"`create_backend`": lambda: create(params), "`get_state`": backend.get_state, "`set_state`": set_state}


def store_calls(side: str, server: EtcdServer, size: int) -> Calls:
    kind = import_module(f"{PACKAGES[side]}.etcd_store").EtcdStore
    store, fresh = (kind(server.get_client(), f"/{uuid.uuid4().hex}") for _ in range(2))
    keys = [f"key{number}" for number in range(size)]
    for key in keys:
        store.set(key, VALUE)
    return {
        "`store.set`": lambda: store.set(keys[0], VALUE),
        "`store.set`, a new key": lambda: fresh.set(uuid.uuid4().hex, VALUE),
        "`store.add`": lambda: store.add("count", 1),
        f"`store.get`, 1 of {size:,} keys": lambda: store.get(keys[0]),
        f"`store.wait`, 8 of {size:,} keys": lambda: store.wait(keys[:8]),
    }


def median_ms(call: Callable[[], object], count: int) -> float:
    seconds = []
    for _ in range(count):
        started = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - started)
    return 1000 * statistics.median(seconds)


def time_call(call: Callable[[], object], server: EtcdServer) -> Values:
    call()  # This opens the connection.
    requests = count_requests(server)
    return {"ms": median_ms(call, CALLS_PER_RUN), "requests": (count_requests(server) - requests) / CALLS_PER_RUN}


def measure_calls(runs: int, *, durable: bool) -> Iterator[Record]:
    origin = current_origin()
    with tempfile.TemporaryDirectory() as folder, EtcdServer(folder if durable else None) as server:
        calls = {side: backend_calls(side, server) for side in PACKAGES}
        for side in PACKAGES:
            for size in STORE_SIZES:
                calls[side] |= store_calls(side, server, size)
        for name in calls[OURS]:
            part = name + DURABLE if durable else name
            for run in range(runs):
                for side in PACKAGES:
                    started = time.monotonic()
                    values = time_call(calls[side][name], server)
                    yield Record(part, side, 1, run, time.monotonic() - started, values, "", *origin)


def open_store(side: str, port: int, prefix: str) -> Any:
    if side == OURS_V3:
        return EtcdStore(Etcd3Http(Access((("127.0.0.1", port),))), prefix)
    return import_module(f"{PACKAGES[side]}.etcd_store").EtcdStore(etcd.Client("127.0.0.1", port), prefix)


def distant_calls(side: str, server: EtcdServer, distant: DistantServer) -> Calls:
    """Another client has written the keys that are read."""
    prefix, keys, new_keys = f"/{uuid.uuid4().hex}", [f"key{number}" for number in range(MANY_KEYS)], itertools.count()
    open_store(side, server.get_port(), prefix).multi_set(keys, [VALUE] * MANY_KEYS)
    store, fresh = (open_store(side, distant.port, name) for name in (prefix, f"{prefix}-fresh"))
    return {
        "`store.set`": lambda: store.set(keys[0], VALUE),
        "`store.set`, a new key": lambda: fresh.set(f"key{next(new_keys)}", VALUE),
        "`store.add`": lambda: store.add("count", 1),
        "`store.get`": lambda: store.get(keys[1]),
        f"`store.multi_get`, {MANY_KEYS} keys": lambda: store.multi_get(keys),
        f"`store.wait`, {MANY_KEYS} keys": lambda: store.wait(keys),
    }


def count_round_trips(call: Callable[[], object], distant: DistantServer) -> int:
    call()  # This opens the connections that the client keeps.
    before, distant.delay_s.value = distant.round_trips.value, COUNTING_DELAY_S
    call()
    distant.delay_s.value = DELAY_MS / 1000
    return distant.round_trips.value - before


def measure_distant_calls(runs: int) -> Iterator[Record]:
    origin = current_origin()
    with EtcdServer() as server, closing(DistantServer(server.get_port(), DELAY_MS / 1000)) as distant:
        calls = {side: distant_calls(side, server, distant) for side in (PYTORCH, OURS, OURS_V3)}
        for name in calls[OURS]:
            round_trips = {side: count_round_trips(calls[side][name], distant) for side in calls}
            for run, side in itertools.product(range(runs), calls):
                started = time.monotonic()
                values = {"ms": median_ms(calls[side][name], DISTANT_CALLS_PER_RUN), "round trips": round_trips[side]}
                yield Record(name + DISTANT, side, 1, run, time.monotonic() - started, values, "", *origin)


def measure(runs: int) -> list[Record]:
    return [*measure_calls(runs, durable=False), *measure_calls(runs, durable=True), *measure_distant_calls(runs)]
