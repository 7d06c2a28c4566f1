"""Print how many times as fast as PyTorch's our store waits for existing keys on etcd's v2 API.

The two stores take turns call by call, so the ratio of their medians also holds on a busy machine. A store learns from
its first listing whether reading each key is faster, so the first call of a new store is measured, too.
"""

from __future__ import annotations

import argparse
import random
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.distributed.elastic.rendezvous.etcd_store import EtcdStore as PyTorchStore

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd_http import EtcdHttp

CASES = (  # the keys to wait for, the keys in the store, and the bytes of each value
    *((8, size, 100) for size in (8, 64, 256, 1000, 3000)),
    (64, 64, 100),
    (64, 1000, 100),
    (8, 8, 100_000),
    (8, 64, 100_000),
)


def median_ms(calls: list[Callable[[], object]], seconds: float) -> list[float]:
    """Make the calls in turns for so long, and return the median time of each.

    The order is random, because a call pays for the garbage that the one before it has left in etcd.
    """
    times, end = [list[float]() for _ in calls], time.monotonic() + seconds
    while time.monotonic() < end:
        for call, own_times in random.sample(list(zip(calls, times, strict=True)), len(calls)):
            started = time.perf_counter()
            call()
            own_times.append(time.perf_counter() - started)
    return [1000 * statistics.median(each) for each in times]


def measure(server: EtcdServer, wanted: int, size: int, value_bytes: int, seconds: float) -> list[float]:
    """Return the milliseconds of PyTorch's wait, of ours, and of the first one of a new store of ours."""
    prefix, keys = f"/{wanted}-{size}-{value_bytes}/", [f"key{number}" for number in range(size)]
    http = EtcdHttp.of_client(server.get_client())
    ours, awaited = EtcdStore(http, prefix), keys[:wanted]
    theirs: Any = PyTorchStore(server.get_client(), prefix)
    for key in keys:
        theirs.set(key, b"x" * value_bytes)
    calls = [partial(theirs.wait, awaited), partial(ours.wait, awaited)]
    return median_ms([*calls, lambda: EtcdStore(http, prefix).wait(awaited)], seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2, help="the time for each row")
    seconds = parser.parse_args().seconds
    print("| keys | of | bytes in a value | PyTorch, ms | rallypoint, ms | times as fast | in a first call |")
    print("|--:" * 7 + "|")
    with EtcdServer() as server:
        for case in CASES:
            theirs, ours, first = measure(server, *case, seconds)
            cells = [f"{it:,}" for it in case] + [f"{it:.2f}" for it in (theirs, ours, theirs / ours, theirs / first)]
            print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
