"""What ``/proc`` tells about a process. A process that has gone, or that hides, gives the empty answer."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rallypoint.impl.agent.workers.guard import Process, list_processes, read_process
from rallypoint.model.agent.workers.saves import WrittenFile
from rallypoint.model.agent.workers.status import Sample, Usage, WorkerStatus

STANDARD_OUTPUTS = ("1", "2")
KERNEL_FOLDERS = ("/dev/", "/proc/", "/sys/")
FORK_SERVER_COMMAND = b".forkserver import main;"


class Connection(NamedTuple):
    local_port: int
    remote_port: int
    unsent_bytes: int
    """No counter of a process includes what it sends over TCP."""


def catches(pid: int, number: int) -> bool:
    """Has the process installed a handler for this signal?"""
    return bool(int(_read_fields(pid, "status").get(b"SigCgt", b"0"), 16) >> (number - 1) & 1)


def runs_fork_server(pid: int) -> bool:
    """Return whether the process is a fork server of ``multiprocessing``, or a fork of one."""
    return FORK_SERVER_COMMAND in _read_file(pid, "cmdline")


def read_sample(status: WorkerStatus, pid: int, family: Iterable[int]) -> Sample:
    fields = _read_fields(pid, "status")
    awaits_disk = b"disk sleep" in fields.get(b"State", b"")
    is_asleep = b"nanosleep" in _read_file(pid, "wchan") or awaits_disk
    main = _read_usage_of(pid, f"task/{pid}/")
    wakeups = int(fields.get(b"voluntary_ctxt_switches", 0))
    return Sample(status, main, read_usage([pid]), read_usage(family), wakeups, is_asleep, awaits_disk)


def read_usage(pids: Iterable[int]) -> Usage:
    return Usage(*map(sum, zip(Usage(), *map(_read_usage_of, pids), strict=True)))


def _read_usage_of(pid: int, folder: str = "") -> Usage:
    counters, process = _read_fields(pid, f"{folder}io"), read_process(pid, f"{folder}stat")
    cpu_s = process.cpu_ticks / os.sysconf("SC_CLK_TCK") if process else 0.0
    return Usage(cpu_s, int(counters.get(b"rchar", 0)), int(counters.get(b"wchar", 0)))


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
    """This reads only the kernel's table of descriptors, and so asks no file system anything."""
    paths = _read_descriptors(pid)
    outputs = {paths.get(name) for name in STANDARD_OUTPUTS}
    stored_bytes = int(_read_fields(pid, "io").get(b"write_bytes", 0))
    for name, path in paths.items():
        is_in_memory = path.startswith("/dev/shm/")
        is_file = path.startswith("/") and (is_in_memory or not path.startswith(KERNEL_FOLDERS))
        if is_file and not path.endswith(" (deleted)") and path not in outputs:
            fields = _read_fields(pid, f"fdinfo/{name}")
            flags, position = int(fields.get(b"flags", b"0"), 8), int(fields.get(b"pos", 0))
            if flags & (os.O_WRONLY | os.O_RDWR) and (position or not is_in_memory):  # Shared memory is only mapped.
                yield WrittenFile(path, position, bool(flags & os.O_APPEND), stored_bytes)


def read_connections(pids: Collection[int]) -> dict[int, list[Connection]]:
    """The kernel walks through all connections of the machine for this, so it is asked only if there is a socket."""
    sockets = {pid: [it for it in _read_descriptors(pid).values() if it.startswith("socket:")] for pid in pids}
    connections = {}
    for table in ("tcp", "tcp6") if any(sockets.values()) else ():
        with suppress(OSError):
            for row in map(str.split, Path(f"/proc/self/net/{table}").read_text().splitlines()[1:]):
                numbers = row[1].partition(":")[2], row[2].partition(":")[2], row[4].partition(":")[0]
                connections[f"socket:[{row[9]}]"] = Connection(*(int(each, 16) for each in numbers))
    return {pid: [connections[it] for it in sockets[pid] if it in connections] for pid in pids}


def read_stored_bytes(pids: Iterable[int]) -> int:
    """Return what these processes have written to disks, and not to pipes or sockets."""
    return sum(int(_read_fields(pid, "io").get(b"write_bytes", 0)) for pid in pids)


def is_in_marked_save(pid: int) -> bool:
    """Return whether the process is inside ``rallypoint.worker.saving()``, which keeps its own module's file open."""
    return any(path.endswith("/rallypoint/worker.py") for path in _read_descriptors(pid).values())


def list_lineage(pid: int) -> list[Process]:
    """Return this process and its ancestors, as far as they are below the caller."""
    lineage = []
    while pid != os.getpid() and (process := read_process(pid)):
        lineage.append(process)
        pid = process.parent
    return lineage if pid == os.getpid() else lineage[:1]


def list_held_processes(pid: int) -> list[int]:
    """Return the living processes of which this one has a pidfd, by their ids in the caller's namespace."""
    held = (int(_read_fields(pid, f"fdinfo/{name}").get(b"Pid", 0)) for name in _read_descriptors(pid))
    return sorted({each for each in held if each > 0})


def _read_descriptors(pid: int) -> dict[str, str]:
    paths = {}
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                paths[name] = os.readlink(f"/proc/{pid}/fd/{name}")
    return paths


def _read_file(pid: int, name: str) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""


def _read_fields(pid: int, name: str) -> dict[bytes, bytes]:
    lines = _read_file(pid, name).splitlines()
    return {key: value for key, _, value in (line.partition(b":") for line in lines)}
