"""Sends a state along a chain of receivers, in pieces of a bounded size. A header comes first, and then each tensor.

The stream uses the host's memory and the TCP connections of ``chain.py``, so it gains nothing from RDMA. It takes the
interface whose full name comes first in ``GLOO_SOCKET_IFNAME``, ``NCCL_SOCKET_IFNAME`` or ``HCCL_SOCKET_IFNAME``, or
else the one that leads to ``MASTER_ADDR``. It may take any time, and fails after the chain's ``PROGRESS_TIMEOUT_S``
without progress. If a receiver dies, stalls or has another script, the holders keep their state.

A new worker loads in place. It needs further room only for tensors that a ``state_dict`` clones, and for those of the
script's own entries that the training replaces. With NPUs, its host also needs room for the largest tensor.
A worker with an older state keeps it until the whole copy is in its host's memory. If the copy would take more than
``COPY_SHARE`` of its share of the free memory, it gives up that state and loads in place.
The holders call ``load_state_dict``, too, so that its side effects are the same on all ranks.
"""

from __future__ import annotations

import ctypes
import pickle
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch

from rallypoint.impl.training.rounds import memory
from rallypoint.impl.training.rounds.chain import Chain
from rallypoint.impl.training.rounds.digests import Path, list_tensors, split_tensor
from rallypoint.impl.training.rounds.state import State
from rallypoint.impl.training.rounds.transfer import Snapshot, describe_layout, identify

PIECE_BYTES = 1 << 22
LENGTH_BYTES = 8


class _Item(NamedTuple):
    """What the header says about one tensor. It is sent as a plain tuple."""

    path: Path
    is_overwritable: bool
    """Whether it is in ``State.find_overwritable`` of the source."""
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype
    device_type: str

    def allocate(self, device_type: str) -> torch.Tensor:
        tensor = torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=device_type)
        memory.prefer_huge_pages(tensor)
        return tensor

    def fits(self, tensor: torch.Tensor) -> bool:
        is_alike = (tensor.shape, tensor.stride(), tensor.dtype) == (self.shape, self.strides, self.dtype)
        return is_alike and tensor.device.type == self.device_type


def send(chain: Chain, snapshot: Snapshot, values: Mapping[str, Any], state: State) -> None:
    """Send the ``snapshot`` of these entries."""
    tensors = list_tensors(values)
    paths, lasting = {identify(each): path for path, each in tensors.items()}, state.find_overwritable(tensors)
    items = [
        (path := paths.get(identify(each), ()), path in lasting, *describe_layout(each)) for each in snapshot.tensors
    ]
    header = pickle.dumps((snapshot.pickled, items))
    chain.pass_on(memoryview(len(header).to_bytes(LENGTH_BYTES, "big")))
    chain.pass_on(memoryview(header))
    for tensor in snapshot.tensors:
        for piece in split_tensor(tensor, PIECE_BYTES):
            _pass_on(chain, piece if _is_plain_memory(piece) else _allocate_buffer(piece).copy_(piece))


class Receiver:
    """Receives a state from the chain.

    Create it before the chain connects, because the script's ``state_dict`` may take long. Then call
    ``receive_header``, ``receive_tensors`` and ``unpack``, in this order.
    """

    def __init__(self, chain: Chain, state: State, names: Collection[str]) -> None:
        self._chain = chain
        own = list_tensors({name: state.read(name) for name in names if name not in state.loaders})
        self._own = {path: own[path].detach() for path in state.find_overwritable(own)}
        self._pickled = b""
        """The entries without their tensors, from the header."""
        self._items: list[_Item] = []
        """The header's description of each tensor."""
        self._overwritten: dict[Path, torch.Tensor] = {}
        """The tensors of this worker's state that take the new values."""
        self._tensors: list[torch.Tensor] = []
        """The received tensors, in the order of the items."""
        self._is_in_place = False
        """Whether the tensors were received at their final places, so that ``unpack`` need not move them."""

    def receive_header(self) -> int:
        """Receive the header, pass it on to the next rank, and return how many bytes of tensors follow."""
        self._chain.pass_on(length := memoryview(bytearray(LENGTH_BYTES)))
        self._chain.pass_on(header := memoryview(bytearray(int.from_bytes(length, "big"))))
        self._pickled, items = pickle.loads(header)
        self._items = list(map(_Item._make, items))
        places = {item.path: self._own[item.path] for item in self._items if self._may_overwrite(item)}
        users = Counter(each.data_ptr() for each in places.values())  # They may be tied here and not on the source.
        self._overwritten = {path: each for path, each in places.items() if users[each.data_ptr()] == 1}
        return sum(torch.Size(item.shape).numel() * item.dtype.itemsize for item in self._items)

    def receive_tensors(self, *, is_in_place: bool) -> None:
        """Receive the tensors, and pass them on to the next rank.

        Unless ``is_in_place``, they wait in the host's memory, and the worker's own state is not touched.
        """
        self._is_in_place = is_in_place
        self._tensors = [self._find_place(item) if is_in_place else item.allocate("cpu") for item in self._items]
        with memory.preparing_for_writes(self._tensors):
            for tensor in self._tensors:
                for target in _split_for_writing(tensor):
                    buffer = target if _is_plain_memory(target) else _allocate_buffer(target)
                    for piece in split_tensor(buffer, PIECE_BYTES):
                        _pass_on(self._chain, piece)
                    if buffer is not target:
                        _copy(buffer, target)

    def unpack(self) -> dict[str, Any]:
        """Move each tensor to its place, which changes the worker's state, and return the entries to be loaded."""
        for index, item in enumerate(() if self._is_in_place else self._items):
            if item.path in self._overwritten or item.device_type != "cpu":
                waiting, self._tensors[index] = self._tensors[index], self._find_place(item)
                _copy(waiting, self._tensors[index])
        return dict(Snapshot(self._pickled, self._tensors).unpack())

    def _may_overwrite(self, item: _Item) -> bool:
        return item.is_overwritable and item.path in self._own and item.fits(self._own[item.path])

    def _find_place(self, item: _Item) -> torch.Tensor:
        return self._overwritten[item.path] if item.path in self._overwritten else item.allocate(item.device_type)


def _split_for_writing(tensor: torch.Tensor) -> Iterable[torch.Tensor]:
    """An NPU's tensor is written whole, because torch_npu ignores the offset of a slice in an internal format."""
    return [tensor] if tensor.device.type == "npu" else split_tensor(tensor, PIECE_BYTES)


def _is_plain_memory(piece: torch.Tensor) -> bool:
    return piece.is_cpu and piece.is_contiguous() and not (piece.is_conj() or piece.is_neg())


def _allocate_buffer(piece: torch.Tensor) -> torch.Tensor:
    return torch.empty(piece.shape, dtype=piece.dtype, device="cpu")


def _pass_on(chain: Chain, buffer: torch.Tensor) -> None:
    chain.pass_on(memoryview((ctypes.c_char * buffer.nbytes).from_address(buffer.data_ptr())))


def _copy(source: torch.Tensor, target: torch.Tensor) -> None:
    with torch.inference_mode(target.is_inference()):
        target.copy_(source)
