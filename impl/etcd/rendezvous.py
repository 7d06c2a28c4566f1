"""``EtcdRendezvous``: the rendezvous of one run id on etcd, under upstream's name and with its methods."""

from __future__ import annotations

import contextlib
import logging
import random
import time
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from rallypoint.impl.core import errors, trace
from rallypoint.impl.core.driver import WITHDRAWAL_GRACE_S, ProtocolDriver
from rallypoint.impl.core.errors import SupersededError
from rallypoint.impl.core.identity import members_record, new_identity
from rallypoint.impl.core.options import time_to_live
from rallypoint.impl.core.outage import POLL_TIMEOUT_S
from rallypoint.impl.core.rendezvous import LEAVE_TIMEOUT_S, Rendezvous, rendezvous_errors
from rallypoint.impl.core.retry import rest
from rallypoint.impl.etcd import extra_data
from rallypoint.impl.etcd.client import EtcdUnavailable, EtcdV2
from rallypoint.impl.etcd.trace import TRACE_FORMAT
from rallypoint.impl.etcd_options import directory_of
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.errors import BrokenDocumentError, UnusableError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as requests
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.worker import Rules, Worker
from rallypoint.model.job import MembershipStatus
from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

if TYPE_CHECKING:
    import etcd

logger = logging.getLogger(__name__)

BOOTSTRAP_SLICE = 1.0  # seconds between two looks at the version while rank 0's address is awaited


class Driver(ProtocolDriver[Rules, Worker]):
    """The course of a participant, at the pace of compare-and-swaps."""

    client: EtcdV2

    def __init__(self, client: EtcdV2, rules: Rules) -> None:
        super().__init__(client, rules, machine, Worker(""))
        self._refusals = 0

    def abandon(self) -> None:
        """Give up all leases: the process ends, so nobody is to wait for a TTL."""
        self.forked()
        keys = [lease.key for lease in self._tickets if lease.guard is None]
        self.release()
        for key in keys:
            with contextlib.suppress(EtcdUnavailable, UnusableError):
                self.client.perform(requests.Delete(key), time.monotonic() + WITHDRAWAL_GRACE_S)
        self.client.http.close()

    def _count_joined(self, worker: Worker) -> int:
        return 0 if worker.seen is None else docs.size(docs.parse(worker.seen))

    def _interrupted(self, worker: Worker) -> Worker | None:
        if self.agent_store is not None and machine.lacks_address(worker):
            return machine.addressed(worker, self.agent_store.address())
        return None

    def _perform(self, worker: Worker, until: float) -> requests.Reply | None:
        if self._refusals and isinstance(machine.want(self.rules, worker), requests.Cas | requests.Cad):
            self._pace(until)
        reply: requests.Reply | None = super()._perform(worker, until)
        if reply == requests.Failed(requests.COMPARE_FAILED):
            self._refusals = min(self._refusals + 1, 8)
        elif isinstance(reply, requests.Snapshot | requests.Listing):
            self._refusals = 0
        return reply

    def _pace(self, until: float) -> None:
        """After refused compare-and-swaps, wait a little longer each time before the next: others are at it, too."""
        rest(random.uniform(0, 0.002 * 2**self._refusals), until)


class EtcdRendezvous(Rendezvous[Worker]):
    """The rendezvous of one run id, on the keys of PyTorch's ``etcd``.

    ``client``: an ``etcd.Client`` (its address, certificates and user are taken) or an ``EtcdHttp``. ``prefix``: with
    or without leading slash (L-H). ``timeout`` and ``last_call_timeout`` in seconds. ``ttls``: whole seconds for those
    of the options that end in ``_ttl``.
    Raises ValueError for unusable arguments, RendezvousConnectionError if etcd cannot be used.
    """

    _driver: Driver

    def __init__(
        self,
        client: etcd.Client | EtcdHttp,
        prefix: str,
        run_id: str | int,
        num_min_workers: int,
        num_max_workers: int,
        timeout: float,
        last_call_timeout: float,
        *,
        ttls: Mapping[str, Any] | None = None,
    ) -> None:
        name: Any = str(run_id) if type(run_id) is int else run_id  # as PyTorch's class takes it
        super().__init__(name, timeout, last_call_timeout)
        ttls = {name: time_to_live(name, seconds) for name, seconds in (ttls or {}).items()}
        self.client = client
        self._directory = directory_of(prefix, name)
        self.rules = Rules(num_min_workers, num_max_workers, root=self._directory + "/rdzv", **ttls)
        with rendezvous_errors("cannot use etcd"):
            self._http = client if isinstance(client, EtcdHttp) else EtcdHttp.of_client(client)
        self.trace = trace.started(self.rules, TRACE_FORMAT)
        self._driver = Driver(EtcdV2(self._http, ""), self.rules)
        self._asking = Driver(self._driver.client, self.rules)
        if self.trace is not None:
            self.trace.records(self._driver, self._asking)
        self._endpoint = self._http.access.endpoints[0]
        self._seen: str | None = None
        self._cut_off = False  # etcd did not answer the last look for rank 0's address
        weakref.finalize(self, self._driver.abandon)
        with contextlib.ExitStack() as unfinished, self._errors():
            unfinished.callback(self._http.close)
            self._text(time.monotonic() + self._answer)
            unfinished.pop_all()

    def _attempt(self) -> Worker:
        ended = self._enter(new_identity())
        docs.parse.cache_clear()  # of a thousand workers each is large, and the next meeting has others
        return ended

    def _note(self, worker: Worker) -> None:
        self._seen = worker.seen or self._seen
        super()._note(worker)

    def _is_standby(self, worker: Worker) -> bool:
        is_queued = worker.lease == machine.waiter_key(self.rules, worker)
        return is_queued and isinstance(machine.want(self.rules, worker), requests.Await)

    def job_store(self) -> EtcdStore:
        return EtcdStore(self._http, f"{self._directory}/job", timedelta(seconds=POLL_TIMEOUT_S))

    def living_nodes(self) -> frozenset[str]:
        deadline = time.monotonic() + POLL_TIMEOUT_S
        with self._errors():
            own = self._asking.once(requests.List(machine.directory(self.rules, self.round_number)), deadline)
        keys = (*(own.keys if isinstance(own, requests.Listing) else ()), *self._look(deadline)[2])
        names = (key.rpartition("/")[2].partition("_") for key in keys)
        return frozenset(node_id for kind, _, node_id in names if kind in ("alive", "waiter"))

    def expire(self, node_id: str) -> None:
        key = machine.keep_alive(self.rules, replace(self._worker, id=node_id))
        with self._errors():  # In a trace this is an expiry, not a request of this node.
            self._http.call("DELETE", key, {}, time.monotonic() + POLL_TIMEOUT_S)

    def standing(self) -> MembershipStatus:
        text, document, keys = self._look(time.monotonic() + POLL_TIMEOUT_S)
        self._driver.worker = machine.notice(self.rules, self._worker, text)
        if self._worker.pc in (machine.MEMBER, "closed"):
            return machine.standing(self.rules, self._worker, text, keys)
        final = document is not None and document.status == docs.FINAL
        return MembershipStatus(machine.waiting(self.rules, document, keys) if document and final else 0, False, "")

    def _look(self, deadline: float) -> tuple[str | None, docs.Document | None, tuple[str, ...]]:
        """The document's text, the document, and what is in the directory of its version."""
        with self._errors():
            text = self._text(deadline)
            document = None if text is None else docs.parse(text)
            if document is None or document.version is None:
                return text, document, ()
            listing = self._asking.once(requests.List(machine.directory(self.rules, document.version)), deadline)
            return text, document, listing.keys if isinstance(listing, requests.Listing) else ()

    def _text(self, deadline: float) -> str | None:
        reply = self._asking.once(requests.Get(machine.active(self.rules)), deadline)
        if reply == requests.Done(None):
            raise BrokenDocumentError("not a rendezvous document: a directory is in its place")
        return reply.value if isinstance(reply, requests.Done) else None

    def is_closed(self) -> bool:
        with self._errors():
            text = self._text(time.monotonic() + POLL_TIMEOUT_S)
            closed = text is not None and docs.parse(text).status == docs.CLOSED
            if closed:
                self._driver.worker = machine.notice(self.rules, self._worker, text)
            return closed

    def waits_in_vain(self) -> bool:
        with self._errors():
            return machine.waits_in_vain(self._worker, self._text(time.monotonic() + POLL_TIMEOUT_S))

    def _closer(self, outcome: str) -> Worker:
        return machine.start_closing(Worker(new_identity(), version=self._worker.version), outcome)

    def leave(self) -> None:
        worker = self._driver.resign()
        if (lease := worker.lease or self._begun(worker)) is not None:
            self._give_up(lease, requests.Delete(lease))
        self._http.close()

    def _begun(self, worker: Worker) -> str | None:
        """The key of its own that a worker was creating when it was interrupted: etcd may have it already."""
        if not worker.id or worker.pc in machine.ENDED:
            return None
        request = machine.want(self.rules, worker)
        return request.key if isinstance(request, requests.Put) and worker.id in request.key else None

    def setup_kv_store(self, rdzv_version: str | int) -> EtcdStore:
        return EtcdStore(self._http, f"{machine.directory(self.rules, int(rdzv_version))}/kv")

    def store_extra_data(self, rdzv_version: str | int, key: str, value: str) -> None:
        """Publish ``value`` under ``key`` in a version, by compare-and-swap on one shared JSON object.

        Raises RendezvousConnectionError, RendezvousStateError.
        """
        with self._errors():
            extra_data.publish(self._asking, self._extra(rdzv_version), key, value, time.monotonic() + self._timeout)

    def load_extra_data(self, rdzv_version: str | int, key: str, timeout: timedelta | float | None = None) -> str:
        """The value under ``key``, waiting for it at most ``timeout`` (default: the rendezvous timeout; L-T).

        Raises RendezvousTimeoutError, RendezvousConnectionError, RendezvousStateError.
        """
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        limit = self._timeout if seconds is None else seconds
        with self._errors():
            return extra_data.await_key(self._asking, self._extra(rdzv_version), key, time.monotonic() + limit)

    def record_members(self, rdzv_version: str | int) -> None:
        """Leave word of who met, which outlives their leases: ``rallypoint status`` finds the missing by it.

        Once, and without a repetition: nothing depends on it.
        """
        owners = dict(docs.parse(self._seen).owners or ()) if self._seen is not None else {}
        create = {"value": members_record(owners), "prevExist": "false"}
        with contextlib.suppress(EtcdUnavailable, UnusableError):
            self._http.call("PUT", self._extra(rdzv_version), create, time.monotonic() + LEAVE_TIMEOUT_S)

    def _extra(self, rdzv_version: str | int) -> str:
        return f"{machine.directory(self.rules, int(rdzv_version))}/extra_data"

    def bootstrap(self, version: str, rank: int, store: EtcdStore) -> RendezvousStoreInfo:
        """The address of this version's rank 0, as the final document told it.

        If it did not, rank 0 is PyTorch's: then it is awaited in the store, within the barrier's timeout.
        Raises SupersededError if the version ends first (L-S), RendezvousClosedError, RendezvousTimeoutError,
        RendezvousConnectionError, RendezvousStateError.
        """
        if not self._worker.address:
            return self._await_address(version, rank, store)
        host, _, port = self._worker.address.rpartition(":")
        if machine.publishes_in_store(self._worker):
            with self._exchanging(version, store):
                store.set_timeout(timedelta(seconds=max(0.0, self._deadline - time.monotonic())))
                store.set(RendezvousStoreInfo.MASTER_ADDR_KEY, host)
                store.set(RendezvousStoreInfo.MASTER_PORT_KEY, port)
        if rank == 0:
            self.record_members(version)
        return RendezvousStoreInfo(host, int(port))

    def _await_address(self, version: str, rank: int, store: EtcdStore) -> RendezvousStoreInfo:
        with self._exchanging(version, store):
            while True:
                left = max(0.0, self._deadline - time.monotonic())
                store.set_timeout(timedelta(seconds=min(left, BOOTSTRAP_SLICE)))
                try:
                    return RendezvousStoreInfo.build(rank, store, local_addr=None)
                except LookupError:
                    if time.monotonic() >= self._deadline:
                        raise
                    self._look_after(version)

    @contextmanager
    def _exchanging(self, version: str, store: EtcdStore) -> Iterator[None]:
        """The store is used for the address of rank 0, with a timeout of its own."""
        usual, where = store.timeout, f"run {self._run_id!r}, address of rank 0 of version {version}"
        try:
            yield
        except LookupError as error:
            self.leave()
            raise RendezvousTimeoutError(f"{where}: not published in time") from error
        except dist.DistNetworkError as error:
            raise RendezvousConnectionError(f"{where}: {error}") from error
        except (dist.DistStoreError, ValueError) as error:
            raise RendezvousStateError(f"{where}: {error}") from error
        finally:
            store.set_timeout(usual)

    def _look_after(self, version: str) -> None:
        """Between two looks for rank 0's address: is the version still worth waiting for?"""
        try:
            text, document, keys = self._look(min(time.monotonic() + POLL_TIMEOUT_S, self._deadline))
        except RendezvousConnectionError as error:
            if not self._cut_off:
                logger.warning("%s; still waiting for the address of rank 0", error)
            self._cut_off = True
            return
        self._cut_off = False
        missing = tuple(key for key in (document and document.keep_alives) or () if key not in keys)
        waiting = replace(self._worker, pc="await_address")
        after = machine.step(self.rules, waiting, requests.Snapshot(text, missing))
        if after.pc == "closed":
            self.leave()
            raise errors.closed(self._run_id, after.outcome)
        if after.pc != "await_address":
            raise SupersededError(machine.standing(self.rules, self._worker, text, keys).reason)
