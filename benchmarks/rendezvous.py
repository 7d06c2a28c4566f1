"""How fast workers meet, and jobs go on, with PyTorch, ft_launcher and us: ``python benchmarks/rendezvous.py``.

The backends take turns within each repetition, each in a network of its own, so that whatever else the machine does
meets all of them; ratios compare the two of one repetition. Timed is ``next_rendezvous`` as torchrun calls it, the
address of rank 0 included, from the first worker's start to the last one's return. Requests and CPU seconds of etcd are
etcd's own counts. The results go to a file, from which the plots and the documentation are made (``report.py``).
"""

from __future__ import annotations

import argparse
import gc
import itertools
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import jobs
from crowd import Crowd, FailedError, Place, apart, available
from meter import etcd_for, messages_sent, metered_etcd
from rallypoint.live.network import NoNetworkError, isolated
from results import EVENTS, ON_TCPSTORE, OURS, RESULTS, Record, Results, digits, spread, surroundings
from targets import judged

Values = dict[str, float]
Key = tuple[str, str, int, int]  # part, backend, size, repetition
LAST_CALL = 1  # seconds
KEYS_READ = 50  # times that a store is asked
SETTLED, WAITED = 4, 10  # seconds until a waiting node's requests are counted, and for how long
UNITS = {
    "seconds": "s",
    "floor": "s for its floor",
    "started": "s until the workers were started",
    "rounds": "rounds",
    "ended": "s until an agent ended",
    "stalled": "s without going on",
    "requests": "requests",
    "etcd_cpu": "s of CPU in etcd",
    "cpu": "s of CPU in the workers",
    "warm_cpu": "s in a second run",
    "kilobytes": "kB",
    "threads": "threads",
    "milliseconds": "ms",
}

# --- what can be measured: functions of a backend and a size ----------------------------------------------------


def _meet(
    backend: str,
    size: int,
    *,
    threads: bool = False,
    call: str = "next_rendezvous",
    bare: bool = False,
    twice: bool = False,
) -> Values:
    with (
        etcd_for(backend) as (endpoint, load),
        Crowd(Place(backend, endpoint, size, size, bare=bare), size, threads=threads) as crowd,
    ):
        before = load()
        meeting = crowd.meet(call)
        done = load() - before
        values = {"seconds": meeting.seconds, "cpu": meeting.cpu}
        if twice:
            crowd.move_to("second")
            meeting = crowd.meet(call)
            values |= {"warm_seconds": meeting.seconds, "warm_cpu": meeting.cpu}
    return values if backend in ON_TCPSTORE else {**values, "requests": done.requests, "etcd_cpu": done.cpu}


def processes(backend: str, size: int) -> Values:
    """N workers arrive at once, each a process; ours beside their floor."""
    if backend not in OURS:
        return _meet(backend, size)
    floor = _meet(backend, size, bare=True, twice=True)
    return _meet(backend, size, twice=True) | {"floor": floor["seconds"], "warm_floor": floor["warm_seconds"]}


def threads(backend: str, size: int) -> Values:
    """N workers arrive at once, as threads of one process."""
    return _meet(backend, size, threads=True)


def barrier(backend: str, size: int) -> Values:
    """The same processes without the address of rank 0."""
    return _meet(backend, size, call="rendezvous_barrier")


def moved(backend: str, size: int) -> Values:
    """What goes over the wire when N processes meet."""
    with metered_etcd() as (endpoint, count), Crowd(Place(backend, endpoint, size, size), size) as crowd:
        before = count()
        crowd.meet()
        return {"kilobytes": (count() - before) / 1000}


def last_call(backend: str, size: int) -> Values:
    """N processes with room for one more: the time beyond the last call."""
    with etcd_for(backend) as (endpoint, _), Crowd(Place(backend, endpoint, size, size + 1, LAST_CALL), size) as crowd:
        return {"seconds": crowd.meet().seconds - LAST_CALL}


def again(backend: str, size: int) -> Values:
    """N members all meet again of their own will."""
    with etcd_for(backend) as (endpoint, _), Crowd(Place(backend, endpoint, size, size), size) as crowd:
        crowd.meet()
        return {"seconds": crowd.meet().seconds}


def crash(backend: str, size: int) -> Values:
    """One of N members is killed and a new worker comes at once; the others go on until they are told to meet again."""
    with etcd_for(backend) as (endpoint, _), Crowd(Place(backend, endpoint, size, size), size) as crowd:
        crowd.meet()
        crashed = crowd.replace_last()
        return {"seconds": crowd.meet("when told", newest="next_rendezvous").returned - crashed}


def idle(backend: str, size: int) -> Values:
    """What one more member costs a process that has N, and the threads of all."""
    with etcd_for(backend) as (endpoint, _):
        return apart(_idle, Place(backend, endpoint, 1, 1), size)


def _idle(place: Place, size: int) -> Values:
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # each is a rank 0 here, and would serve its workers' store

    def member(number: int) -> object:
        handler = place.handler(number, f"run{number}")
        return handler, handler.next_rendezvous()

    alone = _threads()
    kept = [member(number) for number in range(4)]  # what only the first ones cost
    before = _memory()
    kept += [member(number) for number in range(4, 4 + size)]
    return {"kilobytes": (_memory() - before) / size, "threads": _threads() - alone}


def _memory() -> int:
    """Kilobytes that this process shares with no other."""
    gc.collect()
    fields = [line.split() for line in Path("/proc/self/smaps_rollup").read_text().splitlines()]
    return sum(int(field[1]) for field in fields if field[0] in ("Private_Dirty:", "Private_Clean:"))


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))


def waiting(backend: str, size: int) -> Values:
    """What each of N nodes costs that wait for others, in WAITED seconds. Another process keeps the store."""
    with etcd_for(backend) as (endpoint, _), Crowd(place := Place(backend, endpoint, 2, 2), 1):
        return apart(_waiting, place, size)


def _waiting(place: Place, size: int) -> Values:
    def wait(run: str) -> list[threading.Thread]:
        calls = [place.handler(1, f"{run}{number}").next_rendezvous for number in range(size)]
        nodes = [threading.Thread(target=call, daemon=True) for call in calls]
        for node in nodes:
            node.start()
        time.sleep(SETTLED)
        return nodes

    nodes = wait("first")  # what only the first ones cost
    memory, alone = _memory(), _threads()
    nodes += wait("more")
    costs = {"kilobytes": (_memory() - memory) / size, "threads": (_threads() - alone) / size}
    before = messages_sent()
    time.sleep(WAITED)
    if not all(node.is_alive() for node in nodes):
        raise FailedError("a node has stopped waiting")
    return {"requests": (messages_sent() - before) / len(nodes), **costs}


def store(backend: str, size: int) -> Values:
    """One ``get`` from the store of a rendezvous, which holds N keys of 100 bytes."""
    with etcd_for(backend) as (endpoint, _):
        return apart(_store, Place(backend, endpoint, 1, 1), size)


def _store(place: Place, size: int) -> Values:
    handler = place.handler(0)
    keys = handler.next_rendezvous().store
    for number in range(size):
        keys.set(f"key{number}", b"x" * 100)
    found = []
    for _ in range(KEYS_READ):
        started = time.perf_counter()
        keys.get("key7")
        found.append(time.perf_counter() - started)
    return {"milliseconds": statistics.median(found) * 1000}


# --- the plan -----------------------------------------------------------------------------------------------------

MEASURES: dict[str, Callable[[str, int], Values]] = {
    "scale-up": jobs.scale_up,
    "restart": jobs.restart,
    "spare": jobs.spare,
    "replacement": jobs.replacement,
    "waiting": waiting,
    "processes": processes,
    "threads": threads,
    "barrier": barrier,
    "moved": moved,
    "last-call": last_call,
    "again": again,
    "crash": crash,
    "idle": idle,
    "store": store,
}
ON_ETCD = ("rallypoint-etcd", "rallypoint-etcd3")
LEGACY = ("etcd", *ON_ETCD)
ALL = (*ON_TCPSTORE, "etcd-v2", "rallypoint-etcd-v2", *LEGACY)


class Row(NamedTuple):
    """Each of ``backends`` with each of ``sizes``, so many times."""

    part: str
    backends: tuple[str, ...]
    sizes: tuple[int, ...]
    repetitions: int


JOBS = (*(Row(event, ON_TCPSTORE, (2,), 1) for event in EVENTS), Row("waiting", ON_TCPSTORE, (16,), 1))
SHORT = (*JOBS, Row("processes", ALL, (16, 64), 1), Row("processes", OURS, (64,), 3))
PLAN = (
    *JOBS,
    Row("processes", ALL, (1, 2, 4, 8, 16, 32, 64), 3),
    Row("processes", LEGACY, (128,), 1),  # PyTorch's others do not meet in time
    Row("processes", ON_ETCD, (256,), 3),
    Row("threads", ALL, (1, 4, 16), 3),
    Row("threads", (*LEGACY, "c10d"), (64,), 1),
    Row("threads", ON_ETCD, (128,), 3),
    Row("barrier", LEGACY, (4, 16, 64, 128), 1),
    Row("moved", LEGACY, (2, 8, 32), 1),
    Row("last-call", ALL, (16,), 1),
    Row("again", ALL, (16,), 1),
    Row("crash", LEGACY, (4,), 1),
    Row("idle", ALL, (32,), 1),
    Row("store", LEGACY, (10, 100, 1000, 5000), 1),
)
QUICK = (
    Row("processes", ALL, (2,), 1),
    Row("threads", LEGACY, (1,), 1),
    Row("barrier", LEGACY, (1,), 1),
    Row("moved", LEGACY, (1,), 1),
    Row("idle", ON_ETCD, (4,), 1),
    Row("store", LEGACY, (10,), 1),
)


def chosen(given: argparse.Namespace) -> list[Row]:
    """The rows of the plan that were asked for."""
    plan = QUICK if given.quick else SHORT if given.short else PLAN
    rows = [row for row in plan if not given.parts or row.part in given.parts]
    if given.sizes:
        rows = [Row(part, ALL, tuple(given.sizes), 3) for part in given.parts or ("processes", "threads")]
        rows = [next((fixed for fixed in JOBS if fixed.part == row.part), row) for row in rows]
    return [
        Row(
            row.part,
            tuple(backend for backend in row.backends if backend in (given.backends or ALL) and available(backend)),
            row.sizes,
            given.repetitions or row.repetitions,
        )
        for row in rows
    ]


def keys(rows: Iterable[Row]) -> list[Key]:
    """One for each measurement, in their order: the backends take turns."""
    return [
        (row.part, backend, size, repetition)
        for row in rows
        for size in row.sizes
        for repetition in range(row.repetitions)
        for backend in row.backends
    ]


def forecast(plan: list[Key], stored: Results | None) -> str:
    """How long the plan will take, by what the same measurements took when the file was made."""
    took: dict[tuple[str, str, int], float] = {}
    for record in stored.records if stored else ():
        took[record.key[:3]] = record.took
    known = [took[key[:3]] for key in plan if key[:3] in took]
    text = f"{len(plan)} measurements"
    if known:
        text += f", about {sum(known) / 60:.1f} minutes by the stored results"
    if len(known) < len(plan):
        text += f"; no time is known for {len(plan) - len(known)} of them"
    return text


def line(results: Results, part: str, backend: str, size: int) -> str:
    """What was found for one backend at one size."""
    names = [name for name in UNITS if results.values(part, backend, size, name)]
    told = [f"{spread(results.values(part, backend, size, name).values())} {UNITS[name]}" for name in names]
    if part == "processes" and (times := results.over_floor(backend, size)):
        told.insert(1, f"{spread(times)} times its floor")
    return f"{part:11} {size:5} {backend:18} {'; '.join(told)}"


@isolated(900)
def _taken(part: str, backend: str, size: int) -> Values | str:
    """One measurement, or why there is none."""
    try:
        return MEASURES[part](backend, size)
    except FailedError as error:
        return str(error)


def measure(plan: list[Key], results: Results, file: Path | None) -> int:
    """Take what is missing; each measurement is saved at once. How many of ours failed: PyTorch's may wait for ever."""
    there = {record.key for record in results.records}
    failed = 0
    for (part, size), group in itertools.groupby(plan, key=lambda key: (key[0], key[2])):
        wanted = list(group)
        for key in wanted:
            if key in there:
                continue
            _, backend, _, repetition = key
            started = time.monotonic()
            values = _taken(part, backend, size)
            if isinstance(values, str):
                print(f"{part:11} {size:5} {backend:18} no figure: {values}", flush=True)
                failed += backend in OURS
                continue
            took = round(time.monotonic() - started, 2)
            results.records.append(Record(part, backend, size, repetition, took, values))
            if file:
                results.save(file)
        for backend in dict.fromkeys(key[1] for key in wanted):
            if results.sizes(part, backend).count(size):
                print(line(results, part, backend, size), flush=True)
    return failed


def begun(file: Path | None, plan: list[Key], *, resume: bool) -> Results:
    """What the file holds and stays: without ``resume`` all sizes that are not measured now, since ratios compare what
    was measured in turn. Raises ValueError if that was taken under other conditions."""
    around = surroundings()
    fresh = Results(around["machine"], around["versions"])
    if file is None or not file.exists():
        return fresh
    stored = Results.load(file)
    anew = set() if resume else {(part, size) for part, _, size, _ in plan}
    stored.records = [one for one in stored.records if (one.part, one.size) not in anew]
    if not stored.records:
        return fresh
    stored.versions = fresh.versions | stored.versions  # ft_launcher may have come or gone
    if stored.machine != fresh.machine or not fresh.versions.items() <= stored.versions.items():
        raise ValueError(f"{file} is from another machine or other versions: measure all parts, or name another --out")
    return stored


def parsed() -> argparse.Namespace:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.add_argument("--parts", nargs="+", choices=MEASURES, metavar="PART", help=", ".join(MEASURES))
    options.add_argument("--backends", nargs="+", choices=ALL, metavar="NAME", help=", ".join(ALL))
    options.add_argument("--sizes", type=int, nargs="+", metavar="N", help="other sizes than planned, 3 times each")
    options.add_argument("--repetitions", type=int, metavar="R", help="another number than planned")
    options.add_argument("--quick", action="store_true", help="a few small measurements; keeps nothing without --out")
    options.add_argument("--short", action="store_true", help="running jobs, waiting nodes, and 16 and 64 processes")
    options.add_argument("--out", type=Path, metavar="FILE", help=f"default: {RESULTS.parent.name}/{RESULTS.name}")
    options.add_argument(
        "--resume", action="store_true", help="go on with what an interrupted run has left in the file"
    )
    given = options.parse_args()
    if min(given.sizes or [1]) < 1 or (given.repetitions or 1) < 1:
        options.error("sizes and repetitions are 1 or more")
    return given


def main() -> int:
    given = parsed()
    file = given.out or (None if given.quick else RESULTS)
    plan = list(dict.fromkeys(keys(chosen(given))))
    try:
        known = Results.load(RESULTS) if RESULTS.exists() else None
        results = begun(file, plan, resume=given.resume)
    except (OSError, ValueError) as error:
        print(f"rendezvous.py: {error}", file=sys.stderr)
        return 2
    for backend in given.backends or ALL:
        if not available(backend):
            print(f"not checked: {backend}: this installation does not have it")
    print(forecast([key for key in plan if key not in {one.key for one in results.records}], known), flush=True)
    try:
        failed = measure(plan, results, file)
    except NoNetworkError as error:
        print(f"not checked: {error}", file=sys.stderr)
        return 2
    print("\nTargets")
    for target, verdict, figure in judged(results):
        sign = ">=" if target.least else "<="
        print(f"{verdict:12} {target.backend:18} {target.text}: {figure or '-'} ({sign} {digits(target.bound)})")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
