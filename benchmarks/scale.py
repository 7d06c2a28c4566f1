"""What 1 000 and 10 000 workers would take: ``python benchmarks/scale.py``.

The model's own workers run against the model's etcd on a simulated clock (``simulation.py``). What a request costs is
measured here first, on one client and a real etcd. Then the simulation is held against the barriers that
``rendezvous.py`` has measured, on as many cores as this machine has. Only then it predicts: a machine for each worker,
an etcd of its own, and a network in between.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from crowd import Place, apart, available
from meter import Load, etcd_for
from rallypoint.live.network import isolated
from results import RESULTS, Results, digits, surroundings
from simulation import Costs, Outcome, Run, Site, TooLongError, Variant
from variants import LIMITS, Version2, Version3

SCALE = RESULTS.with_name("scale.json")
TIMEOUT = 600.0  # seconds: what a rendezvous may take, by default
CLUSTER = Site(cores=None, etcd_cores=4, way=0.00025, commit=0.002)
TIMES = 1000  # requests of each kind that are measured
FIRSTS = 20  # new workers
LARGE = 50_000  # bytes of a value
VARIANTS: dict[str, Callable[[int], Variant]] = {
    "etcd": lambda count: Version2(count, upstream=True),
    "rallypoint-etcd": lambda count: Version2(count, upstream=False),
    "rallypoint-etcd3": Version3,
}
SIZES = {"etcd": (64, 128, 256), "rallypoint-etcd": (64, 128, 1000, 2000), "rallypoint-etcd3": (64, 1000, 4000)}
"""What a minute or two can simulate; upstream's requests grow as N^2, their bytes as N^3. More is extrapolated."""


@isolated(600)
def costs(backend: str) -> Costs:
    """What a request of this backend's client costs here."""
    with etcd_for(backend) as (endpoint, load):
        place = Place(backend, endpoint, 1, 1)
        first = statistics.median(apart(_first, place, f"first-{number}") for number in range(FIRSTS))
        return apart(_costs, place, load, first)


def _first(place: Place, run_id: str) -> float:
    """CPU seconds of a new worker that meets alone."""
    handler = place.handler(0, run_id)
    began = time.process_time()
    handler.next_rendezvous()
    return time.process_time() - began


def _costs(place: Place, load: Callable[[], Load], first: float) -> Costs:
    handler, before = place.handler(0), load()
    store = handler.next_rendezvous().store
    alone = (load() - before).requests

    def cost(call: Callable[[], object]) -> tuple[float, float]:
        """CPU seconds of the client and of etcd for one request."""
        before, began = load(), time.process_time()
        for _ in range(TIMES):
            call()
        done, used = load() - before, time.process_time() - began
        return used / done.requests, done.cpu / done.requests

    write, read = cost(lambda: store.set("key", b"x" * 100)), cost(lambda: store.get("key"))
    store.set("key", b"x" * LARGE)
    large = cost(lambda: store.get("key"))
    sent = LARGE * 4 / 3  # as etcd stores it
    per_byte = [max(0.0, much - little) / sent for much, little in zip(large, read, strict=True)]
    ask = (write[0] + read[0]) / 2
    return Costs(max(0.0, first - alone * ask), ask, per_byte[0], read[1], write[1], per_byte[1])


@dataclass(frozen=True, slots=True)
class Compared:
    """The simulation beside a measured barrier. ``error``: of the predicted seconds, 0.1 is 10 % too long."""

    backend: str
    workers: int
    measured: float
    predicted: float
    requests_measured: float
    requests_predicted: float

    @property
    def error(self) -> float:
        return self.predicted / self.measured - 1


def simulated(backend: str, size: int, cost: Costs, site: Site) -> Outcome | None:
    """None, and why: it takes too long."""
    try:
        return Run(VARIANTS[backend](size), size, cost, site).outcome(TIMEOUT)
    except TooLongError as error:
        print(f"{backend:17} {size:6} workers: {error}", flush=True)
        return None


def validate(results: Results, measured: dict[str, Costs]) -> list[Compared]:
    """Every barrier that was measured, simulated on the cores of that machine."""
    site = Site(cores=int(results.machine["cores"]))
    found = []
    for backend, cost in measured.items():
        for size in results.sizes("barrier", backend):
            outcome = simulated(backend, size, cost, site)
            seconds, requests = (results.median("barrier", backend, size, name) for name in ("seconds", "requests"))
            if outcome and seconds and requests:
                found.append(Compared(backend, size, seconds, outcome.seconds, requests, outcome.requests))
    return found


def predict(backend: str, cost: Costs) -> dict[int, Outcome]:
    """By number of workers, up to the first that takes too long."""
    found: dict[int, Outcome] = {}
    for size in SIZES[backend]:
        if (outcome := simulated(backend, size, cost, CLUSTER)) is None:
            break
        found[size] = outcome
    return found


def extrapolated(found: dict[int, Outcome], size: int) -> Outcome:
    """As the two largest sizes grow."""
    smaller, larger = sorted(found)[-2:]
    steps = math.log(size / larger) / math.log(larger / smaller)
    values = [
        much * (much / little) ** steps
        for little, much in zip(asdict(found[smaller]).values(), asdict(found[larger]).values(), strict=True)
    ]
    return Outcome(values[0], round(values[1]), values[2], round(values[3]), round(values[4]))


def breaks(backend: str, found: dict[int, Outcome]) -> str:
    """The first bound that more and more workers meet."""
    smaller, larger = sorted(found)[-2:]
    growth = math.log(found[larger].seconds / found[smaller].seconds) / math.log(larger / smaller)
    slow = larger * (TIMEOUT / found[larger].seconds) ** (1 / growth)
    why, limit, copies = LIMITS[backend]
    full = larger * limit / (found[larger].document * copies)
    if slow < full:
        full, why = slow, f"it takes longer than its timeout of {TIMEOUT:g} s"
    return f"at about {float(f'{full:.2g}'):,.0f} workers: {why}"


def main() -> int:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.parse_args()
    try:
        results = Results.load(RESULTS)
    except (OSError, ValueError) as error:
        print(f"scale.py: {error}: run rendezvous.py first", file=sys.stderr)
        return 2
    print("about 3 minutes", flush=True)
    measured = {backend: costs(backend) for backend in VARIANTS if available(backend)}
    compared = validate(results, measured)
    for one in compared:
        print(
            f"{one.backend:17} {one.workers:6} workers: measured {digits(one.measured)} s, simulated "
            f"{digits(one.predicted)} s ({one.error:+.0%}); {one.requests_measured:,.0f} and "
            f"{one.requests_predicted:,.0f} requests",
            flush=True,
        )
    predictions: dict[str, Any] = {}
    for backend, cost in measured.items():
        found = predict(backend, cost)
        known = set(found)
        end = breaks(backend, found)
        for size in (1000, 10_000):
            found.setdefault(size, extrapolated(found, size))
        predictions[backend] = {
            "breaks": end,
            "sizes": {size: {**asdict(one), "simulated": size in known} for size, one in found.items()},
        }
        for size, much in found.items():
            print(
                f"{backend:17} {size:6} workers: {digits(much.seconds)} s, {much.requests:,} requests, "
                f"etcd {digits(much.etcd_cpu)} s of CPU, {digits(much.moved / 1e6)} MB, "
                f"document {digits(much.document / 1000)} kB{'' if size in known else ' (extrapolated)'}",
                flush=True,
            )
        print(f"{backend:17} breaks {end}", flush=True)
    stored = {
        **surroundings(),
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "cluster": asdict(CLUSTER),
        "costs": {backend: asdict(cost) for backend, cost in measured.items()},
        "validation": [{**asdict(one), "error": one.error} for one in compared],
        "predictions": predictions,
    }
    SCALE.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
