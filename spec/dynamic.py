"""The properties of the dynamic rendezvous, under the names that TLA+, the tests and the reports use.

``INVARIANTS`` must hold in every state, and ``ACTION_PROPERTIES`` for every step. Their docstrings are the statements
that reports show. ``LIVENESS`` has the conditions that must not last forever. Each check in ``NEVER`` must be violated,
which shows that the search reaches the states that the other properties are about.

In a run that has both our nodes and PyTorch's, the properties are promised only to ours.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations

from rallypoint.model.core.run import FAILED
from rallypoint.model.dynamic import agent, fair, system
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.membership import may_finish, without_lost
from rallypoint.model.dynamic.participant import LEAVING, MEMBER, REJOIN, NodeState, Worker
from rallypoint.model.dynamic.store import GONE, HUNG
from rallypoint.model.dynamic.system import Config, State
from rallypoint.model.explorer import ActionProperty, Check
from rallypoint.model.relation import slot_of
from rallypoint.spec.liveness import Liveness
from rallypoint.spec.members import (
    changed_nodes,
    have_different_bounds,
    is_told_to_stop,
    is_undisturbed,
    spends,
    stops_have_causes,
)

RANKED: tuple[NodeState, ...] = ("confirm", "gather", "publish", "find", *agent.HERE)
"""The states of a node that has taken a rank, whether or not it has the address yet."""


def judged(state: State) -> list[Worker]:
    """Return the nodes that the properties are checked for: ours, or all if the run has only PyTorch's."""
    ours = [worker for worker in state.workers if not docs.is_pytorch_node(worker.id)]
    return ours or list(state.workers)


def _store_was_lost(config: Config, state: State) -> bool:
    """Return whether the store has lost its data at some point, so that round numbers may repeat."""
    hosts = (state.workers[slot] for slot in config.host)
    died = any(host.pc == "crashed" or host.id != f"{slot_of(host)}.0" for host in hosts)
    return died or state.left.lost_runs < config.budget.lost_runs


def _has_stray_address(config: Config, state: State) -> bool:
    """Return whether a rank 0 from before a loss of the store has published its address afterwards."""
    return state.history.stray and _store_was_lost(config, state)


def _members(config: Config, state: State) -> list[Worker]:
    """Return the checked nodes whose rendezvous has returned."""
    return [worker for worker in judged(state) if worker.pc in agent.HERE]


def _pairs(config: Config, state: State, states: tuple[NodeState, ...] = agent.HERE) -> list[tuple[Worker, Worker]]:
    """Return the pairs of nodes of one round that are in one of these states, and of which at least one is checked.

    After a loss of the store, round numbers repeat. Then only the nodes of the round in the store are paired.
    """
    nodes = [node for node in state.workers if node.pc in states]
    if _store_was_lost(config, state):
        nodes = [node for node in nodes if not machine.is_broken(node, state.store.document)]
    checked = judged(state)
    return [(a, b) for a, b in combinations(nodes, 2) if a.version == b.version and (a in checked or b in checked)]


# ------------------------------------------------------------------------------------------------------- invariants


def type_ok(config: Config, state: State) -> bool:
    """Exactly the listed nodes have a heartbeat, and each of our nodes is in a state that its table has."""
    document = state.store.document
    listed = {*docs.participant_names(document), *document.waiting, *document.spares}
    known_states = {*machine.TABLE, *machine.ENDED, *agent.HERE}
    ours = (worker for worker in state.workers if not docs.is_pytorch_node(worker.id))
    return listed == set(document.beating) and all(worker.pc in known_states for worker in ours)


def rank_unique(config: Config, state: State) -> bool:
    """No two nodes of one round share a rank, from the moment at which they take it."""
    return all(a.rank != b.rank for a, b in _pairs(config, state, RANKED))


def ranks_dense(config: Config, state: State) -> bool:
    """Every member's rank is between 0 and its world size minus 1."""
    return all(0 <= (worker.rank or 0) < (worker.world or 0) for worker in _members(config, state))


def world_agree(config: Config, state: State) -> bool:
    """All members of one round have the same world size."""
    return all(a.world == b.world for a, b in _pairs(config, state))


def world_bounds(config: Config, state: State) -> bool:
    """Every member's world size is between its minimum and its maximum."""
    sizes = ((system.rules_of(config, worker), worker.world or 0) for worker in _members(config, state))
    return all(rules.min_workers <= world <= rules.max_workers for rules, world in sizes)


def never_stray_address(config: Config, state: State) -> bool:
    """Every member has the address of its round's rank 0, even after a loss of the store."""
    return all(system.node_at(worker.address) == worker.roster[0] for worker in _members(config, state))


def address_of_rank_0(config: Config, state: State) -> bool:
    """Every member has the address of its round's rank 0, unless the store was lost just as one was published."""
    return _has_stray_address(config, state) or never_stray_address(config, state)


def store_is_fresh(config: Config, state: State) -> bool:
    """Every member's address was created for its own round, so that its workers find no dead peers there."""
    return all(worker.address.endswith(f"@{worker.version}") for worker in _members(config, state))


def final_all_confirmed(config: Config, state: State) -> bool:
    """Our rank 0 publishes an address only when all our nodes that are still in its round have confirmed it."""
    return _has_stray_address(config, state) or not state.history.unconfirmed


def one_live_version(config: Config, state: State) -> bool:
    """The members of at most one round go on working. A member of any other round is told to join again."""
    working = (worker for worker in _members(config, state) if not system.told(config, state, worker))
    return len({(worker.version, worker.roster) for worker in working}) <= 1


def closed_is_final(config: Config, state: State) -> bool:
    """No node opens a closed run again, or completes a round in it."""
    return not state.history.reopened


def _workers_have_ended(config: Config, state: State) -> bool:
    return state.left.finishes < config.budget.finishes or state.left.failures < config.budget.failures


def only_members_decide(config: Config, state: State) -> bool:
    """A node that times out does not close the run."""
    return _workers_have_ended(config, state) or not state.store.document.closed


def failure_is_told(config: Config, state: State) -> bool:
    """No node keeps working for a job that has failed."""
    document = state.store.document
    if not document.closed or document.outcome != FAILED:
        return True
    return all(system.told(config, state, worker) for worker in judged(state) if worker.pc == MEMBER)


def stop_has_cause(config: Config, state: State) -> bool:
    """A node stops trying only after its crash or its timeout, because the run is ended, or for other settings."""
    ours = [worker for worker in state.workers if not docs.is_pytorch_node(worker.id)]
    stopped = (worker for worker in ours if worker.pc in (*machine.ENDED, *LEAVING) and worker.pc != MEMBER)
    stops = [{"withdraw": str(worker.then), "close": "closed"}.get(worker.pc, worker.pc) for worker in stopped]
    is_ending = _workers_have_ended(config, state)
    is_mismatch = "mismatch" in stops and (len(ours) < len(state.workers) or have_different_bounds(config, state))
    return stops_have_causes(config, state, stops, is_ending=is_ending, is_mismatch=is_mismatch)


def _takes_part(state: State, worker: Worker) -> bool:
    """Return whether the node is a running participant, which has taken its rank in the round or is about to."""
    document = state.store.document
    names = docs.participant_names(document)
    if worker.id not in names or worker.id in state.store.silent or docs.is_pytorch_node(worker.id):
        return False
    if worker.pc in RANKED:
        return worker.version == document.round and set(worker.roster) == set(names) and not worker.then
    return worker.is_at("wait", "enter", "complete") and worker.version != document.round


def is_healthy(config: Config, state: State) -> bool:
    """Return whether an open run's round is complete, all its nodes take part, and nobody has found one silent."""
    document = state.store.document
    if not document.complete or document.closed or len(document.participants) != document.size:
        return False
    suspected = {node for worker in state.workers if worker.seen for node in worker.seen.lost}
    return sum(_takes_part(state, worker) and worker.id not in suspected for worker in state.workers) == document.size


def answers_are_true(config: Config, state: State) -> bool:
    """A member of a healthy round is told only of waiting nodes. One whose job has failed or left it must stop."""
    members = [worker for worker in state.workers if worker.pc in agent.HERE and not docs.is_pytorch_node(worker.id)]
    if not members:
        return True
    document, is_round_healthy = state.store.document, is_healthy(config, state)
    names = docs.participant_names(document)
    alive = {*state.store.silent, *(worker.id for worker in state.workers if system.is_alive(worker))}
    for worker in members:
        if is_round_healthy and worker.id in names:
            has_room = len(names) < system.rules_of(config, worker).max_workers
            waiting = len(alive.intersection(document.waiting).difference(names)) if has_room else 0
            if not is_undisturbed(system.results_of(config, state.store, worker), waiting):
                return False
        is_over = document.outcome == FAILED or worker.id not in names
        if is_over and not is_told_to_stop(system.results_of(config, state.store, worker)):
            return False
    return True


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "RankUnique": rank_unique,
    "RanksDense": ranks_dense,
    "WorldAgree": world_agree,
    "WorldBounds": world_bounds,
    "AddressOfRank0": address_of_rank_0,
    "StoreIsFresh": store_is_fresh,
    "FinalAllConfirmed": final_all_confirmed,
    "OneLiveVersion": one_live_version,
    "ClosedIsFinal": closed_is_final,
    "OnlyMembersDecide": only_members_decide,
    "FailureIsTold": failure_is_told,
    "StopHasCause": stop_has_cause,
    "AnswersAreTrue": answers_are_true,
}

# ------------------------------------------------------------------------------------------------- action properties


def round_stays(config: Config, before: State, action: str, after: State) -> bool:
    """A healthy round ends only for a lost or leaving member, a newcomer, a request, or a fault of the store."""
    document = before.store.document
    return (
        (after.store.document.round == document.round and is_healthy(config, after))
        or spends(before, after, ("crashes", "pauses", "deadlines", "rejoins", "failures", "lost_runs"))
        or len(before.store.of_round(document.round).done) >= document.size
        or before.store.away == HUNG
        or (after.store.document.closed and _workers_have_ended(config, before))
        or action == "MeetAgain"
    )


def _may_skip_last_call(config: Config, state: State, worker: Worker) -> bool:
    """Return whether the node comes from an earlier round, and knows of no node that has yet to enter."""
    assert worker.seen is not None
    seen = without_lost(system.rules_of(config, worker), worker, worker.seen)
    is_former_member = (seen.round > 0 or _store_was_lost(config, state)) and worker.id in worker.expected
    return is_former_member and {*worker.expected, *seen.beating} <= set(docs.participant_names(seen))


def last_call_is_kept(config: Config, before: State, action: str, after: State) -> bool:
    """Only the end of the last call, or the return of all former members, completes a round that is not full."""
    for _, worker in changed_nodes(before, after):
        is_hasty = worker.pc == "complete" and action != "LastCallOver" and not docs.is_pytorch_node(worker.id)
        if is_hasty and not _may_skip_last_call(config, before, worker):
            return False
    old, new = before.store.document, after.store.document
    if not (new.complete and new.size) or (old.complete and old.round == new.round):
        return True
    return any(it.pc == "complete" or new.size >= system.rules_of(config, it).max_workers for it in before.workers)


def close_takes_effect(config: Config, before: State, action: str, after: State) -> bool:
    """A node finds the run closed only if it is. One that closes it succeeds, unless the job goes on without it."""
    for old, new in changed_nodes(before, after):
        has_ended = new.pc != old.pc and (new.pc == "closed" or old.pc == "close")
        if not has_ended or docs.is_pytorch_node(old.id) or spends(before, after, ("crashes", "deadlines")):
            continue
        if "overruled" in (new.pc, new.then):
            rest = without_lost(system.rules_of(config, old), old, system.full_view(before.store, old))
            return bool(old.outcome) and machine.is_broken(old, rest)
        document = after.store.document
        may_yield = before.store.document.closed and old.outcome != FAILED
        return document.closed and (may_yield or document.outcome == old.outcome)
    return True


ACTION_PROPERTIES = {
    "RoundStays": ActionProperty(round_stays, applies=is_healthy),
    "LastCallIsKept": ActionProperty(last_call_is_kept),
    "CloseTakesEffect": ActionProperty(close_takes_effect, applies=_workers_have_ended),
}

# --------------------------------------------------------------------------------------------------------- liveness


def _is_over(state: State) -> bool:
    """Return whether the run is closed, or the host of its store is gone."""
    return state.store.document.closed or state.store.away == GONE


def _trying(state: State, worker: Worker) -> bool:
    """Return whether the node is on its way into a round."""
    handler = system.machine_of(worker.id)
    return (
        worker.pc not in (*handler.ENDED, *agent.HERE)
        and not handler.is_leaving(worker)
        and not fair.has_not_started(state, worker)
    )


def lacks_a_member(config: Config, state: State) -> bool:
    """Some member has a peer that is not a member of the same round."""
    round_of = {worker.id: worker.version for worker in state.workers if worker.pc in agent.HERE}
    members = _members(config, state)
    return not _is_over(state) and any(
        round_of.get(other) != worker.version for worker in members for other in worker.roster
    )


def two_worlds(config: Config, state: State) -> bool:
    """There are members of two different rounds."""
    return not _is_over(state) and len({(worker.version, worker.roster) for worker in _members(config, state)}) > 1


def somebody_waits(config: Config, state: State) -> bool:
    """Enough nodes are available, yet one has not started its workers and is no standby of a full round."""
    members = [worker for worker in state.workers if worker.pc in agent.HERE]
    trying = [worker for worker in state.workers if _trying(state, worker)]
    waiting = [worker for worker in judged(state) if worker in trying or worker.pc == agent.EXCHANGE]
    if _is_over(state) or not waiting or len(trying) + len(members) < config.rules.min_workers:
        return False
    started = [worker for worker in members if worker.pc != agent.EXCHANGE]
    has_room = len(started) < config.rules.max_workers
    return has_room or any(worker.id not in state.store.document.spares for worker in waiting)


def somebody_fails(config: Config, state: State) -> bool:
    """The agent of a healthy node has ended with an exception."""
    return any(docs.is_pytorch_node(worker.id) and "failed" in (worker.pc, worker.outcome) for worker in state.workers)


def barrier_stands(config: Config, state: State) -> bool:
    """An agent waits at the exit barrier, although no workers of its round are running.

    Once a peer has closed the run without a failure, a lost node looks like one that has finished, and only the
    barrier's own timeout ends the wait.
    """
    running = {worker.version for worker in state.workers if worker.pc in (MEMBER, "closed")}
    waiting = (worker for worker in judged(state) if worker.pc == agent.BARRIER and worker.version not in running)
    return any(not may_finish(worker, state.store.document) for worker in waiting)


def too_many_rounds(config: Config, state: State) -> bool:
    """More rounds have been started than arrivals, departures and faults explain."""
    return state.store.document.round > fair.max_round(config)


LIVENESS = {
    liveness.name: liveness
    for liveness in (
        Liveness("MembersWhole", lacks_a_member),
        Liveness("OneWorld", two_worlds),
        Liveness("NobodyWaits", somebody_waits),
        Liveness("BarrierEnds", barrier_stands),
        Liveness("RestartsEnd", too_many_rounds),
        Liveness("NobodyFails", somebody_fails),
    )
}
"""Each property says that its condition does not last forever."""

# -------------------------------------------------------------------------------------------------- must be violated


def _nobody(predicate: Callable[[Worker], bool]) -> Check:
    """Return the check that the predicate holds for no node."""
    return lambda config, state: not any(map(predicate, state.workers))


NEVER: dict[str, Check] = {
    "NeverGrown": _nobody(lambda worker: worker.pc == MEMBER and bool(worker.version) and len(worker.roster) > 1),
    "NeverSpare": lambda config, state: not state.store.document.spares,
    "NeverTwoVersions": lambda config, state: not two_worlds(config, state),
    "NeverLetGo": _nobody(lambda worker: worker.then == REJOIN),
    "NeverMismatch": _nobody(lambda worker: worker.pc == "mismatch"),
    "NeverOverruled": _nobody(lambda worker: worker.pc == "overruled"),
    "NeverFailureHeard": lambda config, state: state.store.document.outcome != FAILED or not _members(config, state),
    "NeverMetAnew": lambda config, state: not (_store_was_lost(config, state) and _pairs(config, state)),
    "NeverStrayAddress": never_stray_address,
}
"""Each must be violated. If its state were never reached, a property above would hold without showing anything."""
