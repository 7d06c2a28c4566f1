"""Records what ``next_rendezvous`` returns to an agent, and finds out which of these results belong to one round.

PyTorch's interface names no round, but it gives all members of a round one store. So each call adds a random number to
a counter in that store, and the next member finds the sum there. rallypoint's handlers tell the number of their round,
so their jobs send no further request.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from rallypoint.testing.cluster import Join

COUNTER = "rallypoint/testing/joins"
INCREMENT_BITS = 40


def record_joins(handler: Any, node: str, clock: Callable[[], float], record: Callable[[Join], object]) -> None:
    """Make the handler pass each result of its ``next_rendezvous`` to ``record``."""
    next_rendezvous = handler.next_rendezvous

    def call(*arguments: object) -> Any:
        called_at = clock()
        info = next_rendezvous(*arguments)
        host, port = info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port
        join = Join(node, called_at, clock(), int(info.rank), int(info.world_size), str(host), int(port))
        try:
            if handler.get_backend().startswith("rallypoint"):
                join = replace(join, round=handler.rendezvous.round_number)
            else:  # An error ends the agent, as it would at the agent's own request that comes next.
                total = info.store.add(COUNTER, increment := 1 + secrets.randbits(INCREMENT_BITS))
                join = replace(join, counter_before=total - increment, counter_after=total)
        finally:
            record(join)
        return info

    handler.next_rendezvous = call


def number_rounds(joins: Sequence[Join]) -> list[Join]:
    """Return each join with the number of its round. Those that have used one store get the same number."""
    by_counter = {join.counter_after: join for join in joins if join.counter_after}
    numbers: dict[Join, int] = {}

    def find_number(join: Join) -> int:
        while join.counter_before in by_counter:
            join = by_counter[join.counter_before]
        return numbers.setdefault(join, len(numbers) + 1)

    return [join if join.round is not None else replace(join, round=find_number(join)) for join in joins]
