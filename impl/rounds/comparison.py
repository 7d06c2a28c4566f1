"""Compares the states of a round's ranks. All ranks must call these functions together, and get the same result."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, TypeVar

import torch

from rallypoint.impl.rounds.digests import FLOATS, Path, digest_leaf, is_dense
from rallypoint.impl.rounds.groups import Groups

ROUNDING_UNITS = 8
Key = TypeVar("Key")


def list_unequal(digests: Mapping[Key, int], groups: Groups) -> list[Key]:
    """Return the keys that have another digest on some rank, or are missing there."""
    reference = groups.share(dict(digests), 0)
    mine = [key for key in {**reference, **digests} if reference.get(key) != digests.get(key)]
    return list(dict.fromkeys(key for keys in groups.gather_objects(mine) for key in keys))


def find_difference(leaves: Mapping[Path, Any], groups: Groups, steps: int) -> tuple[Path, int] | None:
    """Return a leaf and a rank that differ from rank 0 by more than the rounding of so many steps explains."""
    for path in list_unequal({path: digest_leaf(leaf) for path, leaf in leaves.items()}, groups):
        mine = leaf.detach().cpu().clone() if is_dense(leaf := leaves.get(path)) else leaf
        verdicts = groups.gather([_is_close(mine, groups.share(mine, 0), steps)])
        if [False] in verdicts:
            return path, verdicts.index([False])
    return None


def _is_close(mine: Any, reference: Any, steps: int) -> bool:
    """Processors of different makes round differently, and plain DDP trains well on them."""
    if not (is_dense(mine) and is_dense(reference) and mine.dtype == reference.dtype and mine.dtype in FLOATS):
        return digest_leaf(mine) == digest_leaf(reference)
    unit = min(torch.finfo(mine.dtype).eps, torch.finfo(torch.float32).eps)
    tolerance = (ROUNDING_UNITS + math.sqrt(steps)) * unit * float(reference.nan_to_num(0, 0, 0).abs().max())
    return mine.shape == reference.shape and torch.allclose(mine, reference, rtol=0, atol=tolerance, equal_nan=True)
