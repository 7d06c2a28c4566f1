"""One attempt at one request of etcd's v3 API, and what came of it.

An attempt ends in a reply, a refusal or an unknown result. The caller decides whether to repeat it.

The API is spoken over etcd's JSON gateway, which etcd serves unless it is started with --enable-grpc-gateway=false.
A gRPC client would add threads to a process that forks.
Source: etcd documentation, "gRPC gateway" and "API reference".
"""

from __future__ import annotations

import json
import time
from base64 import b64encode
from binascii import a2b_base64
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias, TypeVar

from rallypoint.impl.transport.connections import OK, Stream
from rallypoint.impl.transport.credentials import PasswordRefusedError
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import (
    ATTEMPT_TIMEOUT,
    Endpoints,
    EtcdUnavailable,
    MissingApiError,
    Request,
    UnfitAddressError,
    no_quorum_error,
)
from rallypoint.impl.transport.watches import WATCH_REPLY_S
from rallypoint.model.errors import UnusableError

Fields: TypeAlias = Mapping[str, Any]

# Of gRPC, as etcd uses them.
BAD_REQUEST = 3
NOT_FOUND = 5
NO_RIGHT = 7
EXHAUSTED = 8
PRECONDITION = 9
OUT_OF_RANGE = 11
NO_TOKEN = 16
TOO_LARGE = -1  # ours: gRPC has two for it, which also mean other things
REFUSED = frozenset({BAD_REQUEST, NOT_FOUND, PRECONDITION, OUT_OF_RANGE})

# After a restart, and after any change of users or rights: as 3.5.1, and as 3.4.23 and 3.5.30 say it.
OLD_TOKENS = ("invalid auth token", "revision in header is old", "revision of auth store is old")
# Without a leader, a member would keep a watch forever that tells nothing. Without Accept, who names no user has the
# rights of the name in etcd's own certificate.
HEADERS = {"Grpc-Metadata-hasleader": "true", "Accept": "application/json"}
NAMELESS = "with users switched on, give a certificate without a common name (CN), and a user name and password"
GRPC_OVERHEAD_BYTES = 512 << 10  # A read may be this much larger than --max-request-bytes.
MAX_PROBE_BYTES = 16 << 20
NO_PAGE, BODY_TOO_LARGE = 404, 413  # of HTTP
PROXY_LIMIT = "the request is too large for a proxy in front of it (nginx: client_max_body_size)"
# These come with the code of a refusal, but are about the member and not about the request.
UNFIT_MEMBER = ("not supported for learner", "not capable", "not leader")
_BRANCHES = ("failure", "success")  # of a transaction, by whether its compares held
FULL = "compact and defragment it, then disarm the alarm"
NO_V3 = (
    "name an etcd from 3.4 on with its JSON gateway (--enable-grpc-gateway). A configuration file needs "
    "`enable-grpc-gateway: true`, and `etcd grpc-proxy` has no gateway"
)
# The gateway is a client of its own etcd. With TLS 1.3 it may only see that connection end, as at any shutdown.
GATEWAY_REFUSED = ("remote error: tls", "certificate authentication failed")
GATEWAY_CUT_OFF = ("broken pipe", "connection closed", "closed connection", "connection reset")
OWN_CERTIFICATE = (
    "the gateway connects to etcd with etcd's own certificate (--cert-file), so that must allow clientAuth, come from "
    "--trusted-ca-file, and pass any --client-cert-allowed-hostname"
)


class TooLargeError(UnusableError):
    """A request has more bytes or more operations than this etcd allows."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """Etcd refused the request: gRPC's code (or TOO_LARGE), and the reason in etcd's words."""

    code: int
    reason: str


class Found(NamedTuple):
    """A key as etcd reports it. ``lease``: etcd's number for it, 0: none."""

    key: bytes
    value: bytes
    created: int
    modified: int
    lease: int


@dataclass(slots=True)
class Answer:
    """What etcd says, to any request; what it does not mention is empty, False or 0.

    ``revision``: etcd's at that time. ``held``: the compares of a transaction did. ``parts``: what its requests got.
    ``found``: the keys that were read. ``count``: how many there are in the range. ``ttl``, ``granted``: seconds of a
    lease, left and at first. ``events``: (is it deleted?, the key), of a watch; ``canceled``: it tells no more.
    """

    revision: int = 0
    held: bool = False
    parts: tuple[Answer, ...] = ()
    found: tuple[Found, ...] = ()
    count: int = 0
    ttl: int = 0
    granted: int = 0
    events: tuple[tuple[bool, Found], ...] = ()
    canceled: bool = False
    token: str = ""
    cluster_id: str = field(default="", compare=False)


_Kind = TypeVar("_Kind")


class Etcd3Http(Endpoints):
    """Single attempts on the configured endpoints; safe for several threads, and in a fork of its process."""

    def __init__(self, access: Access, *, attempt_timeout: float = ATTEMPT_TIMEOUT) -> None:
        super().__init__(access, attempt_timeout)
        self._token = ""
        self._has_logged_in = False

    def check(self, key: str, deadline: float) -> None:
        """Read the key on each endpoint until one answers.

        Raises UnusableError (no v3 API, TLS, user refused), or EtcdUnavailable if none can be reached.
        """
        self.first(lambda: self.call("/kv/range", {"key": as_base64(key)}, deadline))

    def refuses_size(self, prefix: str, size: int, deadline: float) -> bool:
        """Return whether etcd says that a write of so many bytes is too large. Raises as ``call``.

        This writes nothing: it reads a key below ``prefix`` whose name is too long by the same limit.
        """
        key = f"{prefix}/".ljust(min(size, MAX_PROBE_BYTES) + GRPC_OVERHEAD_BYTES, "-")
        answer = self.call("/kv/range", {"key": as_base64(key)}, deadline)
        return isinstance(answer, Refusal) and answer.code == TOO_LARGE and PROXY_LIMIT not in answer.reason

    def call(self, path: str, fields: Fields, deadline: float) -> Answer | Refusal:
        """Perform one request once, by ``deadline`` (monotonic seconds) and within ``attempt_timeout``, or longer if it
        is large.

        ``path``: below /v3. Raises EtcdUnavailable or UnusableError.
        """
        return self._with_token(lambda token: self._exchange(path, fields, deadline, token), deadline)

    def watch(self, keys: Fields, deadline: float) -> Stream | None:
        """Start a watch of a key or a range, whose lines ``parse_reply`` takes. Raises as ``call``.

        Return None if etcd can be read but not watched, so that the caller has to poll.
        """
        if not self.watches.may_start():
            return None
        turn = self.turn
        stream = self.stream("/watch", {"create_request": keys}, deadline)
        if isinstance(stream, Stream):
            self.watches.note_start()
            return stream
        self.call("/kv/range", {"key": keys["key"], "keys_only": True}, deadline)
        if self.turn == turn:
            self.watches.note_failed_start()
        return None

    def stream(self, path: str, fields: Fields, deadline: float) -> Stream | Answer | Refusal | None:
        """Send a request that is answered line by line. Return None if no reply of etcd begins promptly.

        That says nothing about the endpoint, so half of the time is left for a request that does.
        """

        def send(token: str) -> Stream | Answer | Refusal | None:
            endpoint, now = self._current, time.monotonic()
            end = now + min(WATCH_REPLY_S + self.slack, self.attempt_timeout, (deadline - now) / 2)
            with suppress(OSError, EtcdUnavailable, UnusableError):
                body, greeting = json.dumps(fields).encode(), self._greeting(endpoint, "POST")
                reply = endpoint.connections.stream(f"/v3{path}", _headers(token), body, end, greeting)
                return reply if isinstance(reply, Stream) else parse_reply(reply.status, reply.content, endpoint.name)
            return None

        return self._with_token(send, deadline)

    def _with_token(self, send: Callable[[str], _Kind], deadline: float) -> _Kind:
        """Send a request with the user's token. If etcd refuses it for lack of a valid one, log in and repeat it.

        Where users are changed all the time, a token can be too old as soon as it is there.
        """
        token = self._token or (self.log_in(deadline) if self.access.username else "")
        answer = send(token)
        if isinstance(answer, Refusal) and answer.code == NO_TOKEN:
            answer = send(self.log_in(deadline))
        if isinstance(answer, Refusal) and answer.code == NO_TOKEN:
            raise EtcdUnavailable(f"etcd at {self.endpoint} says: {answer.reason}", maybe_applied=False)
        return answer

    def log_in(self, deadline: float) -> str:
        """Get a token for the user, which is empty if etcd has no users. Raises as ``call``."""

        def authenticate(password: str) -> str:
            user = {"name": self.access.username, "password": password}
            answer = self._exchange("/auth/authenticate", user, deadline, "")
            if isinstance(answer, Answer):
                return answer.token
            if answer.code == PRECONDITION:
                return ""
            raise PasswordRefusedError("etcd refused the user", self.endpoint, "check user name and password")

        try:
            token = self._password.use(authenticate)
        except PasswordRefusedError as error:
            if self._password.path is None or not self._has_logged_in:
                raise
            raise self._password_outdated(error.where) from error
        self._token, self._has_logged_in = token, True
        return token

    def _member_list_request(self, *, is_trusted: bool) -> Request:
        """A newer etcd lists its members only for its users. But the reply to an empty transaction has its id, too."""
        headers = {"Accept": HEADERS["Accept"]} | ({"Authorization": self._token} if is_trusted and self._token else {})
        path = "/v3/kv/txn" if self._token and not is_trusted else "/v3/cluster/member/list"
        return Request("POST", path, headers, b"{}")

    def _exchange(self, path: str, fields: Fields, deadline: float, token: str) -> Answer | Refusal:
        body = json.dumps(fields).encode()
        end = self._attempt_deadline(deadline, len(body))
        with self._exchanging(end) as endpoint:
            reply = self._ask(endpoint, Request("POST", f"/v3{path}", _headers(token), body), end)
            answer = parse_reply(reply.status, reply.content, endpoint.name)
            if isinstance(answer, Answer) and len(answer.parts) != len(fields.get(_BRANCHES[answer.held], ())):
                raise EtcdUnavailable(f"the reply of {endpoint.name} is not to this request", maybe_applied=True)
        if isinstance(answer, Answer):
            self._cluster = answer.cluster_id or self._cluster
        if isinstance(answer, Refusal) and answer.code == TOO_LARGE:
            return Refusal(TOO_LARGE, f"{answer.reason}; this one has about {len(body) * 3 // 4} bytes")
        return answer


def _headers(token: str) -> dict[str, str]:
    return HEADERS | ({"Authorization": token} if token else {})


def as_base64(text: str) -> str:
    return b64encode(text.encode("utf-8", "surrogateescape")).decode()


def prefix_range(prefix: str) -> dict[str, str]:
    """Return the range of all keys that begin with the prefix, which must end in an ASCII character."""
    return {"key": as_base64(prefix), "range_end": as_base64(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


def refusal_error(refusal: Refusal, where: str) -> UnusableError:
    """Return the error for a refusal that the caller does not expect."""
    what = f"etcd refuses: {refusal.reason}"
    if refusal.code == TOO_LARGE:
        return TooLargeError(what, where, "keep values below etcd's --max-request-bytes, 1572864 unless it is set")
    if "too many operations" in refusal.reason:
        return TooLargeError(what, where, "raise etcd's --max-txn-ops")
    return UnusableError(what, where, "see the documentation of that etcd")


def parse_reply(status: int, content: bytes, where: str) -> Answer | Refusal:
    """Parse a reply, or one line of a streamed reply.

    Raises EtcdUnavailable or UnusableError if it is not about the request.
    """
    try:
        said = json.loads(content)
        said = _field(said, "result", dict) or said
        if "header" in said:
            return read_answer(said)
        said = said["error"] if isinstance(said.get("error"), dict) else said
        code = _number(said, "code") or _number(said, "grpc_code")
        reason = _field(said, "message", str) or _field(said, "error", str)
        if not code:
            raise ValueError("neither a header nor an error code")
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        if status == BODY_TOO_LARGE:
            return Refusal(TOO_LARGE, PROXY_LIMIT)
        if status == NO_PAGE:
            raise MissingApiError("this server has no v3 API", where, NO_V3) from error
        if b"CommonName" in content:
            said = content.decode(errors="replace").strip()[:200]
            raise UnusableError(f"etcd refused the client certificate: {said}", where, NAMELESS) from error
        detail = error if status == OK else f"HTTP status {status}"
        raise EtcdUnavailable(f"the reply of {where} is not one of etcd ({detail})", maybe_applied=True) from error
    return _refusal(code, reason, where)


def read_answer(said: Fields) -> Answer:
    answer = Answer()
    for name in said:
        match name:
            case "header":
                answer.revision = _number(_field(said, name, dict), "revision")
                answer.cluster_id = str(_field(said, name, dict).get("cluster_id", ""))
            case "kvs":
                answer.found = tuple(map(_found, _field(said, name, list)))
            case "count":
                answer.count = _number(said, name)
            case "succeeded":
                answer.held = _field(said, name, bool)
            case "responses":
                answer.parts = tuple(
                    read_answer(_field(part, "response_range", dict)) for part in _field(said, name, list)
                )
            case "events":
                answer.events = tuple(map(_event, _field(said, name, list)))
            case "TTL":
                answer.ttl = _number(said, name)
            case "grantedTTL":
                answer.granted = _number(said, name)
            case "canceled":
                answer.canceled = _field(said, name, bool)
            case "token":
                answer.token = _field(said, name, str)
    return answer


def _event(said: Fields) -> tuple[bool, Found]:
    return _field(said, "type", str) == "DELETE", _found(_field(said, "kv", dict))


def _found(said: Fields) -> Found:
    key, value = a2b_base64(_field(said, "key", str)), a2b_base64(_field(said, "value", str))
    return Found(key, value, _number(said, "create_revision"), _number(said, "mod_revision"), _number(said, "lease"))


def _field(said: Fields, name: str, kind: type[_Kind]) -> _Kind:
    """Return a field of a reply, and check its type. A missing field is empty, because etcd leaves those out."""
    value = said.get(name)
    if value is None:
        return kind()
    if type(value) is not kind:
        raise TypeError(f"{name} is {value!r:.40}")
    return value


def _number(said: Fields, name: str) -> int:
    """Return an integer field of a reply. etcd sends integers of 64 bits as text."""
    value = said.get(name, 0)
    return value if type(value) is int else int(_field(said, name, str))


def _refusal(code: int, reason: str, where: str) -> Refusal:
    if any(text in reason for text in OLD_TOKENS):
        return Refusal(NO_TOKEN, reason)
    if any(text in reason for text in ("request is too large", "message larger than max")):
        return Refusal(TOO_LARGE, reason)
    if code in (NO_RIGHT, NO_TOKEN) or "user name is empty" in reason:
        todo = "give a user name and password with the rights for this key"
        raise UnusableError("etcd refused the user", where, todo)
    if code == EXHAUSTED and "space" in reason:
        raise EtcdUnavailable(f"etcd's database is full ({where}): {FULL}", maybe_applied=True)
    if code == NOT_FOUND and "lease" not in reason:  # The gateway of another service says so of any path.
        raise MissingApiError("this server has no v3 API", where, NO_V3)
    if code in REFUSED and not any(text in reason for text in UNFIT_MEMBER):
        return Refusal(code, reason)
    if any(text in reason for text in GATEWAY_REFUSED):
        raise UnfitAddressError(f"etcd refuses its own JSON gateway: {reason[:200]}", where, OWN_CERTIFICATE)
    if "no leader" in reason:
        raise no_quorum_error(where)
    is_cut_off = where.startswith("https:") and any(text in reason for text in GATEWAY_CUT_OFF)
    hint = f"; if that is always so: {OWN_CERTIFICATE}" if is_cut_off else ""
    raise EtcdUnavailable(f"etcd at {where} says: {reason[:200]}{hint}", maybe_applied=True)
