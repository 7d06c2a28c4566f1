"""Bugs to inject into the implementation, to show that the validators reject a node that has one.

Each bug patches the node's own process, below the layer that records its trace.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeAlias
from unittest import mock

from rallypoint.impl import etcd_rendezvous_backend
from rallypoint.impl.core import leases
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic.rendezvous import DynamicRendezvous
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd.rendezvous import Driver
from rallypoint.impl.etcd3 import client as etcd3_client
from rallypoint.impl.etcd3.rendezvous import Etcd3Rendezvous
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.model.agent.job import MembershipStatus
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd3.store import Created

Fault: TypeAlias = list[tuple[Any, str, Callable[..., Any]]]
"""A list of patches. Each is a class or a module, the name of one of its functions, and the replacement."""
RUNS: tuple[Any, ...] = (EtcdRendezvous, Etcd3Rendezvous, DynamicRendezvous)


def _around(kind: type, name: str, wrong: Callable[..., Any]) -> Fault:
    """Wrap a method. ``wrong`` gets the original, bound method, followed by the arguments of the call."""
    right = getattr(kind, name)
    return [(kind, name, lambda self, *given: wrong(partial(right, self), *given))]


def _returning(change: Callable[[str, int, int], tuple[str, int, int]]) -> Fault:
    """Change the (version, rank, world size) that a rendezvous returns, in every protocol."""
    return [patch for kind in RUNS for patch in _around(kind, "join_by_deadline", lambda join: change(*join()))]


def _answering(method: str, answer: object) -> Fault:
    """Make a method return a fixed answer and do nothing else, in every protocol."""
    return [(kind, method, lambda *_, **__: answer) for kind in RUNS]


def _unsent(kind: type, picks: Callable[[Any], bool] = lambda _: True) -> Fault:
    """Pretend that the matching requests of this type have succeeded, without sending them."""

    def wrong(perform: Any, request: etcd.Request, deadline: float) -> Any:
        picked = isinstance(request, kind) and picks(request)
        return etcd.Done(getattr(request, "value", None)) if picked else perform(request, deadline)

    return _around(EtcdV2, "perform", wrong)


def _writes(request: etcd.Cas, status: str, before: str = "") -> bool:
    """Return whether the request changes the document to this status, from the status ``before`` if one is given."""
    if request.prev == request.value or "status" not in request.value:
        return False
    return docs.parse(request.value).status == status and before in ("", docs.parse(request.prev).status)


def _writes_lease(request: etcd.Request) -> bool:
    return isinstance(request, etcd.Put) or (isinstance(request, etcd.Create) and "/alive_" in request.key)


def _uncompared(perform: Any, request: etcd.Request, deadline: float) -> Any:
    """Send a plain write in place of a compare-and-swap."""
    if isinstance(request, etcd.Cas):
        time.sleep(0.5)  # Give another node time to write first.
        request = etcd.Put(request.key, request.value, request.ttl)
    return perform(request, deadline)


def _written_without_token(backend: Any, request: Any, ttl: int, deadline: float) -> Any:
    """Overwrite the backend's state, whichever token the caller has given."""
    exists = {"prevExist": "true"} if isinstance(request, etcd.CasIndex) else {}
    return backend._http.call("PUT", backend._key, {"value": request.value, "ttl": str(ttl), **exists}, deadline)


def _refusal_ignored(perform: Any, request: etcd.Request, deadline: float) -> Any:
    """Report a failed compare-and-swap as a success."""
    reply = perform(request, deadline)
    refused = reply == etcd.Failed(etcd.COMPARE_FAILED)
    return etcd.Done(request.value) if refused and isinstance(request, etcd.Cas) else reply


def _without_ttl(perform: Any, request: etcd.Request, deadline: float) -> Any:
    """Write keys without a TTL, so that they outlive their node."""
    if _writes_lease(request) or isinstance(request, etcd.Refresh):
        request = etcd.Put(request.key, getattr(request, "value", "renewed"))
    return perform(request, deadline)


def _renewed_once(renew: Any, *lease: Any) -> float:
    """Renew a lease, but schedule the next renewal far too late."""
    renew(*lease)
    return 60.0


_ALWAYS = etcd3_client._compare(Created("/no such key", 0))
FAULTS: dict[str, Fault] = {
    # These ranks are consistent with each other, but not with the model or the master address.
    "ranks_rotated": _returning(lambda version, rank, world: (version, (rank + 1) % world, world)),
    "rank_always_zero": _returning(lambda version, rank, world: (version, 0, world)),
    "never_renewed": _around(leases.LeaseKeeper, "_renew", lambda *_: 60.0),
    "confirm_skipped": _unsent(etcd.Cas, lambda request: docs.FROZEN in request.prev and "alive_" in request.value),
    "compare_dropped": [
        *_around(EtcdV2, "perform", _uncompared),
        (etcd_rendezvous_backend.EtcdRendezvousBackend, "_write", _written_without_token),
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
    "lease_not_written": _unsent(object, _writes_lease),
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
        for patch in [] if name is None else FAULTS[name]:
            patches.enter_context(mock.patch.object(*patch))
        yield
