"""What torchrun's agent does with the result of a rendezvous. These steps are PyTorch's, whichever handler is used.

The agents first exchange the ranks of their workers. Then each one runs its workers, and finally waits at a barrier
until the other nodes have finished. The exchange and the barrier use the round's store, and wait for every member.
With our handler, that wait is aborted as soon as a member is lost (``should_abort_wait``).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from rallypoint.model.core.run import FAILED, SUCCEEDED
from rallypoint.model.dynamic.participant import MEMBER, NodeState, Worker
from rallypoint.model.dynamic.store import Round, Store, add_rank
from rallypoint.model.relation import Move

EXCHANGE: Final = "exchange"
BARRIER: Final = "barrier"

HERE: tuple[NodeState, ...] = (EXCHANGE, MEMBER, BARRIER)
"""The states of a node whose rendezvous has returned. At MEMBER, its workers are running."""

WAITS: dict[NodeState, str] = {
    EXCHANGE: "exchanging the ranks of the workers",
    BARRIER: "waiting until the other nodes have finished",
}


def arrived(store: Store, worker: Worker) -> tuple[Store, Worker]:
    """Start the exchange of ranks if the rendezvous has just returned: the agent reports how many workers it has."""
    if worker.pc != MEMBER:
        return store, worker
    keys = _round(store, worker)
    reported = keys._replace(here=add_rank(keys.here, worker.rank or 0))
    return store.with_round(reported), replace(worker, pc=EXCHANGE)


def _round(store: Store, worker: Worker) -> Round:
    return store.of_round(worker.version or 0)


def moves(its: Any, rules: Any, store: Store, worker: Worker, in_vain: bool) -> Iterator[Move]:
    """Yield the steps of a member's agent.

    ``its`` is the module with the node's state machine. ``in_vain`` says that the handler aborts the agent's wait.
    """
    keys = _round(store, worker)
    world_size = worker.world or 0
    if worker.pc == EXCHANGE:
        # Rank 0 waits for the reports of all agents, and assigns the ranks. The others wait for that.
        can_start = keys.numbered if worker.rank else set(range(world_size)).issubset(keys.here)
        if not store.away and can_start:
            yield Move("StartWorkers", store.with_round(keys._replace(numbered=True)), replace(worker, pc=MEMBER))
        elif in_vain:
            yield Move("BreakOff", store, rules.mark_for_rejoin(replace(worker, pc=MEMBER)))
    elif worker.pc == BARRIER:
        if not store.away and len(keys.done) >= world_size:  # PyTorch's barrier only counts, and checks no ranks.
            yield Move("End", store, its.start_closing(worker, SUCCEEDED))
        elif in_vain:
            yield Move("BreakOff", store, its.start_closing(worker, SUCCEEDED))
    else:
        yield Move("Rejoin", store, its.reenter(rules, worker, worker.id), cost="rejoins")
        yield Move("FailForGood", store, its.start_closing(worker, FAILED), cost="failures")
        if not store.away:
            after = store.with_round(keys._replace(done=add_rank(keys.done, worker.rank or 0)))
            yield Move("Finish", after, replace(worker, pc=BARRIER), cost="finishes")
