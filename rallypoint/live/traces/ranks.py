"""Checks the ranks and world sizes that ``next_rendezvous`` has returned to the nodes of a run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rallypoint.live.traces.record import Met


def find_rank_violations(
    sizes: tuple[int, int], number: int | str, one: Met, before: Iterable[tuple[int | str, Met]]
) -> Iterator[tuple[str, str]]:
    """Yield each invariant that the result ``one`` of node ``number`` violates, with a description.

    ``sizes`` is the minimum and the maximum of nodes. ``before`` has the earlier results, each with its node's number.
    """
    what = f"node {number} joined version {one.version} as rank {one.rank} of {one.world}"
    if not sizes[0] <= one.world <= sizes[1]:
        yield "WorldBounds", f"{what}, not of {sizes[0]} to {sizes[1]}"
    if not 0 <= one.rank < one.world:
        yield "RanksDense", what
    for other, theirs in before:
        if theirs.version != one.version:
            continue
        if theirs.rank == one.rank:
            yield "RankUnique", f"{what}, and so did node {other}"
        if theirs.world != one.world:
            yield "WorldAgree", f"{what}, node {other} as one of {theirs.world}"
        if theirs.address != one.address:
            yield "OneAddress", f"{what} at {one.address}, node {other} at {theirs.address}"
