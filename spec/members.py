"""The properties of members and stopped nodes that several protocols share."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import combinations, product
from typing import Any

from rallypoint.model.explorer import Check
from rallypoint.model.relation import address_of, relation


def members_of(state: Any) -> list[Any]:
    """Return the nodes whose rendezvous has returned."""
    return [worker for worker in state.workers if worker.pc == "member"]


def rank_unique(config: Any, state: Any) -> bool:
    """No two members of one round have the same rank."""
    places = [(worker.version, worker.rank) for worker in members_of(state)]
    return len(places) == len(set(places))


def ranks_dense(config: Any, state: Any) -> bool:
    """Every member's rank is between 0 and its world size minus 1."""
    return all(worker.rank in range(worker.world or 0) for worker in members_of(state))


def world_agree(config: Any, state: Any) -> bool:
    """All members of one round have the same world size."""
    return all(a.world == b.world for a, b in combinations(members_of(state), 2) if a.version == b.version)


def world_bounds(config: Any, state: Any) -> bool:
    """Every member's world size is between its minimum and its maximum."""
    sizes = ((relation(config).rules_of(config, worker), worker.world or 0) for worker in members_of(state))
    return all(rules.min_workers <= world <= rules.max_workers for rules, world in sizes)


def have_address_of_rank0(config: Any, members: list[Any]) -> bool:
    """Return whether each of these members has the address of another exactly if that is the rank 0 of its round."""
    return all(
        (worker.address == address_of(other)) == (config.addresses and other.rank == 0)
        for worker, other in product(members, repeat=2)
        if worker.version == other.version
    )


def one_live_version(config: Any, state: Any) -> bool:
    """Only the members of the latest round go on working. A member of any earlier round is told to join again."""
    members = members_of(state)
    newest = max((worker.version or 0 for worker in members), default=0)
    return all(worker.version == newest or relation(config).told(config, state, worker) for worker in members)


def stops_have_causes(config: Any, state: Any, stops: Sequence[str], *, is_ending: bool, is_mismatch: bool) -> bool:
    """Return whether there is a cause for each of the ``stops``, which name the states in which nodes end.

    Each crash and each timeout stops only one node. ``is_ending`` says whether a node has chosen to end the run, and
    ``is_mismatch`` whether the nodes' settings differ.
    """
    has_cause = {
        "crashed": stops.count("crashed") <= config.budget.crashes - state.left.crashes,
        "timed_out": stops.count("timed_out") <= config.budget.deadlines - state.left.deadlines,
        "closed": is_ending,
        "overruled": is_ending,
        "mismatch": is_mismatch,
    }
    return all(has_cause.get(stop, False) for stop in stops)


def have_different_bounds(config: Any, state: Any) -> bool:
    """Return whether two nodes were started with different ``--nnodes``."""
    rules = [relation(config).rules_of(config, worker) for worker in state.workers]
    return len({(each.min_workers, each.max_workers) for each in rules}) > 1


def spends(before: Any, after: Any, kinds: Collection[str]) -> bool:
    """Return whether a step uses up a fault or a choice of one of these kinds."""
    return any(getattr(after.left, kind) < getattr(before.left, kind) for kind in kinds)


def changed_nodes(before: Any, after: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each node that a step changes, as it is before and after the step."""
    return ((old, new) for old, new in zip(before.workers, after.workers, strict=True) if old is not new and old != new)


def can_progress(config: Any, state: Any, progress: Collection[str]) -> bool:
    """Return whether some node can take one of these actions."""
    moves = (move for worker in state.workers for move in relation(config).moves(config, state.store, worker))
    return any(move.action in progress for move in moves)


def is_undisturbed(results: Mapping[str, int | bool], waiting: int) -> bool:
    """Return whether a member's calls tell it of nothing but this many waiting nodes."""
    is_alarmed = results["is_round_over"] or results["should_abort_wait"] or results["is_closed"]
    return results["num_nodes_waiting"] == waiting and bool(results["shutdown_closes"]) and not is_alarmed


def is_told_to_stop(results: Mapping[str, int | bool]) -> bool:
    """Return whether a member's calls tell it that its round is over, and that its peers will not come."""
    return bool(results["is_round_over"] and results["should_abort_wait"])


def never_two_versions(config: Any, state: Any) -> bool:
    """No two members belong to different rounds."""
    return len({worker.version for worker in members_of(state)}) < 2


def never_at(pc: str, reached: Callable[[Any, Any, Any], bool] = lambda *_: True) -> Check:
    """Return the check that no node is in the state ``pc`` while ``reached(config, state, node)`` holds."""
    return lambda config, state: not any(worker.pc == pc and reached(config, state, worker) for worker in state.workers)
