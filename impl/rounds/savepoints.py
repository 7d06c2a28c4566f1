"""A savepoint is a copy of the small parts of the state, and a sample of its weights.

A step moves a loader, a generator or the statistics of BatchNorm before it commits. The copy undoes that when the step
is interrupted. The sample shows whether the weights have changed, and whether they are the same on all ranks.
Taking a savepoint does not wait for the device, so the digests are computed only when they are needed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from rallypoint.impl.rounds.digests import digest_leaves, is_dense, list_leaves, take_window
from rallypoint.impl.rounds.state import MAX_SMALL_BYTES, State
from rallypoint.impl.rounds.transfer import Snapshot, take_snapshot

MAX_COPIED_TENSORS = 100
WATCHED_TENSORS = 8
Modes = dict[tuple[int, str], tuple[object, bool]]
"""By id and attribute: each module with its ``training``, and each weight with its ``requires_grad``."""


@dataclass
class Sample:
    """A few values of each weight. The keys are the names of the entries."""

    values: dict[str, list[torch.Tensor]]
    writes: dict[str, int]
    """How often PyTorch has seen a write. The count misses some, and the values miss others."""
    with_gradients: frozenset[str]

    @cached_property
    def digests(self) -> dict[str, int]:
        return {name: digest_leaves(list_leaves(each)) for name, each in self.values.items()}


@dataclass
class Savepoint:
    state: State
    copies: dict[str, Snapshot]
    """Of an optimizer, it has only the options of the groups, such as their rates. Of a large entry, it only
    refers to the tensors."""
    watched: dict[str, list[torch.Tensor]]
    """Some values of the large entries' tensors."""
    buffers: list[tuple[list[tuple[torch.nn.Module, str, torch.Size]], torch.Tensor]]
    modes: Modes
    sample: Sample

    @cached_property
    def digests(self) -> dict[str, int]:
        """A digest of each copied entry. An entry with nothing to compare is left out."""
        leaves = defaultdict(list)
        for name, copy in self.copies.items():
            for path, leaf in self.state.list_compared({name: copy.unpack()}).items():
                if name not in self.watched or not is_dense(leaf):
                    leaves[name].append((path, leaf))
        return {name: digest_leaves(each) for name, each in leaves.items()}

    def find_lasting_changes(self, later: Savepoint) -> frozenset[str]:
        """Return the entries whose changes this savepoint could not undo."""
        watched = (
            {name: digest_leaves(list_leaves(it)) for name, it in each.watched.items()} for each in (self, later)
        )
        started = self.state.loaders & later.copies.keys() - self.copies.keys()
        return (
            find_changes(self.sample.digests, later.sample.digests)
            | find_changes(*watched).intersection(self.watched)
            | started
        )

    def read_entries(self) -> dict[str, Any]:
        """Return the whole state, with each small entry as it was."""
        saved = {name: copy.unpack() for name, copy in self.copies.items() if name not in self.state.optimizers}
        return {name: saved[name] if name in saved else self.state.read(name) for name in [*self.state.objects, *saved]}

    def restore_modules(self) -> None:
        for (_, attribute), (owner, value) in self.modes.items():
            setattr(owner, attribute, value)
        for places, joined in self.buffers:
            pieces = torch.split(joined, [shape.numel() for _, _, shape in places])
            for (module, name, shape), piece in zip(places, pieces, strict=True):
                if is_dense(buffer := getattr(module, name, None)) and buffer.shape == shape and buffer.is_contiguous():
                    with torch.inference_mode(buffer.is_inference()):
                        buffer.detach().copy_(piece.view(shape))

    def restore_groups(self) -> None:
        for name in self.state.optimizers.keys() & self.copies.keys():
            groups, saved = self.state.optimizers[name].param_groups, self.copies[name].unpack()
            del groups[len(saved) :]
            for group, options in zip(groups, saved, strict=False):
                group.update(options)


class Sampler:
    """Takes the savepoints of one round."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._unfollowed = set(state.models)
        self._large: set[str] = set()
        self._persistent = {(name, key) for name in state.models for key in state.read(name)}
        self.move_windows(0)

    def move_windows(self, turn: int) -> None:
        """Look for new modules and weights, and sample other values. Only samples of one turn can be compared."""
        self._turn = turn
        self._modules = self._state.list_modules()
        self._buffers = [
            (module, name)
            for (entry, *_, key), module in self._modules.items()
            for name, _ in module.named_buffers(recurse=False)
            if entry not in self._state.models or (entry, f"{key}.{name}".lstrip(".")) in self._persistent
        ]
        self._weights: dict[str, list[torch.Tensor]] = defaultdict(list)
        for path, weight in self._state.list_weights().items():
            if path[0] not in self._state.may_differ:
                self._weights[str(path[0])].append(weight)
        self._windows: dict[str, tuple[list[int], list[list[torch.Tensor]]]] = {}

    def read_modes(self) -> Modes:
        weights = (weight for each in self._weights.values() for weight in each)
        modes: Modes = {(id(weight), "requires_grad"): (weight, weight.requires_grad) for weight in weights}
        return modes | {(id(module), "training"): (module, module.training) for module in self._modules.values()}

    def take_sample(self) -> Sample:
        weights = self._weights.items()
        return Sample(
            {name: [torch.cat(windows) for windows in self._find_windows(name)] for name, _ in weights},
            {name: sum(weight._version for weight in each if weight.requires_grad) for name, each in weights},
            frozenset(name for name, each in weights if any(weight.grad is not None for weight in each)),
        )

    def take_savepoint(self, last: Mapping[str, Snapshot], *, reads_loaders: bool = True) -> Savepoint:
        """Copy the small entries and the buffers, and sample the large tensors.

        A loader that is not read keeps its ``last`` copy.
        """
        state, copies, watched = self._state, {}, {}
        for name in (name for name in state.entries if name not in self._unfollowed):
            if name in state.loaders and (state.is_unstarted(name) or not reads_loaders):
                if name in last:
                    copies[name] = last[name]
            elif _is_small(snapshot := take_snapshot(value := self._read_small_part(name))):
                copies[name] = snapshot.copy()
            elif self._can_follow(name, snapshot):
                tensors = list(filter(is_dense, state.list_compared({name: value}).values()))
                chosen = tensors[:: 1 + len(tensors) // WATCHED_TENSORS]
                copies[name], watched[name] = snapshot, [take_window(each).clone() for each in chosen]
        return Savepoint(state, copies, watched, self._copy_buffers(), self.read_modes(), self.take_sample())

    def _can_follow(self, name: str, snapshot: Snapshot) -> bool:
        """Return whether this large entry can be read in every step.

        An object is not read in every step if that copies much data.
        """
        if name in self._state.objects and name not in self._large:
            self._large.add(name)
            addresses = {tensor.data_ptr() for tensor in take_snapshot(self._read_small_part(name)).tensors}
            copied = [tensor for tensor in snapshot.tensors if tensor.data_ptr() not in addresses]
            if not _is_small(Snapshot(snapshot.pickled, copied)):
                self._unfollowed.add(name)
        return name not in self._unfollowed

    def _read_small_part(self, name: str) -> Any:
        if optimizer := self._state.optimizers.get(name):
            return [{key: each for key, each in group.items() if key != "params"} for group in optimizer.param_groups]
        return self._state.read(name)

    def _copy_buffers(self) -> list[Any]:
        buffers = [(getattr(module, name, None), module, name) for module, name in self._buffers]
        small = [(each, *place) for each, *place in buffers if is_dense(each) and each.nbytes <= MAX_SMALL_BYTES]
        with torch.no_grad():
            return [
                ([(*place, each.shape) for each, *place in kind], torch.cat([each.flatten() for each, *_ in kind]))
                for kind in _sort_by_kind(small)
            ]

    def _find_windows(self, name: str) -> list[list[torch.Tensor]]:
        """Return views of the sampled values of this entry's weights, grouped by device and type.

        Views are expensive, so they are kept until the script gives a weight other memory.
        """
        addresses = [weight.data_ptr() for weight in self._weights[name]]
        if name not in self._windows or self._windows[name][0] != addresses:
            kinds = _sort_by_kind((take_window(each, self._turn),) for each in self._weights[name] if is_dense(each))
            self._windows[name] = addresses, [[window for (window,) in kind] for kind in kinds]
        return self._windows[name][1]


def find_changes(before: Mapping[str, int], after: Mapping[str, int]) -> frozenset[str]:
    return frozenset(name for name, _ in before.items() ^ after.items())


def _is_small(snapshot: Snapshot) -> bool:
    size = len(snapshot.pickled) + sum(tensor.nbytes for tensor in snapshot.tensors)
    return size <= MAX_SMALL_BYTES and len(snapshot.tensors) <= MAX_COPIED_TENSORS


def _sort_by_kind(rows: Iterable[tuple[Any, ...]]) -> list[list[Any]]:
    """Group the rows by the device and type of their first item, a tensor. One operation can copy a group."""
    kinds = defaultdict(list)
    for row in rows:
        kinds[row[0].device, row[0].dtype].append(row)
    return list(kinds.values())
