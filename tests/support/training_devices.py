"""The devices on which the property of ``keep_workers`` trains: those that pytest's option ``--device`` names.

Only forks may touch a device, because the children of a process that has done so cannot.
"""

import importlib
import os
from typing import NamedTuple

import pytest
import torch

from rallypoint.npu.cann import DRIVER
from rallypoint.npu.worker import select_device
from rallypoint.testing.processes.network import isolated

BACKENDS = {"cpu": "gloo", "cuda": "nccl", "npu": "hccl"}


class Devices(NamedTuple):
    kind: str = "cpu"
    count: int = 3
    name: str = "CPU process"

    def __str__(self):
        return f"{self.count} x {self.name}, {self.backend}, torch {torch.__version__}"

    @property
    def backend(self):
        return BACKENDS[self.kind]

    def select(self, rank):
        if self.kind == "cpu":
            return torch.device("cpu")
        os.environ[f"{self.backend.upper()}_SOCKET_IFNAME"] = "lo"  # The job's network has no other interface.
        os.environ.pop("HCCL_IF_IP", None)
        (select_device if self.kind == "npu" else torch.cuda.set_device)(rank)
        return torch.device(self.kind, rank)

    def can_run(self, script):
        """An NPU has no float64, and not every torch_npu has PyTorch's fused optimizers. Unusual parts need CPUs."""
        if script.unusual and self.kind != "cpu":
            return False
        is_unusual = script.precision == "float64" or "fused" in script.optimizer
        return script.size <= self.count and not (self.kind == "npu" and is_unusual)


CPUS = Devices()


def find_devices(kind):
    """Fail the test unless there are at least two."""
    if kind == "cpu":
        return CPUS
    if kind == "npu" and (problem := _import_torch_npu()):
        pytest.fail(f"--device npu: {problem}: install torch-npu, and source CANN's set_env.sh", pytrace=False)
    if len(names := _list_names(kind)) < 2:
        pytest.fail(f"--device {kind} needs 2 devices, and torch {torch.__version__} sees {len(names)}", pytrace=False)
    is_emulated = kind == "npu" and not DRIVER.exists()
    return Devices(kind, min(len(names), CPUS.count), "emulated NPU (no hardware)" if is_emulated else names[0])


def _import_torch_npu():
    try:
        importlib.import_module("torch_npu")
    except ImportError as error:
        return str(error)
    return ""


@isolated(300)
def _list_names(kind):
    module = torch.get_device_module(kind)
    return [module.get_device_name(index) for index in range(module.device_count())]
