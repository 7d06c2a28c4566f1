"""Holds the connections to etcd's endpoints, and turns to the next one after a failure. Both APIs build on it."""

from __future__ import annotations

import contextlib
import re
import ssl
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple, TypeVar

from rallypoint.impl.core.owner import get_logger
from rallypoint.impl.transport.connections import (
    Alarm,
    ClosedWithoutReplyError,
    ConnectionPool,
    Greeting,
    Headers,
    Http2Error,
    NotConnectedError,
    Reply,
)
from rallypoint.impl.transport.credentials import Password
from rallypoint.impl.transport.etcd_address import Access, bracketed, check_access
from rallypoint.impl.transport.etcd_members import MemberList, read_member_list
from rallypoint.impl.transport.etcd_tls import watch_certificates
from rallypoint.impl.transport.latency import LATENCY_AFTER_TIMEOUT_S, Latency
from rallypoint.impl.transport.watches import WatchHealth
from rallypoint.model.errors import Unavailable, UnusableError

logger = get_logger(__name__)

ATTEMPT_TIMEOUT = 5.0  # seconds for one request
MIN_BYTES_PER_SECOND = 500_000  # bytes of a large request that etcd may take in a second
MEMBER_LIST_TIMEOUT_S = 1.0  # It is short, because an advertised address may swallow every packet.
HEALTH_CHECK_S = 0.25  # So long before a request times out, the member is asked whether it has a leader.
MAX_FIRST_PATH_BYTES = 4000  # etcd resets a connection whose first line has over 4 KiB. Later ones may be longer.
SHORT_GREETING = Greeting("GET", "/version", {}, b"", lambda _: None)
REDIRECTS = frozenset({301, 302, 303, 307, 308})
QUORUM_ADVICE = "a majority of its members must run and reach each other"
HTTP_PORT = "name the port of etcd's --listen-client-http-urls"
_Kind = TypeVar("_Kind")


class EtcdUnavailable(Unavailable):
    """No usable reply. ``maybe_applied``: the request may have been carried out, or may still be."""

    def __init__(self, reason: str, *, maybe_applied: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.maybe_applied = maybe_applied


class NoQuorumError(EtcdUnavailable):
    """The member answers, but has no leader."""


def no_quorum_error(where: str) -> NoQuorumError:
    return NoQuorumError(f"etcd at {where} runs, but has no leader and no quorum: {QUORUM_ADVICE}", maybe_applied=True)


class Request(NamedTuple):
    method: str
    path: str
    headers: Headers
    body: bytes


class Endpoint(NamedTuple):
    """``name`` is for messages. An endpoint that ``is_advertised`` must show the cluster id on each new connection."""

    connections: ConnectionPool
    address: tuple[str, int]
    name: str
    is_advertised: bool = False


class UnfitAddressError(UnusableError):
    """What answers at one address cannot serve this client. Another address may."""


class MissingApiError(UnfitAddressError):
    """The server does not know the paths of this API. It may be no etcd at all."""


class Endpoints:
    """The configured endpoints, one of which is the current one: after a failure it is the next, in a circle.

    The addresses of one name take turns in the same way. An address that answers but cannot serve counts as
    unavailable, unless none has ever served and all are like that. Examples are a member without a leader, a learner,
    a proxy without a server, and another service. A redirect is not followed, and its error names the target.

    After ``learn_members``, another member of the cluster gets an attempt whenever all configured endpoints have failed
    in a row. It stays the current endpoint until it fails. Its address must have the same protocol, and gets no write
    and no credentials before it has shown the cluster's id. ``etcd_members.py`` says when the advertised addresses
    count. Each move to one is logged.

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
        self._tls = watch_certificates(access) if access.protocol == "https" else None
        self._configured = [self._create_endpoint(address, is_advertised=False) for address in access.endpoints]
        self._connections = [endpoint.connections for endpoint in self._configured]
        self._members: dict[tuple[str, int], Endpoint] = {}
        self._current = self._serving = self._configured[0]
        self.turn = self._configured_turn = self._member_turn = self._failures_in_a_row = 0
        self._cluster = ""
        """The cluster id in the last reply that had one."""
        self._configured_outage = ""
        """Why a configured endpoint has last failed."""
        self._without_leader = ""
        """The name of an endpoint that has said so during this outage."""
        self.last_heard = self._current.name
        """The endpoint that has last served or refused a request, for messages."""
        self._latency = Latency()
        self._password = Password(access.password, access.password_file)
        self._has_connected = False
        self.watches = WatchHealth()

    def close(self) -> None:
        """Close all idle connections. The object stays usable."""
        for endpoint in (*self._configured, *self._members.values(), self._current):
            endpoint.connections.close()

    @property
    def endpoint(self) -> str:
        """The current endpoint, for messages."""
        return self._current.name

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

    def learn_members(self) -> None:
        """Ask the endpoint that has just answered for the other members. If it does not tell, there are none."""
        if self._cluster:
            self._fetch_members()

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

    def _create_endpoint(self, address: tuple[str, int], *, is_advertised: bool) -> Endpoint:
        host, port = address
        name = f"{self.access.protocol}://{bracketed(host)}:{port}"
        return Endpoint(ConnectionPool(host, port, self._tls), address, name, is_advertised)

    def _member_list_request(self, *, is_trusted: bool) -> Request:
        """Return the request for the cluster's id and members. It has credentials only if ``is_trusted``."""
        raise NotImplementedError

    def _fetch_members(self) -> MemberList | None:
        """Read the list of members from the current endpoint, if that is a configured one, and remember them."""
        endpoint, deadline = self._current, time.monotonic() + MEMBER_LIST_TIMEOUT_S + self.slack
        if not self.access.uses_other_members or endpoint.is_advertised:
            return None
        try:
            members = read_member_list(endpoint.connections.ask(*self._member_list_request(is_trusted=True), deadline))
        except OSError:
            return None
        if members is None or self._cluster not in ("", members.cluster_id):
            endpoint.connections.close()  # A write must not take this connection for a confirmed one.
            return None
        self._remember_members(members, endpoint)
        return members

    def _remember_members(self, members: MemberList, source: Endpoint) -> None:
        self._cluster, known = members.cluster_id, (source.address, *self.access.endpoints)
        self._members = {
            address: self._members.get(address) or self._create_endpoint(address, is_advertised=True)
            for address in members.candidates(self.access.protocol, known, source.connections.peer)
            if address not in self.access.endpoints
        }

    def _greeting(self, endpoint: Endpoint, method: str) -> Greeting | None:
        """Return what a new connection must answer before it gets a request with this method, if anything."""
        if not endpoint.is_advertised:
            return None
        request = self._member_list_request(is_trusted=False)
        return Greeting(*request, partial(self._confirm_member, endpoint), MEMBER_LIST_TIMEOUT_S + self.slack)

    def _confirm_member(self, endpoint: Endpoint, reply: Reply) -> None:
        members = read_member_list(reply)
        if members is None or members.cluster_id != self._cluster:
            what = "does not tell its cluster id" if members is None else "belongs to another cluster"
            raise EtcdUnavailable(f"the server at {endpoint.name} {what}, and is not used", maybe_applied=False)
        if members.urls:
            self._remember_members(members, endpoint)

    def _ask(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: float,
        on_head: Callable[[Headers], None] | None = None,
        *,
        is_watch: bool = False,
    ) -> Reply:
        """Send one request. Raises OSError, or EtcdUnavailable for a redirect or an unconfirmed member."""
        alarm = None
        if not is_watch and deadline - time.monotonic() > 2 * HEALTH_CHECK_S:
            alarm = Alarm(deadline - HEALTH_CHECK_S, partial(self._check_leader, endpoint, deadline))
        greeting = self._greeting(endpoint, request.method)
        if greeting is None and len(request.path) > MAX_FIRST_PATH_BYTES:
            greeting = SHORT_GREETING
        reply = endpoint.connections.ask(*request, deadline, on_head, greeting, alarm)
        if reply.status in REDIRECTS:
            raise _redirect_error(reply, endpoint.name)
        return reply

    def _check_leader(self, endpoint: Endpoint, deadline: float) -> None:
        """Find out why a request gets no reply. Without a quorum, etcd keeps it as silently as a server that hangs."""
        path, health = f"{self.access.version_prefix.removesuffix('/v2')}/health", b""
        with contextlib.suppress(OSError), contextlib.closing(endpoint.connections.twin()) as connections:
            health = connections.ask("GET", path, {}, b"", deadline - HEALTH_CHECK_S / 5).content
        if b"NO LEADER" in health or health.strip() == b'{"health":"false"}':  # etcd 3.4 gives no reason.
            self._without_leader = endpoint.name
        elif self._without_leader == endpoint.name:
            self._without_leader = ""

    @contextlib.contextmanager
    def _exchanging(self, deadline: float, *, is_timed: bool = True) -> Iterator[Endpoint]:
        """Yield the current endpoint. If the exchange fails, the next endpoint becomes the current one."""
        turn, endpoint, began = self.turn, self._current, time.monotonic()
        try:
            yield endpoint
            self._has_connected, self.last_heard = True, endpoint.name
            if is_timed:
                self._latency.note_reply(time.monotonic() - began)
                self._failures_in_a_row, self._without_leader = 0, ""
                self._log_move(endpoint)
        except (OSError, EtcdUnavailable, UnusableError) as error:
            seconds = time.monotonic() - began
            if isinstance(error, TimeoutError):
                self._latency.note_timeout(seconds)
            failure = self._translate(error, endpoint, deadline)
            if isinstance(failure, UnusableError):
                self.last_heard, self._failures_in_a_row = endpoint.name, 0
            else:
                failure = self._explain_outage(failure, endpoint)
            if self.turn == turn:  # Otherwise another thread has already found this out.
                self._current = self._next_endpoint(endpoint, seconds, is_outage=isinstance(failure, EtcdUnavailable))
                self.turn = turn + 1
                endpoint.connections.pass_over()
            if failure is error:
                raise
            raise failure from error

    def _log_move(self, endpoint: Endpoint) -> None:
        """Say when the client goes to an address that the user has not named, and when it comes back."""
        if endpoint is self._current:
            last, self._serving = self._serving, endpoint
            if last.name != endpoint.name and (last.is_advertised or endpoint.is_advertised):
                which = "which that cluster advertises" if endpoint.is_advertised else "a named endpoint"
                logger.warning(
                    "etcd at %s has failed, so this node goes on with %s, %s", last.name, endpoint.name, which
                )

    def _translate(
        self, error: OSError | EtcdUnavailable | UnusableError, endpoint: Endpoint, deadline: float
    ) -> EtcdUnavailable | UnusableError:
        if isinstance(error, TimeoutError) and self._without_leader == endpoint.name:
            return no_quorum_error(endpoint.name)
        failure = translate_network_error(error, endpoint.name) if isinstance(error, OSError) else error
        if isinstance(failure, UnfitAddressError):
            endpoint.connections.mark_unfit()
            if endpoint.is_advertised or not self._is_final(failure, endpoint.connections, deadline):
                return EtcdUnavailable(str(failure), maybe_applied=True)
        return failure

    def _explain_outage(self, error: EtcdUnavailable, endpoint: Endpoint) -> EtcdUnavailable:
        """Add what other endpoints have said, because a caller that gives up reports only its last error."""
        if isinstance(error, NoQuorumError):
            self._without_leader = endpoint.name
        elif self._without_leader == endpoint.name:
            self._without_leader = ""
        if not endpoint.is_advertised:
            self._configured_outage = error.reason
        quorum = self._without_leader and no_quorum_error(self._without_leader).reason
        reason = "; ".join(dict.fromkeys(filter(None, (quorum, self._configured_outage, error.reason))))
        return error if reason == error.reason else EtcdUnavailable(reason, maybe_applied=error.maybe_applied)

    def _next_endpoint(self, failed: Endpoint, seconds: float, *, is_outage: bool) -> Endpoint:
        """Return the endpoint for the next attempt, after one that has failed within so many seconds.

        A first failure that comes at once may be one lost connection, so it is no reason to turn to other members.
        """
        if failed.is_advertised:
            self._failures_in_a_row = 1
            return self._configured[self._configured_turn % len(self._configured)]
        self._configured_turn += 1
        if is_outage:
            self._failures_in_a_row = max(self._failures_in_a_row, int(seconds >= LATENCY_AFTER_TIMEOUT_S)) + 1
        if self._failures_in_a_row > len(self._configured) and (members := list(self._members.values())):
            self._member_turn += 1
            return members[self._member_turn % len(members)]
        return self._configured[self._configured_turn % len(self._configured)]

    def _is_final(self, error: UnfitAddressError, connections: ConnectionPool, deadline: float) -> bool:
        """Return whether it is pointless to wait for any address. The members of one etcd all have the same APIs."""
        if self._has_connected:
            return False
        if all(each.is_unfit for each in self._connections):
            return True
        return isinstance(error, MissingApiError) and _is_etcd(connections, deadline)


def _redirect_error(reply: Reply, where: str) -> EtcdUnavailable:
    """The message leaves out the target's user and query, which may hold secrets."""
    target = re.sub(r"(?<=//)[^/]*@|[?#].*", "", reply.headers.get("location", ""))
    return EtcdUnavailable(
        f"the server at {where} answers with a redirect (HTTP {reply.status}) to {target[:200]!r}, which rallypoint "
        "does not follow: give etcd's own address and protocol",
        maybe_applied=True,
    )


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
