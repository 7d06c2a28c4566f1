"""The dictionary that a script has passed to ``rounds``: how its entries are read and loaded."""

from __future__ import annotations

import weakref
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, repeat
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from rallypoint.impl.training.rounds.census import Census, map_readable
from rallypoint.impl.training.rounds.digests import (
    SCALARS,
    Path,
    digest_leaves,
    is_array,
    is_comparable,
    is_dense,
    is_finite,
    list_leaves,
    list_tensors,
)
from rallypoint.impl.training.rounds.libraries import LibraryEntry
from rallypoint.impl.training.rounds.transfer import SHARDED, take_snapshot
from rallypoint.model.training.handover.trust import Doubt

MAX_SMALL_BYTES = 1 << 20  # A savepoint copies an entry or a buffer up to this size, and so can undo its changes.


class StateError(RuntimeError):
    """The script's state is wrong. It ends the job, because a checkpoint may already hold the wrong state."""


class Settings(NamedTuple):
    """What a script can change in its modules and optimizers, and ``state_dict`` leaves out."""

    modes: dict[Path, bool]
    trained: dict[Path, bool]
    groups: dict[str, list[list[Path | None]]]
    """For each optimizer, the weights in each of its groups."""


def is_stateful(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


class State:
    """Reads and loads the entries of a script's state.

    An entry is an object with ``state_dict`` and ``load_state_dict``, or else a plain value.
    """

    def __init__(self, entries: Mapping[str, Any], may_differ: Collection[str]) -> None:
        for name, each in entries.items():
            if not is_stateful(each) and not all(is_comparable(leaf) for _, leaf in list_leaves(each)):
                raise TypeError(
                    f"the state's {name!r} needs the methods state_dict and load_state_dict, "
                    "unless it consists of numbers, text and tensors"
                )
        self.entries: Any = entries
        self.may_differ = frozenset(may_differ)
        self._passed = {id(each): each for each in _list_parts(list(entries.values()))}
        self.objects = {name: each for name, each in entries.items() if is_stateful(each)}
        self.models = {name: each for name, each in entries.items() if isinstance(each, torch.nn.Module)}
        self.optimizers = {name: each for name, each in entries.items() if isinstance(each, torch.optim.Optimizer)}
        self.libraries = [each for each in entries.values() if isinstance(each, LibraryEntry)]
        self.loaders = {name for name, each in self.objects.items() if _is_loader(each)}
        """They are not read before the script's first step, because that can start their iteration too early."""
        self.excluded: dict[str, str] = {}
        """The entries that cannot be handed over, each with the reason. They are no longer read."""
        self.build = ""
        """It is the same for workers that have built their states alike."""
        self.first_unsaved: dict[str, Any] | None = None
        """The marks of the buffers that no new worker gets, after this worker's first step has filled any cache."""
        self.census = Census()
        self._layouts: dict[str, dict[str, tuple[int, ...] | None]] = {}
        self._wrapped_weights: dict[Path, torch.Tensor] = {}
        self._roots: dict[Path, torch.nn.Module] = {(name,): model for name, model in self.models.items()}
        self._buffer_names: set[str] = set()
        self._never_finite: set[Path] | None = None
        self._originals: dict[Path, tuple[weakref.ref[torch.UntypedStorage], int]] = {}
        """Where the tensors of all entries but the modules were before the first round."""
        self._writable: set[Path] = set()
        self._surveyed: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def read(self, name: str) -> Any:
        return self.objects[name].state_dict() if name in self.objects else self.entries[name]

    def list_names(self) -> list[str]:
        return [name for name in self.entries if name not in self.excluded]

    def read_each(self, names: Collection[str]) -> dict[str, Any]:
        """Return those of these entries that can be read."""
        values = {}
        for name in self.list_names():
            if name in names:
                with self.inspecting(name):
                    values[name] = self.read(name)
        return values

    def read_all_but_loaders(self) -> dict[str, Any]:
        return self.read_each(self.entries.keys() - self.loaders)

    @contextmanager
    def inspecting(self, name: str) -> Iterator[None]:
        """Surround a check of this entry. If the check fails, the training goes on, and the entry is excluded."""
        try:
            yield
        except Exception as error:
            if str(error) == SHARDED:
                raise
            self.excluded.setdefault(name, f"{Doubt.UNREADABLE.describe([name])} ({type(error).__name__}: {error})")

    def exclude(self, names: Iterable[str], doubt: Doubt) -> None:
        for name in names:
            self.excluded.setdefault(name, doubt.describe([name]))

    def exclude_unpicklable(self, names: Collection[str]) -> None:
        for name, value in self.read_each(names).items():
            with self.inspecting(name):
                take_snapshot(value)

    def survey(self) -> None:
        """Find the weights that the script's own classes hold. Call this when a round begins."""
        self.excluded.clear()
        weights = {each.data_ptr(): each for each in self.census.find(torch.nn.Parameter) if is_dense(each)}
        tensors = self._read_tensors(self.entries.keys() - self.models.keys() - self.optimizers.keys() - self.loaders)
        addresses = {path: tensor.data_ptr() for path, tensor in tensors.items()}
        self._wrapped_weights = {path: weights[address] for path, address in addresses.items() if address in weights}
        modules = [*self.census.find(torch.nn.Module), *self.list_modules().values()]
        self._buffer_names = {"_extra_state"}.union(*map_readable(lambda each: each._buffers.keys(), modules))
        self._surveyed = weakref.WeakSet(each.untyped_storage() for each in tensors.values())
        if self._never_finite is None:
            self._never_finite = self._find_not_finite()  # A mask can hold infinities.
            self._roots |= self._find_wrapped_models()
            # Memory that PyTorch has not allocated, such as that of a file, may be read-only.
            self._writable = {path for path, each in tensors.items() if each.untyped_storage().resizable()}
            tensors |= self._read_tensors(self.optimizers)
            self._originals = {path: _locate(each) for path, each in tensors.items()}
            self._layouts, self.build = self._read_layouts(), self._describe_build()

    def find_renormalizing(self) -> frozenset[str]:
        """Return the entries with an embedding whose forward pass scales rows. Too few change for a sample to show."""
        embeddings = (torch.nn.Embedding, torch.nn.EmbeddingBag)
        found = {path: each for path, each in self.list_modules().items() if isinstance(each, embeddings)}
        return name_roots(path for path, each in found.items() if vars(each).get("max_norm")) - self.may_differ

    def find_reshaped(self) -> frozenset[str]:
        """Return the models whose ``state_dict`` no longer fits what a new worker builds."""
        reshaped = set()
        for name, layout in self._read_layouts().items():
            first = self._layouts.get(name, layout)
            added = {key for each in self.libraries for key in layout if each.is_added(self.models[name], key)}
            if first.keys() != layout.keys() - added or any(first[key] not in (None, layout[key]) for key in first):
                reshaped.add(name)
        return frozenset(reshaped)

    def find_overwritable(self, tensors: Mapping[Path, torch.Tensor]) -> set[Path]:
        """Return the paths of the tensors that may be copied in place, if both source and receiver find them.

        A tensor that the training has replaced may have begun as a constant or a weight, which is still needed.
        Small entries are left to their ``load_state_dict``.
        """
        sizes = Counter[str | int]()
        for path, each in tensors.items():
            sizes[path[0]] += each.nbytes
        known = tensors.keys() & self._originals.keys()
        moved = {path for path in known if self._originals[path] != _locate(tensors[path])}
        large = {path for path in known & self._writable if sizes[path[0]] > MAX_SMALL_BYTES}
        return (self.find_trained(tensors) | large) - moved

    def is_surveyed(self, tensor: torch.Tensor) -> bool:
        """Did a plain value or one of the script's own classes hold this memory when the round began?"""
        return tensor.untyped_storage() in self._surveyed

    def find_trained(self, tensors: Mapping[Path, torch.Tensor]) -> set[Path]:
        """Return the paths of the weights and buffers of the state's modules, and of any optimizer's moments."""
        optimizers = [*self.optimizers.values(), *self.census.find(torch.optim.Optimizer)]
        moments = chain(*map_readable(lambda each: list_tensors(vars(each).get("state")).values(), optimizers))
        buffers = (buffer for model in self._roots.values() for buffer in model.buffers() if is_dense(buffer))
        addresses = {each.data_ptr() for each in chain(self.list_weights().values(), buffers, moments)}
        return {path for path, tensor in tensors.items() if tensor.data_ptr() in addresses}

    def is_unstarted(self, name: str) -> bool:
        """Return whether this entry is a loader of torchdata that has not started.

        Reading it would start it, perhaps before the script has set its epoch.
        """
        each = self.entries[name]
        return name in self.loaders and hasattr(each, "next_iter_state") and getattr(each, "_iterator", 1) is None

    def exclude_other_objects(self) -> None:
        for name in [*self.objects, *self.entries]:
            each = self.entries.get(name)
            if each is not self.objects.get(name) and (name in self.objects or is_stateful(each)):
                self.exclude([name], Doubt.REPLACED)

    def list_modules(self) -> dict[Path, torch.nn.Module]:
        return {(*path, key): each for path, model in self._roots.items() for key, each in model.named_modules()}

    def list_weights(self) -> dict[Path, torch.Tensor]:
        """Return the dense weights by their paths. The first part of a path is the entry's name."""
        own = {(name, key): each for name, model in self.models.items() for key, each in model.named_parameters()}
        return {path: each for path, each in [*own.items(), *self._wrapped_weights.items()] if is_dense(each)}

    def list_compared(self, values: Mapping[str, Any]) -> dict[Path, Any]:
        """Return the leaves that must be equal on all ranks."""
        leaves = list_leaves({name: each for name, each in values.items() if name not in self.may_differ})
        return {path: leaf for path, leaf in leaves if is_comparable(leaf) and not self._rightly_differs(path, leaf)}

    def list_identities(self) -> set[int]:
        """Return the ids of its objects, and the addresses of its tensors."""
        tensors = self._read_tensors(self.entries.keys() - self.loaders).values()
        objects = list(self.objects.values())
        for each in objects:
            objects.extend(list_schedulers(each))
        return {*map(id, objects), *(each.data_ptr() for each in tensors)}

    def find_poisoned(self) -> frozenset[str]:
        return name_roots(self._find_not_finite() - (self._never_finite or set()))

    def read_settings(self) -> Settings:
        weights = self.list_weights()
        paths = {id(weight): path for path, weight in weights.items()}
        return Settings(
            {path: module.training for path, module in self.list_modules().items() if hasattr(module, "training")},
            {path: weight.requires_grad for path, weight in weights.items()},
            {
                name: [[paths.get(id(weight)) for weight in group["params"]] for group in each.param_groups]
                for name, each in self.optimizers.items()
            },
        )

    def apply_settings(self, settings: Settings) -> None:
        for path, module in self.list_modules().items():
            if path in settings.modes:
                module.training = settings.modes[path]
        self._forget_views(self._wrapped_weights.keys() - settings.trained)
        weights: dict[Any, torch.Tensor] = self.list_weights()
        for path, weight in weights.items():
            weight.requires_grad = settings.trained.get(path, weight.requires_grad)
        for name, optimizer in self.optimizers.items():
            for paths in settings.groups.get(name, [])[len(optimizer.param_groups) :]:
                optimizer.param_groups.append({"params": [weights[path] for path in paths if path in weights]})

    def load(self, values: Mapping[str, Any]) -> None:
        """Load these entries. The script's names for a parameter group, a list or a tensor stay valid."""
        optimizers = [*self.optimizers.values(), *self.census.find(torch.optim.Optimizer)]
        groups = {id(each): (each, each.param_groups) for each in optimizers if "param_groups" in vars(each)}
        for name, value in values.items():
            if name in self.objects:
                self.objects[name].load_state_dict(value)
            else:
                self.entries[name] = self._fill(self.entries.get(name), value)
        for name in self.optimizers.keys() & values.keys():
            undo_casts(self.optimizers[name], values[name])
        for optimizer, old in groups.values():
            if optimizer.param_groups is not old and len(optimizer.param_groups) == len(old):
                for group, new in zip(old, optimizer.param_groups, strict=True):
                    _replace_items(group, dict(new))
                optimizer.param_groups = old

    def drop_values(self, *, but: Collection[str]) -> None:
        for name in self.entries.keys() - self.objects.keys() - set(but):
            del self.entries[name]

    def _read_tensors(self, names: Collection[str]) -> dict[Path, torch.Tensor]:
        tensors: dict[Path, torch.Tensor] = {}
        for name, value in self.read_each(names).items():
            with self.inspecting(name):
                tensors |= list_tensors({name: value})
        return tensors

    def _read_layouts(self) -> dict[str, dict[str, tuple[int, ...] | None]]:
        """Return the keys of each model that PyTorch loads strictly, with the shapes of its weights.

        A lazy weight takes any shape, and so do the buffers of some modules.
        """
        strict = [name for name, each in self.models.items() if _is_loaded_strictly(each)]
        shapes = {path: tuple(weight.shape) for path, weight in self.list_weights().items()}
        return {name: {key: shapes.get((name, key)) for key in keys} for name, keys in self.read_each(strict).items()}

    def _describe_build(self) -> str:
        classes = [(name, type(each).__name__) for name, each in self.objects.items()]
        weights = [(path, f"{each.shape} {each.dtype}") for path, each in self.list_weights().items()]
        return str(digest_leaves([*classes, *weights]))

    def _forget_views(self, paths: Iterable[Path]) -> None:
        """Stop treating these tensors as weights, and let a load replace them.

        They are no weights on the source, so they have only begun as views of weights, as an average may.
        """
        views = {self._wrapped_weights.pop(path).data_ptr() for path in paths}
        views -= {each.data_ptr() for each in self._wrapped_weights.values()}
        self._passed = {key: it for key, it in self._passed.items() if not (is_dense(it) and it.data_ptr() in views)}

    def _find_wrapped_models(self) -> dict[Path, torch.nn.Module]:
        """Return the outermost modules whose weights the script's own classes hold.

        Each is named after its first weight in the state, so that all ranks give it the same name.
        """
        modules = [each for each in self.census.find(torch.nn.Module) if "_modules" in vars(each)]
        children = set(chain(*map_readable(lambda each: list(map(id, each.children())), modules)))
        paths = {id(weight): path for path, weight in self._wrapped_weights.items()}
        roots = (each for each in modules if id(each) not in children)
        weights = map_readable(lambda each: (list(map(id, each.parameters())), each), roots)
        found = (([paths[key] for key in keys if key in paths], each) for keys, each in weights)
        return {own[0]: each for own, each in found if own}

    def _fill(self, target: Any, value: Any) -> Any:
        """Return ``value`` in the containers and tensors that were passed to ``rounds``, which others may refer to."""
        if id(target) not in self._passed:
            return value
        if is_dense(target) and is_dense(value) and (target.shape, target.dtype) == (value.shape, value.dtype):
            target.detach().copy_(value)
        elif type(target) is not type(value):
            return value
        elif isinstance(target, list | deque):
            items = list(map(self._fill, chain(target, repeat(None)), value))
            target.clear()
            target.extend(items)
        elif isinstance(target, dict):
            _replace_items(target, {key: self._fill(target.get(key), each) for key, each in value.items()})
        elif isinstance(target, set):
            _replace_items(target, value)
        elif is_array(target) and target.ndim and (target.shape, target.dtype) == (value.shape, value.dtype):
            target[:] = value
        else:
            return tuple(map(self._fill, chain(target, repeat(None)), value)) if type(value) is tuple else value
        return target

    def _rightly_differs(self, path: Path, leaf: object) -> bool:
        """Return whether this leaf may differ between ranks: a module's buffer, or the seed of a loader's processes."""
        if path[-1] == "_base_seed":
            return True
        if len(path) == 1 or path[0] in self.optimizers:
            return False
        if path[0] in self.models:
            key = path[1]
        elif isinstance(leaf, torch.Tensor):
            key = path[-1]
        else:
            return False
        name = str(key).rpartition(".")[2]
        return name in self._buffer_names and name not in ("weight", "bias")

    def _find_not_finite(self) -> set[Path]:
        tensors = self._read_tensors([*self.models, *self.optimizers]) | self._wrapped_weights
        return {path for path, each in tensors.items() if is_dense(each) and not is_finite(each)}


def list_schedulers(entry: object) -> list[Any]:
    """Return the schedulers that this entry saves with its own state, as SequentialLR and ChainedScheduler do."""
    return next(map_readable(lambda each: list(attrgetter("_schedulers")(each)), [entry]), [])


def name_roots(paths: Iterable[Path]) -> frozenset[str]:
    return frozenset(str(path[0]) for path in paths)


def _locate(tensor: torch.Tensor) -> tuple[weakref.ref[torch.UntypedStorage], int]:
    """Identify a tensor's memory by its storage and its address.

    An address alone would not do, because it can be used again.
    """
    return weakref.ref(tensor.untyped_storage()), tensor.data_ptr()


def _is_loaded_strictly(model: torch.nn.Module) -> bool:
    return getattr(model.load_state_dict, "__func__", None) is torch.nn.Module.load_state_dict


def _is_loader(each: object) -> bool:
    return isinstance(each, Iterable) and not isinstance(each, torch.nn.Module | Mapping | list)


def undo_casts(optimizer: torch.optim.Optimizer, saved: Mapping[str, Any]) -> None:
    """Put back the saved moments whose type has changed in loading.

    PyTorch gives the moments that it loads the type of their weights, which may be less precise.
    """
    for index, weight in enumerate(weight for group in optimizer.param_groups for weight in group["params"]):
        for key, value in saved.get("state", {}).get(index, {}).items():
            if is_dense(value) and is_dense(cast := optimizer.state[weight].get(key)) and cast.dtype != value.dtype:
                optimizer.state[weight][key] = value


def _replace_items(target: Any, items: Any) -> None:
    target.clear()
    target.update(items)


def _list_parts(value: object) -> Iterator[object]:
    if type(value) not in SCALARS and not is_stateful(value):
        yield value
        if isinstance(value, dict | list | tuple):
            for each in value.values() if isinstance(value, dict) else value:
                yield from _list_parts(each)
