"""The TCPStore of ``rallypoint-c10d``: which node hosts it, and where a run has its state there."""

from __future__ import annotations

import os
import secrets
import time
from base64 import b64decode, b64encode
from datetime import timedelta

from torch.distributed import DistNetworkError, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import RendezvousStateError

from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.core.retry import RETRY_PAUSE_S
from rallypoint.impl.dynamic.shared_state import SharedState
from rallypoint.impl.transport.tcpstore import NotAStoreError, TcpStore
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.model.errors import Unavailable

NO_STATE = b"Y2FuaW1hZGFt"  # what the key of a run holds at first, as c10d has it


class TcpStoreBackend:
    """The state of a run in the TCPStore at an endpoint. With ``is_host`` this process serves it if nobody else does.

    ``connection`` is for the state and the heartbeats, and ``rounds`` for who waits for keys.

    A node that ``is_master`` has rank 0 on a ``static`` line, and the endpoint may be forwarded to it. But scripts for
    ``c10d`` often give that rank to all nodes. So it offers a store with a random key, and hosts only if the endpoint
    turns out to have that key.
    """

    def __init__(
        self, host: str, port: int, run_id: str, timeout: float, *, is_host: bool | None, is_master: bool = False
    ) -> None:
        self._pid = os.getpid()
        self._is_host = is_host
        self._is_master = is_master
        self._offer: tuple[TCPStore, str] | None = None
        self.has_answered = False
        self._key = f"torch.rendezvous.{run_id}"
        self._server: TCPStore | None = None
        self.connection = TcpStore(host, port, timedelta(seconds=timeout))
        self.serve_if_host()
        self._offer_if_master()
        self.rounds = TcpStore(host, self.connection.port, timedelta(seconds=timeout))

    def serves(self) -> bool:
        return self._server is not None and self._pid == os.getpid()

    def slack(self) -> float:
        return max(self.connection.latency.slack(), self.rounds.latency.slack())

    def may_host(self) -> bool:
        """Is this node the endpoint? That is asked anew each time, because a name may resolve only later."""
        return is_this_host(self.connection.host) if self._is_host is None else self._is_host

    def close(self) -> None:
        """Stop hosting the store for good, so that the next job of this process finds an empty one."""
        self._is_host, self._server, self._offer = False, None, None

    def disconnect(self) -> None:
        self.connection.disconnect()
        self.rounds.disconnect()

    def get_state(self) -> tuple[bytes, bytes] | None:
        return self._swap(b"", NO_STATE)

    def set_state(
        self,
        state: bytes,
        token: bytes | None,
        notify_key: str | None = None,
        heartbeat: tuple[str, bytes] | None = None,
    ) -> tuple[bytes, bytes, bool] | None:
        """Send the state and a pulse of ``notify_key`` together, so that a writer cannot die between the two."""
        found = self._swap(token or NO_STATE, b64encode(state), notify_key, heartbeat)
        return found and (*found, found[0] == state)

    def _swap(
        self, expected: bytes, desired: bytes, notify_key: str | None = None, heartbeat: tuple[str, bytes] | None = None
    ) -> tuple[bytes, bytes] | None:
        try:
            self._settle_offer()
            text = self.connection.compare_set(self._key, expected, desired, pulse=notify_key, also_set=heartbeat)
            self.has_answered = True
            return None if text == NO_STATE else (b64decode(text), text)
        except DistNetworkError:
            self.serve_if_host()
            self._offer_if_master()
            raise
        except ValueError as error:
            raise RendezvousStateError(f"the key {self._key} holds no state: name another --rdzv-id") from error

    def _offer_if_master(self) -> None:
        is_open = self._is_host is None and self._server is None and self._offer is None and not self.has_answered
        if self._is_master and is_open and (server := serve(self.connection.port)) is not None:
            self._offer = server, f"rallypoint/offer/{secrets.token_hex(16)}"
            server.set(self._offer[1], "1")

    def _settle_offer(self) -> None:
        """Host the offered store or end it, once the endpoint has answered."""
        if self._offer is not None:
            server, key = self._offer
            if self.connection.check([key]):
                self._is_host, self._server = True, server
            self._offer = None

    def check_endpoint(self) -> None:
        """Raises Unavailable if something listens at the endpoint that is not a TCPStore."""
        try:
            self.connection.num_keys()
            self.rounds.num_keys()
        except NotAStoreError as error:
            raise Unavailable(f"{error}; name a free port in --rdzv-endpoint") from error
        except DistNetworkError as error:  # The host may come later, unless it is this node.
            must_host = self._is_host or (self._is_master and self.may_host())
            if must_host and not self.serves() and isinstance(error.__cause__, ConnectionAbortedError):
                self.serve_if_host()
                raise Unavailable(f"another program has the port {self.connection.port}; name a free one") from error

    def holds_closed_run(self) -> bool:
        """Return whether the store answers, and its run is closed."""
        try:
            return self._is_run_closed()
        except DistNetworkError as error:
            return isinstance(error.__cause__, ConnectionResetError) and self._may_hold_closed_run()

    def wait_for_previous_job(self, seconds: float) -> None:
        """Wait while the store holds a closed run. That is the previous job, whose host is about to exit."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and self._may_hold_closed_run():
            time.sleep(RETRY_PAUSE_S)

    def _may_hold_closed_run(self) -> bool:
        """Only an answer, or a connection that nobody takes, shows that it does not."""
        try:
            return self._is_run_closed()
        except DistNetworkError as error:
            return not isinstance(error.__cause__, ConnectionRefusedError | ConnectionAbortedError)

    def _is_run_closed(self) -> bool:
        found = self.get_state()
        return found is not None and SharedState(found[0]).document.closed

    def serve_if_host(self) -> None:
        """Start the store if this node is the endpoint, and the port is free by now."""
        if self._server is None and self.may_host() and (server := serve(self.connection.port)) is not None:
            self._server, self._offer = server, None
            self.connection.port = server.port
