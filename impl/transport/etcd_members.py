"""Reads etcd's list of its members, and chooses the addresses in it that a client may try.

From where the client is, an advertised address can lead to another cluster. That may even have the same id, because
etcd derives the id from its options, which two clusters from one manifest share. So the list counts only if the user
calls one of the members by the address that this member advertises. Even then an address is only a candidate, until a
connection to it has shown the id of the client's cluster.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import urlsplit

from rallypoint.impl.transport.connections import OK, Reply

CLUSTER_ID_HEADER = "x-etcd-cluster-id"


@dataclass(frozen=True, slots=True)
class MemberList:
    """The id of a cluster as its API writes it, and the client URLs of each voting member."""

    cluster_id: str
    urls: tuple[tuple[str, ...], ...]

    def addresses(self, protocol: str) -> list[tuple[str, int]]:
        """Return the hosts and ports of the URLs with this protocol, once for each member that has them."""
        members = ({_parse_url(url, protocol) for url in member} for member in self.urls)
        return sorted(address for member in members for address in member if address is not None)

    def candidates(self, protocol: str, known: Iterable[tuple[str, int]], peer: str) -> list[tuple[str, int]]:
        """Return the addresses to try, for a client that trusts the ``known`` ones and has this list from ``peer``.

        An address that several members advertise, such as ``localhost:2379``, says nothing about the other addresses.
        Another machine's loopback address is never a candidate.
        """
        addresses = self.addresses(protocol)
        if not any(addresses.count(address) == 1 for address in known):
            return []
        return [(host, port) for host, port in dict.fromkeys(addresses) if _is_local(peer) or not _is_local(host)]


def read_member_list(reply: Reply) -> MemberList | None:
    """Parse the reply of either API. Return None if it has no cluster id. It need not list any member."""
    with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        body = json.loads(reply.content)
        cluster_id = body["header"]["cluster_id"] if "header" in body else reply.headers[CLUSTER_ID_HEADER]
        voters = (member for member in body.get("members", ()) if not member.get("isLearner"))
        urls = tuple(tuple(map(str, member.get("clientURLs") or ())) for member in voters)
        if reply.status == OK and cluster_id:
            return MemberList(str(cluster_id), urls)
    return None


def _parse_url(url: str, protocol: str) -> tuple[str, int] | None:
    with suppress(ValueError):
        parts = urlsplit(url)
        host = parts.hostname or ""
        if parts.scheme == protocol and parts.port and re.fullmatch(rb"[\w.:-]+", host.encode("idna")):
            return host.encode("idna").decode(), parts.port
    return None


def _is_local(host: str) -> bool:
    try:
        address = ip_address(host.removeprefix("::ffff:"))
    except ValueError:
        return "localhost" in host.split(".")
    return address.is_loopback or address.is_unspecified
