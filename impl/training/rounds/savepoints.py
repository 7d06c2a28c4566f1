"""A savepoint is a copy of the small parts of the state, and a sample of its weights.

A step moves a loader, a generator or the statistics of BatchNorm before it commits. The copy undoes that when the step
is interrupted. The sample shows whether the weights have changed, and whether they are the same on all ranks.
Taking a savepoint does not wait for the device, so the digests are computed only when they are needed.

Each commit compares that sample between the ranks, and the rest of the state except for buffers, the optimizers'
moments and the tensors of large entries. An entry is *large* above ``MAX_SMALL_BYTES`` of ``state.py``, or above
``MAX_COPIED_TENSORS``. A hand-over compares all values but the buffers. Differences of the size of float32's rounding
raise no alarm.

When a round breaks, ``zero_grad`` is called, and each ``GradScaler`` forgets its ``unscale_``. The worker undoes the
changes since the last commit, and gives up its state if it finds one that it cannot undo:

* Changes of small entries, of the optimizers' rates, of the modules' modes and of small persistent buffers are undone,
  unless a buffer has a new shape.
* A checksum finds those of other buffers, of a module's extra state and of the tensors of large entries. It reads them
  two or three times in each step.
* The sample finds those of weights, and of the tensors with their shapes in a large entry of over ``WATCHED_TENSORS``
  tensors. It can miss a change of a few rows, so an embedding with ``max_norm`` always counts as changed.
* Nothing finds those of the optimizers' moments, or of an entry whose ``state_dict`` copies over ``MAX_SMALL_BYTES``.
  Apart from these and the modules, every entry's ``state_dict`` is called in each step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from rallypoint.impl.training.rounds.buffers import Buffers
from rallypoint.impl.training.rounds.digests import (
    Path,
    digest_leaves,
    is_dense,
    list_leaves,
    list_tensors,
    sort_by_kind,
    take_checksum,
    take_window,
)
from rallypoint.impl.training.rounds.state import MAX_SMALL_BYTES, State
from rallypoint.impl.training.rounds.transfer import Snapshot, take_snapshot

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
        return digest_entries(self.values)


@dataclass
class Savepoint:
    state: State
    copies: dict[str, Snapshot]
    """Of an optimizer, it has only the options of the groups, such as their rates. Of a large entry, it only
    refers to the tensors."""
    watched: dict[str, list[torch.Tensor]]
    """Samples and checksums of the large entries' tensors."""
    buffers: dict[str, Buffers]
    modes: Modes
    sample: Sample

    @cached_property
    def digests(self) -> dict[str, int]:
        """A digest of each copied entry. An entry with nothing to compare is left out.

        An excluded entry counts as 0, so that the other ranks notice if only this one has excluded it.
        """
        digests = {}
        for name, copy in self.copies.items():
            with self.state.inspecting(name):
                compared = self.state.list_compared({name: copy.unpack()}).items()
                if leaves := [each for each in compared if name not in self.watched or not is_dense(each[1])]:
                    digests[name] = digest_leaves(leaves)
        return digests | dict.fromkeys(self.state.excluded, 0)

    def find_lasting_changes(self, later: Savepoint) -> frozenset[str]:
        """Return the entries whose changes this savepoint could not undo, apart from those of buffers."""
        started = self.state.loaders & later.copies.keys() - self.copies.keys()
        return (
            find_changes(self.sample.digests, later.sample.digests)
            | find_changes(digest_entries(self.watched), digest_entries(later.watched)).intersection(self.watched)
            | started
        )

    def find_lost_buffers(self, later: Savepoint) -> frozenset[str]:
        """Return the entries with a changed buffer that this savepoint could not restore."""
        marks = ({name: buffers.marks for name, buffers in each.buffers.items()} for each in (self, later))
        return find_changes(*map(digest_entries, marks))

    def read_unsaved(self) -> dict[str, Any]:
        return {name: buffers.unsaved for name, buffers in self.buffers.items()}

    def read_entries(self) -> dict[str, Any]:
        """Return the whole state, with each small entry as it was."""
        saved = {name: copy.unpack() for name, copy in self.copies.items() if name not in self.state.optimizers}
        return {name: saved[name] if name in saved else self.state.read(name) for name in [*self.state.objects, *saved]}

    def restore_modules(self) -> None:
        for (_, attribute), (owner, value) in self.modes.items():
            setattr(owner, attribute, value)
        for buffers in self.buffers.values():
            buffers.restore()

    def restore_groups(self) -> None:
        for name in self.state.optimizers.keys() & self.copies.keys():
            groups, saved = self.state.optimizers[name].param_groups, self.copies[name].unpack()
            del groups[len(saved) :]
            for group, options in zip(groups, saved, strict=False):
                group.update(options)


class Sampler:
    """Takes the savepoints of one round."""

    def __init__(self, state: State, *, is_checked: bool) -> None:
        self._state, self._is_checked = state, is_checked
        self._unfollowed = set(state.models)
        self._large: set[str] = set()
        self.move_windows(0)

    def move_windows(self, turn: int) -> None:
        """Look for new modules and weights, and sample other values. Only samples of one turn can be compared."""
        self._turn = turn
        self._modules: dict[Any, dict[Path, torch.nn.Module]] = defaultdict(dict)
        for path, module in self._state.list_modules().items():
            self._modules[path[0]][path] = module
        weights = self._state.list_weights()
        self._shapes = {weight.shape for weight in weights.values()}
        self._weights: dict[str, list[torch.Tensor]] = defaultdict(list)
        for path, weight in weights.items():
            if path[0] not in self._state.may_differ:
                self._weights[str(path[0])].append(weight)
        self._windows: dict[str, tuple[list[int], list[list[torch.Tensor]]]] = {}

    def read_modes(self) -> Modes:
        weights = (weight for each in self._weights.values() for weight in each)
        modes: Modes = {(id(weight), "requires_grad"): (weight, weight.requires_grad) for weight in weights}
        modules = (module for each in self._modules.values() for module in each.values() if hasattr(module, "training"))
        return modes | {(id(module), "training"): (module, module.training) for module in modules}

    def take_sample(self) -> Sample:
        sample = Sample({}, {}, frozenset())
        for name, weights in self._weights.items():
            with self._state.inspecting(name):
                sample.values[name] = [torch.cat(windows) for windows in self._find_windows(name)]
                sample.writes[name] = sum(weight._version for weight in weights if weight.requires_grad)
                if any(weight.grad is not None for weight in weights):
                    sample.with_gradients |= {name}
        return sample

    def take_savepoint(self, last: Mapping[str, Snapshot], *, reads_loaders: bool = True) -> Savepoint:
        """Copy the small entries and the buffers, and sample the large tensors.

        A loader that is not read keeps its ``last`` copy.
        """
        state = self._state
        saved = Savepoint(state, {}, {}, {}, self.read_modes(), self.take_sample())
        for name in state.list_names():
            with state.inspecting(name):
                if name in self._modules:
                    saved.buffers[name] = Buffers(self._modules[name], is_checked=self._is_checked)
                if name in self._unfollowed:
                    continue
                if name in state.loaders and (state.is_unstarted(name) or not reads_loaders):
                    if name in last:
                        saved.copies[name] = last[name]
                elif _is_small(snapshot := take_snapshot(value := self._read_small_part(name))):
                    saved.copies[name] = snapshot.copy()
                elif self._can_follow(name, snapshot):
                    saved.copies[name], saved.watched[name] = snapshot, self._watch(name, value)
        return saved

    def _watch(self, name: str, value: object) -> list[torch.Tensor]:
        """Return small tensors that change when the tensors of this large entry do.

        Many tensors with the shapes of weights are moments or an average. These change as a whole, so a sample of them
        is enough. Any other tensor may change in part, as a queue does.
        """
        compared = list(filter(is_dense, self._state.list_compared({name: value}).values()))
        marks = [take_window(each).clone() for each in compared[:: 1 + len(compared) // WATCHED_TENSORS]]
        if self._is_checked and name not in self._state.may_differ:
            tensors = compared if name in self._modules else list(list_tensors(value).values())
            if len(tensors) > WATCHED_TENSORS:
                tensors = [each for each in tensors if each.dim() and each.shape not in self._shapes]
            marks += [part for each in tensors for part in take_checksum(each)]
        return marks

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

    def _find_windows(self, name: str) -> list[list[torch.Tensor]]:
        """Return views of the sampled values of this entry's weights, grouped by device and type.

        Views are expensive, so they are kept until the script gives a weight other memory.
        """
        addresses = [weight.data_ptr() for weight in self._weights[name]]
        if name not in self._windows or self._windows[name][0] != addresses:
            kinds = sort_by_kind((take_window(each, self._turn),) for each in self._weights[name] if is_dense(each))
            self._windows[name] = addresses, [[window for (window,) in kind] for kind in kinds]
        return self._windows[name][1]


def digest_entries(values: Mapping[str, Any]) -> dict[str, int]:
    return {name: digest_leaves(list_leaves(each)) for name, each in values.items()}


def find_changes(before: Mapping[str, int], after: Mapping[str, int]) -> frozenset[str]:
    return frozenset(name for name, _ in before.items() ^ after.items())


def _is_small(snapshot: Snapshot) -> bool:
    size = len(snapshot.pickled) + sum(tensor.nbytes for tensor in snapshot.tensors)
    return size <= MAX_SMALL_BYTES and len(snapshot.tensors) <= MAX_COPIED_TENSORS
