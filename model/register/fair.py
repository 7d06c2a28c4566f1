"""Fairness for the register: etcd answers each client's requests. Calls and faults need never happen."""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model import relation
from rallypoint.model.register.operation import TABLE
from rallypoint.model.register.system import Config, State
from rallypoint.model.relation import Step

_REQUESTS = frozenset(row.action for row in TABLE.values())


def steps(config: Config, state: State, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Yield each step with its fairness class, as ``relation.fair_steps`` describes it."""
    for step in relation.steps(config, state):
        yield step.slot if step.action in _REQUESTS else None, step
