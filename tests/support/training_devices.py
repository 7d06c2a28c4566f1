"""The devices on which the property of ``keep_workers`` trains: those that pytest's option ``--device`` names.

Only forks may touch a device, because the children of a process that has done so cannot.
"""

import os
from typing import NamedTuple

import pytest
import torch

from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import DRIVER
from rallypoint.testing.devices.kinds import GPU, NPU, kind_of
from rallypoint.testing.processes.network import isolated


class Devices(NamedTuple):
    """A job on them can have ``count`` workers."""

    kind: str = "cpu"
    count: int = 3
    text: str = "devices: CPU, gloo"
    not_checked: str = "keep_workers on GPUs and on NPUs (see --device)"

    @property
    def backend(self):
        return kind_of(self.kind).collectives

    def select(self, rank):
        """Call this once in each worker. It keeps its device, even if its rank changes."""
        if self.kind == "npu":
            os.environ["HCCL_SOCKET_IFNAME"] = "lo"  # The job's network has no other interface.
            os.environ.pop("HCCL_IF_IP", None)
        elif self.kind == "cuda":  # The results are compared bit by bit.
            os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
            torch.backends.cudnn.deterministic = True
        return torch.device(kind_of(self.kind).select(rank))

    def can_run(self, script):
        """An NPU has no float64, and not every torch_npu has PyTorch's fused optimizers. Unusual parts need CPUs."""
        if script.unusual and self.kind != "cpu":
            return False
        is_unusual = script.precision == "float64" or "fused" in script.optimizer
        return script.size <= self.count and not (self.kind == "npu" and is_unusual)


CPUS = Devices()


def find_devices(kind):
    """Fail the test unless they can take at least two workers."""
    try:
        return {"cpu": Devices, "cuda": _find_gpus, "npu": _find_npus}[kind]()
    except UnusableError as error:
        raise pytest.fail.Exception(f"--device {kind}: {error}", pytrace=False) from None


def _find_gpus():
    found = GPU.find()
    return Devices(found.kind, CPUS.count, found.text, found.not_checked)


def _find_npus():
    """The workers are forks of this process, so it must already have the environment of CANN or of its emulation."""
    try:
        NPU.prepare()
    except ImportError as error:
        raise UnusableError("no torch_npu", str(error), "install torch-npu, and source CANN's set_env.sh") from None
    if len(names := _list_npus()) < 2:
        raise UnusableError("too few NPUs", f"torch {torch.__version__} sees {len(names)}", "show at least 2")
    count, name = min(len(names), CPUS.count), names[0] if DRIVER.exists() else "emulated NPU (no hardware)"
    text = f"devices: {count} x {name}, hccl, torch {torch.__version__}"
    return Devices("npu", count, text, "keep_workers on GPUs (see --device)")


@isolated(300)
def _list_npus():
    return [torch.npu.get_device_name(index) for index in range(torch.npu.device_count())]
