"""What traces cost: recording in a rendezvous, on and off, and validation by TLC.

    python benchmarks/traces.py [--rounds 200] [--traces 1000] [--length 30]

Three contenders meet in turn, alone, on one etcd, so that whatever else the machine does meets all of them: the class
as it is with RALLYPOINT_TRACE unset; the same with the hook taken out; the class while it records. A ratio compares
medians. TLC validates random runs of the model, all in one JVM; seconds are wall clock with its start-up, and its CPU
seconds are there too, for machines that do other things.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Callable
from unittest import mock

from rallypoint.impl.core import trace
from rallypoint.impl.etcd import rendezvous as etcd_run
from rallypoint.impl.etcd.rendezvous import EtcdRendezvous
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.live.traces.generated import traces
from rallypoint.model.etcd import store as etcd
from rallypoint.tla.tools.trace import validate
from rallypoint.tla.tools.trace_etcd import ETCD

WORKERS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 2
REQUESTS = 20  # per round


def _meet(http: EtcdHttp, run_id: str) -> tuple[float, float]:
    """Seconds for constructing and one rendezvous, and for a request of its client."""
    start = time.perf_counter()
    run = EtcdRendezvous(http, "/bench", run_id, 1, 1, 10, 1)
    run.rendezvous_barrier()
    met = time.perf_counter()
    for _ in range(REQUESTS):
        run._driver.client.perform(etcd.Get("/bench/nothing"), time.monotonic() + 5)
    asked = time.perf_counter()
    run.leave()
    return met - start, (asked - met) / REQUESTS


def _untraced(*_: object) -> None:
    """What a class without the hook does; a mock would slow the interpreter."""


def recording(rounds: int, folder: str) -> None:
    """Print the medians of the contenders."""
    on = mock.patch.dict(os.environ, {trace.TRACE_VARIABLE: folder})
    out = mock.patch.object(etcd_run.trace, "started", _untraced)  # type: ignore[attr-defined]
    contenders: dict[str, Callable[[], contextlib.AbstractContextManager[object]]] = {
        "no hook": lambda: out,
        "hook, off": contextlib.nullcontext,
        "hook, on": lambda: on,
    }
    os.environ.pop(trace.TRACE_VARIABLE, None)
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in contenders}
    with EtcdServer() as server:
        for number in range(rounds):
            for name, context in contenders.items():
                http = EtcdHttp.of_client(server.get_client())
                with context():
                    found[name].append(_meet(http, f"{name[-3:].strip()}-{number}"))
                http.close()
    base = [statistics.median(column) for column in zip(*found["no hook"], strict=True)]
    for name, times in found.items():
        meeting, request = (statistics.median(column) for column in zip(*times, strict=True))
        print(
            f"{name:10} rendezvous {meeting * 1e3:7.2f} ms ({meeting / base[0]:5.3f}), "
            f"request {request * 1e6:7.1f} us ({request / base[1]:5.3f})"
        )


def validation(count: int, length: int) -> None:
    """Print what TLC needs for so many traces."""
    drawn = traces(count, length, seed=5)
    before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
    start = time.perf_counter()
    validated = validate(drawn, ETCD, workers=WORKERS)
    seconds = time.perf_counter() - start
    cpu = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime - before
    accepted = sum(refusal is None for refusal in validated.refusals)
    events = sum(len(one.items) for one in drawn)
    print(
        f"TLC, {WORKERS} threads: {accepted} of {count} traces accepted, {events} events, {validated.states} states: "
        f"{seconds:.1f} s with {cpu:.1f} s of CPU {validated.failure}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--traces", type=int, default=1_000)
    parser.add_argument("--length", type=int, default=30)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="rallypoint-bench-") as folder:
        recording(arguments.rounds, folder)
    validation(arguments.traces, arguments.length)


if __name__ == "__main__":
    main()
