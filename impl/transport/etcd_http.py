"""The client for etcd's v2 API. It makes one attempt at a request, and returns an answer or a refusal, or raises.

Only the caller retries, because a hidden repetition of a write is how PyTorch loses a compare-and-swap (defects L-J to
L-M and S-B).

python-etcd is the package whose ``etcd.Client`` people have, and give us. Requests do not go through it: it repeats
writes by itself (urllib3's retries, and ``allow_reconnect`` on another server), forgets the configured address for the
advertised ones (defect P-A), and takes two to three times the CPU of ``connections.py``.
"""

from __future__ import annotations

import json
import re
import time
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, quote_plus

from rallypoint.impl.core.retry import sleep_within
from rallypoint.impl.transport.connections import Greeting, Headers, LongPoll, Reply
from rallypoint.impl.transport.credentials import PasswordRefusedError
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import (
    ATTEMPT_TIMEOUT,
    QUORUM_ADVICE,
    Endpoint,
    Endpoints,
    EtcdUnavailable,
    MissingApiError,
    Request,
    UnfitAddressError,
    no_quorum_error,
)
from rallypoint.impl.transport.etcd_keys import checked_key
from rallypoint.impl.transport.etcd_members import CLUSTER_ID_HEADER
from rallypoint.impl.transport.python_etcd import access_of_client, warn_of_ignored_settings
from rallypoint.impl.transport.watches import POLL_INTERVAL_S, WATCH_REPLY_S
from rallypoint.model.errors import UnusableError

READ_TIMEOUT = 60.0  # seconds for one operation, as python-etcd and upstream have it
INDEX_CLEARED = 401  # error code: the index is older than the 1000 events that etcd keeps
REFUSED = frozenset({100, 101, 102, 104, 105, 107, 108, *range(200, 211), INDEX_CLEARED})
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
_PLAIN_FIELD = re.compile(r"[\w+/=.,:;!~^*()\[\]{}<>]*", re.ASCII)  # base64, and the marks of the store
_PLAIN_KEY = re.compile(r"[\w+/=.~-]*", re.ASCII)
OTHER_CLUSTER = "this etcd is not the expected cluster"
NO_V2 = "start etcd with --enable-v2 (3.5 or older), or use the backend rallypoint-etcd3"


class Node(NamedTuple):
    """A key as etcd reports it; ``value`` None: a directory (or deleted). ``ttl`` in seconds."""

    key: str
    value: str | None
    is_dir: bool
    modified: int
    ttl: int | None
    created: int = 0
    children: tuple[Node, ...] = ()


@dataclass(frozen=True, slots=True)
class Answer:
    """The request was carried out. ``index`` is etcd's index at that time (X-Etcd-Index)."""

    action: str
    node: Node
    index: int
    replaced: int = field(default=0, compare=False)
    """The modifiedIndex of what a write or an event has replaced, or 0."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """Etcd refused the request, with one of its v2 error codes."""

    code: int
    cause: str
    index: int


_Kind = TypeVar("_Kind")


class EtcdHttp(Endpoints):
    """Single attempts on the configured endpoints; safe for several threads, and in a fork of its process.

    ``read_timeout``: seconds that a caller without a deadline of its own gives one operation, repetitions included.
    Raises as ``Endpoints``.
    """

    def __init__(
        self, access: Access, *, attempt_timeout: float = ATTEMPT_TIMEOUT, read_timeout: float = READ_TIMEOUT
    ) -> None:
        super().__init__(access, attempt_timeout)
        if read_timeout <= 0:
            raise ValueError("time-outs must be positive")
        self.read_timeout = read_timeout
        self.index = 0  # the highest index that etcd has told
        self._expected_cluster = access.expected_cluster_id
        self._cluster = self._expected_cluster or ""  # So the members of no other cluster are ever learned.
        self._readable_key: str | None = None

    @classmethod
    def of_client(cls, client: Any, *, attempt_timeout: float = ATTEMPT_TIMEOUT) -> EtcdHttp:
        """Create a client with the settings of an ``etcd.Client``, and warn of those that it cannot obey.

        That client is left alone. The address that it uses comes first, and then those that it would go on with
        (``allow_reconnect``). Those that etcd has advertised are treated like any other advertised address.
        """
        try:
            access, read_timeout = access_of_client(client), float(client.read_timeout or READ_TIMEOUT)
        except AttributeError as error:
            raise TypeError(f"not an etcd.Client: {client!r}") from error
        warn_of_ignored_settings(client)
        http = cls(access, attempt_timeout=min(attempt_timeout, read_timeout), read_timeout=read_timeout)
        if len(access.endpoints) > 1 and (members := http._fetch_members()) is not None:
            advertised, (first, *others) = members.addresses(access.protocol), access.endpoints
            named = (first, *(address for address in others if address not in advertised))
            source, access = http._current, replace(access, endpoints=named)
            http.close()
            http = cls(access, attempt_timeout=http.attempt_timeout, read_timeout=read_timeout)
            http._remember_members(members, source)
        return http

    def check(self, key: str, deadline: float) -> None:
        """Read the key on each endpoint until one answers.

        Raises UnusableError (no v2 API, TLS, user refused), or EtcdUnavailable if none can be reached.
        """
        self.first(lambda: self.call("GET", key, {}, deadline))

    def offers_v2(self, key: str, deadline: float) -> bool:
        """Does an endpoint offer the v2 API? One is enough, also if it refuses us.

        Raises EtcdUnavailable if none can be reached.
        """
        try:
            self.check(key, deadline)
        except UnusableError as error:
            return not isinstance(error, MissingApiError)
        return True

    def call(self, method: str, key: str, params: Mapping[str, str], deadline: float) -> Answer | Refusal:
        """Perform one request once, by ``deadline`` (monotonic seconds) and within ``attempt_timeout``.

        ``key``: the absolute, unquoted key. Reads are linearizable (``quorum=true``).
        Raises EtcdUnavailable or UnusableError.
        """
        fields = {"quorum": "true", **params} if method == "GET" else dict(params)
        answer = self._attempt(method, key, fields, deadline)
        assert answer is not None
        return answer

    def watch(self, key: str, index: int, deadline: float, *, recursive: bool) -> Answer | Refusal | None:
        """Return the first event on ``key``, or below it if ``recursive``, with at least this index.

        Return None if none comes in time, or if the watch is cut off.
        """
        fields = {"wait": "true", "waitIndex": str(index), "recursive": str(recursive).lower()}
        if (event := self._attempt("GET", key, fields, deadline)) is not None:
            self.watches.note_event()
        return event

    def start_watch(self, directory: str, index: int, deadline: float) -> LongPoll | None:
        """Ask for the first event below the directory with at least this index. Return None if that cannot be sent."""
        endpoint, path = self._current, f"{self._path(directory)}?wait=true&waitIndex={index}&recursive=true"
        with suppress(OSError, EtcdUnavailable, UnusableError):
            headers = self._password.use(self._authorization)
            return endpoint.connections.long_poll(path, headers, deadline, self._greeting(endpoint, "GET"))
        return None

    def await_event(self, key: str, index: int, deadline: float, *, recursive: bool) -> Answer | Refusal | None:
        """Watch the key, for a caller that reads after None.

        While watches fail, this is the pause between two reads.
        """
        if not self.watches.must_poll():
            return self.watch(key, index, deadline, recursive=recursive)
        deadline = min(deadline, time.monotonic() + POLL_INTERVAL_S)
        with suppress(EtcdUnavailable):
            return self.watch(key, index, deadline, recursive=recursive)
        sleep_within(POLL_INTERVAL_S, deadline)
        return None

    def check_watch(self, key: str, index: int, deadline: float) -> None:
        """Find out whether watches work, by a change of the key at ``index`` or later that none has reported."""
        now, event = time.monotonic(), None
        if self.watches.is_silent() or deadline - now < WATCH_REPLY_S:
            return
        with suppress(EtcdUnavailable):
            event = self.watch(key, index, min(deadline, now + WATCH_REPLY_S + self.slack), recursive=False)
        if event is None:
            self.watches.note_miss()

    def _attempt(self, method: str, key: str, fields: dict[str, str], deadline: float) -> Answer | Refusal | None:
        """Send a request, and repeat it only if etcd has refused it for lack of the right password."""
        request = partial(self._send_request, method, key, fields, deadline)
        try:
            return self._password.use(request)
        except PasswordRefusedError:
            if self._password.path is None or self._readable_key is None:
                raise
        # The v2 API has one reply for a wrong password and for a missing right, against which waiting does not help.
        # A read of a key that was accessible before tells them apart.
        try:
            self._password.use(partial(self._send_request, "GET", self._readable_key, {}, deadline))
        except PasswordRefusedError as error:
            raise self._password_outdated(error.where) from error
        return self._password.use(request)

    def _send_request(
        self, method: str, key: str, fields: dict[str, str], deadline: float, password: str
    ) -> Answer | Refusal | None:
        """Send one request, and return its reply. Return None if a watch had no event in time, or was cut off."""
        end = self._attempt_deadline(deadline, len(fields.get("value", "")))
        path, body = self._path(key), b""
        form = "&".join([f"{name}={_quote_field(value)}" for name, value in fields.items()])
        headers = self._authorization(password)
        if method == "PUT":
            headers, body = headers | FORM, form.encode()
        elif form:
            path = f"{path}?{form}"
        with self._exchanging(end, is_timed="wait" not in fields) as endpoint:
            request, where = Request(method, path, headers, body), endpoint.name
            try:
                reply = self._ask(
                    endpoint, request, end, partial(self._check_cluster, where), is_watch="wait" in fields
                )
            except TimeoutError:
                if "wait" in fields:
                    return None
                raise
            answer = _read_answer(reply) if reply.status in {200, 201} else _read_refusal(reply, where, self.access)
            if answer is None and "wait" not in fields:
                raise EtcdUnavailable(f"the reply of {where} is cut off, or not one of etcd", maybe_applied=True)
        if answer is not None:
            self.index = max(self.index, answer.index)
            if method == "GET" or self._readable_key is None:
                self._readable_key = key
        return answer

    def _path(self, key: str) -> str:
        return f"{self.access.version_prefix}/keys{_quote_key(checked_key(key))}"

    def _authorization(self, password: str) -> dict[str, str]:
        if not self.access.username:
            return {}
        user = f"{self.access.username}:{password}".encode()
        return {"Authorization": f"Basic {b64encode(user).decode()}"}

    def _member_list_request(self, *, is_trusted: bool) -> Request:
        headers = self._password.use(self._authorization) if is_trusted else {}
        return Request("GET", f"{self.access.version_prefix}/members", headers, b"")

    def _greeting(self, endpoint: Endpoint, method: str) -> Greeting | None:
        """If a cluster is expected, no write is the first request of a connection, because its reply comes too late."""
        if endpoint.is_advertised or method == "GET" or not self._expected_cluster:
            return super()._greeting(endpoint, method)
        path, headers = f"{self.access.version_prefix}/keys/_cluster_id", self._password.use(self._authorization)
        return Greeting("GET", path, headers, b"", lambda reply: self._check_expected(endpoint.name, reply.headers))

    def _check_expected(self, where: str, headers: Headers) -> None:
        """Raise UnusableError if this reply does not come from the expected cluster.

        As in python-etcd, the replacement of a cluster that has served is reported only once.
        """
        expected, found = self._expected_cluster, headers.get(CLUSTER_ID_HEADER)
        if expected and found and found != expected:
            if self._has_connected:
                self._expected_cluster, self._cluster, self.index = found, found, 0
            what = f"{OTHER_CLUSTER}: its id is {found}, and not {expected}"
            raise UnusableError(what, where, "correct the client's address or its expected_cluster_id")

    def _check_cluster(self, where: str, headers: Headers) -> None:
        """Raise EtcdUnavailable if this reply comes from another cluster than the last one.

        The indices of one cluster mean nothing to another, so a watch could wait forever.
        """
        self._check_expected(where, headers)
        known, self._cluster = self._cluster, headers.get(CLUSTER_ID_HEADER) or self._cluster
        if known not in {"", self._cluster}:
            self.index = 0
            raise EtcdUnavailable("etcd was replaced by another cluster", maybe_applied=True)


def _quote_key(key: str) -> str:
    """Return what ``quote`` does. That goes byte by byte through any key with the padding of base64."""
    return key.replace("+", "%2B").replace("=", "%3D") if _PLAIN_KEY.fullmatch(key) else quote(key)


def _quote_field(value: str) -> str:
    """Encode a field of a form. ``quote_plus`` goes byte by byte, which takes a tenth of a small write's time."""
    if not _PLAIN_FIELD.fullmatch(value):
        return quote_plus(value)
    return value.replace("+", "%2B").replace(";", "%3B")


def _read_answer(reply: Reply) -> Answer | None:
    """Parse a successful reply. Return None if it is cut off, or does not come from etcd."""
    try:
        body = json.loads(reply.content.decode())
        index = int(reply.headers.get("x-etcd-index", 0))
        action, node = _typed(str, body["action"]), _read_node(body["node"])
        return Answer(action, node, index, _typed(int, _typed(dict, body.get("prevNode", {})).get("modifiedIndex", 0)))
    except (ValueError, KeyError, TypeError, RecursionError):
        return None


def _read_node(node: Any) -> Node:
    """A listing has thousands of nodes, so their fields are checked in one expression."""
    get = _typed(dict, node).get
    key, value, is_dir, ttl = get("key", "/"), get("value"), get("dir", False), get("ttl")
    modified, created = get("modifiedIndex", 0), get("createdIndex", 0)
    if not (
        isinstance(key, str)
        and (isinstance(value, str) or is_dir or "value" not in node)
        and isinstance(is_dir, bool)
        and isinstance(modified, int)
        and isinstance(created, int)
        and (isinstance(ttl, int) or "ttl" not in node)
    ):
        raise TypeError("not a node of etcd")
    children = tuple(map(_read_node, _typed(list, node["nodes"]))) if "nodes" in node else ()
    return Node(key, None if is_dir else value, is_dir, modified, ttl, created, children)


def _typed(kind: type[_Kind], value: object) -> _Kind:
    if not isinstance(value, kind):
        raise TypeError(f"not a {kind.__name__}: {value!r}")
    return value


def _read_refusal(reply: Reply, where: str, access: Access) -> Refusal:
    """Parse an error reply. Raise EtcdUnavailable or UnusableError if it is not about the key."""
    status = 0
    try:
        text = reply.content.decode()
        try:
            payload, status = _typed(dict, json.loads(text)), reply.status
        except (ValueError, TypeError):
            payload = {"message": "Bad response", "cause": text}
        code = _typed(int, payload.get("errorCode", 0))
    except (ValueError, TypeError, RecursionError) as error:
        raise EtcdUnavailable(f"the reply is not one of etcd ({error})", maybe_applied=True) from error
    index = payload.get("index")
    index = index if isinstance(index, int) else 0
    message, cause = str(payload.get("message", "")), str(payload.get("cause", ""))
    if code == 300 and "Not a file" in cause:  # etcd 3.5 on a directory's TTL
        return Refusal(102, cause, index)
    if code in REFUSED:
        return Refusal(code, cause, index)
    if status in {401, 403} or code == 110:
        wants_password = code == 110 or {CLUSTER_ID_HEADER, "www-authenticate"} & reply.headers.keys()
        kind = PasswordRefusedError if wants_password else UnfitAddressError
        raise kind("etcd refused the user", where, "give a user name and password with the rights for this key")
    if "page not found" in cause:
        if access.version_prefix != "/v2":
            todo = f"correct the client's version_prefix, or {NO_V2}"
            raise MissingApiError(f"this server has no v2 API at {access.version_prefix}/keys", where, todo)
        raise MissingApiError("this server has no v2 API", where, NO_V2)
    if code == 300 and "no leader" in cause:
        raise no_quorum_error(where)
    if code == 300 and "timed out" in cause:
        cause = f"{cause}; it is overloaded, or has no quorum: {QUORUM_ADVICE}"
    raise EtcdUnavailable(f"etcd at {where} says: {message} ({' '.join(cause.split())[:200]})", maybe_applied=True)
