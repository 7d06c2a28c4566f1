"""Clears what libraries remember of a round. They expect that a process has one rank and one process group for life."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter

import torch
from torch.amp.grad_scaler import GradScaler

DTENSOR_CACHES = (
    "_C._clear_DTensor_sharding_propagator_cache",
    "distributed.tensor.DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache_clear",
    "distributed.tensor.DTensor._op_dispatcher.sharding_propagator._propagate_tensor_meta_cached.cache_clear",
    "distributed.tensor._redistribute._gen_transform_infos.cache_clear",
    "distributed.tensor._redistribute.clear_redistribute_planner_cache",
)
"""The functions below ``torch`` that clear its caches of meshes. Not every version has each of these caches."""


class LibraryEntry(ABC):
    """An entry of the state for a library that the script sets up anew in each round."""

    @abstractmethod
    def is_added(self, model: torch.nn.Module, key: str) -> bool:
        """Return whether this key of the model's ``state_dict`` is such an addition."""

    @abstractmethod
    def note_start(self) -> None:
        """Note what a new worker has when its script calls ``rounds``."""

    @abstractmethod
    def return_to_start(self, modules: Iterable[torch.nn.Module]) -> None:
        """Undo what the library has left behind in a round, also in these modules of the process."""


def forget_round() -> None:
    _forget_device_meshes()
    _end_saving_process()
    _reset_accelerate()


def forget_unscaling(objects: Iterable[object]) -> None:
    """Let each scaler among these objects call ``unscale_`` again. One that has stepped still needs its ``update``."""
    for scaler in (each for each in objects if isinstance(each, GradScaler)):
        states = vars(scaler).get("_per_optimizer_states", {})
        for key in [key for key, state in states.items() if state["stage"].name == "UNSCALED"]:
            del states[key]


def _forget_device_meshes() -> None:
    """Clear DTensor's caches.

    It would take a mesh of the next round for one of the last, although this worker's rank may have changed.
    """
    if "torch.distributed.tensor" not in sys.modules:
        return
    for name in DTENSOR_CACHES:
        with suppress(AttributeError):
            attrgetter(name)(torch)()


def _end_saving_process() -> None:
    """End PyTorch's process for asynchronous saves, by dropping its last reference. Its group has the old ranks."""
    if executor := sys.modules.get("torch.distributed.checkpoint._async_process_executor"):
        vars(executor)["_CHECKPOINT_PROCESS"] = None


def _reset_accelerate() -> None:
    """Reset accelerate's global state.

    The next Accelerator would otherwise have the old rank and world size, and so read the wrong share of the data.
    """
    if state := sys.modules.get("accelerate.state"):
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()
