"""Measure our etcd classes beside PyTorch's own, and write the results, their page and the READMEs' headline.

Both sides get the same calls with default options, in turns. etcd itself counts the requests.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import re
import resource
import statistics
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

os.environ.setdefault("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")

import etcd_report
import report
from etcd_report import DURABLE, FIRST, NEXT, OURS, PYTORCH
from results import NotReachedError, Record, Results, Values, current_origin, surroundings
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_server import EtcdServer

PACKAGES = {PYTORCH: "torch.distributed.elastic.rendezvous", OURS: "rallypoint.impl"}
SIZES = (2, 8, 32, 128, 256)
RUNS = 3
TIMEOUT_S = 60  # This limits one rendezvous. A run that takes as long in all is not repeated.
CALLS_PER_RUN = 50
STORE_SIZES = (8, 1000)
VALUE = b"x" * 100
STATE = b"x" * 1000

Calls = dict[str, Callable[[], object]]


def count_requests(server: EtcdServer) -> float:
    with closing(HTTPConnection(server.get_endpoint(), timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"(?m)^etcd_http_received_total\S* (\S+)", metrics)))


class Node:
    """A process with a handler, which joins a round whenever it gets a message."""

    def __init__(self, create_handler: Callable[[], Any]) -> None:
        self.pipe, other_end = multiprocessing.Pipe()
        self._process = multiprocessing.get_context("fork").Process(target=self._run, args=(create_handler, other_end))
        self._process.start()
        other_end.close()

    def _run(self, create_handler: Callable[[], Any], pipe: Connection) -> None:
        self.pipe.close()
        threading.excepthook = lambda _: None  # A thread of each PyTorch handler dies at its start (defect L-A).
        handler = create_handler()
        pipe.send("ready")
        while pipe.recv():
            pipe.send(handler.next_rendezvous().rank)

    def receive(self, deadline: float) -> Any:
        if not self.pipe.poll(max(0, deadline - time.monotonic())):
            raise NotReachedError(f"not in {TIMEOUT_S} s")
        try:
            return self.pipe.recv()
        except EOFError:
            raise NotReachedError("a node fails") from None

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self.pipe.close()


def time_round(nodes: Sequence[Node], server: EtcdServer) -> Values:
    requests, started = count_requests(server), time.monotonic()
    for node in nodes:
        node.pipe.send("join")
    ranks = [node.receive(started + TIMEOUT_S) for node in nodes]
    seconds = time.monotonic() - started
    if sorted(ranks) != list(range(len(nodes))):
        raise NotReachedError("wrong ranks")
    return {"ms": 1000 * seconds, "requests": count_requests(server) - requests}


def time_two_rounds(side: str, size: int) -> Iterator[Values]:
    """Yield the first round on a new etcd, and then the one in which a new node replaces a killed one."""
    create = import_module(f"{PACKAGES[side]}.etcd_rendezvous").create_rdzv_handler
    with EtcdServer() as server, ExitStack() as stack:
        params = RendezvousParameters("etcd", server.get_endpoint(), "job", size, size, local_addr="127.0.0.1")
        nodes = [stack.enter_context(closing(Node(lambda: create(params)))) for _ in range(size + 1)]
        for node in nodes:
            node.receive(time.monotonic() + TIMEOUT_S)
        yield time_round(nodes[:-1], server)
        nodes[0].close()
        yield time_round(nodes[1:], server)


def record_rounds(side: str, size: int, run: int) -> Iterator[Record]:
    with closing(time_two_rounds(side, size)) as rounds:
        for part in (FIRST, NEXT):
            try:
                values = next(rounds)
            except NotReachedError as error:
                yield Record(part, side, size, run, TIMEOUT_S, {}, str(error), *current_origin())
                return
            yield Record(part, side, size, run, values["ms"] / 1000, values, "", *current_origin())


def measure_rounds(size: int, runs: int) -> Iterator[Record]:
    sides = list(PACKAGES)
    for run in range(runs):
        for side in tuple(sides):
            records = list(record_rounds(side, size, run))
            if sum(record.took for record in records) >= TIMEOUT_S:
                sides.remove(side)
            yield from records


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


def time_call(call: Callable[[], object], server: EtcdServer) -> Values:
    call()  # This opens the connection.
    requests, seconds = count_requests(server), []
    for _ in range(CALLS_PER_RUN):
        started = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - started)
    return {"ms": 1000 * statistics.median(seconds), "requests": (count_requests(server) - requests) / CALLS_PER_RUN}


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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, metavar="NODES")
    parser.add_argument("--runs", type=int, default=RUNS)
    parser.add_argument("--out", type=Path, help="store the results there, and leave the documentation as it is")
    options = parser.parse_args()
    if min(options.sizes) < 2 or options.runs < 1:
        parser.error("give at least 2 nodes and 1 run")
    if not options.out and not find_spec("matplotlib"):
        parser.error("the plot needs matplotlib: run `make figures-etcd`, which installs it")
    logging.disable(logging.INFO)  # PyTorch's handler would print each of its steps.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    results = Results(**surroundings())
    for size in options.sizes:
        for record in measure_rounds(size, options.runs):
            outcome = record.problem or f"{record.took:.2f} s"
            print(f"{size} nodes, {record.backend}, {record.part}: {outcome}", flush=True)
            results.records.append(record)
    for durable in (False, True):
        results.records += measure_calls(options.runs, durable=durable)
    results.save(options.out or etcd_report.RESULTS)
    for part in etcd_report.ROUNDS:
        print(f"\n{part}\n{etcd_report.rounds_table(results, part)}")
    print(f"\n{etcd_report.calls_table(results)}")
    return 0 if options.out else report.main()


if __name__ == "__main__":
    sys.exit(main())
