"""Turns what ``state_dict`` returns into numbers that processes can compare."""

from __future__ import annotations

import ctypes
import marshal
import math
import zlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from numbers import Number
from typing import Any, TypeGuard

import torch

Path = tuple[str | int, ...]
SCALARS = {type(None), bool, int, float, complex, str, bytes}
FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
MARSHAL_VERSION = 2  # Later versions also record which objects are shared.
PIECE_BYTES, ROW_BYTES = 1 << 26, 1 << 13
WINDOW = 64  # Each commit compares this many values of every weight.
CHECKSUM_ROW = 1021  # It is odd, so that a row of equal changes cannot add up to zero.
GOLDEN_RATIO = (1 + 5**0.5) / 2  # Its multiples spread evenly.


def is_dense(value: object) -> TypeGuard[torch.Tensor]:
    """Is this an ordinary tensor with values?"""
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    assert isinstance(value, torch.Tensor)
    if value.layout != torch.strided or value.is_quantized or value.is_nested or not value.numel():
        return False
    try:
        return value.untyped_storage().data_ptr() != 0
    except RuntimeError:  # The tensors of torch.func have no memory of their own.
        return False


def list_leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield what nested containers hold. A sequence of scalars is one leaf, because it may be long."""
    if isinstance(value, Mapping):
        for index, (key, each) in enumerate(value.items()):
            yield from list_leaves(each, (*path, key if isinstance(key, str | int) else index))
    elif isinstance(value, list | tuple | deque | set | frozenset):
        items = sorted(value, key=repr) if isinstance(value, set | frozenset) else list(value)
        if SCALARS.issuperset(map(type, items)):
            yield path, items
        else:
            for index, each in enumerate(items):
                yield from list_leaves(each, (*path, index))
    else:
        yield path, value


def list_tensors(value: Any) -> dict[Path, torch.Tensor]:
    return {path: leaf for path, leaf in list_leaves(value) if is_dense(leaf)}


def split_tensor(tensor: torch.Tensor, max_bytes: int) -> Iterator[torch.Tensor]:
    """Yield views that hold its values in order. They depend on its shape and type, but not on its strides."""
    if tensor.nbytes <= max_bytes:
        yield tensor
    elif rows := max_bytes // (tensor.nbytes // len(tensor)):
        yield from torch.split(tensor, rows)
    else:
        for index in range(len(tensor)):
            yield from split_tensor(tensor[index], max_bytes)


def is_comparable(leaf: object) -> bool:
    """Return whether this leaf is of a class that the ranks can compare.

    Objects of other classes are handed over, but nothing tells which of their attributes should be equal.
    """
    return type(leaf) in SCALARS or isinstance(leaf, list | Number | torch.Tensor) or is_array(leaf)


def digest_leaf(leaf: Any) -> int:
    if isinstance(leaf, torch.Tensor):
        return _digest_tensor(leaf) if is_dense(leaf) else 0
    if type(leaf) in SCALARS or isinstance(leaf, list):
        return zlib.crc32(marshal.dumps(leaf, MARSHAL_VERSION))
    if isinstance(leaf, Number):
        return digest_leaf(complex(leaf).real)  # type: ignore[call-overload]
    return zlib.crc32(leaf.tobytes()) if is_array(leaf) else 0


def digest_leaves(leaves: Iterable[tuple[object, Any]]) -> int:
    """Return a number of 32 bits, which does not depend on the order of the leaves."""
    return sum(zlib.crc32(repr(path).encode(), digest_leaf(leaf)) for path, leaf in leaves) % 2**32


def take_window(tensor: torch.Tensor, turn: int = 0) -> torch.Tensor:
    """Return a view of a few neighbouring values, which are other ones in each turn."""
    flat = tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True)).reshape(-1)
    first = int((turn + 1) * GOLDEN_RATIO % 1 * max(0, len(flat) - WINDOW))
    return flat[first : first + WINDOW]


def take_checksum(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return small tensors that depend on every value. They are computed on its device, without waiting for it."""
    # Going by the strides avoids a copy of a tensor that is transposed or expanded.
    axes = sorted((axis for axis in range(tensor.dim()) if tensor.stride(axis)), key=tensor.stride, reverse=True)
    stored = tensor.detach().as_strided([tensor.size(axis) for axis in axes], [tensor.stride(axis) for axis in axes])
    content = _view_bytes(stored)
    if content.storage_offset() % torch.int64.itemsize:
        content = content.clone()
    whole = len(content) - len(content) % (CHECKSUM_ROW * torch.int64.itemsize)
    sums = [content[:whole].view(torch.int64).view(-1, CHECKSUM_ROW).sum(1)] if whole else []
    return [*sums, content[whole:].clone()]


def sort_by_kind(rows: Iterable[tuple[Any, ...]]) -> list[list[Any]]:
    """Group the rows by the device and type of their first item, a tensor. One operation can copy a group."""
    kinds = defaultdict(list)
    for row in rows:
        kinds[row[0].device, row[0].dtype].append(row)
    return list(kinds.values())


def is_finite(tensor: torch.Tensor) -> bool:
    """Return whether all values are finite.

    Their sum is tried first, because it is fast and needs no memory. But it can overflow.
    """
    tensor = tensor.detach()
    return tensor.dtype not in FLOATS or math.isfinite(tensor.sum().cpu()) or bool(tensor.cpu().isfinite().all())


def is_array(leaf: Any) -> bool:
    return type(leaf).__module__ == "numpy" and hasattr(leaf, "tobytes") and not leaf.dtype.hasobject


def _view_bytes(tensor: torch.Tensor) -> torch.Tensor:
    plain = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return plain.as_strided((plain.numel(),), (1,)).view(torch.uint8)


def _digest_tensor(tensor: torch.Tensor) -> int:
    """Return a checksum of the tensor's bytes.

    Rows are summed first, because that is several times faster than a checksum.
    """
    digest = 0
    for piece in torch.split(tensor.detach().reshape(-1), PIECE_BYTES // tensor.itemsize):
        on_host = _view_bytes(piece.cpu())
        # Once numpy() has been called on a tensor, its memory can never be resized.
        memory = (ctypes.c_char * len(on_host)).from_address(on_host.data_ptr())
        content = torch.frombuffer(memory, dtype=torch.uint8).numpy()
        whole = len(content) - len(content) % ROW_BYTES
        if whole:
            digest = zlib.crc32(content[:whole].reshape(-1, ROW_BYTES).view("uint64").sum(1).data, digest)
        digest = zlib.crc32(content[whole:].data, digest)
    return digest
