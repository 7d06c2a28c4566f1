"""Faults to plant in the implementation: a judge that has never rejected anything is none.

Each is a change in the worker's process only, below what records and judges.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeAlias
from unittest import mock

from rallypoint.impl.core import leases
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic.rendezvous import DynamicRendezvous
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd.rendezvous import Driver
from rallypoint.impl.etcd3 import client as etcd3_client
from rallypoint.impl.etcd3.rendezvous import Etcd3Rendezvous
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd3.store import Created
from rallypoint.model.job import MembershipStatus

Fault: TypeAlias = list[tuple[Any, str, Callable[..., Any]]]
"""Classes or modules, each with the name of one of its functions, and what stands in for that."""
RUNS: tuple[Any, ...] = (EtcdRendezvous, Etcd3Rendezvous, DynamicRendezvous)


def _around(kind: type, name: str, wrong: Callable[..., Any]) -> Fault:
    """``wrong`` is called in the place of a method: with that method, bound, and its arguments."""
    right = getattr(kind, name)
    return [(kind, name, lambda self, *given: wrong(partial(right, self), *given))]


def _returning(change: Callable[[str, int, int], tuple[str, int, int]]) -> Fault:
    """Whoever meets is told something else, in every protocol."""
    return [part for kind in RUNS for part in _around(kind, "join_by_deadline", lambda meet: change(*meet()))]


def _answering(method: str, answer: object) -> Fault:
    """A method does nothing but answer, in every protocol."""
    return [(kind, method, lambda *_, **__: answer) for kind in RUNS]


def _unsent(kind: type, picks: Callable[[Any], bool] = lambda _: True) -> Fault:
    """These requests are taken for done, and never sent."""

    def wrong(perform: Any, request: etcd.Request, deadline: float) -> Any:
        picked = isinstance(request, kind) and picks(request)
        return etcd.Done(getattr(request, "value", None)) if picked else perform(request, deadline)

    return _around(EtcdV2, "perform", wrong)


def _writes(request: etcd.Cas, status: str, before: str = "") -> bool:
    if request.prev == request.value or "status" not in request.value:
        return False
    return docs.parse(request.value).status == status and before in ("", docs.parse(request.prev).status)


def _uncompared(perform: Any, request: etcd.Request, deadline: float) -> Any:
    if isinstance(request, etcd.Cas):
        time.sleep(0.5)  # so that somebody else has written meanwhile
        request = etcd.Put(request.key, request.value, request.ttl)
    return perform(request, deadline)


def _refusal_ignored(perform: Any, request: etcd.Request, deadline: float) -> Any:
    reply = perform(request, deadline)
    refused = reply == etcd.Failed(etcd.COMPARE_FAILED)
    return etcd.Done(request.value) if refused and isinstance(request, etcd.Cas) else reply


def _without_ttl(perform: Any, request: etcd.Request, deadline: float) -> Any:
    if isinstance(request, etcd.Put | etcd.Refresh):
        request = etcd.Put(request.key, getattr(request, "value", "renewed"))
    return perform(request, deadline)


def _renewed_once(renew: Any, *lease: Any) -> float:
    renew(*lease)
    return 60.0


_ALWAYS = etcd3_client._compare(Created("/no such key", 0))
FAULTS: dict[str, Fault] = {
    # A consistent lie, which only the model can tell.
    "ranks_rotated": _returning(lambda version, rank, world: (version, (rank + 1) % world, world)),
    "rank_always_zero": _returning(lambda version, rank, world: (version, 0, world)),
    "never_renewed": _around(leases.LeaseKeeper, "_renew", lambda *_: 60.0),
    "confirm_skipped": _unsent(etcd.Cas, lambda request: docs.FROZEN in request.prev and "alive_" in request.value),
    "compare_dropped": [
        *_around(EtcdV2, "perform", _uncompared),
        (etcd3_client, "_compare", lambda _: _ALWAYS),
        *_around(StateClient, "_write", lambda write, *asked: write(*asked) or write(*asked)),
    ],
    "never_told": _answering("membership_status", MembershipStatus(0, False, "")),
    "never_left": _answering("leave", None),
    "always_closed": _answering("is_closed", True),
    "never_closed": _answering("is_closed", False),
    "deadline_ignored": _around(Driver, "run", lambda run, worker, deadline, *rest: run(worker, deadline + 60, *rest)),
    "world_too_large": _returning(lambda version, rank, world: (version, rank, world + 1)),
    "old_version_returned": _returning(lambda version, rank, world: (str(int(version) - 1), rank, world)),
    "counter_not_written": _unsent(etcd.Cas, lambda request: request.key.endswith("counter")),
    "refusal_ignored": _around(EtcdV2, "perform", _refusal_ignored),
    "leave_skipped": _unsent(etcd.Delete),
    "lease_not_written": _unsent(etcd.Put),
    "lease_without_ttl": _around(EtcdV2, "perform", _without_ttl),
    "announcement_skipped": _unsent(etcd.Cas, lambda request: _writes(request, docs.FINAL, docs.FINAL)),
    "close_skipped": _unsent(etcd.Cas, lambda request: _writes(request, docs.CLOSED)),
    "told_for_nothing": _around(leases.LeaseKeeper, "_renew", _renewed_once),
    "last_call_skipped": _around(Driver, "run", lambda run, worker, deadline, _, note: run(worker, deadline, 0, note)),
}


@contextlib.contextmanager
def inject_fault(name: str | None) -> Iterator[None]:
    """Inject the named fault into this process, or none for None. Raises KeyError for an unknown name."""
    with contextlib.ExitStack() as patches:
        for part in [] if name is None else FAULTS[name]:
            patches.enter_context(mock.patch.object(*part))
        yield


@contextlib.contextmanager
def silence_logs() -> Iterator[None]:
    """Silence the nodes of this process, because injected faults make them log a lot."""
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
