"""Measure our etcd classes beside PyTorch's own, and write the results, their page and the READMEs' headline.

Both sides get the same calls with default options, in turns. etcd itself counts the requests.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import resource
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

os.environ.setdefault("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")

import etcd_calls
import etcd_report
import report
from etcd_calls import PACKAGES, count_requests
from etcd_report import FIRST, NEXT
from results import NotReachedError, Record, Results, Values, current_origin, surroundings
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_server import EtcdServer

SIZES = (2, 8, 32, 128, 256)
RUNS = 3
TIMEOUT_S = 60  # This limits one rendezvous. A run that takes as long in all is not repeated.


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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, metavar="NODES")
    parser.add_argument("--runs", type=int, default=RUNS)
    parser.add_argument("--only-calls", action="store_true", help="measure the backend and the store, and no rounds")
    parser.add_argument("--out", type=Path, help="store the results there, and leave the documentation as it is")
    options = parser.parse_args()
    if min(options.sizes) < 2 or options.runs < 1:
        parser.error("give at least 2 nodes and 1 run")
    if not (options.out or options.only_calls) and not find_spec("matplotlib"):
        parser.error("the plot needs matplotlib: run `make figures-etcd`, which installs it")
    logging.disable(logging.INFO)  # PyTorch's handler would print each of its steps.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    rounds = Results(**surroundings())
    for size in () if options.only_calls else options.sizes:
        for record in measure_rounds(size, options.runs):
            outcome = record.problem or f"{record.took:.2f} s"
            print(f"{size} nodes, {record.backend}, {record.part}: {outcome}", flush=True)
            rounds.records.append(record)
    calls = replace(rounds, records=etcd_calls.measure(options.runs))
    if options.out:
        replace(rounds, records=rounds.records + calls.records).save(options.out)
    else:
        calls.save(etcd_report.CALL_RESULTS)
        if rounds.records:
            rounds.save(etcd_report.RESULTS)
    for part in etcd_report.ROUNDS if rounds.records else ():
        print(f"\n{part}\n{etcd_report.rounds_table(rounds, part)}")
    print(f"\n{etcd_report.calls_tables(calls)}")
    return 0 if options.out else report.main()


if __name__ == "__main__":
    sys.exit(main())
