"""How many nodes a job can have. One value in the store lists them all, and every store limits the size of a value."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class SizeLimit(NamedTuple):
    """The value of a backend that reaches its limit first. It grows with the length of the nodes' host names."""

    max_bytes: int
    bytes_per_node: int
    """Without the host names."""
    names_per_node: int
    """How often the value holds each node's host name."""
    cause: str
    """What sets ``max_bytes``, for messages."""
    advice: str
    """How to run a larger job, for messages."""

    def size_of(self, nodes: int, host: str) -> int:
        """Return about how many bytes the value has if all nodes have names as long as ``host``."""
        return nodes * (self.bytes_per_node + self.names_per_node * len(host))

    def largest_job(self, host: str) -> int:
        return self.max_bytes // self.size_of(1, host)

    def describe(self, host: str) -> str:
        nodes = round(self.largest_job(host), -2)
        return f"with host names as long as {host!r}, about {nodes:,} nodes fit into {self.cause}"

    def check_bounds(self, bounds: tuple[int, int], host: str, store_refuses: Callable[[int], bool]) -> str:
        """Raise ValueError if not even the smallest round fits into the store. Otherwise return a warning, or "".

        A maximum that does not fit only gets a warning, because many launch lines name a huge one to mean "any number".
        The store may have a higher limit, so ``store_refuses`` is asked about a size in bytes before a job is refused.
        """
        (low, high), largest = bounds, self.largest_job(host)
        if low > largest and store_refuses(self.size_of(low, host)):
            raise ValueError(
                f"--nnodes asks for at least {low:,} nodes, but {self.describe(host)}: "
                f"lower the minimum of --nnodes, or {self.advice}"
            )
        if high > largest:
            return f"--nnodes allows {high:,} nodes, but {self.describe(host)}: start no more, or {self.advice}"
        return ""


_USE_ETCD3 = "use rallypoint-etcd3 and raise etcd's --max-request-bytes"

ROSTER_ON_ETCD3 = SizeLimit(
    max_bytes=3 << 19,
    bytes_per_node=100,
    names_per_node=2,
    cause="the 1.5 MiB that etcd takes in one request by default",
    advice="raise etcd's --max-request-bytes",
)
ROSTER_ON_ETCD2 = ROSTER_ON_ETCD3._replace(
    max_bytes=(10 << 20) * 3 // 4,  # A value is sent as base64.
    cause="the 10 MiB that etcd's v2 API takes in one request",
    advice=_USE_ETCD3,
)
SHARED_STATE = SizeLimit(
    max_bytes=2 << 20,
    bytes_per_node=68,
    names_per_node=1,
    cause="the 2 MiB that the state of the rendezvous may have",
    advice=_USE_ETCD3,
)
