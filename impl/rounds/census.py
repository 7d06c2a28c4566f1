"""Finds the objects that a training changes although they are not in its state.

If each round builds them anew, or if they do not act on the weights, no comparison of the ranks shows that they were
lost. So a worker that leaves a round notes what they contain, and all workers of the next round must have the same.
A script that restores them in a way of its own passes this check.
"""

from __future__ import annotations

import gc
from collections.abc import Collection
from itertools import compress
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from rallypoint.impl.rounds.digests import digest_leaves, is_dense, list_leaves, take_window

KINDS = (torch.nn.Module, torch.nn.Parameter, torch.optim.Optimizer, LRScheduler)
Kind = TypeVar("Kind")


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
        self._first: dict[int, Unlisted] = {}
        self._find_new_objects()

    def find(self, kind: type[Kind]) -> list[Kind]:
        return [each for each in self._objects.values() if isinstance(each, kind)]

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
        shapes = {each.shape for each in found if type(each) is torch.nn.Parameter and each.dim() > 1}
        wanted = (each for each in found if isinstance(each, KINDS) or (is_dense(each) and each.shape in shapes))
        self._objects.update({id(each): each for each in wanted})

    def _describe_all(self, listed: Collection[int]) -> dict[int, Unlisted]:
        gradients = {id(weight.grad) for weight in self.find(torch.nn.Parameter) if weight.is_leaf}
        others = {key: each for key, each in self._objects.items() if key not in listed and key not in gradients}
        return {key: found for key, each in others.items() if (found := _describe(each, listed))}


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
