"""Checks the ranks and world sizes that ``next_rendezvous`` has returned to the nodes of a run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rallypoint.testing.traces.record import Met


def find_rank_violations(
    sizes: tuple[int, int], number: int | str, one: Met, before: Iterable[tuple[int | str, Met]]
) -> Iterator[tuple[str, str]]:
    """Yield each invariant that the result ``one`` of node ``number`` violates, with a description.

    ``sizes`` is the minimum and the maximum of nodes. ``before`` has the earlier results, each with its node's number.
    """
    what = f"node {number} has joined round {one.version} as rank {one.rank} of {one.world}"
    if not sizes[0] <= one.world <= sizes[1]:
        yield "WorldBounds", f"expected a world size of {sizes[0]} to {sizes[1]}, but {what}"
    if not 0 <= one.rank < one.world:
        yield "RanksDense", f"expected a rank from 0 to {one.world - 1}, but {what}"
    for other, theirs in before:
        if theirs.version != one.version:
            continue
        if theirs.rank == one.rank:
            yield "RankUnique", f"expected unique ranks, but {what}, and so has node {other}"
        if theirs.world != one.world:
            yield "WorldAgree", f"expected one world size, but {what}, and node {other} as one of {theirs.world}"
        if theirs.address != one.address:
            yield (
                "OneAddress",
                f"expected one address, but {what} at {one.address}, and node {other} at {theirs.address}",
            )
