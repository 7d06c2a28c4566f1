"""A system with leases when time is fair: what happens by itself, in which order, and whose steps cannot be put off.

May live here: which steps of ``system.steps`` remain, and the fairness class of each. Must not live here: what must
come to pass (``spec/liveness.py``).

Time passes only while nobody has anything to do: a last call and a TTL are long against a request, and
who waits whether others are alive waits until every lease of the dead has run out. A member
that is told may meet again; nobody counts on it. Faults have their budgets, and nothing makes them happen. Twin of the
formulas ``Fair`` and ``FairWithoutTtl`` of ``tla/Rendezvous.tla``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rallypoint.model.relation import Step, next_id, relation

TTLS = -1
"""The fairness class of TTLs that run out; a worker's own is its slot."""


def steps(
    config: Any, state: Any, ttls: bool, *, progress: frozenset[str], lapse: str, mark: str
) -> Iterator[tuple[int | None, Step]]:
    """For ``relation.fair_steps``. By their actions: ``progress``, what a worker does by itself; ``lapse``, a lease
    that nobody renews runs out; ``mark``, so does the TTL of what nobody need renew."""
    system = relation(config)
    possible = list(system.steps(config, state))
    awake = any(step.action in progress for step in possible)
    last_call = any(step.action == "LastCallOver" for step in possible)
    rules_of, leases = system.rules_of, system.machine.leases
    kept = {lease[0] for worker in state.workers for lease in leases(rules_of(config, worker), worker)}
    dead = any(step.action == lapse for step in possible)
    for step in possible:
        if step.action in progress:
            yield step.slot, step
        elif step.action == "OthersStay":
            if not awake and not dead:
                yield step.slot, step._replace(action="OthersHaveStayed")
        elif step.action == "LastCallOver" and not awake:
            yield step.slot, step._replace(action="LastCallEnds")
        elif step.action == lapse and ttls:
            yield TTLS, step
        elif step.action not in ("LastCallOver", lapse):
            yield None, step
    for slot, worker in enumerate(state.workers):
        if worker.pc == system.machine.MEMBER and system.told(config, state, worker):
            again = system.machine.reenter(system.rules_of(config, worker), worker, next_id(worker))
            workers = (*state.workers[:slot], again, *state.workers[slot + 1 :])
            yield None, Step("MeetAgain", slot, state._replace(workers=workers))
    if ttls and not awake and not last_call:
        for event in system.environment(config.rules, state.store, frozenset()):
            if event.action == mark and event.key not in kept:
                history = system.remember(config.rules, state.history, state.store, event.store)
                yield TTLS, Step("RunOut", None, state._replace(store=event.store, history=history))
