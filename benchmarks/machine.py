"""What Linux tells about the processes and the traffic of a run."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

IDLE_S = 10  # This is the longest period of an idle node's regular requests.


def idle_traffic(nodes: int) -> float:
    """Wait, and return the kB/s per node on loopback, with TCP/IP headers. A run has a loopback of its own."""

    def count_bytes() -> int:
        return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])

    before, started = count_bytes(), time.monotonic()
    time.sleep(IDLE_S)
    return (count_bytes() - before) / 1000 / (time.monotonic() - started) / nodes


def process_tree(pid: int) -> list[int]:
    """Return the process and all its descendants."""
    children = []
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(OSError):
            children += (task / "children").read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def cpu_seconds(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # This is the id that clock_getcpuclockid(3) returns.


def is_running(pid: int) -> bool:
    """Does the process compute, or wait for a core or a disk?"""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] in "RD"
    return False


def anonymous_mib(pid: int) -> float:
    """Return the resident memory without the pages of files, which all processes of a machine share."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) / 1024
