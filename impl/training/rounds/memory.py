"""The host's memory, as a worker that receives a state needs it."""

from __future__ import annotations

import ctypes
import mmap
import os
import re
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import torch

HUGE_PAGE_BYTES = 1 << 21
MADV_POPULATE_WRITE = 23
CGROUPS = Path("/sys/fs/cgroup")
CGROUP_FILES = {"": ("memory.max", "anon", "shmem"), "memory": ("memory.limit_in_bytes", "total_rss", "total_shmem")}
"""For cgroups of versions 2 and 1: the file with the limit, and the counts of what the kernel cannot reclaim."""


def find_free_bytes() -> int:
    """Return this worker's share of what its host, its container and its batch job have left."""
    free = [1024 * _read_count(Path("/proc/meminfo"), "MemAvailable:")]
    with suppress(OSError):
        for controller, name in re.findall(r"(?m)^\d+:(memory|):/(.*)", Path("/proc/self/cgroup").read_text()):
            limit, *counts = CGROUP_FILES[controller]
            for folder in (CGROUPS / controller / each for each in (Path(name), *Path(name).parents)):
                with suppress(OSError, ValueError):  # Without a limit, the file says "max".
                    used = sum(_read_count(folder / "memory.stat", each) for each in counts)
                    free.append(int((folder / limit).read_text()) - used)
    return min(free) // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def prefer_huge_pages(tensor: torch.Tensor) -> None:
    """Advise the kernel on a new tensor that is about to be filled. Faults of small pages take longer than the copy."""
    _advise(tensor, mmap.MADV_HUGEPAGE)


def prepare_for_writes(tensor: torch.Tensor) -> None:
    """Take the page faults of the first write now. Pretrained weights are often mapped from their file."""
    _advise(tensor, MADV_POPULATE_WRITE)


@contextmanager
def preparing_for_writes(tensors: Sequence[torch.Tensor]) -> Iterator[None]:
    """Let a thread take the page faults of these tensors, ahead of the block that fills them in the same order."""
    has_ended = threading.Event()

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They must interrupt the main thread.
        for tensor in tensors:
            if not has_ended.is_set():
                prepare_for_writes(tensor)

    thread = threading.Thread(target=prepare, name="rallypoint-pages", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _advise(tensor: torch.Tensor, advice: int) -> None:
    """Call ``madvise`` on a large, contiguous tensor in the host's memory.

    No value changes, and a kernel that does not know the advice ignores it.
    """
    if tensor.is_cpu and tensor.is_contiguous() and tensor.nbytes >= HUGE_PAGE_BYTES:
        start = ctypes.c_void_p(tensor.data_ptr() - tensor.data_ptr() % mmap.PAGESIZE)
        ctypes.CDLL(None).madvise(start, ctypes.c_size_t(tensor.nbytes), advice)


def _read_count(file: Path, name: str) -> int:
    found = re.search(rf"(?m)^{name} +(\d+)", file.read_text())
    return int(found[1]) if found else 0
