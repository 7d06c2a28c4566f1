"""Simulates ``rallypoint-etcd3`` at sizes that no machine here can run: a rendezvous, and the loss of a node.

The model's own nodes run against the model's etcd, on a simulated clock. This file adds only time. A request takes CPU
of its node, the way there, CPU of etcd, the way back, and CPU of the node again. A decision takes as long as it does
here.
"""

from __future__ import annotations

import heapq
import itertools
import os
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any, NamedTuple

from launchers import OUR_ETCD3, Launcher
from machine import cpu_seconds
from results import Values

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.etcd3 import store, worker

HEADER_BYTES = 400  # What a request and its reply hold besides keys and values.
POLL_INTERVAL_S = 1.0  # A member of a large job looks this often whether its round is over.


class Costs(NamedTuple):
    """CPU seconds of a node for its first rendezvous, a request and a byte, and of etcd for a read, a write, a byte."""

    first: float
    request: float
    request_byte: float
    read: float
    write: float
    byte: float


class Site(NamedTuple):
    """Without ``shared_cores``, every node has a core of its own. The latency is one way, and times are in seconds."""

    shared_cores: int = 0
    etcd_cores: int = 4
    latency: float = 0.0
    commit: float = 0.0


CLUSTER = Site(latency=0.00025, commit=0.002)


class Cores:
    """CPUs that serve in the order of arrival."""

    def __init__(self, count: int) -> None:
        self._free = [0.0] * count

    def take(self, now: float, seconds: float) -> float:
        """Return when work that arrives now is done."""
        done = max(now, self._free[0]) + seconds
        heapq.heapreplace(self._free, done)
        return done


class Etcd:
    """The model's etcd. For speed, ``store.apply`` gets only the keys that a request can touch."""

    def __init__(self, rules: worker.Rules) -> None:
        self._rules = rules
        self._nodes: dict[str, store.Node] = {}
        self._keys_of_lease: dict[str, set[str]] = {}
        self._revision = 0

    def view(self, prefix: str) -> store.View:
        if prefix == worker.run_prefix(self._rules):
            keys = sorted((worker.version_key(self._rules), worker.closed_key(self._rules)))
            return tuple(self._nodes[key] for key in keys if key in self._nodes)
        return tuple(sorted(self._nodes.values()))

    def write(self, request: store.Request) -> tuple[store.Reply, list[str]]:
        """Return the reply, and the keys that have changed."""
        if isinstance(request, store.Txn):
            writes = (*request.then, *request.otherwise)
            keys = {one.key for one in (*writes, *request.compare, *(self.view(request.read) if request.read else ()))}
            leases = {write.lease for write in writes if isinstance(write, store.Put)}
        else:
            keys, leases = self._keys_of_lease.get(request.lease, set()), {request.lease}
        before = {key: self._nodes.pop(key) for key in sorted(keys) if key in self._nodes}
        alive = tuple(lease for lease in leases if lease in self._keys_of_lease)
        after, reply = store.apply(store.Store(tuple(before.values()), alive, self._revision), request)
        for lease in after.leases:
            self._keys_of_lease.setdefault(lease, set()).update(one.key for one in after.nodes if one.lease == lease)
        for lease in set(alive) - set(after.leases):
            del self._keys_of_lease[lease]
        self._nodes.update((node.key, node) for node in after.nodes)
        self._revision = after.revision
        return reply, [key for key in keys if before.get(key) != self._nodes.get(key)]


class Simulation:
    """A job of ``size`` nodes. ``requests``, ``etcd_cpu`` and ``sent_bytes`` count from the start of the last phase."""

    def __init__(self, size: int, costs: Costs, site: Site) -> None:
        self._rules, self._costs, self._site = worker.Rules(size, size, root="/run"), costs, site
        self._etcd = Etcd(self._rules)
        shared = Cores(site.shared_cores) if site.shared_cores else None
        self._etcd_cores = shared or Cores(site.etcd_cores)
        self._cores = [shared or Cores(1) for _ in range(size + 1)]
        self._names = (f"host-{number:05}-0123abcd" for number in itertools.count())
        self.nodes = {number: worker.fresh(next(self._names)) for number in range(size)}
        self._leaders: set[str] = set()
        self._watchers: dict[str, list[int]] = defaultdict(list)
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order, self._random = itertools.count(), random.Random(size)
        self._now = self._last_joined = self.etcd_cpu = 0.0
        self.requests = self.sent_bytes = 0

    def join(self) -> float:
        """Start all nodes at once, and return the seconds until the last one is a member."""
        for number in range(min(self._site.shared_cores or len(self.nodes), len(self.nodes))):
            self._at(0.0, self._start, number)
        return self._run(0.0)

    def replace_node(self) -> float:
        """Let a member's lease expire while a standby waits. Return the seconds until the next round is complete."""
        standby = len(self.nodes)
        self.nodes[standby] = worker.fresh(next(self._names))
        self._request(self._now, standby)
        self._drain()
        self.requests, self.sent_bytes, self.etcd_cpu, started = 0, 0, 0.0, self._now
        leader, victim = (next(at for at, one in self.nodes.items() if one.rank == rank) for rank in (0, 1))
        self._write(started, store.Revoke(self.nodes.pop(victim).lease))
        view = self._etcd.view(worker.watched_prefix(self._rules, self.nodes[leader]))
        ended, _ = self._write(started, worker.upkeep(self._rules, self.nodes[leader], view))
        for number in self.nodes.keys() - {standby}:
            self._at(ended + self._random.uniform(0, POLL_INTERVAL_S), self._poll, number)
        return self._run(started)

    def _run(self, started: float) -> float:
        self._drain()
        places = [(node.version, node.rank) for node in self.nodes.values() if node.pc == worker.MEMBER]
        if not places or sorted(places) != [(places[0][0], rank) for rank in range(len(self.nodes))]:
            raise RuntimeError(f"the {len(self.nodes)} simulated nodes are not the members of one round")
        return self._last_joined - started

    def _drain(self) -> None:
        while self._events:
            self._now, _, call, arguments = heapq.heappop(self._events)
            call(self._now, *arguments)

    def _at(self, when: float, call: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (when, next(self._order), call, arguments))

    def _start(self, now: float, number: int) -> None:
        """On shared cores, the next node starts only afterwards, because those that have started go first."""
        done = self._cores[number].take(now, self._costs.first)
        self._at(done, self._request, number)
        if self._site.shared_cores and number + self._site.shared_cores < len(self.nodes):
            self._at(done, self._start, number + self._site.shared_cores)

    def _poll(self, now: float, number: int) -> None:
        node = self.nodes[number]
        if worker.membership_status(self._rules, node, self._etcd.view(worker.run_prefix(self._rules))).stale:
            self.nodes[number] = worker.reenter(self._rules, node, next(self._names))
            self._request(now, number)

    def _request(self, now: float, number: int) -> None:
        """With the join comes a watch. The leader needs another one, and has to read what is there."""
        node, began = self.nodes[number], time.thread_time()
        if node.pc in worker.ENDED:
            self._last_joined = now
            return
        if node.pc == "finalise":
            node = self.nodes[number] = worker.addressed(node, "host:12345")
        request = worker.want(self._rules, node)
        now = self._cores[number].take(now, time.thread_time() - began)
        starts_to_lead = node.pc == "gather" and node.id not in self._leaders
        if starts_to_lead:
            self._leaders.add(node.id)
        for _ in range(2 if starts_to_lead else node.pc == "join"):
            self.requests += 1
            now = self._cores[number].take(now, self._costs.request) + self._site.latency
            now = self._serve(now, self._costs.read, 0) + self._site.latency
        if isinstance(request, store.Await):
            self._at(now, self._look, number)
        else:
            sent = self._cores[number].take(now, self._costs.request)
            self._at(sent + self._site.latency, self._arrive, number, request)

    def _arrive(self, now: float, number: int, request: store.Request) -> None:
        answered, reply = self._write(now, request)
        self._at(answered, self._react, number, reply, _count_bytes(getattr(reply, "view", ())))

    def _write(self, now: float, request: store.Request) -> tuple[float, store.Reply]:
        self.requests += 1
        reply, changed = self._etcd.write(request)
        puts = [write for write in getattr(request, "then", ()) if isinstance(write, store.Put)]
        size = _count_bytes((*puts, *getattr(reply, "view", ())))
        committed = self._serve(now, self._costs.write, size) + self._site.commit
        for prefix in [prefix for prefix in self._watchers if any(key.startswith(prefix) for key in changed)]:
            for number in self._watchers.pop(prefix):
                self._at(committed, self._look, number)
        return committed + self._site.latency, reply

    def _look(self, now: float, number: int) -> None:
        """Send a waiting node what has changed, or let it go on waiting."""
        began = time.thread_time()
        request = worker.want(self._rules, self.nodes[number])
        view = self._etcd.view(request.prefix)
        if view == request.seen:
            self._watchers[request.prefix].append(number)
            return
        known = max((node.modified for node in request.seen or ()), default=0)
        size = _count_bytes(tuple(node for node in view if node.modified > known))
        now = self._cores[number].take(now, time.thread_time() - began)
        self._at(self._serve(now, 0.0, size) + self._site.latency, self._react, number, store.Done(view=view), size)

    def _serve(self, now: float, seconds: float, size: int) -> float:
        seconds += size * self._costs.byte
        self.etcd_cpu += seconds
        self.sent_bytes += size
        return self._etcd_cores.take(now, seconds)

    def _react(self, now: float, number: int, reply: store.Reply, size: int) -> None:
        began = time.thread_time()
        self.nodes[number] = worker.step(self._rules, self.nodes[number], reply)
        done = self._cores[number].take(now, size * self._costs.request_byte + time.thread_time() - began)
        self._at(done, self._request, number)


def _count_bytes(keys: tuple[store.Node | store.Put, ...]) -> int:
    return HEADER_BYTES * max(1, len(keys)) + sum(len(key.value) for key in keys) * 4 // 3  # Values are in base64.


def measure_costs(requests: int = 300, large_bytes: int = 50_000) -> Costs:
    """Measure one client on a real etcd."""
    with EtcdServer() as etcd:
        with get_context("fork").Pool(1, maxtasksperchild=1) as pool:
            first = statistics.median(pool.map(_join_alone, [etcd.get_endpoint()] * 5, chunksize=1))
        handler = OUR_ETCD3.create_handler(etcd.get_endpoint(), 1, 0)
        kv = handler.next_rendezvous().store

        def cost(call: Callable[[], object]) -> tuple[float, float]:
            client, server = time.process_time(), cpu_seconds(etcd.pid)
            for _ in range(requests):
                call()
            return (time.process_time() - client) / requests, (cpu_seconds(etcd.pid) - server) / requests

        write, read = cost(lambda: kv.set("key", bytes(100))), cost(lambda: kv.get("key"))
        kv.set("key", bytes(large_bytes))
        large = cost(lambda: kv.get("key"))
        handler.rendezvous.leave()
    client_byte, etcd_byte = (max(0.0, a - b) / (large_bytes * 4 / 3) for a, b in zip(large, read, strict=True))
    request = (write[0] + read[0]) / 2
    alone = Simulation(1, Costs(0, 0, 0, 0, 0, 0), Site())
    alone.join()
    return Costs(max(0.0, first - alone.requests * request), request, client_byte, read[1], write[1], etcd_byte)


def _join_alone(endpoint: str) -> float:
    handler = OUR_ETCD3.create_handler(endpoint, 1, 0)
    began = time.process_time()
    handler.next_rendezvous()
    used = time.process_time() - began
    handler.rendezvous.leave()
    return used


def simulate(site: Site, size: int) -> Values:
    simulation = Simulation(size, measure_costs(), site)
    values = {"rendezvous_s": simulation.join(), "rejoin_s": simulation.replace_node()}
    load = {"requests": simulation.requests, "etcd_cpu_s": simulation.etcd_cpu, "mb": simulation.sent_bytes / 1e6}
    return values | load


def simulate_cluster(_: Launcher, size: int) -> Values:
    return simulate(CLUSTER, size)


def simulate_this_machine(_: Launcher, size: int) -> Values:
    """This can be compared with a real run."""
    return simulate(Site(shared_cores=os.cpu_count() or 1), size)
