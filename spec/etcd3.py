"""The properties of the rendezvous on etcd v3, under the names that TLA+, the tests and the reports use.

``INVARIANTS`` must hold in every state, and ``ACTION_PROPERTIES`` for every step. Their docstrings are the statements
that reports show. ``LIVENESS`` has the conditions that must not last forever. Each check in ``NEVER`` must be violated,
which shows that the search reaches the states that the other properties are about.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from rallypoint.model.core.run import FAILED
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import fair, system
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.participant import CLOSING, NodeState, StoredDocument, closed_marker
from rallypoint.model.etcd3.system import Config, State
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.etcd3.worker import Worker
from rallypoint.model.explorer import ActionProperty, Check
from rallypoint.spec.liveness import Liveness
from rallypoint.spec.members import (
    can_progress,
    changed_nodes,
    have_address_of_rank0,
    have_different_bounds,
    is_told_to_stop,
    is_undisturbed,
    members_of,
    never_at,
    never_two_versions,
    one_live_version,
    rank_unique,
    ranks_dense,
    spends,
    stops_have_causes,
    world_agree,
    world_bounds,
)

WATCHING: tuple[NodeState, ...] = ("wait", "foreign", "gather", "look")
"""The states in which a node's request can block."""


def _document(config: Config, state: State) -> StoredDocument | None:
    return machine.find_document(config.rules, state.store.keys.nodes)


def _current_members(config: Config, state: State) -> list[Worker]:
    """Return the members of the round that the document describes."""
    found = _document(config, state)
    if found is None:
        return []
    version = machine.round_number(config.rules, found.entry)
    return [worker for worker in members_of(state) if worker.version == version]


def _closed(config: Config, state: State) -> bool:
    return machine.is_closed(config.rules, state.store.keys.nodes)


# ------------------------------------------------------------------------------------------------------- invariants


def type_ok(config: Config, state: State) -> bool:
    """The document is valid, and every node is in a state that its table has."""
    try:
        _document(config, state)
    except BrokenDocumentError:
        return False
    return all(worker.pc in machine.TABLE or worker.pc in machine.ENDED for worker in state.workers)


def address_of_rank0(config: Config, state: State) -> bool:
    """The address that a member gets with the final document is that of its round's rank 0."""
    return have_address_of_rank0(config, members_of(state))


def final_all_confirmed(config: Config, state: State) -> bool:
    """A round becomes final only when every member that is still registered has confirmed its list of members.

    This is not required once a lease has expired early or a grant is late, because a node may then have confirmed
    under its previous lease.
    """
    left, budget = state.left, config.budget
    return (
        not state.history.unconfirmed or left.lost_leases < budget.lost_leases or left.late_grants < budget.late_grants
    )


def version_never_reused(config: Config, state: State) -> bool:
    """Every final round has a higher number than all final rounds before it."""
    return not state.history.reused


def closed_is_final(config: Config, state: State) -> bool:
    """No round becomes final while the run is closed."""
    return not state.history.reopened


def only_members_decide(config: Config, state: State) -> bool:
    """A node that times out does not close the run, and neither does a member of a superseded round."""
    if state.left.closes == config.budget.closes and _closed(config, state):
        return False  # The run is closed, although no node has chosen to close it.
    for worker in state.workers:
        if worker.pc != "close" or not worker.outcome:
            continue
        seen = machine.find_document(config.rules, worker.seen or ())
        if (
            seen
            and seen.document.status == docs.FINAL
            and worker.version != machine.round_number(config.rules, seen.entry)
        ):
            return False
    return True


def failure_is_told(config: Config, state: State) -> bool:
    """While the run is closed, no node keeps working for a job that has failed."""
    may_have_reopened = state.left.expiries < config.budget.expiries or state.left.lost_runs < config.budget.lost_runs
    ended = [worker for worker in state.workers if worker.pc == "closed"]
    if may_have_reopened or not _closed(config, state) or all(worker.outcome != FAILED for worker in ended):
        return True
    at_work = [*members_of(state), *(worker for worker in ended if worker.version)]
    return all(system.told(config, state, worker) for worker in at_work)


def _waiters(config: Config, state: State) -> list[Worker]:
    """Return the nodes that wait for the document's round, if that is final."""
    found = _document(config, state)
    if found is None or found.document.status != docs.FINAL:
        return []
    version = machine.round_number(config.rules, found.entry)
    return [worker for worker in state.workers if worker.pc == "wait" and worker.version == version]


def count_matches_waiters(config: Config, state: State) -> bool:
    """Once rank 0 has nothing left to write, the document counts the waiting nodes, or none if the round is full.

    A node that is dead or about to leave may count until its lease ends.
    """
    found = _document(config, state)
    if found is None or found.document.status != docs.FINAL or _closed(config, state):
        return True
    document = found.document
    leader = next((worker for worker in members_of(state) if worker.id == document.leader), None)
    if leader is None or machine.upkeep(config.rules, leader, state.store.keys.nodes) is not None:
        return True
    if len(document.members) >= config.rules.max_workers:
        return document.waiting == 0
    member_leases = {worker.lease for worker in state.workers if worker.id in document.members}
    node_leases = {lease for lease in state.store.keys.leases if not lease.endswith(machine.CLOSING_LEASE_SUFFIX)}
    other_leases = node_leases - member_leases
    waiting_leases = {worker.lease for worker in _waiters(config, state) if _registered(config, state, worker)}
    return len(other_leases & waiting_leases) <= document.waiting <= len(other_leases)


def lease_kept(config: Config, state: State) -> bool:
    """Every member of the current round is registered, unless a lease has expired early or etcd has lost its keys."""
    if state.left.lost_leases < config.budget.lost_leases or state.left.lost_runs < config.budget.lost_runs:
        return True
    return all(_registered(config, state, worker) for worker in _current_members(config, state))


def final_stays(config: Config, state: State) -> bool:
    """A round that has members stays final until it is deleted."""
    found = _document(config, state)
    return found is None or found.document.status == docs.FINAL or not _current_members(config, state)


def _destination(worker: Worker) -> str:
    return worker.then if worker.pc == "leave" else worker.pc


def stop_has_cause(config: Config, state: State) -> bool:
    """A node stops trying only after its crash or its timeout, because the run is ended, or for other settings."""
    ends = (_destination(worker) for worker in state.workers if not _live(worker))
    stops = ["closed" if end in CLOSING else end for end in ends]
    is_ending = _is_closing_requested(config, state)
    is_mismatch = "mismatch" in stops and have_different_bounds(config, state)
    return stops_have_causes(config, state, stops, is_ending=is_ending, is_mismatch=is_mismatch)


def _final_round(config: Config, state: State) -> int | None:
    """Return the number of the document's round if that is final, and otherwise None."""
    found = _document(config, state)
    return machine.round_number(config.rules, found.entry) if found and found.document.status == docs.FINAL else None


def _outcome(config: Config, state: State) -> str | None:
    """Return the outcome with which the run is closed, or None if it is open."""
    marker = closed_marker(config.rules, state.store.keys.nodes)
    return None if marker is None else marker.outcome


def _takes_part(document: Document, worker: Worker) -> bool:
    return worker.id in document.members and worker.lease == worker.id and _live(worker)


def is_healthy(config: Config, state: State) -> bool:
    """Return whether an open run's round is final, and each member is alive, is not leaving, and has its key."""
    found = _document(config, state)
    if found is None or found.document.status != docs.FINAL or _closed(config, state):
        return False
    taking_part = (worker for worker in state.workers if _takes_part(found.document, worker))
    return sum(_registered(config, state, worker) for worker in taking_part) == len(found.document.members)


def answers_are_true(config: Config, state: State) -> bool:
    """A member of a healthy round is told only of waiting nodes. One whose job has failed or left it must stop.

    One in whose round the run was closed without a failure may finish.
    """
    members = members_of(state)
    if not members:
        return True
    healthy = _document(config, state) if is_healthy(config, state) else None
    outcome, final = _outcome(config, state), _final_round(config, state)
    marker = closed_marker(config.rules, state.store.keys.nodes)
    for worker in members:
        if marker and marker.outcome != FAILED and marker.version == str(worker.version):
            results = system.results_of(config, state.store, worker)
            if results["num_nodes_waiting"] or results["is_round_over"] or results["should_abort_wait"]:
                return False
        if healthy and worker.id in healthy.document.members:
            has_room = len(healthy.document.members) < system.rules_of(config, worker).max_workers
            waiting = healthy.document.waiting if has_room else 0
            if not is_undisturbed(system.results_of(config, state.store, worker), waiting):
                return False
        is_over = final not in (None, worker.version) if outcome is None else outcome == FAILED
        if is_over and not is_told_to_stop(system.results_of(config, state.store, worker)):
            return False
    return True


def nobody_is_left_out(config: Config, state: State) -> bool:
    """When the nodes only wait for the end of the last call, each one that tries to join the round is a candidate.

    This is not required after a late grant, which can hide from a node that its key is gone.
    """
    if not all(worker.pc in WATCHING or worker.pc in machine.ENDED for worker in state.workers):
        return True  # Some node has a request that returns at once. Asking the model for its steps would be slow.
    for leader in state.workers:
        rules = system.rules_of(config, leader)
        if machine.owns_last_call(rules, leader) and state.left.late_grants == config.budget.late_grants:
            asking = {worker.id for worker in state.workers if _trying(worker) and _agree(config, leader, worker)}
            if not asking <= set(machine.candidates(rules, leader.seen or (), leader.id)):
                return can_progress(config, state, fair.PROGRESS)
    return True


def _agree(config: Config, worker: Worker, other: Worker) -> bool:
    return system.rules_of(config, worker) == system.rules_of(config, other)


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "RankUnique": rank_unique,
    "RanksDense": ranks_dense,
    "WorldAgree": world_agree,
    "WorldBounds": world_bounds,
    "AddressOfRank0": address_of_rank0,
    "FinalAllConfirmed": final_all_confirmed,
    "FinalStays": final_stays,
    "OneLiveVersion": one_live_version,
    "VersionNeverReused": version_never_reused,
    "ClosedIsFinal": closed_is_final,
    "CountMatchesWaiters": count_matches_waiters,
    "LeaseKept": lease_kept,
    "OnlyMembersDecide": only_members_decide,
    "FailureIsTold": failure_is_told,
    "StopHasCause": stop_has_cause,
    "AnswersAreTrue": answers_are_true,
    "NobodyIsLeftOut": nobody_is_left_out,
}

# ------------------------------------------------------------------------------------------------- action properties


def round_stays(config: Config, before: State, action: str, after: State) -> bool:
    """A healthy round ends only for a lost or leaving member, a newcomer, a request, or the loss of the run."""
    if is_healthy(config, after) and _final_round(config, after) == _final_round(config, before):
        return True
    left, budget = before.left, config.budget
    return (
        spends(before, after, ("crashes", "deadlines", "lost_leases", "rejoins", "closes", "lost_runs"))
        or (left.lost_leases < budget.lost_leases and left.lost_replies < budget.lost_replies)
        or (_closed(config, after) and _is_closing_requested(config, before))
        or action == "MeetAgain"
    )


def _ends_last_call(config: Config, state: State, worker: Worker) -> bool:
    return worker.pc == "freeze" and _before_all_are_in(config, state, worker)


def _is_not_frozen_yet(config: Config, state: State) -> bool:
    found = _document(config, state)
    return found is None or not found.document.members


def last_call_is_kept(config: Config, before: State, action: str, after: State) -> bool:
    """Only the end of the last call freezes a round that is not full."""
    if action != "LastCallOver" and any(_ends_last_call(config, after, new) for _, new in changed_nodes(before, after)):
        return False
    if before.store is after.store or before.store.late:
        return True
    old, new = _document(config, before), _document(config, after)
    if old is None or new is None:
        return True
    is_early = 0 < len(new.document.members) < old.document.max
    return not is_early or any(_ends_last_call(config, before, worker) for worker in before.workers)


def _is_closing_requested(config: Config, state: State) -> bool:
    return state.left.closes < config.budget.closes


def close_takes_effect(config: Config, before: State, action: str, after: State) -> bool:
    """A node finds the run closed only if it is. One that closes it succeeds, unless the job goes on without it."""
    is_request = before.store.late != after.store.late or any(changed_nodes(before, after))
    if is_request and before.store is not after.store and _closed(config, before) and not _closed(config, after):
        return False
    for old, new in changed_nodes(before, after):
        goal = _destination(new)
        if goal in (_destination(old), "crashed", *CLOSING) or not (goal == "closed" or old.pc in CLOSING):
            continue
        if goal == "overruled":
            return bool(old.outcome) and _final_round(config, before) not in (None, old.version)
        may_yield = _closed(config, before) and old.outcome != FAILED
        return _closed(config, after) and (may_yield or _outcome(config, after) == old.outcome)
    return True


ACTION_PROPERTIES = {
    "RoundStays": ActionProperty(round_stays, applies=is_healthy),
    "LastCallIsKept": ActionProperty(last_call_is_kept, applies=_is_not_frozen_yet),
    "CloseTakesEffect": ActionProperty(close_takes_effect, applies=_is_closing_requested),
}

# --------------------------------------------------------------------------------------------------------- liveness


def _trying(worker: Worker) -> bool:
    """Return whether the node is on its way into a round. One that leaves its round for the next one is, too."""
    return worker.pc not in machine.ENDED and (worker.pc not in machine.BETWEEN or worker.then == "grant")


def _live(worker: Worker) -> bool:
    return _trying(worker) or worker.pc == machine.MEMBER


def _present(config: Config, state: State, worker: Worker) -> bool:
    """Return whether the node counts as available: it tries to join, or is a member of an intact round.

    A member that has been told to join again does not count, because its agent may not ask for a long time.
    """
    return _trying(worker) or (worker.pc == machine.MEMBER and not system.told(config, state, worker))


def enough_try(config: Config, state: State) -> bool:
    """Some node is trying to join an open run, and at least the minimum number of nodes is available."""
    return (
        not _closed(config, state)
        and any(map(_trying, state.workers))
        and sum(_present(config, state, worker) for worker in state.workers) >= config.rules.min_workers
    )


def min_are_members(config: Config, state: State) -> bool:
    """The current round has at least the minimum number of members."""
    return len(_current_members(config, state)) >= config.rules.min_workers


def somebody_untold(config: Config, state: State) -> bool:
    """Some member's round has lost a member or has room for a waiting node, and it is not told to join again."""
    if _closed(config, state):
        return False
    members = members_of(state)
    round_sizes = Counter(worker.version for worker in members)
    for worker in members:
        has_lost_member = round_sizes[worker.version] < (worker.world or 0)
        has_waiter = any(map(_trying, state.workers))
        can_grow = has_waiter and (worker.world or 0) < system.rules_of(config, worker).max_workers
        if (has_lost_member or can_grow) and not system.told(config, state, worker):
            return True
    return False


def dead_entry(config: Config, state: State) -> bool:
    """A lease belongs to no living node, or the document names a node that is no longer alive."""
    if _closed(config, state):
        return False
    if set(state.store.keys.leases) - system.held_keys(config, state.workers):
        return True
    found = _document(config, state)
    alive = {worker.id for worker in state.workers if _live(worker)}
    return found is not None and not {found.document.leader, *found.document.members} <= alive


LIVENESS = {
    liveness.name: liveness
    for liveness in (
        Liveness("EventuallyFinal", enough_try, min_are_members),
        Liveness("EventuallyTold", somebody_untold),
        Liveness("EventuallyFree", dead_entry),
        Liveness("ClosedEnds", _closed),
    )
}
"""These mean the same as in ``spec/etcd.py``, except that dead entries go even if no node is alive."""


# ------------------------------------------------------------------------------------------------- must be violated


def _never_document(reached: Callable[[Document], bool]) -> Check:
    """Return the check that ``reached`` holds for no document."""

    def holds(config: Config, state: State) -> bool:
        found = _document(config, state)
        return found is None or not reached(found.document)

    return holds


def _behind(config: Config, state: State, worker: Worker) -> bool:
    """The node waits behind a final round."""
    found = machine.find_document(config.rules, worker.seen or ())
    return found is not None and found.document.status == docs.FINAL


def _before_all_are_in(config: Config, state: State, worker: Worker) -> bool:
    """The leader has fewer candidates than its maximum."""
    rules = system.rules_of(config, worker)
    return len(machine.candidates(rules, worker.seen or (), worker.id)) < rules.max_workers


def _registered(config: Config, state: State, worker: Worker) -> bool:
    return state.store.keys.get(machine.worker_key(config.rules, worker.id)) is not None


def _alone(config: Config, state: State, worker: Worker) -> bool:
    """The node finishes its work in a closed run whose leader has left."""
    return worker.version is not None and _closed(config, state) and _document(config, state) is None


def _never_uncounted(config: Config, state: State) -> bool:
    """No node waits behind a final round with its lease but without its key."""
    leased = (worker for worker in _waiters(config, state) if worker.lease in state.store.keys.leases)
    return all(_registered(config, state, worker) for worker in leased)


NEVER: dict[str, Check] = {
    "NeverFinal": _never_document(lambda document: document.status == docs.FINAL),
    "NeverLastCall": never_at("freeze", _before_all_are_in),
    "NeverWaiting": never_at("wait", _behind),
    "NeverCounted": _never_document(lambda document: document.waiting > 0),
    "NeverUncounted": _never_uncounted,
    "NeverThawed": never_at("thaw"),
    "NeverVoid": lambda config, state: _document(config, state) is not None or not members_of(state),
    "NeverTwoVersions": never_two_versions,
    "NeverFoundOwnKey": never_at("join", _registered),
    "NeverMismatch": never_at("mismatch"),
    "NeverOverruled": never_at("overruled"),
    "NeverFinishing": never_at("closed", _alone),
}
"""Each must be violated. If its state were never reached, a property above would hold without showing anything."""
