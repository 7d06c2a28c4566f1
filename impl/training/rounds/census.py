"""Finds the objects that a training changes although they are not in its state.

If each round builds them anew, or if they do not act on the weights, no comparison of the ranks shows that they were
lost. So a worker that leaves a round notes what they contain, and all workers of the next round must have the same.
A script that restores them in a way of its own passes this check. An object that cannot be read is passed over.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import compress
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from rallypoint.impl.training.rounds.digests import digest_leaves, is_dense, list_leaves, take_window

KINDS = (torch.nn.Module, torch.nn.Parameter, torch.optim.Optimizer, LRScheduler, GradScaler)
Kind = TypeVar("Kind")
Result = TypeVar("Result")


class Unlisted(NamedTuple):
    is_certain: bool
    """Whether the training surely needs it. Other weights may be a copy that each evaluation fills."""
    description: str
    digest: int

    def __str__(self) -> str:
        return (
            f"the training has changed {self.description}, which is not in the state, so this round lacks it. "
            "Build it before rounds, and put it into the state"
        )


class Census:
    """Follows the objects that a training may change, without keeping them alive."""

    def __init__(self) -> None:
        self._objects: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._owned: set[int] = set()
        """The ids of the tensors that are reached through their modules. A weak reference would break swap_tensors."""
        self._first: dict[int, Unlisted] = {}
        self._find_new_objects()

    def find(self, kind: type[Kind]) -> list[Kind]:
        objects = self._list_all() if issubclass(kind, torch.Tensor) else self._objects
        return [each for each in objects.values() if isinstance(each, kind)]

    def take(self, listed: Collection[int]) -> set[Unlisted]:
        """Return what this process has beside the state. ``listed`` are the ids and addresses of what is in there."""
        self._find_new_objects()
        self._first = self._describe_all(listed)
        return set(self._first.values())

    def list_changed(self, listed: Collection[int]) -> frozenset[Unlisted]:
        """Return what has changed since ``take``."""
        return frozenset(each for key, each in self._describe_all(listed).items() if self._first.get(key, each) != each)

    def _find_new_objects(self) -> None:
        """Search the process for instances of ``KINDS``, and for tensors with the shape of a weight.

        Such a tensor may be an average of that weight.
        """
        found = _find_instances((*KINDS, torch.Tensor))
        shapes = {each.shape for each in found if type(each) is torch.nn.Parameter and is_dense(each)}
        shapes = {shape for shape in shapes if len(shape) > 1}
        wanted = {id(it): it for it in found if issubclass(type(it), KINDS) or (is_dense(it) and it.shape in shapes)}
        self._owned = wanted.keys() & _list_own_tensors(wanted.values()).keys()
        skipped = self._owned | _find_gradients(wanted.values())
        self._objects.update({key: each for key, each in wanted.items() if key not in skipped})

    def _list_all(self) -> dict[int, Any]:
        objects = dict(self._objects.items())
        return objects | {key: each for key, each in _list_own_tensors(objects.values()).items() if key in self._owned}

    def _describe_all(self, listed: Collection[int]) -> dict[int, Unlisted]:
        objects = self._list_all()
        others = objects.keys() - listed - _find_gradients(objects.values())
        described = map_readable(lambda key: (key, _describe(objects[key], listed)), others)
        return {key: found for key, found in described if found}


def map_readable(read: Callable[[Kind], Result], objects: Iterable[Kind]) -> Iterator[Result]:
    """Apply a function to objects that the script has never passed to ``rounds``, and skip those for which it fails."""
    for each in objects:
        try:
            yield read(each)
        except Exception:
            continue


def _list_own_tensors(objects: Iterable[Any]) -> dict[int, Any]:
    """Return the weights and buffers of the modules among these objects, by their ids."""
    modules = (each for each in objects if issubclass(type(each), torch.nn.Module))
    owned = map_readable(lambda module: [*module._parameters.values(), *module._buffers.values()], modules)
    return {id(each): each for tensors in owned for each in tensors}


def _find_gradients(objects: Iterable[Any]) -> set[int]:
    weights = (each for each in objects if issubclass(type(each), torch.nn.Parameter))
    return set(map_readable(lambda weight: id(weight.grad if weight.is_leaf else None), weights))


def _find_instances(kinds: tuple[type, ...]) -> list[Any]:
    """Return the instances of these classes and their subclasses that the garbage collector knows.

    ``isinstance`` would wake up lazy modules and dead proxies, and there can be millions of objects.
    """
    classes = list(kinds)
    for each in classes:
        classes.extend(type.__subclasses__(each))
    objects, is_wanted = gc.get_objects(), set(map(id, classes)).__contains__
    return list(compress(objects, map(is_wanted, map(id, map(type, objects)))))


def _describe(each: Any, listed: Collection[int]) -> Unlisted | None:
    name = type(each).__name__
    content: object
    if isinstance(each, torch.optim.Optimizer):
        weights = (weight for group in vars(each).get("param_groups", ()) for weight in group["params"])
        description, content = f"an optimizer ({name})", [each.state.get(weight) or {} for weight in weights]
    elif isinstance(each, AveragedModel):
        description, content = f"an average ({name})", list(each.parameters())
    elif isinstance(each, LRScheduler):
        description, content = f"a scheduler ({name})", getattr(each, "last_epoch", None)
    elif is_dense(each):
        description, content = f"a tensor of the shape {list(each.shape)}, such as an average of the weights", each
    else:
        return None
    leaves = [(path, leaf) for path, leaf in list_leaves(content) if leaf is not None]
    if any(is_dense(leaf) and leaf.data_ptr() in listed for _, leaf in leaves):
        return None
    digest = digest_leaves((path, take_window(leaf) if is_dense(leaf) else leaf) for path, leaf in leaves)
    return Unlisted(isinstance(each, torch.optim.Optimizer | AveragedModel), description, digest)
