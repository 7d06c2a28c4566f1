"""Reads etcd's list of its members, and chooses the addresses in it that a client may try.

An advertised address can be wrong from the client's point of view. So it is only a candidate, until a connection to it
has shown the id of the client's cluster.
"""

from __future__ import annotations

import json
import re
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
        """Return the hosts and ports of the URLs with this protocol."""
        found = (_parse_url(url, protocol) for member in self.urls for url in member)
        return sorted({address for address in found if address is not None})

    def candidates(self, protocol: str, peer: str) -> list[tuple[str, int]]:
        """Return the addresses to try, for a client that has got this list from the address ``peer``.

        etcd derives the cluster id from its options, so servers on two machines can have the same one, as all do that
        run with the defaults. That is why neither a lone member nor another machine's loopback address is a candidate.
        """
        if len(self.urls) < 2:
            return []
        return [(host, port) for host, port in self.addresses(protocol) if _is_local(peer) or not _is_local(host)]


def read_member_list(reply: Reply) -> MemberList | None:
    """Parse the reply of either API. Return None if it is no list of members."""
    with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        body = json.loads(reply.content)
        cluster_id = body["header"]["cluster_id"] if "header" in body else reply.headers[CLUSTER_ID_HEADER]
        voters = (member for member in body["members"] if not member.get("isLearner"))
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
