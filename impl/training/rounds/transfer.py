"""Takes a state apart into its tensors and a pickle of all else, and broadcasts these in the process group.

The broadcast serves only where ``stream.py`` cannot: with an encrypted gloo, and behind a firewall.
"""

from __future__ import annotations

import io
import pickle
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from rallypoint.impl.training.rounds.digests import is_dense

SHARDED = (
    "the state that was passed to rounds is sharded, so no single rank could hand it over. "
    "Call rounds() without a state, and build the model and load its checkpoint inside each round"
)


class _Layout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    """A fused optimizer needs its state in the memory format of the parameters."""
    dtype: torch.dtype
    device_type: str


class Snapshot(NamedTuple):
    """A value whose tensors stand apart. In ``pickled``, a tensor is only its index in ``tensors``."""

    pickled: bytes
    tensors: list[torch.Tensor]

    def copy(self) -> Snapshot:
        return Snapshot(self.pickled, [tensor.clone() for tensor in self.tensors])

    def unpack(self) -> Any:
        return _Unpickler(self).load()


class _Unpickler(pickle.Unpickler):
    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__(io.BytesIO(snapshot.pickled))
        self._tensors = snapshot.tensors

    def find_class(self, module: str, name: str) -> Any:
        is_tensor = (module, name) == (__name__, _TensorIndex.__name__)
        return self._tensors.__getitem__ if is_tensor else super().find_class(module, name)


class _TensorIndex:
    """Stands for a tensor in a local snapshot."""


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []
        self._indexes: dict[object, int] = {}

    def reducer_override(self, value: object) -> Any:
        index = self.find_index(value)
        return NotImplemented if index is None else (_TensorIndex, (index,))

    def find_index(self, value: object) -> int | None:
        """Return a dense tensor's index in ``tensors``, where it is added if it is new, or None for other values.

        Tied weights get one index, so they are sent once. A sharded tensor raises TypeError.
        """
        if isinstance(value, torch.Tensor) and type(value).__name__ in ("DTensor", "ShardedTensor"):
            raise TypeError(SHARDED)
        if not is_dense(value):
            return None
        if (index := self._indexes.setdefault(identify(value), len(self.tensors))) == len(self.tensors):
            self.tensors.append(value.detach())
        return index


def identify(tensor: torch.Tensor) -> object:
    """Return a key that is equal for tied weights."""
    return tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.is_conj()


def take_snapshot(value: object) -> Snapshot:
    """Split a value into its tensors, which are not copied, and a pickle of all else.

    Raises if the state cannot be handed over.
    """
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(value)
    return Snapshot(file.getvalue(), pickler.tensors)


def send(snapshot: Snapshot, device: torch.device) -> None:
    """Broadcast a snapshot from this rank.

    All other ranks call ``receive``. ``device`` is the one on which the process group communicates.
    """
    source = dist.get_rank()
    dist.broadcast_object_list([snapshot.pickled, list(map(describe_layout, snapshot.tensors))], source, device=device)
    for tensor in snapshot.tensors:
        dist.broadcast(tensor.contiguous().view(-1).view(torch.uint8).to(device), source)


def receive(source: int, device: torch.device, *, is_needed: bool) -> Snapshot:
    """Receive the snapshot that ``source`` broadcasts, and keep its tensors only if it ``is_needed``.

    The worker's own state is not touched, so it is still whole if the source is lost halfway.
    """
    header: list[Any] = [None, None]
    dist.broadcast_object_list(header, source, device=device)
    pickled, layouts = header
    tensors = []
    for shape, strides, dtype, device_type in layouts:
        tensor = torch.empty(shape, dtype=dtype, device=device)
        dist.broadcast(tensor.view(-1).view(torch.uint8), source)
        if is_needed:
            if tensor.stride() != strides or device_type != device.type:
                tensor = torch.empty_strided(shape, strides, dtype=dtype, device=device_type).copy_(tensor)
            tensors.append(tensor)
    return Snapshot(pickled, tensors)


def describe_layout(tensor: torch.Tensor) -> _Layout:
    strides = torch.empty_like(tensor, device="meta").stride()  # These leave no gaps, unlike those of a slice.
    return _Layout(tuple(tensor.shape), strides, tensor.dtype, tensor.device.type)
