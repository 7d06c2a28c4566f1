"""One short, traced job in this process, which is run with each injected bug and without any.

1. Two nodes form a round. For longer than a TTL, neither may be told to join again.
2. A third node arrives, and all three form a round.
3. The third node goes silent. The others must be told, and form a round without it.
4. The second node leaves, and the first must be told.
5. The first node closes the run, just before another handler's attempt to do the same.
6. A node that is alone in another run must time out.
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
from rallypoint.model.etcd import document as docs
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.proxies.gate import Gate, HeldRequest
from rallypoint.testing.traces.files import Run, read_runs
from rallypoint.testing.traces.record import Met
from tools.mutants.ranks import find_rank_violations

MIN_NODES = 2
MAX_NODES = 3
BOUND = 15.0  # The timeout of every call. All times are in seconds.
TTL = 3  # With this, a lease survives a pause of 1 s at any moment.
STILL = TTL + 1.5  # Long enough for a lease to expire: etcd checks twice a second.
LAST_CALL = 1


class ScenarioError(Exception):
    """Something did not happen in time, or something happened that must not."""


class Scene:
    """The job on the etcd at ``endpoint``. It writes its traces to ``folder``, and ``runs`` has them afterwards."""

    def __init__(self, endpoint: str, run_id: str, folder: Path) -> None:
        self._endpoint = endpoint
        self._run_id = run_id
        self._folder = folder
        self._handlers: list[EtcdRendezvousHandler] = []
        self._returned: list[tuple[int, Met]] = []
        self._threads = ThreadPoolExecutor(MAX_NODES + 1, "scene")  # Closing the run ends a call that hangs.
        self.runs: list[Run] = []

    def play(self) -> str | None:
        """Run the job. Return the first fault that the callers of the handlers can see, or None."""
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
        first, second = self._new_handler(), self._new_handler()
        self._form_round(first, second)
        if wait_until(lambda: first.num_nodes_waiting() + second.num_nodes_waiting() > 0, STILL):
            raise ScenarioError("a member was told to rejoin, and nothing had happened")
        if first.is_closed():
            raise ScenarioError("ClosedIsFinal: an open run is seen closed")
        third = self._new_handler()
        joining = self._threads.submit(third.next_rendezvous)
        self._expect_told(first, second)
        self._form_round(first, second, begun=(joining,))
        third._rdzv_impl._driver.release()
        self._expect_told(first, second)
        self._form_round(first, second)
        second._rdzv_impl.leave()
        self._expect_told(first)
        self._close_at_once(first)
        if not self._becomes(second.is_closed):
            raise ScenarioError("ClosedIsFinal: a closed run is not seen closed")
        alone = self._new_handler("alone", timeout=1)
        with contextlib.suppress(RendezvousTimeoutError):
            self._do("next_rendezvous with a timeout of 1 s", alone.next_rendezvous)
            raise ScenarioError("a node formed a group alone where two are needed")

    def _close_at_once(self, member: EtcdRendezvousHandler) -> None:
        """Let a member close the run between another handler's read and its write, so that etcd refuses that write."""
        host, _, port = self._endpoint.rpartition(":")
        with Gate((host, int(port))) as gate:
            late, requests = self._new_handler(endpoint=gate.endpoint), queue.SimpleQueue[HeldRequest]()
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

    def _new_handler(self, run: str = "job", timeout: int = 40, endpoint: str = "") -> EtcdRendezvousHandler:
        parameters = RendezvousParameters(
            backend="rallypoint-etcd",
            endpoint=endpoint or self._endpoint,
            run_id=f"{self._run_id}-{run}",
            min_nodes=MIN_NODES,
            max_nodes=MAX_NODES,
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

    def _form_round(self, *handlers: EtcdRendezvousHandler, begun: tuple[Future[Any], ...] = ()) -> None:
        """Let these handlers join, besides the calls that have ``begun``, and check what they return."""
        started = time.monotonic()
        for handler in handlers:  # A full group ends the last call, so a slow node is not left out.
            handler._rdzv_impl._last_call_timeout = LAST_CALL if len(handlers) + len(begun) < MAX_NODES else BOUND
        futures = [*(self._threads.submit(handler.next_rendezvous) for handler in handlers), *begun]
        latest = max((met.version for _, met in self._returned), default=-1)
        for number, future in enumerate(futures):
            info = self._await("next_rendezvous", future)
            version = int(info.store.prefix.rpartition("/v_")[2].partition("/")[0])
            if version <= latest:
                raise ScenarioError(f"VersionNeverReused: version {version} after version {latest}")
            store = info.bootstrap_store_info
            met = Met(0, version, info.rank, info.world_size, f"{store.master_addr}:{store.master_port}")
            for name, text in find_rank_violations((MIN_NODES, MAX_NODES), number, met, self._returned):
                raise ScenarioError(f"{name}: {text}")
            self._returned.append((number, met))
        if len(futures) < MAX_NODES and time.monotonic() - started < LAST_CALL:
            raise ScenarioError(f"the last call of {LAST_CALL} s was cut short")

    def _expect_told(self, *members: EtcdRendezvousHandler) -> None:
        if not all(self._becomes(member.num_nodes_waiting) for member in members):
            raise ScenarioError(f"EventuallyTold: a member was not told within {BOUND:g} s")

    def _becomes(self, question: Callable[[], int]) -> bool:
        return wait_until(lambda: self._do("a question", question) > 0, BOUND)

    def _end(self) -> None:
        """End all calls by closing the runs directly in etcd, whatever the bug has done."""
        self._threads.shutdown(wait=False)
        for handler in self._handlers:
            handler._rdzv_impl._deadline = 0.0
            key, closed = handler._rdzv_impl._directory + "/rdzv/active_version", docs.render(docs.close(None))
            self._handlers[0]._rdzv_impl._http.call("PUT", key, {"value": closed}, time.monotonic() + BOUND)
        for handler in self._handlers:
            handler._rdzv_impl.leave()
