"""Lets the ranks of one start talk to each other.

Rank 0 broadcasts the start's number and its checkpoint.
All other messages go through the process group's store, where a rank that stays silent blocks nobody.
"""

from __future__ import annotations

import os
import secrets
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints import files
from rallypoint.impl.training.checkpoints.folder import RECORDS, logger, start_name

CACHE_TIMEOUT_S = 75.0  # By default, NFS caches the entries of a folder for up to 60 s.
_QUIET_WAIT_S = 3.0


def wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    began = time.monotonic()
    while not condition():
        if (waited_s := time.monotonic() - began) >= timeout_s:
            return False
        time.sleep(min(0.002 + waited_s / 10, 1))
    return True


@dataclass
class Group:
    rank: int = 0
    size: int = 1
    token: str | None = None  # It names the start in the store. It is None without a store.

    @classmethod
    def find(cls) -> Group:
        """Return this process's place. A process group exists only if the script has imported torch."""
        dist = sys.modules.get("torch.distributed")
        if dist is not None and dist.is_available() and dist.is_initialized():
            return cls(dist.get_rank(), dist.get_world_size())
        if os.environ.get("WORLD_SIZE", "1") != "1":
            raise RuntimeError(
                "the ranks must agree on a checkpoint, so call torch.distributed.init_process_group first"
            )
        return cls()

    def broadcast(self, values: list[Any]) -> None:
        if self.size > 1:
            sys.modules["torch.distributed"].broadcast_object_list(values)

    def barrier(self) -> None:
        """Wait for all ranks, up to the process group's timeout. Call this only after ``have_all_reached``."""
        if self.size > 1:
            sys.modules["torch.distributed"].barrier()

    def leave_token(self, folder: Path, number: int) -> None:
        """On rank 0, put a random name into both the folder and the store."""
        if self.size > 1:
            token = f"token-{number:06d}-{secrets.token_hex(8)}"
            (folder / RECORDS / token).touch()
            if _add(token, 1) and _add(start_name(number), 1):  # The second key says that this start has a token.
                self.token = token

    def find_token(self, folder: Path, number: int) -> None:
        """On any other rank, wait for the token of rank 0, and refuse a folder in which it does not appear."""

        def is_shared() -> bool:
            with suppress(OSError):  # Listing a folder lets NFS check what it has cached of it.
                files.list_names(folder.parent)
            has_start = start_name(number) in files.list_names(folder)
            tokens = [name for name in files.list_names(folder / RECORDS) if name.startswith(f"token-{number:06d}")]
            self.token = next((token for token in tokens if _add(token, 0)), None)
            return self.token is not None or (has_start and not _add(start_name(number), 0))

        problem = f"rank {self.rank} does not see what rank 0 has written into {folder.absolute()}"
        if not wait_until(is_shared, min(_QUIET_WAIT_S, CACHE_TIMEOUT_S)):
            logger.warning("%s. Waiting %.0f s for the caches of a shared folder", problem, CACHE_TIMEOUT_S)
            if not wait_until(is_shared, CACHE_TIMEOUT_S):
                raise RuntimeError(f"{problem}, so no checkpoint could be resumed. Use a folder that all nodes share")

    def reach(self, point: str) -> None:
        if self.token:
            _add(f"{self.token}/{point}", 1)

    def have_all_reached(self, point: str, timeout_s: float) -> bool:
        """Tell whether all ranks reach this point in time. All that ask get the same answer."""
        if self.token is None:
            return self.size == 1
        have_all = wait_until(lambda: _add(f"{self.token}/{point}", 0) >= self.size, timeout_s)
        return bool(_open_store().compare_set(f"{self.token}/{point}/answer", "", str(have_all)) == b"True")


def _open_store() -> Any:
    dist = sys.modules["torch.distributed"]
    return dist.PrefixStore("rallypoint/checkpoints", dist.distributed_c10d._get_default_store())


def _add(key: str, amount: int) -> int:
    """Add to a counter, and return it. Without the store the result is 0, so that its loss prevents no save."""
    try:
        return int(_open_store().add(key, amount))
    except (RuntimeError, ValueError):
        return 0
