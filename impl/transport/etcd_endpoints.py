"""Holds the connections to etcd's endpoints, and turns to the next one after a failure. Both APIs build on it."""

from __future__ import annotations

import contextlib
import ssl
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from rallypoint.impl.transport.connections import ClosedWithoutReplyError, ConnectionPool, Http2Error, NotConnectedError
from rallypoint.impl.transport.credentials import Password
from rallypoint.impl.transport.etcd_address import Access, bracketed, check_access
from rallypoint.impl.transport.etcd_tls import watch_certificates
from rallypoint.impl.transport.latency import Latency
from rallypoint.impl.transport.watches import WatchHealth
from rallypoint.model.errors import Unavailable, UnusableError

ATTEMPT_TIMEOUT = 5.0  # seconds for one request
MIN_BYTES_PER_SECOND = 500_000  # bytes of a large request that etcd may take in a second
HTTP_PORT = "name the port of etcd's --listen-client-http-urls"
_Kind = TypeVar("_Kind")


class EtcdUnavailable(Unavailable):
    """No usable reply. ``maybe_applied``: the request may have been carried out, or may still be."""

    def __init__(self, reason: str, *, maybe_applied: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.maybe_applied = maybe_applied


class UnfitAddressError(UnusableError):
    """What answers at one address cannot serve this client. Another address may."""


class MissingApiError(UnfitAddressError):
    """The server does not know the paths of this API. It may be no etcd at all."""


class Endpoints:
    """The configured endpoints, one of which is the current one: after a failure it is the next, in a circle.

    The addresses of one name take turns in the same way. An address that answers but cannot serve counts as
    unavailable, unless none has ever served and all are like that.

    ``attempt_timeout``: seconds for one request. ``turn`` grows with each failure.
    Raises ValueError for an access that would not have the effect that it is meant to have, UnusableError if a
    certificate cannot be read.

    Credentials that have never worked are an UnusableError. Those that stop working are an EtcdUnavailable if their
    files can be renewed, so that the caller waits for that as for the end of an outage.
    """

    def __init__(self, access: Access, attempt_timeout: float) -> None:
        check_access(access)
        if attempt_timeout <= 0:
            raise ValueError("time-outs must be positive")
        self.access = access
        self.attempt_timeout = attempt_timeout
        tls = watch_certificates(access) if access.protocol == "https" else None
        self._connections = [ConnectionPool(host, port, tls) for host, port in access.endpoints]
        self._names = [f"{access.protocol}://{bracketed(host)}:{port}" for host, port in access.endpoints]
        self.turn = 0
        self.last_heard = self._names[0]
        """The endpoint that has last served or refused a request, for messages."""
        self._latency = Latency()
        self._password = Password(access.password, access.password_file)
        self._has_connected = False
        self.watches = WatchHealth()

    def close(self) -> None:
        """Close all idle connections. The object stays usable."""
        for connections in self._connections:
            connections.close()

    @property
    def endpoint(self) -> str:
        """The current endpoint, for messages."""
        return self._names[self.turn % len(self._names)]

    @property
    def slack(self) -> float:
        """The seconds to add to the deadline of a few requests, because etcd has lately been slow."""
        return self._latency.slack()

    @property
    def _turns_per_circle(self) -> int:
        """The number of failures after which each known address has had its turn."""
        return len(self._connections) * max(len(connections.addresses) for connections in self._connections)

    def check(self, key: str, deadline: float) -> None:
        """Read a key at each address until one answers. Raises as ``first``."""
        raise NotImplementedError

    def first(self, ask: Callable[[], _Kind], *, is_refusal_final: bool = False) -> _Kind:
        """Return the first answer, with one attempt on each address.

        Raises UnusableError if an attempt does, and else EtcdUnavailable with the reasons of all.
        """
        refusals: list[UnusableError] = []
        outages: list[EtcdUnavailable] = []
        while len(refusals) + len(outages) < self._turns_per_circle:
            try:
                return ask()
            except UnusableError as error:
                if is_refusal_final:
                    raise
                refusals.append(error)
            except EtcdUnavailable as error:
                outages.append(error)
        if refusals:
            raise min(refusals, key=lambda error: isinstance(error, MissingApiError))
        reasons = "; ".join(dict.fromkeys(error.reason for error in outages))
        maybe_applied = any(error.maybe_applied for error in outages)
        raise EtcdUnavailable(reasons, maybe_applied=maybe_applied) from outages[-1].__cause__

    def _attempt_deadline(self, deadline: float, size: int) -> float:
        """Return when one attempt to send so many bytes must end."""
        now = time.monotonic()
        if now >= deadline:
            raise EtcdUnavailable("the deadline has passed", maybe_applied=False)
        return min(deadline, now + self.attempt_timeout + size / MIN_BYTES_PER_SECOND)

    def _password_outdated(self, where: str) -> EtcdUnavailable:
        reason = f"etcd at {where} no longer accepts the password: put the new one into {self._password.path}"
        return EtcdUnavailable(reason, maybe_applied=False)

    def _endpoint_at(self, turn: int) -> tuple[ConnectionPool, str]:
        return self._connections[turn % len(self._names)], self._names[turn % len(self._names)]

    @contextlib.contextmanager
    def _exchanging(self, deadline: float, *, is_timed: bool = True) -> Iterator[tuple[ConnectionPool, str]]:
        """Yield the current endpoint and its name. If the exchange fails, the next endpoint becomes the current one."""
        turn = self.turn
        connections, where = self._endpoint_at(turn)
        began = time.monotonic()
        try:
            yield connections, where
            self._has_connected, self.last_heard = True, where
            if is_timed:
                self._latency.note_reply(time.monotonic() - began)
        except (OSError, EtcdUnavailable, UnusableError) as error:
            if isinstance(error, TimeoutError):
                self._latency.note_timeout(time.monotonic() - began)
            failure = translate_network_error(error, where) if isinstance(error, OSError) else error
            if isinstance(failure, UnfitAddressError):
                connections.mark_unfit()
                if not self._is_final(failure, connections, deadline):
                    failure = EtcdUnavailable(str(failure), maybe_applied=True)
            if isinstance(failure, UnusableError):
                self.last_heard = where
            if self.turn == turn:  # Otherwise another thread has already found this out.
                self.turn = turn + 1
                connections.pass_over()
            if failure is error:
                raise
            raise failure from error

    def _is_final(self, error: UnfitAddressError, connections: ConnectionPool, deadline: float) -> bool:
        """Return whether it is pointless to wait for any address. The members of one etcd all have the same APIs."""
        if self._has_connected:
            return False
        if all(each.is_unfit for each in self._connections):
            return True
        return isinstance(error, MissingApiError) and _is_etcd(connections, deadline)


def _is_etcd(connections: ConnectionPool, deadline: float) -> bool:
    with contextlib.suppress(OSError):
        return b'"etcdserver"' in connections.ask("GET", "/version", {}, b"", deadline).content
    return False


def translate_network_error(error: Exception, where: str) -> EtcdUnavailable | UnusableError:
    """Return the error that a failed exchange means to the caller."""
    if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return UnfitAddressError("no trusted TLS connection", where, f"check protocol and certificates ({error})")
    if isinstance(error, Http2Error):
        return UnfitAddressError("this port of etcd serves gRPC only", where, HTTP_PORT)
    secure = where.startswith("https:")
    if isinstance(error, ClosedWithoutReplyError):
        hint = (
            f"; if that is always so: {f'is it for gRPC only? Then {HTTP_PORT}' if secure else 'does it want https?'}"
        )
    else:
        hint = "; is TLS on there?" if secure else ""
    cause = str(error) or type(error).__name__
    return EtcdUnavailable(
        f"etcd at {where} cannot be reached ({cause}{hint})", maybe_applied=not isinstance(error, NotConnectedError)
    )
