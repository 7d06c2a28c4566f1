"""Asks ``nvidia-smi`` which processes have not freed their GPUs yet, without ever waiting for it.

Workers that have used a GPU are replaced only when their processes are gone and the tool no longer lists them. The tool
is ignored if it fails or exceeds ``TIMEOUT_S``. It is not run in a container with process ids of its own, because it
lists those of the host. ROCm has no such check. ``model/agent/workers/devices.py`` limits the wait, and adds a pause on
NPUs.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Set
from contextlib import suppress

COMMAND = ("nvidia-smi", "--query-compute-apps=pid", "--format=csv,noheader")
TIMEOUT_S = 5.0
HOST_PID_NAMESPACE = "pid:[4026531836]"  # Linux gives its first namespace this fixed number.
MAX_OUTPUT_BYTES = 1 << 16


def has_host_pids() -> bool:
    """The driver lists the process ids of the host, which mean nothing inside a container."""
    with suppress(OSError):
        return os.readlink("/proc/self/ns/pid") == HOST_PID_NAMESPACE
    return False


class GpuQuery:
    """Follows the ended workers of one round. With a broken driver, the tool does not even end on SIGKILL."""

    def __init__(self) -> None:
        self._is_over = not has_host_pids()
        self._tool: subprocess.Popen[bytes] | None = None
        self._deadline = 0.0

    def find_holders(self, pids: Set[int]) -> Set[int]:
        """Return those that may still hold a GPU. Call it until there are none, which includes that the tool fails."""
        if self._is_over:
            return set()
        if self._tool is None:
            try:
                null = subprocess.DEVNULL
                self._tool = subprocess.Popen(COMMAND, stdin=null, stdout=subprocess.PIPE, stderr=null)
            except OSError:
                return set()
            self._deadline = time.monotonic() + TIMEOUT_S
        if self._tool.poll() is None and time.monotonic() < self._deadline:
            return pids
        tool, self._tool = self._tool, None
        listed = _end(tool)
        holders = {pid for pid in pids if b"%d" % pid in listed}
        self._is_over = not holders
        return holders


def _end(tool: subprocess.Popen[bytes]) -> list[bytes]:
    """Return the words that it has printed, if it has succeeded. ``subprocess`` reaps a killed one when it can."""
    assert tool.stdout is not None
    with tool.stdout, suppress(OSError):
        if tool.returncode == 0:
            os.set_blocking(tool.stdout.fileno(), False)
            return os.read(tool.stdout.fileno(), MAX_OUTPUT_BYTES).split()
        tool.kill()
    return []
