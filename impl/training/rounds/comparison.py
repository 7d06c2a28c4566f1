"""Compares the states of a round's ranks. All ranks must call these functions together, and get the same result."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, TypeVar

import torch

from rallypoint.impl.training.rounds.digests import FLOATS, Path, digest_leaf, is_dense
from rallypoint.impl.training.rounds.groups import Groups

ROUNDING_UNITS = 8
Key = TypeVar("Key")


def list_unequal(digests: Mapping[Key, int], groups: Groups, source: int = 0) -> dict[Key, list[int]]:
    """Return the keys that have another digest on some ranks than on ``source``, or are missing, with these ranks."""
    reference = groups.share(dict(digests), source)
    mine = [key for key in {**reference, **digests} if reference.get(key) != digests.get(key)]
    unequal: dict[Key, list[int]] = {}
    for rank, keys in enumerate(groups.gather_objects(mine)):
        for key in keys:
            unequal.setdefault(key, []).append(rank)
    return unequal


def find_difference(leaves: Mapping[Path, Any], groups: Groups, steps: int) -> tuple[Path, int] | None:
    """Return a leaf and a rank that differ from rank 0 by more than the rounding of so many steps explains."""
    for path in list_unequal({path: digest_leaf(leaf) for path, leaf in leaves.items()}, groups):
        if ranks := list_distant_ranks(leaves.get(path), groups, steps):
            return path, ranks[0]
    return None


def list_distant_ranks(leaf: Any, groups: Groups, steps: int, source: int = 0) -> list[int]:
    """Return the ranks whose leaf differs from that of ``source`` by more than rounding."""
    mine = leaf.detach().cpu().clone() if is_dense(leaf) else leaf
    verdicts = groups.gather([_is_close(mine, groups.share(mine, source), steps)])
    return [rank for rank, (is_close,) in enumerate(verdicts) if not is_close]


def _is_close(mine: Any, reference: Any, steps: int) -> bool:
    """Return whether two leaves are equal, up to the rounding errors of so many steps.

    Processors of different makes round differently, and plain DDP trains well on them.
    """
    if not (is_dense(mine) and is_dense(reference) and mine.dtype == reference.dtype and mine.dtype in FLOATS):
        return digest_leaf(mine) == digest_leaf(reference)
    unit = min(torch.finfo(mine.dtype).eps, torch.finfo(torch.float32).eps)
    tolerance = (ROUNDING_UNITS + math.sqrt(steps)) * unit * float(reference.nan_to_num(0, 0, 0).abs().max())
    return mine.shape == reference.shape and torch.allclose(mine, reference, rtol=0, atol=tolerance, equal_nan=True)
