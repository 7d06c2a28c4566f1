"""Faults to plant in the implementation: a judge that has never rejected anything is none.

Each is a change in the worker's process only, below what records and judges.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, TypeAlias
from unittest import mock

from rallypoint.impl import etcd3_client, leases
from rallypoint.impl.dynamic_client import Register
from rallypoint.impl.dynamic_run import DynamicRendezvous
from rallypoint.impl.etcd3_run import Etcd3Rendezvous
from rallypoint.impl.etcd_client import EtcdV2
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd3.store import Created
from rallypoint.model.job import Standing

Met: TypeAlias = tuple[str, int, int]
RUNS: tuple[Any, ...] = (EtcdRendezvous, Etcd3Rendezvous, DynamicRendezvous)


def _returning(change: Callable[[Met], Met]) -> AbstractContextManager[Any]:
    """Whoever meets is told something else, in every protocol."""
    patches = contextlib.ExitStack()
    for kind in RUNS:
        meet: Any = kind._meet
        wrong = functools.partialmethod(lambda self, meet: change(meet(self)), meet)
        patches.enter_context(mock.patch.object(kind, "_meet", wrong))
    return patches


def ranks_rotated() -> AbstractContextManager[Any]:
    """Everybody gets its neighbour's rank: a consistent lie, which only the model can tell."""
    return _returning(lambda met: (met[0], (met[1] + 1) % met[2], met[2]))


def rank_always_zero() -> AbstractContextManager[Any]:
    """Everybody is rank 0."""
    return _returning(lambda met: (met[0], 0, met[2]))


def never_renewed() -> AbstractContextManager[Any]:
    """The keeper never renews a lease."""
    return mock.patch.object(leases.LeaseKeeper, "_renew", return_value=60.0)


def confirm_skipped() -> AbstractContextManager[Any]:
    """A confirmation is taken for done without having been sent."""
    perform = EtcdV2.perform

    def wrong(self: EtcdV2, request: etcd.Request, deadline: float) -> etcd.Reply | None:
        if isinstance(request, etcd.Cas) and (docs.FROZEN in request.prev and "alive_" in request.value):
            return etcd.Done(request.value)
        return perform(self, request, deadline)

    return mock.patch.object(EtcdV2, "perform", wrong)


def compare_dropped() -> AbstractContextManager[Any]:
    """Compare-and-swap writes whatever the key holds: late, so that somebody else has written meanwhile."""
    perform, write = EtcdV2.perform, Register._write

    def over_v2(self: EtcdV2, request: etcd.Request, deadline: float) -> etcd.Reply | None:
        if isinstance(request, etcd.Cas):
            time.sleep(0.5)
            request = etcd.Put(request.key, request.value, request.ttl)
        return perform(self, request, deadline)

    patches, always = contextlib.ExitStack(), etcd3_client._compare(Created("/no such key", 0))
    patches.enter_context(mock.patch.object(EtcdV2, "perform", over_v2))
    patches.enter_context(mock.patch.object(etcd3_client, "_compare", return_value=always))
    patches.enter_context(mock.patch.object(Register, "_write", lambda *asked: write(*asked) or write(*asked)))
    return patches


def _answering(method: str, answer: object) -> AbstractContextManager[Any]:
    """A method does nothing but answer, in every protocol."""
    patches = contextlib.ExitStack()
    for kind in RUNS:
        patches.enter_context(mock.patch.object(kind, method, return_value=answer))
    return patches


def never_told() -> AbstractContextManager[Any]:
    """A member is never told to meet again."""
    return _answering("standing", Standing(0, False, ""))


def never_left() -> AbstractContextManager[Any]:
    """Who leaves keeps its lease alive."""
    return _answering("leave", None)


def always_closed() -> AbstractContextManager[Any]:
    """Every run is said to be closed."""
    return _answering("is_closed", True)


def never_closed() -> AbstractContextManager[Any]:
    """No run is said to be closed."""
    return _answering("is_closed", False)


FAULTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    fault.__name__: fault
    for fault in (
        *(ranks_rotated, rank_always_zero, never_renewed, confirm_skipped, compare_dropped, never_told),
        *(never_left, always_closed, never_closed),
    )
}


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[None]:
    """With the named fault in this process; None: without any. KeyError for an unknown name."""
    if name is None:
        yield
        return
    with FAULTS[name]():
        yield
