"""Scenarios for the interface of ``EtcdRendezvousHandler``: errors, options, timeouts, clocks, logs and events."""

from __future__ import annotations

import json
import logging
import threading
import time
from functools import partial
from typing import Any
from unittest import mock

from rallypoint.defects.record import Observation, of_legacy
from rallypoint.defects.stage import ACTIVE, RUN, Attempt, Stage, tried, wait_until, writes
from rallypoint.testing.proxies.proxy import ProxyFault


@of_legacy("L-D", "closing a run before anybody has joined fails, and is forgotten", "a run can always be closed", 2)
def close_first(stage: Stage) -> Observation:
    """The run is closed before any node has joined. Then a node arrives."""
    from torch.distributed.elastic.rendezvous import RendezvousClosedError

    handler = stage.handler(1, 1)
    closing = tried(handler.set_closed, 10)
    late = stage.meeting(1, 1)
    late.ended(10)
    ok = closing.error is None and isinstance(late.error, RendezvousClosedError)
    closed = "set_closed done" if closing.error is None else f"set_closed: {type(closing.error).__name__}"
    return Observation(ok, f"{closed}; a node that comes later: {late.told()}")


@of_legacy("L-F", "raw etcd errors leave the handler", "only documented exceptions are raised", 13)
def away(stage: Stage) -> Observation:
    """While etcd is down, a handler is queried and another one is created."""
    from torch.distributed.elastic.rendezvous import RendezvousError

    handler = stage.member(1, 1)
    stage.server.kill()
    calls = {
        "is_closed": Attempt(handler.is_closed),
        "num_nodes_waiting": Attempt(handler.num_nodes_waiting),
        "a new handler": Attempt(lambda: stage.handler(1, 1)),
    }
    assert all(attempt.ended(25) for attempt in calls.values())
    raw = [name for name, one in calls.items() if one.error and not isinstance(one.error, RendezvousError)]
    seen = ", ".join(f"{name}: {one.result}" for name, one in calls.items())
    return Observation(not raw, seen)


@of_legacy(
    "L-H",
    "the documented etcd_prefix (no leading slash) hangs the first rendezvous",
    "documented examples run",
    2,
    reports=("R43",),
)
def documented_prefix(stage: Stage) -> Observation:
    """A node uses ``etcd_prefix="custom_prefix"``, as the documentation of create_rdzv_handler does."""
    attempt = Attempt(stage.handler(1, 1, etcd_prefix="custom_prefix").next_rendezvous)
    met = attempt.returned(6)
    return Observation(met, f"next_rendezvous: {'joined' if met else attempt.told()}")


@of_legacy(
    "L-Q",
    "nodes with different MAX in --nnodes retry until they time out",
    "a mismatch is reported as soon as the others are known to be alive",
    10,
    reports=("R10",),
)
def unequal_maximum(stage: Stage) -> Observation:
    """Two nodes of one run have different maximum numbers of nodes."""
    from torch.distributed.elastic.rendezvous import RendezvousTimeoutError

    stage.meeting(2, 3, keep_alive_ttl=1)
    assert wait_until(lambda: stage.document().get("participants") == [0], 10)
    other = stage.handler(1, 1, endpoint=stage.proxy.endpoint, timeout=8, keep_alive_ttl=1)
    before = len(stage.proxy.seen())
    attempt = Attempt(other._rdzv_impl.rendezvous_barrier)
    assert attempt.ended(16)
    tries = sum(one.form.get("prevExist") == "false" for one in stage.proxy.seen()[before:])
    named = attempt.error is not None and not isinstance(attempt.error, RendezvousTimeoutError)
    return Observation(named and attempt.seconds < 5, f"{tries} attempts, {attempt.told()}")


@of_legacy(
    "L-R",
    "nodes with different MIN in --nnodes never complete a round",
    "nodes that keep trying form a group, or get an error that says why not",
    12,
)
def unequal_minimum(stage: Stage) -> Observation:
    """Two nodes of one run have different minimum numbers of nodes."""
    from torch.distributed.elastic.rendezvous import RendezvousStateError

    ttls: dict[str, Any] = {"joinable_ttl": 2, "last_call_timeout": 1, "keep_alive_ttl": 1}
    first = stage.meeting(2, 4, **ttls)
    assert wait_until(lambda: stage.document().get("participants") == [0], 10)
    version = stage.document()["version"]
    second = stage.meeting(1, 4, **ttls)
    if second.ended(5) and isinstance(second.error, RendezvousStateError):
        return Observation(True, f"the second is told: {second.told()}")
    met = first.returned(6) and second.returned(1)
    seen = f"joined, {first.told()}" if met else f"not joined, {first.told()}"
    return Observation(met and first.value[0] == version, f"the first version expires; {seen}")


@of_legacy("L-T", "load_extra_data ignores its timeout", "no call outlasts its timeout", 3, reports=("R09",))
def extra_data(stage: Stage) -> Observation:
    """A node waits for 1 s for extra data that nobody publishes."""
    rendezvous = stage.handler(1, 1)._rdzv_impl
    version = rendezvous.rendezvous_barrier()[0]
    attempt = tried(lambda: rendezvous.load_extra_data(version, "key", timeout=1), 6)
    return Observation(attempt.error is not None and attempt.seconds < 5, f"timeout=1: {attempt.told()}")


@of_legacy("L-U", "a step of the wall clock ends a rendezvous", "only monotonic time inside one host", 3)
def clock_step(stage: Stage) -> Observation:
    """``time.time`` jumps forward by an hour while a node waits for its peer."""
    first = stage.meeting(2, 2)
    assert wait_until(lambda: stage.document().get("participants") == [0], 10)
    now = time.time
    with mock.patch("time.time", side_effect=lambda: now() + 3600):
        second = stage.meeting(2, 2)
        met = first.returned(8) and second.returned(8)
    return Observation(met, f"timeout 20 s, the clock steps: {'both joined' if met else first.told()}")


@of_legacy(
    "P-A",
    "after an outage only the advertised address is tried, never the configured one",
    "the configured endpoint is tried again",
    13,
    reports=("R11", "R78"),
)
def advertised_address(stage: Stage) -> Observation:
    """etcd advertises an unreachable address, and is down for a moment."""
    stage.advertised = f"http://{stage.nowhere()}"
    handler = stage.member(1, 2)
    stage.server.kill()
    during = Attempt(handler.is_closed)
    assert during.ended(25)
    stage.server.start()
    after = tried(handler.num_nodes_waiting, 15)
    count = after.value if after.error is None else after.told()
    return Observation(after.error is None, f"etcd is back at the configured address: num_nodes_waiting = {count}")


@of_legacy(
    "L-AB",
    "a node whose compare-and-swaps are refused tries forever, whatever its timeout",
    "no call outlasts its timeout",
    5,
)
def contended(stage: Stage) -> Observation:
    """Another program changes the document faster than a node with a timeout of 3 s can join."""
    text = {"status": "joinable", "version": "1", "participants": []}
    handler = stage.handler(2, 2, endpoint=stage.proxy.endpoint, timeout=3)
    over = threading.Event()

    def change() -> None:
        number = 0
        while not over.wait(0.03):
            number += 1
            stage.raw("PUT", ACTIVE, f"value={json.dumps({**text, 'number': number})}")

    busy = Attempt(change)
    try:
        assert wait_until(lambda: bool(stage.document()), 5)
        stage.proxy.order(ProxyFault.DELAY_REQUEST, writes("active_version"), times=1000, seconds=0.15)
        attempt = Attempt(handler._rdzv_impl.rendezvous_barrier)
        ended = attempt.ended(10)
    finally:
        over.set()
        busy.ended(5)
    return Observation(ended, f"timeout=3: {attempt.told()}")


@of_legacy(
    "R10",
    "if a key is missing, a node retries until it times out",
    "a missing key is made again, or an error names it at once",
    1,
    reports=("R10",),
)
def missing_key(stage: Stage) -> Observation:
    """The directory of the running round has been removed, and a new node arrives."""
    version = stage.handler(1, 2, last_call_timeout=0)._rdzv_impl.rendezvous_barrier()[0]
    stage.raw("DELETE", f"{RUN}/rdzv/v_{version}", recursive=True)
    late = stage.handler(1, 2, endpoint=stage.proxy.endpoint, timeout=6, last_call_timeout=0)
    attempt = Attempt(late._rdzv_impl.rendezvous_barrier)
    assert attempt.ended(12)
    tries = sum(one.form.get("prevExist") == "false" for one in stage.proxy.seen())
    counted = stage.document().get("num_workers_waiting", 0)
    seen = f"{tries} requests to create a key, counted {counted} times as waiting, {attempt.told()}"
    return Observation(attempt.error is None and attempt.seconds < 4, seen)


@of_legacy(
    "L-Y",
    "each store write of a running job makes every waiting node read twice",
    "a waiting node reads only after a change",
    2,
)
def woken_by_store(stage: Stage) -> Observation:
    """The member of a running round writes to its store while another node waits to be admitted."""
    member = stage.handler(1, 2)
    version = member._rdzv_impl.rendezvous_barrier()[0]
    store = member._rdzv_impl.setup_kv_store(version)
    store.set("key", "0")
    stage.meeting(1, 2, endpoint=stage.proxy.endpoint)
    assert wait_until(lambda: bool(member.num_nodes_waiting() == 1), 10)
    assert wait_until(lambda: stage.proxy.seen()[-1].form.get("wait") == "true", 5)
    before = len(stage.proxy.seen())
    for number in range(10):
        store.set("key", str(number))
        time.sleep(0.05)
    reads = sum(one.method == "GET" and "wait" not in one.form for one in stage.proxy.seen()[before:])
    return Observation(reads <= 2, f"10 writes to the store, {reads} reads by the waiting node")


@of_legacy("L-Z", "importing the module adds a log handler and stops propagation", "modules attach no log handlers", 1)
def log_handlers(stage: Stage) -> Observation:
    """The module is imported, which must not change the program's logging."""
    module = logging.getLogger(stage.side.rendezvous.__name__)
    seen = f"{len(module.handlers)} handlers added, propagation {'on' if module.propagate else 'stopped'}"
    return Observation(not module.handlers and module.propagate, seen)


@of_legacy(
    "R88",
    "the handler records none of torch's rendezvous events",
    "start, result, failure and close are recorded",
    1,
    reports=("R88",),
)
def unheard(stage: Stage) -> Observation:
    """A log handler collects torch's rendezvous events while a node joins and closes the run."""
    from torch.distributed.elastic.events import handlers

    heard: list[str] = []
    listener = mock.Mock(spec=logging.Handler, level=logging.INFO)
    listener.handle.side_effect = lambda record: heard.append(json.loads(record.getMessage())["message"])
    with mock.patch.dict(handlers._log_handlers, {"dynamic_rendezvous": listener}):
        handler = stage.handler(1, 1)
        handler.next_rendezvous()
        handler.set_closed()
    return Observation(len(heard) >= 3, f"{len(heard)} events{': ' + heard[-1] if heard else ''}")


@of_legacy(
    "R05-ETCD",
    "jobs without --rdzv-id join each other",
    "jobs without an id never share keys",
    2,
    reports=("R05",),
)
def no_id(stage: Stage) -> Observation:
    """Two jobs of one node run one after the other, both with torchrun's default id."""
    from torch.distributed.run import get_args_parser

    given = str(get_args_parser().get_default("rdzv_id"))
    make = partial(stage.side.registered, "etcd", stage.direct, 1, 1, given, timeout=5)
    first = make()
    first.next_rendezvous()
    first.shutdown()
    second = Attempt(make().next_rendezvous)
    met = second.returned(8)
    return Observation(met, f"the first closes run {given!r}; the second: {'joins' if met else second.told()}")
