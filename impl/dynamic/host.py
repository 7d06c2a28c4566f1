"""The TCPStore of ``rallypoint-c10d``: which node hosts it, and where a run has its state there."""

from __future__ import annotations

import time
from base64 import b64decode, b64encode
from datetime import timedelta

from torch.distributed import DistNetworkError, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import RendezvousStateError

from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.core.retry import RETRY_PAUSE_S
from rallypoint.impl.dynamic.forwarding import is_forwarded_here
from rallypoint.impl.dynamic.shared_state import SharedState
from rallypoint.impl.transport.tcpstore import NotAStoreError, TcpStore, serve
from rallypoint.model.errors import Unavailable

NO_STATE = b"Y2FuaW1hZGFt"  # what the key of a run holds at first, as c10d has it


class TcpStoreBackend:
    """The state of a run in the TCPStore at an endpoint. With ``is_host`` this process serves it if nobody else does.

    ``connection`` is for the state and the heartbeats, and ``rounds`` for who waits for keys.
    With ``may_be_forwarded``, the node also hosts the store if the endpoint turns out to be forwarded to it.
    """

    def __init__(
        self, host: str, port: int, run_id: str, timeout: float, *, is_host: bool | None, may_be_forwarded: bool = False
    ) -> None:
        self._is_host = is_host
        self._may_be_forwarded = may_be_forwarded
        self.has_answered = False
        self._key = f"torch.rendezvous.{run_id}"
        self._server: TCPStore | None = None
        self.connection = TcpStore(host, port, timedelta(seconds=timeout))
        self.serve_if_host()
        self.rounds = TcpStore(host, self.connection.port, timedelta(seconds=timeout))

    def serves(self) -> bool:
        return self._server is not None

    def slack(self) -> float:
        return max(self.connection.latency.slack(), self.rounds.latency.slack())

    def may_host(self) -> bool:
        """Is this node the endpoint? That is asked anew each time, because a name may resolve only later."""
        return is_this_host(self.connection.host) if self._is_host is None else self._is_host

    def close(self) -> None:
        """Stop hosting the store for good, so that the next job of this process finds an empty one."""
        self._is_host, self._server = False, None

    def disconnect(self) -> None:
        self.connection.disconnect()
        self.rounds.disconnect()

    def get_state(self) -> tuple[bytes, bytes] | None:
        return self._swap(b"", NO_STATE)

    def set_state(
        self, state: bytes, token: bytes | None, bell: str | None = None, heartbeat: tuple[str, bytes] | None = None
    ) -> tuple[bytes, bytes, bool] | None:
        """The ``bell`` is rung by the same write to the socket, so that a writer does not die in between."""
        found = self._swap(token or NO_STATE, b64encode(state), bell, heartbeat)
        return found and (*found, found[0] == state)

    def _swap(
        self, expected: bytes, desired: bytes, bell: str | None = None, heartbeat: tuple[str, bytes] | None = None
    ) -> tuple[bytes, bytes] | None:
        try:
            text = self.connection.compare_set(self._key, expected, desired, pulse=bell, also_set=heartbeat)
            self.has_answered = True
            return None if text == NO_STATE else (b64decode(text), text)
        except DistNetworkError as error:
            if isinstance(error.__cause__, ConnectionError) and self._is_forwarded_here():
                self._is_host = True
            self.serve_if_host()
            raise
        except ValueError as error:
            raise RendezvousStateError(f"the key {self._key} holds no state: name another --rdzv-id") from error

    def _is_forwarded_here(self) -> bool:
        if not self._may_be_forwarded or self.has_answered or self._is_host is not None or self.may_host():
            return False
        return is_forwarded_here(self.connection.host, self.connection.port)

    def check_endpoint(self) -> None:
        """Raises Unavailable if something listens at the endpoint that is not a TCPStore."""
        try:
            self.connection.num_keys()
            self.rounds.num_keys()
        except NotAStoreError as error:
            raise Unavailable(f"{error}; name a free port in --rdzv-endpoint") from error
        except DistNetworkError:
            pass  # the host may come later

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
            self._server = server
            self.connection.port = server.port
