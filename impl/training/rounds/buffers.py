"""Undoes what a forward pass has changed in a model, or else shows that it cannot be undone.

Small buffers are copied. A large one gets only a checksum, and so does one that ``state_dict`` leaves out, because that
may be a cache which must match other attributes of its module. PyTorch's count of writes would not do: it misses those
through ``.data``, and counts DDP's broadcast of unchanged values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch

from rallypoint.impl.training.rounds.digests import Path, is_dense, sort_by_kind, take_checksum
from rallypoint.impl.training.rounds.state import MAX_SMALL_BYTES
from rallypoint.impl.training.rounds.transfer import take_snapshot


class _Place(NamedTuple):
    buffer: torch.Tensor
    shape: torch.Size
    module: torch.nn.Module
    name: str


class Buffers:
    """The buffers of one entry's modules at one moment."""

    def __init__(self, modules: Mapping[Path, torch.nn.Module], *, is_checked: bool) -> None:
        self.marks: dict[str, Any] = {}
        """What must stay as it is, because ``restore`` does not bring it back."""
        self.unsaved: dict[str, Any] = {}
        """The marks of the buffers that no new worker gets."""
        places = []
        for path, module in modules.items():
            for name, buffer in module._buffers.items():
                key, is_saved = f"{path}.{name}", name not in _list_unsaved(module)
                if is_saved and is_dense(buffer) and buffer.nbytes <= MAX_SMALL_BYTES and all(buffer.stride()):
                    places.append(_Place(buffer, buffer.shape, module, name))
                    self.marks[key] = buffer.shape
                elif is_checked and buffer is not None:
                    self.marks[key] = _mark(buffer)
                    if not is_saved:
                        self.unsaved[key] = self.marks[key]
            if is_checked and _has_extra_state(module):
                extra = take_snapshot(module.get_extra_state())
                self.marks[str(path)] = [extra.pickled, *map(_mark, extra.tensors)]
        self._copies = [(kind, _join(place.buffer for place in kind)) for kind in sort_by_kind(places)]

    def restore(self) -> None:
        """Give each module its own tensors back, with their values. One that has replaced them may be a batch."""
        for places, joined in self._copies:
            pieces = torch.split(joined, [place.shape.numel() for place in places])
            for (buffer, shape, module, name), piece in zip(places, pieces, strict=True):
                if buffer.shape == shape:
                    module._buffers[name] = buffer
                    with torch.inference_mode(buffer.is_inference()):
                        buffer.detach().copy_(piece.view(shape))


def _list_unsaved(module: torch.nn.Module) -> Collection[str]:
    return vars(module).get("_non_persistent_buffers_set") or ()


def _has_extra_state(module: torch.nn.Module) -> bool:
    is_overridden = type(module).get_extra_state is not torch.nn.Module.get_extra_state
    return is_overridden and not isinstance(module, torch.jit.ScriptModule)


def _mark(buffer: torch.Tensor) -> object:
    if is_dense(buffer):
        return take_checksum(buffer)
    return None if torch.nn.parameter.is_lazy(buffer) or not buffer.numel() else (id(buffer), buffer._version)


def _join(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    with torch.no_grad():
        return torch.cat([each.flatten() for each in tensors])
