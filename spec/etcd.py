"""What must hold over etcd v2, and what must come to pass, under the names that TLA+, tests and reports use.

Each is judged on one state. ``INVARIANTS`` maps name -> predicate(config, state); the statement is its docstring.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import system
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.participant import READY, owned_keys, seen_text
from rallypoint.model.etcd.system import Config, State
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.explorer import Check
from rallypoint.model.job import FAILED
from rallypoint.model.relation import slot_of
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


def type_ok(config: Config, state: State) -> bool:
    """The document is one that the wire format allows, and every node is at a line of its table."""
    try:
        system.document(config.rules, state.store)
    except BrokenDocumentError:
        return False
    return all(
        worker.pc in machine.ENDED or worker.pc in machine.table(system.rules_of(config, worker))
        for worker in state.workers
    )


def final_all_confirmed(config: Config, state: State) -> bool:
    """A final document means that every participant has confirmed, once; who leads has asked each of the others."""
    document = system.document(config.rules, state.store)
    if document is None or document.status != docs.FINAL:
        return True
    asked = owned_keys(config.rules, document)[1:] if config.rules.led else ()
    said = all((node := state.store.get(key)) is None or node.value == READY for key in asked)
    return said and docs.is_fully_confirmed(document) and len(document.keep_alives or ()) == docs.size(document)


def version_never_reused(config: Config, state: State) -> bool:
    """A published version number is higher than every one published before."""
    return not state.history.reused


def closed_is_final(config: Config, state: State) -> bool:
    """Once closed, always closed: the mark may run out, but no node replaces it or is about to delete it."""
    if state.history.closed and not _closed(config, state):
        return False
    return not any(
        worker.pc == "destroy" and docs.parse(seen_text(worker)).status == docs.CLOSED for worker in state.workers
    )


def count_matches_waiters(config: Config, state: State) -> bool:
    """Each node that has announced itself counts, and no more than wait (the dead until their lease ran out)."""
    rules = config.rules
    document = system.document(rules, state.store)
    if document is None or document.status != docs.FINAL:
        return True
    keys = system.keys_of(config, state, document.version)
    waiting = [worker for worker in state.workers if worker.pc in WAITING and worker.version == document.version]
    announced = sum(worker.pc == "monitor" and worker.lease in (None, *keys) for worker in waiting)
    unexpired = sum("/waiter_" in key for key in keys)
    return announced <= machine.count_waiting(rules, document, keys) <= max(len(waiting), unexpired)


WAITING = ("announce_read", "announce", "queue", "monitor_read", "alive", "monitor", "destroy")
"""Where a node stands while it waits behind a running version."""


def told_if_room(config: Config, state: State) -> bool:
    """A member of ours that is told of waiting nodes has room for one, or its version is over anyway."""
    document = system.document(config.rules, state.store)
    if document is None or document.status != docs.FINAL:
        return True
    if not set(document.keep_alives or ()) <= set(system.keys_of(config, state, document.version)):
        return True
    return not any(
        docs.size(document) >= system.rules_of(config, worker).max_workers and system.told(config, state, worker)
        for worker in members_of(state)
        if worker.version == document.version and not (config.theirs and slot_of(worker) in config.theirs)
    )


def one_slot_each(config: Config, state: State) -> bool:
    """No node appears twice in a round, and a round has no more participants than there were attempts to join."""
    document = system.document(config.rules, state.store)
    if document is None:
        return True
    attempts = sum(int(worker.id.partition(".")[2] or 0) + 1 for worker in state.workers)
    owners = [owner for _, owner in document.owners or ()]
    return docs.size(document) <= attempts and len(owners) == len(set(owners))


def lease_kept(config: Config, state: State) -> bool:
    """Unless a lease was lost early, or all keys, a member's keep-alive is there."""
    if state.left.lost_leases < config.budget.lost_leases or state.left.lost_runs < config.budget.lost_runs:
        return True
    return all(
        state.store.get(machine.keep_alive_key(system.rules_of(config, worker), worker)) is not None
        for worker in members_of(state)
    )


def no_fatal_race(config: Config, state: State) -> bool:
    """No node fails because of a race or a lost reply."""
    return all(worker.pc != "fatal" for worker in state.workers)


def only_members_decide(config: Config, state: State) -> bool:
    """A node that times out does not close the run, and neither does a member of a superseded version."""
    if state.left.closes == config.budget.closes and _closed(config, state):
        return False
    deciding = [(worker, docs.parse(seen_text(worker))) for worker in state.workers if worker.pc == "close"]
    return all(
        seen.version == worker.version for worker, seen in deciding if worker.outcome and seen.status == docs.FINAL
    )


def failure_is_told(config: Config, state: State) -> bool:
    """No node keeps working for a job that has failed."""
    document = system.document(config.rules, state.store)
    if document is None or document.outcome != FAILED:
        return True
    ours = [worker for worker in members_of(state) if slot_of(worker) not in config.theirs]
    return all(system.told(config, state, worker) for worker in ours)


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "RankUnique": rank_unique,
    "RanksDense": ranks_dense,
    "WorldAgree": world_agree,
    "WorldBounds": world_bounds,
    "FinalAllConfirmed": final_all_confirmed,
    "OneLiveVersion": one_live_version,
    "VersionNeverReused": version_never_reused,
    "ClosedIsFinal": closed_is_final,
    "CountMatchesWaiters": count_matches_waiters,
    "ToldIfRoom": told_if_room,
    "OneSlotEach": one_slot_each,
    "LeaseKept": lease_kept,
    "NoFatalRace": no_fatal_race,
    "OnlyMembersDecide": only_members_decide,
    "FailureIsTold": failure_is_told,
}
"""In the order of the design: types, safety of ranks and worlds, versions, closing, waiting, races, ends of a job."""


# ---------------------------------------------------------------------------------------------------------- liveness


CLOSING = ("close_read", "close", "close_create")


def trying(worker: Worker) -> bool:
    """The node is on its way into a version: neither member nor ended, nor about to leave or to close."""
    return worker.pc not in (*machine.ENDED, "withdraw", *CLOSING)


def live(worker: Worker) -> bool:
    return trying(worker) or worker.pc == machine.MEMBER


def present(config: Config, state: State, worker: Worker) -> bool:
    """It tries, or is a member that is not told to rejoin: the agent of one that is may ask nothing for long."""
    return trying(worker) or (worker.pc == machine.MEMBER and not system.told(config, state, worker))


def _closed(config: Config, state: State) -> bool:
    document = system.document(config.rules, state.store)
    return document is not None and document.status == docs.CLOSED


def enough_try(config: Config, state: State) -> bool:
    """Somebody tries to join, and enough are present."""
    return (
        not _closed(config, state)
        and any(map(trying, state.workers))
        and sum(present(config, state, worker) for worker in state.workers) >= config.rules.min_workers
    )


def min_are_members(config: Config, state: State) -> bool:
    """Min nodes or more are members of the version that the document names."""
    document = system.document(config.rules, state.store)
    if document is None or document.status != docs.FINAL:
        return False
    members = members_of(state)
    return len([worker for worker in members if worker.version == document.version]) >= config.rules.min_workers


def somebody_untold(config: Config, state: State) -> bool:
    """A member whose version is over, or lacks a member, is not told."""
    document = system.document(config.rules, state.store)
    now = None if document is None else document.version
    members = members_of(state)
    inside = Counter(worker.version for worker in members)
    return not _closed(config, state) and any(
        ((worker.version or 0) < state.history.published and worker.version != now)
        or inside[worker.version] < (worker.world or 0)
        for worker in members
        if not system.told(config, state, worker)
    )


def dead_entry(config: Config, state: State) -> bool:
    """Somebody is present, and a participant, a waiter that members count, or a leased key belongs to nobody."""
    if _closed(config, state) or not any(present(config, state, worker) for worker in state.workers):
        return False
    rules = config.rules
    held = system.held_keys(config, state.workers)
    if any(
        node.ttl and key != machine.active_version_key(rules) and key not in held for key, node in state.store.nodes
    ):
        return True
    document = system.document(rules, state.store)
    if document is None or document.status == docs.SETUP:
        return False
    alive = [worker for worker in state.workers if live(worker)]
    owners, ids = dict(document.owners or ()), {worker.id for worker in alive}
    ranks = {worker.rank for worker in alive if worker.version == document.version}
    if any(owners[rank] not in ids if rank in owners else rank not in ranks for rank in document.participants or ()):
        return True
    if document.status != docs.FINAL:
        return False
    keys = system.keys_of(config, state, document.version)
    waiting = sum(trying(worker) and worker.version == document.version and worker.rank is None for worker in alive)
    return machine.count_waiting(rules, document, keys) > waiting


EVENTUALLY_FINAL = Liveness("EventuallyFinal", enough_try, min_are_members)
"""Min nodes that keep trying become members, also while the members of another version ask nothing."""

EVENTUALLY_TOLD = Liveness("EventuallyTold", somebody_untold)
"""A member learns that its version is over, or has lost a member."""

EVENTUALLY_FREE = Liveness("EventuallyFree", dead_entry)
"""No dead entry stays forever, while anybody is present."""

CLOSED_ENDS = Liveness("ClosedEnds", _closed)
"""A closed run can be used again one day."""

LIVENESS = {it.name: it for it in (EVENTUALLY_FINAL, EVENTUALLY_TOLD, EVENTUALLY_FREE, CLOSED_ENDS)}


# ------------------------------------------------------------------------------------------------- must be violated


def _never_document(reached: Callable[[Config, State, Document], bool]) -> Check:
    def holds(config: Config, state: State) -> bool:
        document = system.document(config.rules, state.store)
        return document is None or not reached(config, state, document)

    return holds


def _counted(config: Config, state: State, document: Document) -> bool:
    keys = system.keys_of(config, state, document.version)
    return document.status == docs.FINAL and machine.count_waiting(config.rules, document, keys) > 0


def _found_own_slot(config: Config, state: State, document: Document) -> bool:
    opening = [worker for worker in state.workers if worker.pc == "publish"]
    return any(docs.rank_of(document, worker.id) is not None for worker in opening)


def _reopened(config: Config, state: State, document: Document) -> bool:
    over = state.left.closes < config.budget.closes and all(worker.pc not in CLOSING for worker in state.workers)
    return over and not state.history.closed and document.status == docs.JOINABLE


def _never_overtaken(config: Config, state: State) -> bool:
    count = state.store.value(machine.version_counter_key(config.rules))
    return all(worker.pc != "publish" or count == str(worker.version) for worker in state.workers)


def _never_addressed(config: Config, state: State) -> bool:
    return not any(key.endswith("/address") for key, _ in state.store.nodes)


NEVER: dict[str, Check] = {
    "NeverFinal": _never_document(lambda config, state, document: document.status == docs.FINAL),
    "NeverLastCall": never_at("freeze"),
    "NeverWaiting": never_at("monitor"),
    "NeverCounted": _never_document(_counted),
    "NeverVoid": never_at("destroy"),
    "NeverTwoVersions": never_two_versions,
    "NeverOvertaken": _never_overtaken,
    "NeverFoundOwnSlot": _never_document(_found_own_slot),
    "NeverWithdrawing": never_at("withdraw"),
    "NeverMismatch": never_at("mismatch"),
    "NeverMixed": lambda config, state: not any(worker.mixed for worker in state.workers),
    "NeverReopened": _never_document(_reopened),
    "NeverAddressed": _never_addressed,
    "NeverOverruled": never_at("overruled"),
}
"""States that the checks above are about: where one is never reached, they say nothing."""
