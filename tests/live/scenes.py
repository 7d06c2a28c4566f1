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
from pathlib import Path
from typing import Any
from unittest import mock

from rallypoint.impl import etcd_rendezvous, leases
from rallypoint.impl.driver import Driver
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous, EtcdRendezvousHandler
from rallypoint.impl.etcd_v2 import EtcdV2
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
            write = gate.await_request()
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


def _performs(claim: Callable[[etcd.Request], etcd.Reply | None]) -> AbstractContextManager[Any]:
    """Requests that ``claim`` answers are never sent."""
    perform = EtcdV2.perform

    def wrong(self: EtcdV2, request: etcd.Request, deadline: float) -> etcd.Reply | None:
        claimed = claim(request)
        return perform(self, request, deadline) if claimed is None else claimed

    return mock.patch.object(EtcdV2, "perform", wrong)


def _writes(request: etcd.Request, status: str, before: str = "") -> bool:
    if not isinstance(request, etcd.Cas) or request.prev == request.value or "status" not in request.value:
        return False
    old = docs.parse(request.prev).status
    return docs.parse(request.value).status == status and (not before or old == before)


def deadline_ignored() -> AbstractContextManager[Any]:
    """The barrier's timeout is forgotten."""
    run = Driver.run

    def wrong(self: Driver, worker: Any, deadline: float, last_call: float, on_step: Any) -> Any:
        return run(self, worker, deadline + 60, last_call, on_step)

    return mock.patch.object(Driver, "run", wrong)


def last_call_skipped() -> AbstractContextManager[Any]:
    """Nobody waits for more than min workers."""
    run = Driver.run

    def wrong(self: Driver, worker: Any, deadline: float, last_call: float, on_step: Any) -> Any:
        return run(self, worker, deadline, 0, on_step)

    return mock.patch.object(Driver, "run", wrong)


def world_too_large() -> AbstractContextManager[Any]:
    """One more is reported than there are."""
    meet = EtcdRendezvous._meet

    def wrong(self: EtcdRendezvous) -> tuple[str, int, int]:
        version, rank, world = meet(self)
        return version, rank, world + 1

    return mock.patch.object(EtcdRendezvous, "_meet", wrong)


def old_version_returned() -> AbstractContextManager[Any]:
    """The version before is reported."""
    meet = EtcdRendezvous._meet

    def wrong(self: EtcdRendezvous) -> tuple[str, int, int]:
        version, rank, world = meet(self)
        return str(int(version) - 1), rank, world

    return mock.patch.object(EtcdRendezvous, "_meet", wrong)


def counter_not_written() -> AbstractContextManager[Any]:
    """A version number is taken without a write."""

    def claim(request: etcd.Request) -> etcd.Reply | None:
        return etcd.Done(request.value) if isinstance(request, etcd.Cas) and request.key.endswith("counter") else None

    return _performs(claim)


def refusal_ignored() -> AbstractContextManager[Any]:
    """A refused compare-and-swap is taken for done."""
    perform = EtcdV2.perform

    def wrong(self: EtcdV2, request: etcd.Request, deadline: float) -> etcd.Reply | None:
        reply = perform(self, request, deadline)
        refused = reply == etcd.Failed(etcd.COMPARE_FAILED) and isinstance(request, etcd.Cas)
        return etcd.Done(request.value) if refused and isinstance(request, etcd.Cas) else reply

    return mock.patch.object(EtcdV2, "perform", wrong)


def leave_skipped() -> AbstractContextManager[Any]:
    """The old keep-alive is not given up."""
    return _performs(lambda request: etcd.Done(None) if isinstance(request, etcd.Delete) else None)


def lease_not_written() -> AbstractContextManager[Any]:
    """The keep-alive is never made."""
    return _performs(lambda request: etcd.Done(request.value) if isinstance(request, etcd.Put) else None)


def lease_without_ttl() -> AbstractContextManager[Any]:
    """Keep-alives outlive their workers."""
    perform = EtcdV2.perform

    def wrong(self: EtcdV2, request: etcd.Request, deadline: float) -> etcd.Reply | None:
        if isinstance(request, etcd.Put | etcd.Refresh):
            value = request.value if isinstance(request, etcd.Put) else "renewed"
            request = etcd.Put(request.key, value)
        return perform(self, request, deadline)

    return mock.patch.object(EtcdV2, "perform", wrong)


def announcement_skipped() -> AbstractContextManager[Any]:
    """A waiting worker does not tell the members."""

    def claim(request: etcd.Request) -> etcd.Reply | None:
        final = isinstance(request, etcd.Cas) and _writes(request, docs.FINAL, docs.FINAL)
        return etcd.Done(request.value) if final and isinstance(request, etcd.Cas) else None

    return _performs(claim)


def close_skipped() -> AbstractContextManager[Any]:
    """The run is said to be closed, and is not."""

    def claim(request: etcd.Request) -> etcd.Reply | None:
        closes = isinstance(request, etcd.Cas) and _writes(request, docs.CLOSED)
        return etcd.Done(request.value) if closes and isinstance(request, etcd.Cas) else None

    return _performs(claim)


def told_for_nothing() -> AbstractContextManager[Any]:
    """The keeper gives leases up after their first renewal."""
    renew = leases.LeaseKeeper._renew

    def wrong(self: leases.LeaseKeeper, ticket: int, held: Any) -> float:
        renew(self, ticket, held)
        return 60.0

    return mock.patch.object(leases.LeaseKeeper, "_renew", wrong)


IMPLEMENTATION_FAULTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    **FAULTS,
    **{
        fault.__name__: fault
        for fault in (
            *(deadline_ignored, world_too_large, old_version_returned, counter_not_written, refusal_ignored),
            *(leave_skipped, lease_not_written, lease_without_ttl, announcement_skipped, close_skipped),
            *(told_for_nothing, last_call_skipped),
        )
    },
}
"""Those of the live property run, and more."""


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[None]:
    """With the named fault in this process; None: without any."""
    with contextlib.nullcontext() if name is None else IMPLEMENTATION_FAULTS[name]():
        yield
