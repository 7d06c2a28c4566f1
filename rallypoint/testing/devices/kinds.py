"""All that differs between workers on CPUs, GPUs and NPUs. The rest of the checks asks ``kind_of(device)``.

Only a worker may call ``select`` and ``create_group``, because the forks of a process that has used a device cannot use
one. Importing this module does not import torch.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from importlib import import_module
from types import MappingProxyType
from typing import Any

from rallypoint.model.errors import UnusableError
from rallypoint.npu import pool

SHARED_WORKERS = 4
"""So many workers of a job share the CPUs or the GPUs. The state machine's rules need no more."""


@dataclass(frozen=True, slots=True)
class Devices:
    """The devices that a command has found.

    ``text`` describes them in the report. A process that uses them needs ``environment``. A live job has at most so
    many ``members``.
    """

    kind: str
    members: int
    text: str
    not_checked: str
    environment: Mapping[str, str]
    slowdown: float = 1.0
    """The factor for a part's time limit. Accelerators start slowly, and the parts may take turns on them."""


class DeviceError(RuntimeError):
    """A device or its collective library has failed, or has not answered in time."""

    def __init__(self, cause: str, is_slow: bool = False) -> None:
        super().__init__(" ".join(cause.split()))
        self.is_slow = is_slow


class DeviceKind:
    """Workers on CPUs. Each kind of accelerator overrides what is different for it."""

    name, noun, collectives = "cpu", "CPU", "gloo"
    is_accelerator = False
    """Whether a worker has to open a device, which takes seconds and can fail."""
    is_leased = False
    """Whether each worker needs a device of its own, so that jobs take turns. Otherwise all share the devices."""

    def find(self, count: int | None = None) -> Devices:
        """Return this machine's devices, or ``count`` of them if they are leased. Raises UnusableError."""
        left = "workers on GPUs and on NPUs (see --device)"
        return Devices(self.name, SHARED_WORKERS, "devices: CPU, gloo", left, dict(os.environ))

    def count_workers(self, environment: Mapping[str, str]) -> int:
        """Return how many workers a job can have in the environment that ``find`` has returned."""
        return SHARED_WORKERS

    def reserve(self, environment: Mapping[str, str], workers: int) -> AbstractContextManager[Mapping[str, str]]:
        """Hold devices for so many workers, and yield the environment of their job. Raises UnusableError."""
        return nullcontext(environment)

    def start_timeout(self, environment: Mapping[str, str] = os.environ) -> float:
        """Return the seconds that a worker has to open its device and form its group, on top of any other wait."""
        return 0.0

    def release_time(self) -> float:
        """Return the seconds for which ``select`` may wait until the device's last process is gone."""
        return 0.0

    def prepare(self) -> None:
        """Import what the workers need, so that forks of this process need not. This touches no device."""

    def select(self, rank: int, idle_s: float = 0.0) -> str:
        """Open the device of this rank, which has had no process for ``idle_s``, and return torch's name for it.

        Raises DeviceError if it cannot be opened, and RuntimeError if there is none for such a rank.
        """
        return "cpu"

    def create_group(self, store: Any, rank: int, world: int, name: str, timeout: timedelta) -> Any:
        """Return a process group that torch.distributed does not know of."""
        return import_module("torch.distributed").ProcessGroupGloo(store, rank, world, timeout)

    def advise(self, error: DeviceError) -> str:
        """Say what the user can do about the error."""
        return "run the test again when this machine is less busy"

    def explain(self, what: str, error: DeviceError) -> UnusableError:
        """Return the error for the user, with the remedy."""
        return UnusableError(what, str(error), self.advise(error))


class Gpu(DeviceKind):
    """NVIDIA's GPUs. All workers share those that are visible, so one is enough."""

    name, noun, collectives = "cuda", "GPU", "nccl"
    is_accelerator = True

    START_TIMEOUT_S = 60.0
    LISTING_TIMEOUT_S = 240.0
    LISTING = """
import torch, torch.distributed
torch.cuda.init()
assert torch.distributed.is_nccl_available(), "this build of torch has no NCCL"
nccl = ".".join(map(str, torch.cuda.nccl.version()))
print(f"GPUs: {torch.cuda.device_count()} x {torch.cuda.get_device_name(0)}, torch {torch.__version__}, NCCL {nccl}")
"""

    def find(self, count: int | None = None) -> Devices:
        environment = {**os.environ, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
        text = f"devices: {self._list_gpus(environment)}; the ranks share the GPUs, and NCCL uses its sockets"
        left = "NCCL over NVLink and RDMA; workers on NPUs (see --device)"
        return Devices(self.name, SHARED_WORKERS, text, left, environment, slowdown=3)

    def _list_gpus(self, environment: Mapping[str, str]) -> str:
        """Ask in another process, so that the forks of this one can still use CUDA."""
        command, seconds = [sys.executable, "-c", self.LISTING], self.LISTING_TIMEOUT_S
        try:
            ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=seconds, check=False)
        except subprocess.TimeoutExpired:
            raise UnusableError("the GPUs do not answer", f"for {seconds:g} s", "see what `nvidia-smi` says") from None
        if ran.returncode:
            cause = (ran.stderr.strip().splitlines() or [f"exit code {ran.returncode}"])[-1]
            todo = "this needs torch's CUDA build, and a GPU that `nvidia-smi` and CUDA_VISIBLE_DEVICES show"
            raise UnusableError("no GPU can be used", cause, todo)
        return ran.stdout.rpartition("GPUs: ")[2].partition("\n")[0]

    def reserve(self, environment: Mapping[str, str], workers: int) -> AbstractContextManager[Mapping[str, str]]:
        # A failed collective must raise in ``wait``, as gloo's does. By default the worker would go on with garbage,
        # while other threads poll the store, and end the process a minute later.
        return nullcontext({**environment, "TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0"})

    def start_timeout(self, environment: Mapping[str, str] = os.environ) -> float:
        return self.START_TIMEOUT_S

    def select(self, rank: int, idle_s: float = 0.0) -> str:
        # NCCL refuses two ranks on one GPU unless it takes them for two hosts. Those must talk only over loopback.
        os.environ.update(NCCL_HOSTID=str(os.getpid()), NCCL_NET="Socket", NCCL_SOCKET_IFNAME="lo")
        os.environ.update(NCCL_IB_DISABLE="1", NCCL_MNNVL_ENABLE="0")
        cuda = import_module("torch.cuda")
        try:
            cuda.init()
            cuda.set_device(index := rank % cuda.device_count())
            cuda.synchronize()  # By now, the context has been created.
        except (RuntimeError, AssertionError) as error:  # A build without CUDA raises the latter.
            raise DeviceError(str(error)) from error
        return f"cuda:{index}"

    def create_group(self, store: Any, rank: int, world: int, name: str, timeout: timedelta) -> Any:
        group_type = import_module("torch.distributed").ProcessGroupNCCL
        options = group_type.Options()
        options._timeout = timeout
        return group_type(store, rank, world, options)

    def advise(self, error: DeviceError) -> str:
        return "see `nvidia-smi`, list only healthy, idle GPUs in CUDA_VISIBLE_DEVICES, and try NCCL_DEBUG=WARN"


class Npu(DeviceKind):
    """Ascend's NPUs, or their emulation. HCCL refuses two ranks on one device, so rank r has device r of a lease."""

    name, noun, collectives = "npu", "NPU", "hccl"
    is_accelerator = is_leased = True

    def find(self, count: int | None = None) -> Devices:
        from rallypoint.npu.cann import find_cann

        cann = find_cann(count)
        slowdown = 10 * max(1, pool.start_timeout() / pool.DEFAULT_TIMEOUT_S)
        left = "real NPUs: memory, streams, speed and HCCL's own network" if cann.emulated else "more NPUs than these"
        left += "; workers on GPUs (see --device)"
        return Devices(self.name, cann.devices, cann.text, left, dict(cann.environment), slowdown)

    def count_workers(self, environment: Mapping[str, str]) -> int:
        return pool.pool_size(environment)

    def reserve(self, environment: Mapping[str, str], workers: int) -> AbstractContextManager[Mapping[str, str]]:
        return pool.lease_devices(environment, workers)

    def start_timeout(self, environment: Mapping[str, str] = os.environ) -> float:
        return pool.start_timeout(environment)

    def release_time(self) -> float:
        return pool.release_time()

    def prepare(self) -> None:
        import_module("torch_npu")

    def select(self, rank: int, idle_s: float = 0.0) -> str:
        npu = import_module("torch_npu").npu
        if rank >= (count := npu.device_count()):
            raise RuntimeError(f"rank {rank} has no NPU of its own: the job has {count}")
        # The device's last process may just have been killed, in another job or node, of which our agent knows nothing.
        free_at = time.monotonic() + self.release_time() - idle_s
        try:
            npu.set_device(rank)
        except RuntimeError as error:
            raise DeviceError(str(error)) from error
        time.sleep(max(0.0, free_at - time.monotonic()))
        return f"npu:{rank}"

    def create_group(self, store: Any, rank: int, world: int, name: str, timeout: timedelta) -> Any:
        group_type = import_module("torch_npu")._C._distributed_c10d.ProcessGroupHCCL
        options = group_type.Options()
        options._timeout = timeout
        options.global_ranks_in_group = list(range(world))
        options.group_id = name
        return group_type(store, rank, world, options)

    def advise(self, error: DeviceError) -> str:
        if error.is_slow:
            return f"if `npu-smi info` shows healthy and idle devices, allow them more seconds in {pool.TIMEOUT}"
        if "EJ0001" in str(error):
            return f"end other jobs on these devices, or allow a device more seconds to become free in {pool.RELEASE}"
        if "EI0019" in str(error):
            return f"end other jobs on these devices, or name free ports in {' and '.join(pool.FIRST_PORTS)}"
        return f"see `npu-smi info` and CANN's log in ~/ascend/log, and list only healthy, idle NPUs in {pool.VISIBLE}"


CPU, GPU, NPU = DeviceKind(), Gpu(), Npu()
DEVICE_KINDS: Mapping[str, DeviceKind] = MappingProxyType({kind.name: kind for kind in (CPU, GPU, NPU)})


def kind_of(device: str) -> DeviceKind:
    """Return the kind with this name. Workers without a device run on the CPU. Raises UnusableError."""
    if device and device not in DEVICE_KINDS:
        raise UnusableError("this is no kind of device", repr(device), f"choose one of {', '.join(DEVICE_KINDS)}")
    return DEVICE_KINDS.get(device, CPU)
