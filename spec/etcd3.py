"""What must hold of the rendezvous on etcd v3, what must come to pass, and what must be violated, under the names that
TLA+, tests and reports use for all protocols.

Each is judged on one state; the statement is its docstring.
"""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import system
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.store import Node
from rallypoint.model.etcd3.system import Config, State
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.etcd3.worker import Worker
from rallypoint.model.explorer import Check
from rallypoint.model.job import FAILED
from rallypoint.spec.liveness import Liveness
from rallypoint.spec.members import (
    members_of,
    never_at,
    never_two_versions,
    one_live_version,
    rank_unique,
    ranks_dense,
    world_agree,
    world_bounds,
)


def _document(config: Config, state: State) -> tuple[Node, Document] | None:
    return machine.find_document(config.rules, state.store.keys.nodes)


def _closed(config: Config, state: State) -> bool:
    return machine.is_closed(config.rules, state.store.keys.nodes)


# ------------------------------------------------------------------------------------------------------- invariants


def type_ok(config: Config, state: State) -> bool:
    """The document is one that a leader writes, and every node is at a line of its table."""
    try:
        _document(config, state)
    except BrokenDocumentError:
        return False
    return all(worker.pc in machine.TABLE or worker.pc in machine.ENDED for worker in state.workers)


def final_all_confirmed(config: Config, state: State) -> bool:
    """A version becomes final only when every member that is still there has confirmed this very list of members (under
    the lease that it has: after an early loss, perhaps under the one before)."""
    return not state.history.unconfirmed or state.left.lost_leases < config.budget.lost_leases


def version_never_reused(config: Config, state: State) -> bool:
    """A final version's number is higher than that of every one before."""
    return not state.history.reused


def closed_is_final(config: Config, state: State) -> bool:
    """While the run is closed, no version becomes final."""
    return not state.history.reopened


def only_members_decide(config: Config, state: State) -> bool:
    """A node that times out does not close the run, and neither does a member of a superseded version."""
    if state.left.closes == config.budget.closes and _closed(config, state):
        return False
    deciding = [worker for worker in state.workers if worker.pc == "close" and worker.outcome]
    seen = [(worker, machine.find_document(config.rules, worker.seen or ())) for worker in deciding]
    return all(
        worker.version == machine.round_number(config.rules, found[0])
        for worker, found in seen
        if found and found[1].status == docs.FINAL
    )


def failure_is_told(config: Config, state: State) -> bool:
    """No node keeps working for a job that has failed, as long as the run is closed."""
    reopened = state.left.expiries < config.budget.expiries or state.left.lost_runs < config.budget.lost_runs
    ended = [worker for worker in state.workers if worker.pc == "closed"]
    if reopened or not _closed(config, state) or all(worker.outcome != FAILED for worker in ended):
        return True
    at_work = [*members_of(state), *(worker for worker in ended if worker.version)]
    return all(system.told(config, state, worker) for worker in at_work)


def count_matches_waiters(config: Config, state: State) -> bool:
    """Once rank 0 has nothing more to tell, members are told of as many waiting nodes as there are, if there is room
    (who is about to leave, or is dead, counts until its lease ends)."""
    found = _document(config, state)
    if found is None or found[1].status != docs.FINAL or _closed(config, state):
        return True
    leader = next((worker for worker in members_of(state) if worker.id == found[1].leader), None)
    if leader is None or machine.upkeep(config.rules, leader, state.store.keys.nodes) is not None:
        return True
    leases = {lease for lease in state.store.keys.leases if not lease.endswith(machine.CLOSING_LEASE_SUFFIX)}
    version = machine.round_number(config.rules, found[0])
    waiting = {worker.lease for worker in state.workers if worker.pc == "wait" and worker.version == version} & leases
    members = {worker.lease for worker in state.workers if worker.id in found[1].members}
    full = len(found[1].members) >= config.rules.max_workers
    return found[1].waiting == 0 if full else len(waiting - members) <= found[1].waiting <= len(leases - members)


def lease_kept(config: Config, state: State) -> bool:
    """Unless a lease was lost early, or all keys, the key of each member is there as long as its version is."""
    if state.left.lost_leases < config.budget.lost_leases or state.left.lost_runs < config.budget.lost_runs:
        return True
    found = _document(config, state)
    now = None if found is None else machine.round_number(config.rules, found[0])
    inside = [worker for worker in members_of(state) if worker.version == now]
    return all(state.store.keys.get(machine.worker_key(config.rules, worker.id)) for worker in inside)


def final_stays(config: Config, state: State) -> bool:
    """A version that has members is final, until it is over."""
    found = _document(config, state)
    return (
        found is None
        or found[1].status == docs.FINAL
        or all(worker.version != machine.round_number(config.rules, found[0]) for worker in members_of(state))
    )


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "RankUnique": rank_unique,
    "RanksDense": ranks_dense,
    "WorldAgree": world_agree,
    "WorldBounds": world_bounds,
    "FinalAllConfirmed": final_all_confirmed,
    "FinalStays": final_stays,
    "OneLiveVersion": one_live_version,
    "VersionNeverReused": version_never_reused,
    "ClosedIsFinal": closed_is_final,
    "CountMatchesWaiters": count_matches_waiters,
    "LeaseKept": lease_kept,
    "OnlyMembersDecide": only_members_decide,
    "FailureIsTold": failure_is_told,
}
"""In the order of the design: types, safety of ranks and worlds, versions, closing, waiting, ends of a job."""

# --------------------------------------------------------------------------------------------------------- liveness


def _trying(worker: Worker) -> bool:
    """On the way into a version; who leaves one for the next is, too."""
    return worker.pc not in machine.ENDED and (worker.pc not in machine.BETWEEN or worker.then == "grant")


def _live(worker: Worker) -> bool:
    return _trying(worker) or worker.pc == machine.MEMBER


def _present(config: Config, state: State, worker: Worker) -> bool:
    """It tries, or is a member that is not told to rejoin: the agent of one that is may ask nothing for long."""
    return _trying(worker) or (worker.pc == machine.MEMBER and not system.told(config, state, worker))


def enough_try(config: Config, state: State) -> bool:
    """Somebody tries to join, and enough are present."""
    return (
        not _closed(config, state)
        and any(map(_trying, state.workers))
        and sum(_present(config, state, worker) for worker in state.workers) >= config.rules.min_workers
    )


def min_are_members(config: Config, state: State) -> bool:
    """Min nodes or more are members of the version that is there."""
    found = _document(config, state)
    if found is None:
        return False
    now = machine.round_number(config.rules, found[0])
    return len([worker for worker in members_of(state) if worker.version == now]) >= config.rules.min_workers


def somebody_untold(config: Config, state: State) -> bool:
    """A member whose version has lost one of its own is not told."""
    return not _closed(config, state) and any(
        not system.told(config, state, worker)
        and sum(other.version == worker.version for other in members_of(state)) < (worker.world or 0)
        for worker in members_of(state)
    )


def dead_entry(config: Config, state: State) -> bool:
    """A lease, and what it holds, belongs to nobody, or the document names somebody whom nobody is."""
    if _closed(config, state):
        return False
    if set(state.store.keys.leases) - system.held_keys(config, state.workers):
        return True
    found, alive = _document(config, state), {worker.id for worker in state.workers if _live(worker)}
    return found is not None and not {found[1].leader, *found[1].members} <= alive


LIVENESS = {
    it.name: it
    for it in (
        Liveness("EventuallyFinal", enough_try, min_are_members),
        Liveness("EventuallyTold", somebody_untold),
        Liveness("EventuallyFree", dead_entry),
        Liveness("ClosedEnds", _closed),
    )
}
"""Min nodes that keep trying become members; a member of a version that is over learns it; no dead entry stays for
ever, whether anybody is alive or not; a closed run can be used again one day."""


# ------------------------------------------------------------------------------------------------- must be violated


def _never_document(reached: Callable[[Document], bool]) -> Check:
    def holds(config: Config, state: State) -> bool:
        found = _document(config, state)
        return found is None or not reached(found[1])

    return holds


def _behind(config: Config, state: State, worker: Worker) -> bool:
    found = machine.find_document(config.rules, worker.seen or ())
    return found is not None and found[1].status == docs.FINAL


def _before_all_are_in(config: Config, state: State, worker: Worker) -> bool:
    rules = system.rules_of(config, worker)
    return len(machine.candidates(rules, worker.seen or (), worker.id)) < rules.max_workers


def _registered(config: Config, state: State, worker: Worker) -> bool:
    return state.store.keys.get(machine.worker_key(config.rules, worker.id)) is not None


def _alone(config: Config, state: State, worker: Worker) -> bool:
    """It goes on in a closed run whose leader has left."""
    return worker.version is not None and _closed(config, state) and _document(config, state) is None


NEVER: dict[str, Check] = {
    "NeverFinal": _never_document(lambda document: document.status == docs.FINAL),
    "NeverLastCall": never_at("freeze", _before_all_are_in),
    "NeverWaiting": never_at("wait", _behind),
    "NeverCounted": _never_document(lambda document: document.waiting > 0),
    "NeverThawed": never_at("thaw"),
    "NeverVoid": lambda config, state: _document(config, state) is not None or not members_of(state),
    "NeverTwoVersions": never_two_versions,
    "NeverFoundOwnKey": never_at("join", _registered),
    "NeverMismatch": never_at("mismatch"),
    "NeverOverruled": never_at("overruled"),
    "NeverFinishing": never_at("closed", _alone),
}
"""States that the checks above are about: where one is never reached, they say nothing."""
