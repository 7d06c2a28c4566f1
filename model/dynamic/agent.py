"""What torchrun's agent does with a rendezvous: it numbers its workers, watches them, and waits for the others' end.

May live here: the agent's steps, which are PyTorch's with every handler. Must not live here: what a node decides
(``worker.py``, ``pytorch.py``).

Both the exchange of ranks and the barrier at the end go over the store that the handler has returned, and wait for all
members. ``should_abort_wait`` lets an agent go on: with our handler as soon as a peer is lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from rallypoint.model.dynamic.store import Round, Store, add_rank
from rallypoint.model.dynamic.worker import MEMBER, Worker
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.relation import Move

EXCHANGE, BARRIER = "exchange", "barrier"
"""Where a member is while its agent waits for the others; with workers it is at ``MEMBER``."""
HERE = (EXCHANGE, MEMBER, BARRIER)
WAITS = {EXCHANGE: "exchanging the ranks of the workers", BARRIER: "waiting until the other nodes have finished"}


def arrived(store: Store, worker: Worker) -> tuple[Store, Worker]:
    """The handler has returned: the agent says how many workers it is about to start, and waits for their ranks."""
    if worker.pc != MEMBER:
        return store, worker
    now = _round(store, worker)
    return store.with_round(now._replace(here=add_rank(now.here, worker.rank or 0))), replace(worker, pc=EXCHANGE)


def _round(store: Store, worker: Worker) -> Round:
    return store.of_round(worker.version or 0)


def moves(its: Any, rules: Any, store: Store, worker: Worker, in_vain: bool) -> Iterator[Move]:
    """The steps of a member's agent. ``its``: the node's machine. ``in_vain``: what the agent waits for will not
    come, and the handler's store says so."""
    now, everybody = _round(store, worker), set(range(worker.world or 0))
    if worker.pc == EXCHANGE:
        if not store.away and (now.numbered if worker.rank else everybody.issubset(now.here)):
            yield Move("StartWorkers", store.with_round(now._replace(numbered=True)), replace(worker, pc=MEMBER))
        elif in_vain:
            yield Move("BreakOff", store, rules.mark_for_rejoin(replace(worker, pc=MEMBER)))
    elif worker.pc == BARRIER:
        if not store.away and len(now.done) >= len(everybody):  # PyTorch's barrier only counts
            yield Move("End", store, its.start_closing(worker, SUCCEEDED))
        elif in_vain:
            yield Move("BreakOff", store, its.start_closing(worker, SUCCEEDED))
    else:
        yield Move("Rejoin", store, its.reenter(rules, worker, worker.id), "rejoins")
        yield Move("FailForGood", store, its.start_closing(worker, FAILED), "failures")
        if not store.away:
            after = store.with_round(now._replace(done=add_rank(now.done, worker.rank or 0)))
            yield Move("Finish", after, replace(worker, pc=BARRIER), "finishes")
