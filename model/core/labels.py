"""How a node is called in logs and reports."""

from __future__ import annotations

from typing import NamedTuple


class Label(NamedTuple):
    """Where a node runs. It is stored as "HOST" or "HOST[PID]"."""

    hostname: str
    pid: str = ""
    """It is set only if the node shares its host with another node."""

    @classmethod
    def decode(cls, stored: str) -> Label:
        """Parse "HOST" or "HOST[PID]". An IPv6 address has brackets, too."""
        hostname, _, pid = stored.removesuffix("]").rpartition("[")
        return cls(hostname, pid) if hostname and pid.isdecimal() else cls(stored)

    def encode(self) -> str:
        return f"{self.hostname}[{self.pid}]" if self.pid else self.hostname
