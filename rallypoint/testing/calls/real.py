"""The testbed on a real etcd, with a proxy between each client and each member."""

from __future__ import annotations

import importlib
import json
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from multiprocessing.connection import wait
from typing import Any
from urllib.parse import urlencode

from rallypoint.impl.server.cluster import EtcdCluster
from rallypoint.testing.calls.wire import Call, Fate, Request, Stall, Symptom, Testbed
from rallypoint.testing.proxies import proxy

POLL_S = 0.005
PATIENCE_S = 60.0
ELECTION_S = 4.0
"""For this long after a member has recovered, the cluster may still lose requests."""
_FORM = {"Content-Type": "application/x-www-form-urlencoded"}
_ANY_KEY = "Lw=="


class _WiredProxy(proxy.FaultProxy):
    def __init__(self, upstream: tuple[str, int], member: int, testbed: RealTestbed, client: str) -> None:
        self._testbed = testbed
        self._member = member
        self._client = client
        super().__init__(upstream)

    def _decide(self, exchange: proxy.Exchange, client: socket.socket) -> proxy.Fault | bytes | None:
        query = f"?{urlencode(exchange.form)}" if exchange.method in ("GET", "DELETE") else ""
        request = Request(exchange.method, exchange.path + query, exchange.body.decode())
        testbed, released = self._testbed, threading.Event()
        call = testbed.latest_calls[self._client]
        while (fate := testbed.wire.decide(call, request, self._member, released.set)) is Fate.HELD:
            while not released.wait(POLL_S):
                if self._closing.is_set():
                    return proxy.Fault.DROP_REQUEST
            released.clear()
        if fate is Fate.PASSES:
            return None
        if fate is Fate.REPLY_LOST and request.kind == "write":
            testbed.send(request)
        if call.symptom is Symptom.SILENCE:
            wait([client], PATIENCE_S)
        return request.timeout_reply(call.symptom) if call.symptom.is_reply else proxy.Fault.DROP_REQUEST


class RealTestbed(Testbed):
    """Every stall is a SIGSTOP. When the member goes on, it lags for a moment."""

    prompt_s = 10.0
    is_simulated = False

    def __init__(self, members: int, symptom: Symptom, seed: int = 0) -> None:
        super().__init__(members, symptom, seed)
        self.latest_calls: dict[str, Call] = {}
        self._resources = ExitStack()
        self.etcd = self._resources.enter_context(EtcdCluster(members))
        leader = self.etcd.leader()
        self._numbers = [(leader + turn) % members for turn in range(members)]
        """The cluster's numbers of the members, of which the leader comes first."""
        self._proxies: dict[str, list[_WiredProxy]] = {}
        self._paused: tuple[int, threading.Timer] | None = None
        self._began = time.monotonic()
        self._stalled_until = 0.0

    @property
    def now(self) -> float:
        return time.monotonic() - self._began

    def is_stalled(self, member: int) -> bool:
        return self.now < self._stalled_until  # While the leader is paused, all members lose requests.

    def module(self, name: str) -> Any:
        return importlib.import_module(name)

    def endpoints(self, client: str, first_member: int | None) -> list[str]:
        if first_member is None:
            return ["{}:{}".format(*self.etcd.endpoints[number]) for number in reversed(self._numbers)]
        if client not in self._proxies:
            proxies = (
                _WiredProxy(self.etcd.endpoints[it], member, self, client) for member, it in enumerate(self._numbers)
            )
            self._proxies[client] = list(map(self._resources.enter_context, proxies))
        return [self._proxies[client][(first_member + turn) % self.members].endpoint for turn in range(self.members)]

    def start_thread(self, call: Call, body: Callable[[], None]) -> None:
        self.latest_calls[call.client] = call
        threading.Thread(target=body, daemon=True).start()

    def run_until(self, condition: Callable[[], bool], seconds: float) -> None:
        end = self.now + seconds
        while not condition() and self.now < end:
            time.sleep(POLL_S)

    def send(self, request: Request) -> None:
        self._exchange(request)

    def revision(self) -> int:
        index = self._read(Request("GET", "/v2/keys/absent?quorum=true"))["index"]
        return int(index) + self._v3_revision()

    def add_foreign_events(self, count: int) -> None:
        self._v3_revision()  # This waits for a leader.
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.send, [Request("PUT", "/v2/keys/foreign", "value=")] * count))
        self.send(Request("POST", "/v3/kv/put", json.dumps({"key": _ANY_KEY})))
        self.send(Request("POST", "/v3/kv/compaction", json.dumps({"revision": self._v3_revision()})))

    def stall_member(self, member: int, how: Stall, seconds: float) -> None:
        self.recover_members()
        number = self._numbers[member % self.members]
        timer = threading.Timer(seconds, os.kill, (self.etcd.pid(number), signal.SIGCONT))
        self._paused, self._stalled_until = (number, timer), self.now + seconds + ELECTION_S
        os.kill(self.etcd.pid(number), signal.SIGSTOP)
        timer.start()

    def recover_members(self) -> None:
        if self._paused is not None:
            (number, timer), self._paused = self._paused, None
            timer.cancel()
            os.kill(self.etcd.pid(number), signal.SIGCONT)
            self._read(Request("GET", "/v2/keys/absent?quorum=true"), number)

    def break_connections(self) -> None:
        for proxies in self._proxies.values():
            for each in proxies:
                each.cut()

    def close(self) -> None:
        with self._resources:
            self.recover_members()

    def _v3_revision(self) -> int:
        return int(self._read(Request("POST", "/v3/kv/range", json.dumps({"key": _ANY_KEY})))["header"]["revision"])

    def _read(self, request: Request, member: int | None = None) -> Any:
        """Repeat a read until etcd answers it, as it does after an election."""
        end = self.now + PATIENCE_S
        while self.now < end:
            with suppress(OSError):
                reply, content = self._exchange(request, member, timeout_s=1)
                if reply.status < 500:
                    return json.loads(content)
            time.sleep(POLL_S)
        raise TimeoutError(f"etcd has not answered {request} within {PATIENCE_S:g} s")

    def _exchange(
        self, request: Request, member: int | None = None, timeout_s: float = PATIENCE_S
    ) -> tuple[HTTPResponse, bytes]:
        if member is None:
            member = 0 if (paused := self._paused) is None else (paused[0] + 1) % self.members
        with closing(HTTPConnection(*self.etcd.endpoints[member], timeout=timeout_s)) as connection:
            connection.request(request.method, request.target, request.body, _FORM if request.method == "PUT" else {})
            reply = connection.getresponse()
            return reply, reply.read()
