"""Fairness for the liveness checks of the dynamic rendezvous. A timer fires only when no node can take a step.

This module says which steps of ``system.steps`` remain, and who must eventually take each. The properties that must
then hold are in ``spec/dynamic.py``.
"""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import system
from rallypoint.model.dynamic.system import Config, State, Step
from rallypoint.model.dynamic.worker import MEMBER, Worker
from rallypoint.model.relation import with_worker

TIMED = {"LastCallOver": "LastCallEnds", "OthersStay": "OthersHaveStayed"}
"""The steps that a timer causes, and their names under fairness. A timer is long compared with a request."""
STORE = -1
"""The fairness class of a store that hangs, which must eventually answer again. A node's class is its slot."""


def has_not_started(state: State, worker: Worker) -> bool:
    """Return whether the node has done nothing yet. Nothing forces such a node to start."""
    return worker.id not in state.store.document.beating and worker == system.machine_of(worker.id).fresh(worker.id)


def max_round(config: Config) -> int:
    """Return the highest round number that has a cause: each arrival, departure or fault may start one round."""
    budget = config.budget
    arrivals = config.workers - 1 + budget.restarts + budget.pauses
    departures = budget.crashes + budget.pauses + budget.deadlines
    return arrivals + departures + budget.rejoins + budget.lost_runs + budget.hangs


def steps(config: Config, state: State, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Yield each step with its fairness class. That is None for a fault or a free choice, which need never happen.

    Our nodes' timers fire only when no node can take a step. Without ``ttls``, they fire only in the first round. If no
    such timer is running either, the waits of PyTorch's nodes time out.
    """
    possible = [*system.steps(config, state), *_rejoin_steps(config, state)]
    untimed = [(_fairness_class(state, step), step) for step in possible if step.action not in TIMED]
    yield from untimed
    if any(fairness_class is not None for fairness_class, _ in untimed):
        return
    may_use_timers = ttls or state.store.document.round == 0
    timed = [step for step in possible if step.action in TIMED and may_use_timers]
    for step in timed:
        yield step.slot, step._replace(action=TIMED[step.action])
    if not timed:
        yield from _pytorch_timeouts(config, state)


def _rejoin_steps(config: Config, state: State) -> Iterator[Step]:
    """Let each member that is told to join again do so, at no cost.

    That stops above ``max_round``, so that a run which starts rounds forever stays finite and is reported.
    """
    if state.store.away or state.store.document.round > max_round(config):
        return
    for slot, worker in enumerate(state.workers):
        if worker.pc == MEMBER and worker.id not in state.store.silent and system.told(config, state, worker):
            rejoining = system.machine_of(worker.id).reenter(system.rules_of(config, worker), worker, worker.id)
            yield Step("MeetAgain", slot, with_worker(state, slot, rejoining))


def _fairness_class(state: State, step: Step) -> int | None:
    """Return who must eventually take this step. Nobody must take one that costs budget, or that starts a node."""
    if step.state.left != state.left:
        return None
    if step.slot is None:
        return STORE
    return None if has_not_started(state, state.workers[step.slot]) else step.slot


def _pytorch_timeouts(config: Config, state: State) -> Iterator[tuple[int | None, Step]]:
    """Yield the timeouts of PyTorch's nodes, which cost no budget here. A standby never times out."""
    for slot, worker in enumerate(state.workers):
        is_standby = worker.id in state.store.document.spares
        if not docs.is_pytorch_node(worker.id) or is_standby or has_not_started(state, worker):
            continue
        for move in system.moves(config, state.store, worker):
            if move.action == "TimeOut":
                yield slot, Step("TimesOut", slot, with_worker(state, slot, move.worker))
