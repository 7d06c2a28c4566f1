"""Says where etcd is and how to log in, and parses a list of endpoints."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from urllib.parse import SplitResult, urlsplit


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
    version_prefix: str = "/v2"
    """The path at which the v2 API begins."""
    expected_cluster_id: str = ""
    """The id that the cluster must have on the v2 API, if any."""
    uses_other_members: bool = True
    """Whether the client may learn the addresses that etcd advertises."""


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


def bracketed(host: str) -> str:
    """The host as it is written before a port: IPv6 addresses in brackets."""
    return f"[{host}]" if ":" in host else host


def parse_endpoints(text: str, default_port: int = 2379) -> tuple[tuple[str, int], ...]:
    """Return the hosts and ports of ``[http[s]://]HOST[:PORT][/],...``. An IPv6 address needs brackets before a port.

    Raises ValueError for anything else, without what may be a password: ``USER:PASSWORD@HOST`` with a mistyped @.
    """
    return tuple((url.hostname or "", default_port if url.port is None else url.port) for url in _urls(text))


def protocol_of(text: str, protocol: str) -> str:
    """Return the protocol of these endpoints, given that of the options. Raises ValueError if they contradict."""
    schemes = {url.scheme for url in _urls(text)}
    if "https" in schemes:
        protocol = "https"
    if "http" in schemes and protocol == "https":
        raise ValueError("an endpoint begins with http://, but the protocol is https: write https:// in all of them")
    return protocol


def _urls(text: str) -> list[SplitResult]:
    if "@" in text:
        raise ValueError("not HOST:PORT: a user and a password are options of their own")
    return [_url(part.strip()) for part in text.split(",") if part.strip()]


def _url(text: str) -> SplitResult:
    scheme, _, place = text.rpartition("://")
    host, colon, _ = place.partition(":")
    wrong = f"not HOST:PORT: {host + colon + '...' * len(colon)!r}"
    if scheme.lower() not in ("", "http", "https"):
        raise ValueError(f"{wrong}; only http:// or https:// may come before the host")
    if place.count(":") > 1 and not place.startswith("["):
        if re.search(r"[^:]:\d{4,}/?$", place):
            raise ValueError(f"{wrong}; put an IPv6 address in brackets, as in [::1]:2379")
        place = f"[{place}]"
    try:
        url = urlsplit(f"{scheme}://{place}" if scheme else f"//{place}")
        url.port  # noqa: B018 (It raises ValueError.)
        if place.startswith("["):
            IPv6Address(url.hostname)
    except ValueError:
        raise ValueError(f"{wrong}; a port is a number up to 65535, and only an IPv6 address has brackets") from None
    if not url.hostname or url.path.strip("/") or url.query or url.fragment or re.search(r"\s", text):
        raise ValueError(f"{wrong}; give a host and a port, without a path or a blank")
    return url
