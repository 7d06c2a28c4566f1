"""Fairness for the liveness checks of both etcd protocols. A timer fires only when no node can take a step.

A last call and a TTL are long compared with a request, so time passes only while all nodes wait. A node that checks
whether others are alive also outwaits the leases of the dead. A member that is told to join again may do so, but
nothing relies on it. Faults keep their budgets, and need never happen.

The formulas ``Fair`` and ``FairWithoutTtl`` in ``tla/Rendezvous.tla`` say the same. ``spec/liveness.py`` checks the
properties that must then hold.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rallypoint.model.relation import Step, next_id, relation, with_worker

TTLS = -1
"""The fairness class of the steps in which a TTL runs out. The class of a node's own steps is its slot."""


def steps(
    config: Any, state: Any, ttls: bool, *, progress: frozenset[str], lapse: str, mark: str
) -> Iterator[tuple[int | None, Step]]:
    """Yield each step with its fairness class, as ``relation.fair_steps`` describes it.

    The keywords name a protocol's actions. ``progress`` has those that a node takes by itself. ``lapse`` is the expiry
    of a lease that nobody renews, and ``mark`` is the expiry of the document or of the closed marker.
    """
    system = relation(config)
    possible = list(system.steps(config, state))
    node_can_step = any(step.action in progress for step in possible)
    in_last_call = any(step.action == "LastCallOver" for step in possible)
    has_dead_lease = any(step.action == lapse for step in possible)
    for step in possible:
        if step.action in progress:
            yield step.slot, step
        elif step.action == "OthersStay":
            if not node_can_step and not has_dead_lease:
                yield step.slot, step._replace(action="OthersHaveStayed")
        elif step.action == "LastCallOver":
            if not node_can_step:
                yield step.slot, step._replace(action="LastCallEnds")
        elif step.action == lapse:
            if ttls:
                yield TTLS, step
        else:
            yield None, step
    for slot, worker in enumerate(state.workers):
        if worker.pc == system.machine.MEMBER and system.told(config, state, worker):
            rejoining = system.machine.reenter(system.rules_of(config, worker), worker, next_id(worker))
            yield None, Step("MeetAgain", slot, with_worker(state, slot, rejoining))
    if ttls and not node_can_step and not in_last_call:
        yield from _unrenewed_expiries(config, state, mark)


def _unrenewed_expiries(config: Any, state: Any, action: str) -> Iterator[tuple[int, Step]]:
    """Let the document or the closed marker expire at no cost, unless a node renews it."""
    system = relation(config)
    renewed = {
        key for worker in state.workers for key, *_ in system.machine.leases(system.rules_of(config, worker), worker)
    }
    for event in system.environment(config.rules, state.store, frozenset()):
        if event.action == action and event.key not in renewed:
            history = system.remember(config.rules, state.history, state.store, event.store)
            yield TTLS, Step("RunOut", None, state._replace(store=event.store, history=history))
