"""The store of one round of a dynamic rendezvous, as torch's agent gets it: a lost peer does not keep it waiting.

After the handler has returned, the agent exchanges the ranks of its workers over this store, and at the end of the job
it waits there for the others. torch has no way out of either but a timeout, and the first one ends the agent. Here both
go on as soon as ``in_vain`` says that the round is over. The agent starts its workers all the same, until it is told to
meet again. Their ranks are unique: for a peer that has not said how many workers it has, the first node that gives up
on it says so, and all count by that. Only without a store each node must assume that all have as many as itself.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from rallypoint.impl.core.errors import AbortCheck
from torch.distributed import DistError, DistNetworkError, DistStoreError
from torch.distributed.distributed_c10d import PrefixStore, Store

LOOK = 1.0  # seconds between two questions whether a wait is in vain
WORKERS = "torchelastic/role_info/"  # what the agents write there: how many workers they have
EXCHANGED = (WORKERS, "torchelastic/assigned_ranks/")  # and rank 0: which ranks these get


class RoundStore(PrefixStore):
    """``store`` below ``prefix``, for the node with this ``rank`` of ``world``."""

    in_vain = AbortCheck()

    def __init__(self, prefix: str, store: Store, rank: int, world: int) -> None:
        super().__init__(prefix, store)
        self._store: Any = store  # torch keeps its C++ half only
        self._prefix = prefix
        self._rank = rank
        self._world = world
        self._workers = b"{}"
        self._answers = True
        self.let_go = False
        """The exchange of ranks was broken off: this node's workers are to meet again."""

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value. If that breaks the exchange of ranks, the agent goes on."""
        if key.startswith(WORKERS):
            self._workers = value.encode() if isinstance(value, str) else value
        try:
            self._store.set(self._name(key), value)
        except DistNetworkError:
            if not key.startswith(EXCHANGED):
                raise
            self.let_go = True

    def get(self, key: str) -> bytes:
        """The value of the key, waiting for it if need be."""
        try:
            self.wait([key])
            value: bytes = self._store.get(self._name(key))
        except DistError:
            if not key.startswith(EXCHANGED):
                raise
            self.let_go = True
            return self._instead(key)
        return value

    def multi_get(self, keys: Iterable[str]) -> list[bytes]:
        """The values of several keys, waiting for all of them."""
        return [self.get(key) for key in keys]

    def multi_set(self, keys: Iterable[str], values: Iterable[str | bytes]) -> None:
        """Write several keys, one after the other."""
        for key, value in zip(keys, values, strict=True):
            self.set(key, value)

    def wait(self, keys: Iterable[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys are there."""
        names = [self._name(key) for key in keys]
        end = time.monotonic() + (timeout or self._store.timeout).total_seconds()
        while not self.let_go:
            left = max(0.0, end - time.monotonic())
            try:
                self._store.wait(names, timedelta(seconds=min(LOOK, left)))
                return
            except DistStoreError:
                if left <= LOOK:
                    raise
            if self.in_vain() and not self._store.check(names):
                break
        raise DistStoreError(f"{', '.join(names[:3])}: awaited in vain, the round is over")

    def _name(self, key: str) -> str:
        return f"{self._prefix}/{key}"

    def _instead(self, key: str) -> bytes:
        if key.startswith(WORKERS):
            return self._agreed(key)
        nodes = [json.loads(self._agreed(f"{WORKERS}{rank}")) for rank in range(self._world)]
        counts = [node.get("local_world_size", 1) for node in nodes]
        role = nodes[self._rank].get("role")
        alike = [count * (node.get("role") == role) for count, node in zip(counts, nodes, strict=True)]
        return json.dumps([sum(counts[: self._rank]), sum(counts), sum(alike[: self._rank]), sum(alike)]).encode()

    def _agreed(self, key: str) -> bytes:
        """The workers of a node; if nobody has named them yet, as many as here."""
        if self._answers:
            try:
                return bytes(self._store.compare_set(self._name(key), b"", self._workers))
            except DistError:
                self._answers = False
        return self._workers
