"""One attempt at one etcd v2 request, and what came of it.

May live here: connections, time-outs, TLS, and telling replies from refusals from "nobody knows".
Must not live here: retries (the caller decides; a hidden repetition of a write is how upstream lost compare-and-swaps,
defects L-J to L-M and S-B), or anything about rendezvous.

python-etcd is the package whose ``etcd.Client`` people have, and give us. Requests do not go through it: it repeats
writes by itself (urllib3's retries, and ``allow_reconnect`` on another server), forgets the configured address for the
advertised ones (defect P-A), and takes two to three times the CPU of ``connections.py``.
"""

from __future__ import annotations

import contextlib
import json
import os
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any, NoReturn, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from rallypoint.impl.transport.connections import (
    ClosedWithoutReplyError,
    ConnectionPool,
    Headers,
    Http2Error,
    NotConnectedError,
    Reply,
)
from rallypoint.impl.transport.credentials import Certificates, Password, PasswordRefusedError
from rallypoint.impl.transport.latency import Latency
from rallypoint.model.errors import Unavailable, UnusableError

ATTEMPT_TIMEOUT = 5.0  # seconds for one request
MIN_BYTES_PER_SECOND = 500_000  # bytes of a large request that etcd may take in a second
READ_TIMEOUT = 60.0  # seconds for one operation, as python-etcd and upstream have it
INDEX_CLEARED = 401  # error code: the index is older than the 1000 events that etcd keeps
REFUSED = frozenset({100, 101, 102, 104, 105, 107, 108, *range(200, 211), INDEX_CLEARED})
MAX_SEGMENT_BYTES = 1000  # bytes in one segment of a key
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
HTTP_PORT = "name the port of etcd's --listen-client-http-urls"
NO_V2 = "start etcd with --enable-v2 (3.5 or older), or use the backend rallypoint-etcd3"


class EtcdUnavailable(Unavailable):
    """No usable reply. ``maybe_applied``: the request may have been carried out, or may still be."""

    def __init__(self, reason: str, *, maybe_applied: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.maybe_applied = maybe_applied


@dataclass(frozen=True, slots=True)
class Access:
    """Where etcd is and how to get in.

    ``endpoints``: (host, port), tried in turn. ``password_file``: where ``password`` is from, and a new one will be.
    """

    endpoints: tuple[tuple[str, int], ...]
    protocol: str = "http"
    ca_cert: str | None = None
    cert: str | None = None
    key: str | None = None
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    password_file: str | None = None


@dataclass(frozen=True, slots=True)
class Node:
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


@dataclass(frozen=True, slots=True)
class Refusal:
    """Etcd refused the request, with one of its v2 error codes."""

    code: int
    cause: str
    index: int


_Kind = TypeVar("_Kind")


class Endpoints:
    """The configured endpoints, one of which is the current one: after a failure it is the next, in a circle.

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
        tls = _certificates(access) if access.protocol == "https" else None
        self._connections = [ConnectionPool(host, port, tls) for host, port in access.endpoints]
        self._names = [f"{access.protocol}://{bracketed(host)}:{port}" for host, port in access.endpoints]
        self.turn = 0
        self._latency = Latency()
        self._password = Password(access.password, access.password_file)
        self._has_connected = False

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

    def first(self, ask: Callable[[], _Kind]) -> _Kind:
        """The first answer, with one attempt on each endpoint. Raises what the last one does."""
        for _ in self.access.endpoints[1:]:
            with contextlib.suppress(EtcdUnavailable, UnusableError):
                return ask()
        return ask()

    def _attempt_deadline(self, deadline: float, size: int) -> float:
        """Return when one attempt to send so many bytes must end."""
        now = time.monotonic()
        if now >= deadline:
            raise EtcdUnavailable("the deadline has passed", maybe_applied=False)
        return min(deadline, now + self.attempt_timeout + size / MIN_BYTES_PER_SECOND)

    def _password_outdated(self, where: str) -> EtcdUnavailable:
        reason = f"etcd at {where} no longer accepts the password: put the new one into {self._password.path}"
        return EtcdUnavailable(reason, maybe_applied=False)

    @contextlib.contextmanager
    def _exchanging(self, *, is_timed: bool = True) -> Iterator[tuple[ConnectionPool, str]]:
        """The current endpoint and its name. If the exchange fails, the next endpoint becomes the current one."""
        turn = self.turn
        where = self._names[turn % len(self._names)]
        connections = self._connections[turn % len(self._connections)]
        began = time.monotonic()
        try:
            yield connections, where
            self._has_connected = True
            if is_timed:
                self._latency.note_reply(time.monotonic() - began)
        except (OSError, EtcdUnavailable, UnusableError) as error:
            if isinstance(error, TimeoutError):
                self._latency.note_timeout(time.monotonic() - began)
            self.turn = max(self.turn, turn + 1)  # several threads that find this at once all do the same
            if not isinstance(error, OSError):
                raise
            connections.close()  # a proxy that has forgotten this one without a word has forgotten the idle ones, too
            failure = translate_network_error(error, where)
            if self._has_connected and isinstance(error, ssl.SSLError) and isinstance(failure, UnusableError):
                failure = EtcdUnavailable(str(failure), maybe_applied=True)
            raise failure from error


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
        self._cluster = ""
        self._readable_key: str | None = None

    @classmethod
    def of_client(cls, client: Any, *, attempt_timeout: float = ATTEMPT_TIMEOUT) -> EtcdHttp:
        """With addresses, certificates, user and read time-out of an ``etcd.Client``, which itself is left alone.

        The addresses: the one in use, then the others that it would go on with (``allow_reconnect``).
        """
        try:
            first, *others = map(urlsplit, (client.base_uri, *client._machines_cache))
            addresses = [first, *(other for other in others if other.scheme == first.scheme)]
            pool = client.http.connection_pool_kw
            access = Access(
                endpoints=tuple(dict.fromkeys((one.hostname or "", one.port or 2379) for one in addresses)),
                protocol=first.scheme,
                ca_cert=pool.get("ca_certs"),
                cert=pool.get("cert_file"),
                key=pool.get("key_file"),
                username=client.username,
                password=client.password,
            )
            read_timeout = float(client.read_timeout or READ_TIMEOUT)
        except AttributeError as error:
            raise TypeError(f"not an etcd.Client: {client!r}") from error
        return cls(access, attempt_timeout=min(attempt_timeout, read_timeout), read_timeout=read_timeout)

    def check(self, key: str, deadline: float) -> None:
        """One read on each endpoint until one answers.

        Raises UnusableError (no v2 API, TLS, user refused), or EtcdUnavailable if none can be reached.
        """
        self.first(lambda: self.call("GET", key, {}, deadline))

    def offers_v2(self, key: str, deadline: float) -> bool:
        """Does an endpoint offer the v2 API? One is enough, also if it refuses us.

        Raises EtcdUnavailable if none can be reached.
        """
        trouble: EtcdUnavailable | None = None
        answered = False
        for _ in self.access.endpoints:
            try:
                self.call("GET", key, {}, deadline)
                return True
            except UnusableError as error:
                if error.todo != NO_V2:
                    return True
                answered = True
            except EtcdUnavailable as error:
                trouble = error
        if trouble is not None and not answered:
            raise trouble
        return False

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
        """The first event on ``key`` (or below) with at least this index; None: none in time, or the watch was cut."""
        fields = {"wait": "true", "waitIndex": str(index), "recursive": str(recursive).lower()}
        return self._attempt("GET", key, fields, deadline)

    def _attempt(self, method: str, key: str, fields: dict[str, str], deadline: float) -> Answer | Refusal | None:
        """A request is repeated only if it was not carried out for want of the right password."""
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
        """None: a watch had nothing to tell in time, or was cut off."""
        end = self._attempt_deadline(deadline, len(fields.get("value", "")))
        path, body, form = f"/v2/keys{quote(checked_key(key))}", b"", urlencode(fields)
        headers = {}
        if self.access.username:
            user = f"{self.access.username}:{password}".encode()
            headers["Authorization"] = f"Basic {b64encode(user).decode()}"
        if method == "PUT":
            headers, body = headers | FORM, form.encode()
        elif form:
            path = f"{path}?{form}"
        with self._exchanging(is_timed="wait" not in fields) as (connections, where):
            try:
                reply = connections.ask(method, path, headers, body, end, self._check_cluster)
            except TimeoutError:
                if "wait" in fields:
                    return None
                raise
            answer = _read_answer(reply) if reply.status in {200, 201} else _read_refusal(reply, where)
            if answer is None and "wait" not in fields:
                raise EtcdUnavailable(f"the reply of {where} is cut off, or not one of etcd", maybe_applied=True)
        if answer is not None:
            self.index = max(self.index, answer.index)
            if method == "GET" or self._readable_key is None:
                self._readable_key = key
        return answer

    def _check_cluster(self, headers: Headers) -> None:
        """Indices of one cluster mean nothing to another: a watch from one could wait for ever."""
        known, self._cluster = self._cluster, headers.get("x-etcd-cluster-id") or self._cluster
        if known not in {"", self._cluster}:
            self.index = 0
            raise EtcdUnavailable("etcd was replaced by another cluster", maybe_applied=True)


def bracketed(host: str) -> str:
    """The host as it is written before a port: IPv6 addresses in brackets."""
    return f"[{host}]" if ":" in host else host


def checked_key(key: str) -> str:
    """The key ("" and "/": the root), if it is one that reaches etcd as it is. Raises ValueError otherwise."""
    first, *parts = key.split("/")
    if first or (key != "/" and not {"", ".", ".."}.isdisjoint(parts)):
        raise ValueError(f"not a usable etcd key: {key!r}")
    return key


def key_segment(name: str) -> str:
    """One segment of a key for an arbitrary non-empty name, different for different names.

    Names without ``/ ? # %`` stand for themselves, as upstream writes them; in others these characters become ``%XX``
    (defects B-E, B-G). Raises ValueError for "", for text that has no UTF-8 form, and for a segment of more than
    ``MAX_SEGMENT_BYTES`` bytes.
    """
    if not name:
        raise ValueError("a name must not be empty")
    escaped = "/?#%." if set(name) == {"."} else "/?#%"
    segment = "".join(f"%{ord(letter):02X}" if letter in escaped else letter for letter in name)
    size = len(segment.encode())
    if size > MAX_SEGMENT_BYTES:
        raise ValueError(
            f"{name[:40]!r}... is too long a name: {size} bytes in an etcd key, at most {MAX_SEGMENT_BYTES}"
        )
    return segment


def joined_key(*parts: str) -> str:
    """An absolute key from parts that may have any number of slashes at their ends (defects L-H, S-A)."""
    return "/" + "/".join(filter(None, "/".join(parts).split("/")))


def check_access(access: Access) -> None:
    """Raises ValueError for half of a pair, and for certificates where the protocol is http."""
    if not access.endpoints:
        raise ValueError("at least one endpoint is needed")
    if access.protocol not in {"http", "https"}:
        raise ValueError(f"the protocol must be http or https, not {access.protocol!r}")
    if access.protocol == "http" and (access.ca_cert or access.cert or access.key):
        raise ValueError("certificates are for https: give protocol=https, or leave them out")
    if access.key and not access.cert:
        raise ValueError("a certificate's key is given without its certificate")
    if bool(access.username) != bool(access.password):
        raise ValueError("a user name and a password are needed, or neither")
    try:
        f"{access.username}{access.password}".encode()
    except UnicodeEncodeError:
        raise ValueError("a user name or a password has no UTF-8 form") from None


def check_files(access: Access) -> None:
    """Raises UnusableError if a certificate or key cannot be read."""
    for path in filter(None, (access.ca_cert, access.cert, access.key)):
        if not (os.path.isfile(path) and os.access(path, os.R_OK)):
            raise UnusableError("cannot read a certificate file", path, "check the path and its rights")


def create_tls_context(access: Access) -> ssl.SSLContext | None:
    return None if access.protocol == "http" else _load_certificates(access)


def _certificates(access: Access) -> Certificates:
    # The process may change its directory later. Links are not resolved, because Kubernetes renews files by them.
    authority, cert, key = (path and str(Path(path).absolute()) for path in (access.ca_cert, access.cert, access.key))
    paths = filter(None, (authority or ssl.get_default_verify_paths().cafile, cert, key))
    return Certificates(paths, partial(_load_certificates, replace(access, ca_cert=authority, cert=cert, key=key)))


def _load_certificates(access: Access) -> ssl.SSLContext:
    check_files(access)
    try:
        tls = ssl.create_default_context(cafile=access.ca_cert)
        tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As in etcdctl, an intermediate certificate is enough.
        if access.cert:
            tls.load_cert_chain(access.cert, access.key, partial(_refuse_locked, access.key or access.cert))
    except (OSError, ValueError) as error:
        raise UnusableError("not a usable certificate", f"{access.ca_cert}, {access.cert}", str(error)) from error
    return tls


def _refuse_locked(path: str) -> NoReturn:
    """Nobody sits at a job's terminal to type a pass phrase."""
    raise UnusableError(
        "this private key has a pass phrase", path, "write it without one: openssl pkey -in KEY -out NEW-KEY"
    )


def _read_answer(reply: Reply) -> Answer | None:
    """None for what no etcd has written, or what has been cut off."""
    try:
        body = json.loads(reply.content.decode())
        index = int(reply.headers.get("x-etcd-index", 0))
        return Answer(_typed(str, body["action"]), _read_node(body["node"]), index)
    except (ValueError, KeyError, TypeError, RecursionError):
        return None


def _read_node(node: object) -> Node:
    fields = _typed(dict, node)
    is_dir = _typed(bool, fields.get("dir", False))
    return Node(
        key=_typed(str, fields.get("key", "/")),
        value=None if is_dir or "value" not in fields else _typed(str, fields["value"]),
        is_dir=is_dir,
        modified=_typed(int, fields.get("modifiedIndex", 0)),
        ttl=_typed(int, fields["ttl"]) if "ttl" in fields else None,
        created=_typed(int, fields.get("createdIndex", 0)),
        children=tuple(map(_read_node, _typed(list, fields.get("nodes", [])))),
    )


def _typed(kind: type[_Kind], value: object) -> _Kind:
    if not isinstance(value, kind):
        raise TypeError(f"not a {kind.__name__}: {value!r}")
    return value


def _read_refusal(reply: Reply, where: str) -> Refusal:
    """What an error reply means. Raises EtcdUnavailable or UnusableError if it is not about the key."""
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
        raise PasswordRefusedError(
            "etcd refused the user", where, "give a user name and password with the rights for this key"
        )
    if "page not found" in cause:
        raise UnusableError("this server has no v2 API", where, NO_V2)
    raise EtcdUnavailable(f"etcd at {where} says: {message} ({' '.join(cause.split())[:200]})", maybe_applied=True)


def translate_network_error(error: Exception, where: str) -> EtcdUnavailable | UnusableError:
    """Return the error that a failed exchange means to the caller."""
    if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return UnusableError("no trusted TLS connection", where, f"check protocol and certificates ({error})")
    if isinstance(error, Http2Error):
        return UnusableError("this port of etcd serves gRPC only", where, HTTP_PORT)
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


def parse_endpoints(text: str, default_port: int = 2379) -> tuple[tuple[str, int], ...]:
    """("host", port) pairs of ``HOST[:PORT],...``; IPv6 addresses in brackets, or bare without a port.

    Raises ValueError for anything else, without what may be a password: ``USER:PASSWORD@HOST`` with a mistyped @.
    """
    if "@" in text:
        raise ValueError("not HOST:PORT: a user and a password are options of their own")
    return tuple(_endpoint(part.strip(), default_port) for part in text.split(",") if part.strip())


def _endpoint(text: str, default_port: int) -> tuple[str, int]:
    host, colon, _ = text.partition(":")
    wrong = ValueError(f"not HOST:PORT: {host + colon + '...' * len(colon)!r}")
    try:
        if text.count(":") > 1 and not text.startswith("["):
            return str(IPv6Address(text)), default_port
        address = urlsplit(f"//{text}")
        found, port = address.hostname, address.port
    except ValueError:
        raise wrong from None
    if not found or address.path or address.query or address.fragment or any(letter.isspace() for letter in text):
        raise wrong
    return found, default_port if port is None else port
