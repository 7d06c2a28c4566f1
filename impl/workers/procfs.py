"""What ``/proc`` tells about a process. A process that has gone, or that hides, gives the empty answer."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.workers.guard import list_processes, read_process
from rallypoint.model.workers.saves import WrittenFile
from rallypoint.model.workers.status import Sample, Usage, WorkerStatus

HEAD_BYTES = 512
STANDARD_OUTPUTS = ("1", "2")


def catches(pid: int, number: int) -> bool:
    """Has the process installed a handler for this signal?"""
    return bool(int(_read_fields(pid, "status").get(b"SigCgt", b"0"), 16) >> (number - 1) & 1)


def awaits_child(pid: int) -> bool:
    return _read_wait_channel(pid) == b"do_wait"


def read_sample(status: WorkerStatus, pid: int, family: Iterable[int]) -> Sample:
    fields = _read_fields(pid, "status")
    awaits_disk = b"disk sleep" in fields.get(b"State", b"")
    is_asleep = b"nanosleep" in _read_wait_channel(pid) or awaits_disk
    own, main_thread = read_usage([pid]), read_process(pid, f"task/{pid}/stat")
    background_cpu_s = own.cpu_s - main_thread.cpu_ticks / os.sysconf("SC_CLK_TCK") if main_thread else 0.0
    wakeups = int(fields.get(b"voluntary_ctxt_switches", 0))
    return Sample(status, own, read_usage(family), wakeups, is_asleep, background_cpu_s, awaits_disk)


def read_usage(pids: Iterable[int]) -> Usage:
    ticks = read_bytes = written_bytes = 0
    for pid in pids:
        counters, process = _read_fields(pid, "io"), read_process(pid)
        read_bytes += int(counters.get(b"rchar", 0))
        written_bytes += int(counters.get(b"wchar", 0))
        ticks += process.cpu_ticks if process else 0
    return Usage(ticks / os.sysconf("SC_CLK_TCK"), read_bytes, written_bytes)


def find_descendants(pids: Iterable[int]) -> dict[int, list[int]]:
    """Return each of these processes with its descendants."""
    children: dict[int, list[int]] = {}
    for process in list_processes():
        children.setdefault(process.parent, []).append(process.pid)
    families = {pid: [pid] for pid in pids}
    for family in families.values():
        for parent in family:
            family.extend(children.pop(parent, ()))
    return families


def list_written_files(pid: int) -> Iterator[WrittenFile]:
    targets = {}
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                if os.lstat(f"/proc/{pid}/fd/{name}").st_mode & stat.S_IWUSR:
                    targets[name] = os.readlink(f"/proc/{pid}/fd/{name}")
    outputs = {targets.get(name) for name in STANDARD_OUTPUTS}
    for name, target in targets.items():
        if target.startswith("/") and not target.startswith(("/dev/", "/proc/", "/sys/")) and target not in outputs:
            with suppress(OSError):
                status = os.stat(path := f"/proc/{pid}/fd/{name}")
                if stat.S_ISREG(status.st_mode) and status.st_nlink:
                    with open(path, "rb", buffering=0) as file:
                        head = file.read(HEAD_BYTES)
                    yield WrittenFile(os.path.basename(target), head, time.time() - status.st_mtime)


def _read_wait_channel(pid: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{pid}/wchan").read_bytes()
    return b""


def _read_fields(pid: int, name: str) -> dict[bytes, bytes]:
    try:
        lines = Path(f"/proc/{pid}/{name}").read_bytes().splitlines()
    except OSError:
        return {}
    return {key: value for key, _, value in (line.partition(b":") for line in lines)}
