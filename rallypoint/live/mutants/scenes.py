"""One short job in this process, traced: it is played with each fault planted, and without.

May live here: the job, its bounds, and what its callers saw. Must not live here: the judges of the traces.

The job: two workers meet and stay untold for longer than a lease lives; a third comes, all meet; it falls silent, the
others are told and meet again; one leaves, and the other is told; that one closes the run, and somebody else who was
about to is refused; a fourth, alone in another run, gives up in time.
"""

from __future__ import annotations

import contextlib
import os
import queue
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any
from unittest import mock

from torch.distributed.elastic.rendezvous import RendezvousParameters, RendezvousTimeoutError

from rallypoint.impl import etcd_rendezvous
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.live.processes.torchrun_agents import wait_until
from rallypoint.live.proxies.gate import Gate, HeldRequest
from rallypoint.live.traces.files import Run, read_runs
from rallypoint.live.traces.ranks import find_rank_violations
from rallypoint.live.traces.record import Met
from rallypoint.model.etcd import document as docs

LEAST, MOST = 2, 3  # workers
BOUND = 15.0  # seconds for anything that workers are asked to do
TTL = 3  # seconds: a lease outlives a pause of 1 s at any moment
STILL = TTL + 1.5  # seconds: etcd looks for expired keys twice a second
LAST_CALL = 1  # seconds


class ScenarioError(Exception):
    """What must happen within a bound did not, or something happened that must not."""


class Scene:
    """One job on the etcd at ``endpoint``, its traces in ``folder``: ``runs`` has them to the end of the job."""

    def __init__(self, endpoint: str, run_id: str, folder: Path) -> None:
        self._endpoint = endpoint
        self._run_id = run_id
        self._folder = folder
        self._handlers: list[EtcdRendezvousHandler] = []
        self._returned: list[tuple[int, Met]] = []
        self._threads = ThreadPoolExecutor(MOST + 1, "scene")  # a call that hangs ends when the run is closed
        self.runs: list[Run] = []

    def play(self) -> str | None:
        """Play to the end; the first thing that is wrong with what the workers did, as their callers see it."""
        try:
            with mock.patch.dict(os.environ, {TRACE_VARIABLE: str(self._folder)}):
                self._play()
            return None
        except ScenarioError as error:
            return str(error)
        finally:
            self.runs = read_runs([self._folder])
            self._end()

    def _play(self) -> None:
        first, second = self._worker(), self._worker()
        self._meet(first, second)
        if wait_until(lambda: first.num_nodes_waiting() + second.num_nodes_waiting() > 0, STILL):
            raise ScenarioError("a member was told to rejoin, and nothing had happened")
        if first.is_closed():
            raise ScenarioError("ClosedIsFinal: an open run is seen closed")
        third = self._worker()
        joining = self._threads.submit(third.next_rendezvous)
        self._told(first, second)
        self._meet(first, second, begun=(joining,))
        third._rdzv_impl._driver.release()
        self._told(first, second)
        self._meet(first, second)
        second._rdzv_impl.leave()
        self._told(first)
        self._close_at_once(first)
        if not self._becomes(second.is_closed):
            raise ScenarioError("ClosedIsFinal: a closed run is not seen closed")
        alone = self._worker("alone", timeout=1)
        with contextlib.suppress(RendezvousTimeoutError):
            self._do("next_rendezvous with a timeout of 1 s", alone.next_rendezvous)
            raise ScenarioError("a node formed a group alone where two are needed")

    def _close_at_once(self, member: EtcdRendezvousHandler) -> None:
        """Somebody else reads the run open, and the member closes it before the other's write: that is refused."""
        host, _, port = self._endpoint.rpartition(":")
        with Gate((host, int(port))) as gate:
            late, requests = self._worker(endpoint=gate.endpoint), queue.SimpleQueue[HeldRequest]()
            gate.hand_to(requests.put)
            other = self._threads.submit(late.set_closed)
            try:
                requests.get(timeout=BOUND).release()
                requests.get(timeout=BOUND)
            except queue.Empty:
                raise ScenarioError("set_closed has read the run open, and writes nothing") from None
            self._do("set_closed", member.set_closed)
            gate.hand_to(HeldRequest.release)
            self._await("set_closed", other)

    def _worker(self, run: str = "job", timeout: int = 40, endpoint: str = "") -> EtcdRendezvousHandler:
        parameters = RendezvousParameters(
            backend="rallypoint-etcd",
            endpoint=endpoint or self._endpoint,
            run_id=f"{self._run_id}-{run}",
            min_nodes=LEAST,
            max_nodes=MOST,
            local_addr="127.0.0.1",
            timeout=timeout,
            last_call_timeout=BOUND,
            keep_alive_ttl=TTL,
            setup_ttl=TTL + 1,
            joinable_ttl=TTL + 1,
            frozen_ttl=TTL + 1,
        )
        self._handlers.append(etcd_rendezvous.create_rdzv_handler(parameters))
        return self._handlers[-1]

    def _do(self, what: str, call: Callable[[], Any]) -> Any:
        return self._await(what, self._threads.submit(call))

    def _await(self, what: str, future: Future[Any]) -> Any:
        if not wait([future], BOUND).done:
            raise ScenarioError(f"{what} did not return within {BOUND:g} s")
        return future.result()

    def _meet(self, *handlers: EtcdRendezvousHandler, begun: tuple[Future[Any], ...] = ()) -> None:
        started = time.monotonic()
        for handler in handlers:  # A full group ends the last call, so a slow node is not left out.
            handler._rdzv_impl._last_call_timeout = LAST_CALL if len(handlers) + len(begun) < MOST else BOUND
        futures = [*(self._threads.submit(handler.next_rendezvous) for handler in handlers), *begun]
        latest = max((met.version for _, met in self._returned), default=-1)
        for number, future in enumerate(futures):
            info = self._await("next_rendezvous", future)
            version = int(info.store.prefix.rpartition("/v_")[2].partition("/")[0])
            if version <= latest:
                raise ScenarioError(f"VersionNeverReused: version {version} after version {latest}")
            store = info.bootstrap_store_info
            met = Met(0, version, info.rank, info.world_size, f"{store.master_addr}:{store.master_port}")
            for name, text in find_rank_violations((LEAST, MOST), number, met, self._returned):
                raise ScenarioError(f"{name}: {text}")
            self._returned.append((number, met))
        if len(futures) < MOST and time.monotonic() - started < LAST_CALL:
            raise ScenarioError(f"the last call of {LAST_CALL} s was cut short")

    def _told(self, *members: EtcdRendezvousHandler) -> None:
        if not all(self._becomes(member.num_nodes_waiting) for member in members):
            raise ScenarioError(f"EventuallyTold: a member was not told within {BOUND:g} s")

    def _becomes(self, question: Callable[[], int]) -> bool:
        return wait_until(lambda: self._do("a question", question) > 0, BOUND)

    def _end(self) -> None:
        """Nobody goes on, whatever the fault has done."""
        self._threads.shutdown(wait=False)
        for handler in self._handlers:
            handler._rdzv_impl._deadline = 0.0
            key, closed = handler._rdzv_impl._directory + "/rdzv/active_version", docs.render(docs.close(None))
            self._handlers[0]._rdzv_impl._http.call("PUT", key, {"value": closed}, time.monotonic() + BOUND)
        for handler in self._handlers:
            handler._rdzv_impl.leave()
