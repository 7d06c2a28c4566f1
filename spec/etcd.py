"""What must hold over etcd v2, and what must come to pass, under the names that TLA+, tests and reports use.

Each is judged on one state. ``INVARIANTS`` maps name -> predicate(config, state); the statement is its docstring.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import combinations
from typing import TypeAlias

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import system
from rallypoint.model.etcd.participant import READY, owned_keys, seen_text
from rallypoint.model.etcd.system import Config, State
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.job import FAILED
from rallypoint.model.relation import slot_of
from rallypoint.spec.etcd_reach import NEVER
from rallypoint.spec.liveness import Liveness

__all__ = ["INVARIANTS", "LIVENESS", "NEVER"]

Invariant: TypeAlias = Callable[[Config, State], bool]


def _members(state: State) -> list[Worker]:
    return [worker for worker in state.workers if worker.pc == machine.MEMBER]


def _keys(config: Config, state: State, version: int | None) -> tuple[str, ...]:
    below = machine.directory(config.rules, version) + "/"
    return tuple(key for key, _ in state.store.nodes if key.startswith(below))


def type_ok(config: Config, state: State) -> bool:
    """The document is one that the wire format allows, and every worker is at a line of its table."""
    text = state.store.value(machine.active(config.rules))
    if text is not None:
        try:
            docs.parse(text)
        except BrokenDocumentError:
            return False
    return all(
        worker.pc in machine.ENDED or worker.pc in machine.table(system.rules_of(config, worker))
        for worker in state.workers
    )


def rank_unique(config: Config, state: State) -> bool:
    """No two members of one version share a rank."""
    held = [(worker.version, worker.rank) for worker in _members(state)]
    return len(held) == len(set(held))


def ranks_dense(config: Config, state: State) -> bool:
    """Ranks are 0 .. world size - 1."""
    return all(
        worker.rank is not None and worker.world is not None and 0 <= worker.rank < worker.world
        for worker in _members(state)
    )


def world_agree(config: Config, state: State) -> bool:
    """All members of a version report the same world size."""
    return all(a.world == b.world for a, b in combinations(_members(state), 2) if a.version == b.version)


def world_bounds(config: Config, state: State) -> bool:
    """min <= world size <= max."""
    for worker in _members(state):
        rules = system.rules_of(config, worker)
        if not rules.min_workers <= (worker.world or 0) <= rules.max_workers:
            return False
    return True


def final_all_confirmed(config: Config, state: State) -> bool:
    """A final document means that every participant has confirmed, once; who leads has asked each of the others."""
    document = system.document(config.rules, state.store)
    if document is None or document.status != docs.FINAL:
        return True
    asked = owned_keys(config.rules, document)[1:] if config.rules.led else ()
    said = all((node := state.store.get(key)) is None or node.value == READY for key in asked)
    return said and docs.covered(document) and len(document.keep_alives or ()) == docs.size(document)


def one_live_version(config: Config, state: State) -> bool:
    """At most one version has members that believe in it; a member of any other is told when it asks."""
    members = _members(state)
    if len({worker.version for worker in members}) < 2:
        return True
    newest = max(worker.version or 0 for worker in members)
    text = state.store.value(machine.active(config.rules))
    return all(
        machine.standing(system.rules_of(config, worker), worker, text, _keys(config, state, worker.version)).waiting
        > 0
        for worker in members
        if worker.version != newest
    )


def version_never_reused(config: Config, state: State) -> bool:
    """A published version number is higher than every one published before."""
    return not state.history.reused


def closed_is_final(config: Config, state: State) -> bool:
    """Once closed, always closed: the mark may run out, but no worker replaces it or is about to delete it."""
    document = system.document(config.rules, state.store)
    if state.history.closed and (document is None or document.status != docs.CLOSED):
        return False
    return not any(
        worker.pc == "destroy" and docs.parse(seen_text(worker)).status == docs.CLOSED for worker in state.workers
    )


def count_matches_waiters(config: Config, state: State) -> bool:
    """Each worker that has announced itself counts, and no more than wait (the dead until their lease ran out)."""
    rules = config.rules
    document = system.document(rules, state.store)
    if document is None or document.status != docs.FINAL:
        return True
    keys = _keys(config, state, document.version)
    waiting = [worker for worker in state.workers if worker.pc in WAITING and worker.version == document.version]
    announced = sum(worker.pc == "monitor" and worker.lease in (None, *keys) for worker in waiting)
    unexpired = sum("/waiter_" in key for key in keys)
    return announced <= machine.waiting(rules, document, keys) <= max(len(waiting), unexpired)


WAITING = ("announce_read", "announce", "queue", "monitor_read", "alive", "monitor", "destroy")
"""Where a worker stands while it waits behind a running version."""


def told_if_room(config: Config, state: State) -> bool:
    """A member of ours that is told of waiting workers has room for one, or its version is over anyway."""
    document = system.document(config.rules, state.store)
    text = state.store.value(machine.active(config.rules))
    for worker in _members(state):
        rules = system.rules_of(config, worker)
        if document is None or document.version != worker.version or document.status != docs.FINAL:
            continue
        if config.theirs and slot_of(worker) in config.theirs:
            continue
        keys = _keys(config, state, document.version)
        void = any(key not in keys for key in document.keep_alives or ())
        told = machine.standing(rules, worker, text, keys).waiting > 0
        if told and not void and docs.size(document) >= rules.max_workers:
            return False
    return True


def one_slot_each(config: Config, state: State) -> bool:
    """An attempt to meet takes one slot at most: no more participants than attempts, no owner twice."""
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
        state.store.get(machine.keep_alive(system.rules_of(config, worker), worker)) is not None
        for worker in _members(state)
    )


def no_fatal_race(config: Config, state: State) -> bool:
    """No worker gives up for a reason that is nobody's fault."""
    return all(worker.pc != "fatal" for worker in state.workers)


def only_members_decide(config: Config, state: State) -> bool:
    """Who gives up closes nothing, and nobody decides about a version that others have formed without it."""
    document = system.document(config.rules, state.store)
    if state.left.closes == config.budget.closes and document is not None and document.status == docs.CLOSED:
        return False
    deciding = [(worker, docs.parse(seen_text(worker))) for worker in state.workers if worker.pc == "close"]
    return all(
        seen.version == worker.version for worker, seen in deciding if worker.outcome and seen.status == docs.FINAL
    )


def failure_is_told(config: Config, state: State) -> bool:
    """Nobody works on for a job that has failed."""
    document = system.document(config.rules, state.store)
    if document is None or document.outcome != FAILED:
        return True
    ours = [worker for worker in _members(state) if slot_of(worker) not in config.theirs]
    return all(system.told(config, state, worker) for worker in ours)


INVARIANTS: dict[str, Invariant] = {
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


def trying(worker: Worker) -> bool:
    """The worker is on its way into a version: neither member nor ended, nor about to leave or to close."""
    closing = ("withdraw", "close_read", "close", "close_create")
    return worker.pc not in machine.ENDED and worker.pc not in closing


def live(worker: Worker) -> bool:
    return trying(worker) or worker.pc == machine.MEMBER


def present(config: Config, state: State, worker: Worker) -> bool:
    """It tries, or is a member that is not told to meet again: the agent of one that is may ask nothing for long."""
    return trying(worker) or (worker.pc == machine.MEMBER and not system.told(config, state, worker))


def _closed(config: Config, state: State) -> bool:
    document = system.document(config.rules, state.store)
    return document is not None and document.status == docs.CLOSED


def enough_try(config: Config, state: State) -> bool:
    """Somebody tries to meet, and enough are present."""
    return (
        not _closed(config, state)
        and any(map(trying, state.workers))
        and sum(present(config, state, worker) for worker in state.workers) >= config.rules.min_workers
    )


def min_are_members(config: Config, state: State) -> bool:
    """Min workers or more are members of the version that the document names."""
    document = system.document(config.rules, state.store)
    if document is None or document.status != docs.FINAL:
        return False
    members = [worker for worker in state.workers if worker.pc == machine.MEMBER]
    return sum(worker.version == document.version for worker in members) >= config.rules.min_workers


def somebody_untold(config: Config, state: State) -> bool:
    """A member whose version is over, or lacks a member, is not told."""
    document = system.document(config.rules, state.store)
    now = None if document is None else document.version
    members = [worker for worker in state.workers if worker.pc == machine.MEMBER]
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
    if any(node.ttl and key != machine.active(rules) and key not in held for key, node in state.store.nodes):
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
    below = machine.directory(rules, document.version) + "/"
    keys = tuple(key for key, _ in state.store.nodes if key.startswith(below))
    waiting = sum(trying(worker) and worker.version == document.version and worker.rank is None for worker in alive)
    return machine.waiting(rules, document, keys) > waiting


EVENTUALLY_FINAL = Liveness("EventuallyFinal", enough_try, min_are_members)
"""Min workers that keep trying become members, also while the members of another version ask nothing."""

EVENTUALLY_TOLD = Liveness("EventuallyTold", somebody_untold)
"""A member learns that its version is over, or has lost a member."""

EVENTUALLY_FREE = Liveness("EventuallyFree", dead_entry)
"""No dead entry stays for ever, while anybody is present."""

CLOSED_ENDS = Liveness("ClosedEnds", _closed)
"""A closed run can be used again one day."""

LIVENESS = {it.name: it for it in (EVENTUALLY_FINAL, EVENTUALLY_TOLD, EVENTUALLY_FREE, CLOSED_ENDS)}
