"""One short job in this process, traced: it is played with each fault planted, and without.

May live here: the job, its bounds, and what its callers saw. Must not live here: the judges of the traces.

The job: two workers meet and stay untold for longer than a lease lives; a third comes, all meet; it falls silent, the
others are told and meet again; one leaves, and the other is told; that one closes the run, and somebody else who was
about to is refused; a fourth, alone in another run, gives up in time.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from rallypoint.impl import etcd_rendezvous, leases
from rallypoint.impl.etcd_client import EtcdV2
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous, EtcdRendezvousHandler
from rallypoint.impl.etcd_run import Driver
from rallypoint.impl.trace import VARIABLE
from rallypoint.live.faults import FAULTS
from rallypoint.live.gate import Gate, Mode
from rallypoint.live.record import Met
from rallypoint.live.trace_file import Run, read_runs
from rallypoint.live.verdicts import wrongly_returned
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from torch.distributed.elastic.rendezvous import RendezvousParameters, RendezvousTimeoutError

LEAST, MOST = 2, 3  # workers
BOUND = 8.0  # seconds for anything that workers are asked to do
TTL = 1  # seconds
STILL = 1.6  # seconds: longer than the TTL
LAST_CALL = 1  # seconds
POLL = 0.05


class WrongError(Exception):
    """What must happen within a bound did not, or something happened that must not."""


class Scene:
    """One job on the etcd at ``endpoint``, its traces in ``folder``: ``runs`` has them to the end of the job."""

    def __init__(self, endpoint: str, run_id: str, folder: Path) -> None:
        self._endpoint = endpoint
        self._run_id = run_id
        self._folder = folder
        self._handlers: list[EtcdRendezvousHandler] = []
        self._returned: list[tuple[int, Met]] = []
        self.runs: list[Run] = []

    def play(self) -> str | None:
        """Play to the end; the first thing that is wrong with what the workers did, as their callers see it."""
        try:
            with mock.patch.dict(os.environ, {VARIABLE: str(self._folder)}):
                self._play()
            return None
        except WrongError as error:
            return str(error)
        finally:
            self.runs = read_runs([self._folder])
            self._end()

    def _play(self) -> None:
        first, second = self._worker(), self._worker()
        self._meet(first, second)
        self._stay(first, second)
        if first.is_closed():
            raise WrongError("ClosedIsFinal: an open run is seen closed")
        third = self._worker()
        self._join(third, first, second)
        third._rdzv_impl._driver.release()
        self._told(first, second)
        self._meet(first, second)
        second._rdzv_impl.leave()
        self._told(first)
        self._close_at_once(first)
        if not self._becomes(second.is_closed):
            raise WrongError("ClosedIsFinal: a closed run is not seen closed")
        alone = self._worker("alone", timeout=1)
        with contextlib.suppress(RendezvousTimeoutError):
            self._do("next_rendezvous with a timeout of 1 s", alone.next_rendezvous)
            raise WrongError("a worker met alone where two are needed")

    def _close_at_once(self, member: EtcdRendezvousHandler) -> None:
        """Somebody else reads the run open, and the member closes it before the other's write: that is refused."""
        host, _, port = self._endpoint.rpartition(":")
        with Gate((host, int(port))) as gate:
            gate.set_mode(Mode.PASS)
            late = self._worker(endpoint=gate.endpoint)
            gate.set_mode(Mode.HOLD)
            other = self._begin(late.set_closed)
            gate.await_request().release()
            try:
                write = gate.await_request()
            except TimeoutError:
                raise WrongError("set_closed has read the run open, and writes nothing") from None
            self._do("set_closed", member.set_closed)
            write.release()
            gate.set_mode(Mode.PASS)
            self._await("set_closed", other)

    def _worker(self, run: str = "job", timeout: int = 20, endpoint: str = "") -> EtcdRendezvousHandler:
        parameters = RendezvousParameters(
            backend="rallypoint-etcd",
            endpoint=endpoint or self._endpoint,
            run_id=f"{self._run_id}-{run}",
            min_nodes=LEAST,
            max_nodes=MOST,
            local_addr="127.0.0.1",
            timeout=timeout,
            last_call_timeout=LAST_CALL,
            keep_alive_ttl=TTL,
            setup_ttl=2,
            joinable_ttl=2,
            frozen_ttl=2,
        )
        self._handlers.append(etcd_rendezvous.create_rdzv_handler(parameters))
        return self._handlers[-1]

    def _begin(self, call: Callable[[], Any]) -> Future[Any]:
        """In a thread of its own; one that hangs ends when the run is closed."""
        future: Future[Any] = Future()

        def work() -> None:
            try:
                future.set_result(call())
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=work, name="scene", daemon=True).start()
        return future

    def _do(self, what: str, call: Callable[[], Any]) -> Any:
        return self._await(what, self._begin(call))

    def _await(self, what: str, future: Future[Any]) -> Any:
        try:
            return future.result(BOUND)
        except TimeoutError:
            if future.done():
                raise
            raise WrongError(f"{what} did not return within {BOUND:g} s") from None

    def _meet(self, *handlers: EtcdRendezvousHandler, begun: tuple[Future[Any], ...] = ()) -> None:
        started = time.monotonic()
        futures = [*(self._begin(handler.next_rendezvous) for handler in handlers), *begun]
        latest = max((met.version for _, met in self._returned), default=-1)
        for number, future in enumerate(futures):
            info = self._await("next_rendezvous", future)
            version = int(info.store.prefix.rpartition("/v_")[2].partition("/")[0])
            if version <= latest:
                raise WrongError(f"VersionNeverReused: version {version} after version {latest}")
            store = info.bootstrap_store_info
            met = Met(0, version, info.rank, info.world_size, f"{store.master_addr}:{store.master_port}")
            for name, text in wrongly_returned((LEAST, MOST), number, met, self._returned):
                raise WrongError(f"{name}: {text}")
            self._returned.append((number, met))
        if len(futures) < MOST and time.monotonic() - started < LAST_CALL:
            raise WrongError(f"the last call of {LAST_CALL} s was cut short")

    def _join(self, late: EtcdRendezvousHandler, *members: EtcdRendezvousHandler) -> None:
        future = self._begin(late.next_rendezvous)
        self._told(*members)
        self._meet(*members, begun=(future,))

    def _told(self, *members: EtcdRendezvousHandler) -> None:
        for member in members:
            if not self._becomes(lambda one=member: one.num_nodes_waiting() > 0):  # type: ignore[misc]
                raise WrongError(f"EventuallyTold: a member was not told within {BOUND:g} s")

    def _stay(self, *members: EtcdRendezvousHandler) -> None:
        end = time.monotonic() + STILL
        while time.monotonic() < end:
            if any(member.num_nodes_waiting() for member in members):
                raise WrongError("a member was told to meet again, and nothing had happened")
            time.sleep(POLL)

    def _becomes(self, there: Callable[[], bool]) -> bool:
        end = time.monotonic() + BOUND
        while not self._do("a question", there):
            if time.monotonic() > end:
                return False
            time.sleep(POLL)
        return True

    def _end(self) -> None:
        """Nobody goes on, whatever the fault has done."""
        http = self._handlers[0]._rdzv_impl._http if self._handlers else None
        for handler in self._handlers:
            handler._rdzv_impl._deadline = 0.0
            if http is not None:
                key = handler._rdzv_impl._directory + "/rdzv/active_version"
                http.call("PUT", key, {"value": docs.render(docs.close(None))}, time.monotonic() + BOUND)
        for handler in self._handlers:
            handler._rdzv_impl.leave()


# --- faults in the implementation ---------------------------------------------------------------------------------


Planting = Callable[[], AbstractContextManager[Any]]


def _around(kind: type, name: str, wrong: Callable[..., Any]) -> Planting:
    """``wrong`` is called in the place of a method: with that method, bound, and its arguments."""
    right = getattr(kind, name)
    return lambda: mock.patch.object(kind, name, lambda self, *given: wrong(partial(right, self), *given))


def _unsent(picks: Callable[[Any], bool]) -> Planting:
    """These requests are taken for done, and never sent."""

    def wrong(perform: Any, request: etcd.Request, deadline: float) -> Any:
        return etcd.Done(getattr(request, "value", None)) if picks(request) else perform(request, deadline)

    return _around(EtcdV2, "perform", wrong)


def _returned(change: Callable[[str, int, int], tuple[str, int, int]]) -> Planting:
    return _around(EtcdRendezvous, "_meet", lambda meet: change(*meet()))


def _writes(request: etcd.Request, status: str, before: str = "") -> bool:
    if not isinstance(request, etcd.Cas) or request.prev == request.value or "status" not in request.value:
        return False
    old = docs.parse(request.prev).status
    return docs.parse(request.value).status == status and (not before or old == before)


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


IMPLEMENTATION_FAULTS: dict[str, Planting] = {
    **FAULTS,
    "deadline_ignored": _around(Driver, "run", lambda run, worker, deadline, *rest: run(worker, deadline + 60, *rest)),
    "world_too_large": _returned(lambda version, rank, world: (version, rank, world + 1)),
    "old_version_returned": _returned(lambda version, rank, world: (str(int(version) - 1), rank, world)),
    "counter_not_written": _unsent(lambda request: isinstance(request, etcd.Cas) and request.key.endswith("counter")),
    "refusal_ignored": _around(EtcdV2, "perform", _refusal_ignored),
    "leave_skipped": _unsent(lambda request: isinstance(request, etcd.Delete)),
    "lease_not_written": _unsent(lambda request: isinstance(request, etcd.Put)),
    "lease_without_ttl": _around(EtcdV2, "perform", _without_ttl),
    "announcement_skipped": _unsent(lambda request: _writes(request, docs.FINAL, docs.FINAL)),
    "close_skipped": _unsent(lambda request: _writes(request, docs.CLOSED)),
    "told_for_nothing": _around(leases.LeaseKeeper, "_renew", _renewed_once),
    "last_call_skipped": _around(Driver, "run", lambda run, worker, deadline, _, note: run(worker, deadline, 0, note)),
}
"""Those of the live property run, and more."""


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[None]:
    """With the named fault in this process; None: without any."""
    with contextlib.nullcontext() if name is None else IMPLEMENTATION_FAULTS[name]():
        yield
