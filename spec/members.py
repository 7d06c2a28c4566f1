"""What must hold of the members of a version, in the same words on both of etcd's APIs."""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from typing import Any

from rallypoint.model.explorer import Check
from rallypoint.model.relation import relation


def members_of(state: Any) -> list[Any]:
    return [worker for worker in state.workers if worker.pc == "member"]


def rank_unique(config: Any, state: Any) -> bool:
    """No two members of one version share a rank."""
    held = [(worker.version, worker.rank) for worker in members_of(state)]
    return len(held) == len(set(held))


def ranks_dense(config: Any, state: Any) -> bool:
    """Ranks are 0 .. world size - 1."""
    return all(worker.rank in range(worker.world or 0) for worker in members_of(state))


def world_agree(config: Any, state: Any) -> bool:
    """All members of a version report the same world size."""
    return all(a.world == b.world for a, b in combinations(members_of(state), 2) if a.version == b.version)


def world_bounds(config: Any, state: Any) -> bool:
    """min <= world size <= max."""
    sizes = ((relation(config).rules_of(config, worker), worker.world or 0) for worker in members_of(state))
    return all(rules.min_workers <= world <= rules.max_workers for rules, world in sizes)


def one_live_version(config: Any, state: Any) -> bool:
    """At most one version has members that believe in it; a member of any other is told when it asks."""
    members = members_of(state)
    newest = max((worker.version or 0 for worker in members), default=0)
    return all(worker.version == newest or relation(config).told(config, state, worker) for worker in members)


def never_two_versions(config: Any, state: Any) -> bool:
    return len({worker.version for worker in members_of(state)}) < 2


def never_at(pc: str, reached: Callable[[Any, Any, Any], bool] = lambda *_: True) -> Check:
    """No node stands at this line, with ``reached(config, state, node)``."""
    return lambda config, state: not any(worker.pc == pc and reached(config, state, worker) for worker in state.workers)
