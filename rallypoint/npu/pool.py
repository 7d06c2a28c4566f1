"""The pool of NPUs: a job leases devices, and no other job gets them until it has ended.

A lease is a file lock on each device. So it holds between processes, commands and network namespaces, and the kernel
ends it when its holder dies. The pool is the devices that ``ASCEND_RT_VISIBLE_DEVICES`` lists in the environment that
``cann.find_cann`` returns. This module imports neither torch nor torch_npu.
"""

from __future__ import annotations

import fcntl
import logging
import math
import os
import random
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

from rallypoint.model.errors import UnusableError

VISIBLE = "ASCEND_RT_VISIBLE_DEVICES"
LOCKS = "RALLYPOINT_NPU_LOCKS"
TIMEOUT = "RALLYPOINT_NPU_TIMEOUT"
RELEASE = "RALLYPOINT_NPU_RELEASE"
ONE_JOB = "RALLYPOINT_NPU_ONE_JOB"  # If it is set, each job leases the whole pool.
DEFAULT_TIMEOUT_S = 120.0
DEFAULT_RELEASE_S = 10.0
MAX_TIMEOUT_S = 7200.0  # HCCL accepts no longer timeout.
WAIT_S = 12 * 3600.0  # The wait can be long, because the parts of a check take turns on the devices.
QUIET_WAIT_S = 120.0

# The first port of each range lies above Linux's ephemeral ports, which any connection may take.
FIRST_PORTS = {"HCCL_HOST_SOCKET_PORT_RANGE": 61000, "HCCL_NPU_SOCKET_PORT_RANGE": 63000}
PORTS_PER_DEVICE = 16
# If the user has set these for jobs on a cluster, HCCL would prefer them to the interface that we name.
LOCAL_VALUES = {"HCCL_IF_IP": "127.0.0.1", "RANK_TABLE_FILE": ""}

logger = logging.getLogger(__name__)


def visible_devices(environment: Mapping[str, str]) -> list[int] | None:
    """Return the ids that ``ASCEND_RT_VISIBLE_DEVICES`` lists, or None if it is not set.

    Raises UnusableError for a list that CANN would refuse, or would silently read only in part.
    """
    text = environment.get(VISIBLE)
    if text is None:
        return None
    devices = [int(word) for word in text.split(",")] if re.fullmatch(r"[0-9]{1,4}(,[0-9]{1,4})*", text) else []
    if not devices or devices != sorted(set(devices)):
        todo = "list device ids in ascending order and without spaces, such as 4,5,6,7"
        raise UnusableError("no valid list of NPUs", f"{VISIBLE}={text!r}", todo)
    return devices


def pool_size(environment: Mapping[str, str]) -> int:
    """Return the number of devices in the pool, which is the largest world size that a job can have."""
    return len(visible_devices(environment) or ())


def pool_variables(devices: Sequence[int]) -> dict[str, str]:
    """Return the environment variables that make these devices the pool."""
    # The locks are not in TMPDIR, which may differ between processes that must share them.
    locks = os.environ.get(LOCKS) or f"/tmp/rallypoint-npu-{os.getuid()}"
    return {VISIBLE: ",".join(map(str, devices)), LOCKS: os.path.abspath(locks)}


def start_timeout(environment: Mapping[str, str] = os.environ) -> float:
    """Return the seconds that a worker has to open its device and form its group. Raises UnusableError."""
    return _read_seconds(environment, TIMEOUT, DEFAULT_TIMEOUT_S, min_s=1)


def release_time(environment: Mapping[str, str] = os.environ) -> float:
    """Return the seconds for which a device refuses new groups after a killed process. Raises UnusableError."""
    return _read_seconds(environment, RELEASE, DEFAULT_RELEASE_S, min_s=0)


def _read_seconds(environment: Mapping[str, str], name: str, default_s: float, min_s: int) -> float:
    text = environment.get(name) or str(default_s)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not min_s <= seconds <= MAX_TIMEOUT_S:
        raise UnusableError("no valid time limit", f"{name}={text!r}", f"give {min_s} to {MAX_TIMEOUT_S:g} seconds")
    return seconds


def start_allowance(device: str) -> float:
    """Return the seconds to add to a wait for workers on this kind of device."""
    return start_timeout() if device == "npu" else 0.0


@contextmanager
def lease_devices(
    environment: Mapping[str, str], count: int, wait_s: float = WAIT_S, *, survives_exec: bool = False
) -> Iterator[dict[str, str]]:
    """Wait for ``count`` free devices, and yield the environment for all processes of one job.

    That environment shows only the leased devices, so the worker of rank r uses the device of index r
    (``worker.select_device``). Do not lease from it again. A lease that ``survives_exec`` goes to the program that
    replaces this process.
    Raises UnusableError if the pool is too small, or stays busy for ``wait_s`` seconds.
    """
    pool = visible_devices(environment) or []
    if count > len(pool):
        raise UnusableError(f"{len(pool)} NPUs where {count} are needed", VISIBLE, "run a smaller job, or show more")
    if environment.get(ONE_JOB):
        count = len(pool)
    folder, started, is_reported = Path(environment[LOCKS]), time.monotonic(), False
    while True:
        # A job takes all its devices or none, so two jobs never wait for each other.
        with ExitStack() as locks:
            devices = _lock_free_devices(folder, pool, count, locks, survives_exec)
            if len(devices) == count:
                yield _job_environment(environment, devices)
                return
        waited_s = time.monotonic() - started
        if waited_s >= wait_s:
            todo = f"end the other rallypoint command that uses them, or name others in {VISIBLE}"
            raise UnusableError(f"no {count} free NPUs within {wait_s:g} s", environment[VISIBLE], todo)
        if waited_s > QUIET_WAIT_S and not is_reported:
            logger.warning("Waiting until %d of the NPUs %s are free.", count, environment[VISIBLE])
            is_reported = True
        time.sleep(random.uniform(0.05, 0.25))


def lease_for(device: str, environment: Mapping[str, str], count: int) -> AbstractContextManager[Mapping[str, str]]:
    """Lease devices if ``device`` is "npu". Workers on a CPU need none, and get the environment as it is."""
    return lease_devices(environment, count) if device == "npu" else nullcontext(environment)


def _lock_free_devices(
    folder: Path, pool: Sequence[int], count: int, locks: ExitStack, survives_exec: bool
) -> list[int]:
    devices: list[int] = []
    for device in pool:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            file = os.open(folder / f"device-{device}", os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
            locks.callback(os.close, file)
            os.set_inheritable(file, survives_exec)
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        except OSError as error:
            raise UnusableError("the NPUs cannot be locked", str(error), f"name a local folder in {LOCKS}") from None
        locks.callback(fcntl.flock, file, fcntl.LOCK_UN)  # Closing is not enough while a fork has the file open.
        devices.append(device)
        if len(devices) == count:
            break
    return devices


def _job_environment(environment: Mapping[str, str], devices: Sequence[int]) -> dict[str, str]:
    """Return the environment of a job on these devices.

    It has port ranges, so that a worker can start on a device whose last worker is paused or still exiting.
    """
    ranges = {name: _port_ranges(first, devices) for name, first in FIRST_PORTS.items()}
    inherited = {name: LOCAL_VALUES.get(name, value) for name, value in environment.items()}
    # All workers run on this machine, some of them in a network namespace that has no other interface.
    return {**ranges, **inherited, VISIBLE: ",".join(map(str, devices)), "HCCL_SOCKET_IFNAME": "lo"}


def _port_ranges(first_port: int, devices: Sequence[int]) -> str:
    starts = (first_port + device * PORTS_PER_DEVICE for device in devices)
    return ",".join(f"{start}-{start + PORTS_PER_DEVICE - 1}" for start in starts)
