"""Gives all workers of a round the same state. Every rank calls the same methods of the script's objects."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from rallypoint.impl.rounds import transfer
from rallypoint.impl.rounds.comparison import find_difference, list_unequal
from rallypoint.impl.rounds.digests import digest_leaves, is_dense, list_leaves
from rallypoint.impl.rounds.groups import Groups
from rallypoint.impl.rounds.state import State, StateError
from rallypoint.impl.rounds.tracker import Legacy
from rallypoint.model.workers.handover import HandoverPlan

UNEQUAL = (
    "the state's {name!r} differs between ranks 0 and {rank} after the hand-over, at {key}. Either its load_state_dict "
    "does not restore all that its state_dict returns, or the ranks had drifted apart before. "
    "If the difference does no harm, pass the name to rounds in may_differ"
)
DEVICE_GENERATOR_BYTES = 16


def choose_first_entries(state: State, groups: Groups) -> list[str]:
    """Return the entries that rank 0 must send if nobody holds a state.

    As in plain DDP, nothing is loaded without need, and each rank keeps its own loaders and random generators.
    """
    values = state.read_all_but_loaders()
    snapshots = {name: transfer.take_snapshot(each) for name, each in values.items() if not _is_generator(each)}
    digests = {name: digest_leaves(list_leaves(each)) for name, each in snapshots.items()}
    return [name for name in list_unequal(digests, groups) if name in values]


def refuse_other_entries(state: State, groups: Groups) -> None:
    if names := list_unequal(dict.fromkeys(state.objects, 0), groups):
        raise ValueError(f"the ranks have passed different states to rounds: only some have {names}")


def copy_entries(read: Callable[[], Mapping[str, Any]], plan: HandoverPlan, groups: Groups) -> dict[str, Any]:
    """Return what this rank must load. A holder gets that from ``read``, and any other rank from the source."""
    rank = dist.get_rank()
    snapshot = None if rank in plan.receivers else transfer.take_snapshot(read(), is_sent=True)
    if plan.receivers:
        if snapshot and rank == plan.source:
            transfer.send(snapshot, groups.device)
        else:
            received = transfer.receive(plan.source, groups.device, is_needed=snapshot is None)
            snapshot = snapshot or received
        groups.vote(wants_to_leave=False)
    assert snapshot is not None
    return dict(snapshot.unpack())


def compare_states(state: State, groups: Groups, step: int, legacy: Legacy | None) -> None:
    """Compare every value. The loaders are compared at the first commit.

    A single rank could not know which of its numbers differ from rank to rank, so then only tensors count.
    """
    differing, was_alone = (legacy.progress.differing, legacy.world_size == 1) if legacy else ((), True)
    leaves = state.list_compared(state.read_all_but_loaders()).items()
    compared = {path: leaf for path, leaf in leaves if path[0] not in differing and (is_dense(leaf) or not was_alone)}
    if difference := find_difference(compared, groups, step):
        (name, *keys), rank = difference
        raise StateError(UNEQUAL.format(name=name, rank=rank, key=keys or "its top level"))


def _is_generator(value: object) -> bool:
    """Is this the state of a random generator of PyTorch, Python or NumPy, with no weights beside it?"""
    leaves = [leaf for _, leaf in list_leaves(value)]
    tensors = list(filter(is_dense, leaves))
    sizes = torch.get_rng_state().numel(), DEVICE_GENERATOR_BYTES
    return not any(each.is_floating_point() for each in tensors) and (
        any(each.dtype == torch.uint8 and each.numel() in sizes for each in tensors)
        or any(isinstance(leaf, list) and len(leaf) == len(random.getstate()[1]) for leaf in leaves)
        or any(isinstance(leaf, str) and leaf in ("MT19937", "PCG64") for leaf in leaves)
    )
