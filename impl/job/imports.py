"""Passes the workers' import list to the standbys, through two keys of the job's store.

imports/PROGRAM         the compressed list
imports/PROGRAM/digest  changes with the list; small, because every standby polls it
"""

from __future__ import annotations

import hashlib
import zlib

from rallypoint.impl.job.record import JobStore


class SharedImports(JobStore):
    """Only nodes with the same ``program`` share a list. The methods raise RendezvousError and DistError."""

    _fetched = b""

    def publish(self, program: str, text: bytes) -> None:
        self._store.set(f"imports/{program}", zlib.compress(text))
        self._store.set(f"imports/{program}/digest", hashlib.sha256(text).hexdigest())

    def fetch(self, program: str, max_bytes: int) -> bytes:
        """Return the list if it is new and can be decompressed, and else b""."""
        if (digest := self._read(f"imports/{program}/digest")) == self._fetched:
            return b""
        packed, self._fetched = self._read(f"imports/{program}"), digest
        try:
            return zlib.decompressobj().decompress(packed, max_bytes)
        except zlib.error:
            return b""
