"""Says where etcd is and how to log in, and parses a list of endpoints."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv6Address
from urllib.parse import urlsplit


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
