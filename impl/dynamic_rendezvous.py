"""Our handler of PyTorch's dynamic rendezvous, from torchrun's parameters: on c10d's TCPStore, and on etcd.

May live here: options and endpoints. Must not live here: the run itself (``dynamic_run.py``).
"""

from __future__ import annotations

import contextlib
import sys
import time
from base64 import b64decode, b64encode
from datetime import timedelta
from functools import partial

from rallypoint.impl.core.handler import Handler, failure_recorded
from rallypoint.impl.core.outage import POLL_TIMEOUT_S
from rallypoint.impl.core.rendezvous import rendezvous_errors
from rallypoint.impl.core.retry import PAUSE, answered
from rallypoint.impl.dynamic.client import StateClient, StoreLocation
from rallypoint.impl.dynamic.rendezvous import LINGER, DynamicRendezvous
from rallypoint.impl.dynamic.wire import read
from rallypoint.impl.etcd_options import NO_ID, duration, duration_or_none
from rallypoint.impl.etcd_rendezvous_backend import create_backend
from rallypoint.impl.transport.tcpstore import NotAStoreError, TcpStore, is_here, serve
from rallypoint.model.dynamic.worker import Rules
from rallypoint.model.errors import Unavailable
from torch.distributed import DistNetworkError, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import RendezvousParameters, RendezvousStateError
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import DEFAULT_PORT
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

NO_STATE = b"Y2FuaW1hZGFt"  # what the key of a run holds at first, as c10d has it
BEAT, BEATS = 3, 3  # a node is lost after so many intervals, in seconds, without a heartbeat
ENDING = 30 + 2 * LINGER  # seconds that the host of a closed run may live: torchrun gives its workers 30 to stop
PLAIN_TTL = 12  # seconds: PyTorch's handler sends one every 5 s


class DynamicRendezvousHandler(Handler[DynamicRendezvous]):
    """In the place of torch's handler of this name."""

    def shutdown(self) -> bool:
        """Raises RendezvousStateError in the place of a success of workers whose peers have never started."""
        store = self._rdzv_impl._round_store
        if store is None or not store.let_go or sys.exc_info()[1] is not self._handled:
            return super().shutdown()
        self._rdzv_impl.leave()
        raise RendezvousStateError(
            f"run {self.get_run_id()!r}: a node was lost as the workers started, and they have ended before the others "
            "could meet again. Not all ranks have run: start the job again"
        )


class Host:
    """The state of a run in the TCPStore at an endpoint. With ``is_host`` this process serves it if nobody else does.

    The state, and so the heartbeats, have a connection of their own: ``rounds`` is for who waits for keys.
    """

    def __init__(self, host: str, port: int, run_id: str, timeout: float, *, is_host: bool) -> None:
        self._is_host = is_host
        self._key = f"torch.rendezvous.{run_id}"
        self._server: TCPStore | None = None
        self._state = TcpStore(host, port, timedelta(seconds=timeout))
        self._serve()
        self.rounds = TcpStore(host, self._state.port, timedelta(seconds=timeout))

    def serves(self) -> bool:
        return self._server is not None

    def get_state(self) -> tuple[bytes, bytes] | None:
        return self._swap(b"", NO_STATE)

    def set_state(self, state: bytes, token: bytes | None) -> tuple[bytes, bytes, bool] | None:
        found = self._swap(token or NO_STATE, b64encode(state))
        return found and (*found, found[0] == state)

    def _swap(self, expected: bytes, desired: bytes) -> tuple[bytes, bytes] | None:
        try:
            text = self._state.compare_set(self._key, expected, desired)
            return None if text == NO_STATE else (b64decode(text), text)
        except DistNetworkError:
            self._serve()
            raise
        except ValueError as error:
            raise RendezvousStateError(f"the key {self._key} holds no state: name another --rdzv-id") from error

    def greet(self) -> None:
        """If something listens there, it is a store. Raises Unavailable."""
        try:
            self._state.num_keys()
            self.rounds.num_keys()
        except NotAStoreError as error:
            raise Unavailable(f"{error}; name a free port in --rdzv-endpoint") from error
        except DistNetworkError:
            pass  # the host may come later

    def outwait(self, seconds: float) -> None:
        """A job that has ended is the one before, whose host is about to end, too: give it the time."""
        deadline = time.monotonic() + seconds
        with contextlib.suppress(DistNetworkError):
            while time.monotonic() < deadline and (found := self.get_state()) and read(found[0]).closed:
                time.sleep(PAUSE)

    def _serve(self) -> None:
        if self._is_host and self._server is None and (server := serve(self._state.port)) is not None:
            self._server = server
            self._state.port = server.port


def create_c10d_handler(params: RendezvousParameters, *, agent_store: bool = False) -> DynamicRendezvousHandler:
    """On c10d's TCPStore, as torch's backend ``c10d``. ``agent_store``: this process serves the workers' store.

    Raises ValueError for unusable options, RendezvousConnectionError if something else listens at the endpoint.
    """
    with failure_recorded(params, "create_c10d_handler"):
        if str(params.get("store_type", "tcp")).strip().lower() != "tcp":
            raise ValueError("store_type must be tcp: name HOST:PORT in --rdzv-endpoint")
        host, port = parse_rendezvous_endpoint(params.endpoint, DEFAULT_PORT)
        try:
            host.encode("idna")
        except UnicodeError:
            raise ValueError(f"{host!r} is no name of a host: correct --rdzv-endpoint") from None
        is_host, timeout = params.get_as_bool("is_host"), duration("read_timeout", params.get("read_timeout", 60))
        with rendezvous_errors(f"run {params.run_id!r}"):
            is_host = is_here(host) if is_host is None else is_host
            store = Host(host, port, params.run_id, timeout, is_host=is_host)
            if is_host and not store.serves() and params.max_nodes == 1 and params.run_id.startswith(f"{NO_ID}-"):
                store = Host("127.0.0.1", 0, params.run_id, timeout, is_host=True)  # it needs no other job's store
            answered(store.greet, time.monotonic() + min(timeout, _join_timeout(params)))
            if not store.serves():
                store.outwait(min(ENDING, _join_timeout(params)))
        name = f"the store at {host}:{port}"
        todo = "the machine that --rdzv-endpoint names must be one of the nodes, and let the others reach this port"
        place = StoreLocation(store, store.rounds, store.rounds, (host, port), name, todo, store.serves)
        return _handler(params, place, agent_store)


def create_etcd_v2_handler(params: RendezvousParameters, *, agent_store: bool = False) -> DynamicRendezvousHandler:
    """On the keys of torch's backend ``etcd-v2``. The backend's options are those of ``create_backend``.

    Raises ValueError for unusable options, RendezvousConnectionError if etcd cannot be reached or used.
    """
    with failure_recorded(params, "create_etcd_v2_handler"):
        backend, store = create_backend(params)
        backend._timeout = min(POLL_TIMEOUT_S, backend._timeout)  # longer outages are waited out between two questions
        rounds = store.clone()
        rounds.set_timeout(timedelta(seconds=POLL_TIMEOUT_S))
        place = StoreLocation(backend, rounds, store, store.client.access.endpoints[0], "etcd", "is etcd running?")
        return _handler(params, place, agent_store)


def _join_timeout(params: RendezvousParameters) -> float:
    return duration("join_timeout", params.get("join_timeout", 600))


def _handler(params: RendezvousParameters, place: StoreLocation, agent_store: bool) -> DynamicRendezvousHandler:
    interval = duration("keep_alive_interval", params.get("keep_alive_interval", BEAT))
    ttl = interval * duration("keep_alive_max_attempt", params.get("keep_alive_max_attempt", BEATS))
    usual = not {"keep_alive_interval", "keep_alive_max_attempt"} & set(params.config)
    last_call = duration_or_none("last_call_timeout", params.get("last_call_timeout", 30))
    rendezvous = DynamicRendezvous(
        place,
        partial(StateClient, place, params.run_id, ttl, PLAIN_TTL if usual else ttl, last_call),
        params.run_id,
        Rules(params.min_nodes, params.max_nodes, ttl),
        _join_timeout(params),
        last_call,
        duration("close_timeout", params.get("close_timeout", 30)),
        params.local_addr,
    )
    return DynamicRendezvousHandler(rendezvous, params.local_addr, backend=params.backend, agent_store=agent_store)
