"""What must hold of PyTorch's dynamic rendezvous, and what must come to pass, under the names that TLA+, tests and
reports use for all protocols.

Each is judged on one state; the statement is its docstring. Among plain nodes only those of ours are judged.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations

from rallypoint.model.dynamic import agent, fair, system
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.store import GONE
from rallypoint.model.dynamic.system import Config, State
from rallypoint.model.dynamic.worker import MEMBER, Worker
from rallypoint.model.explorer import Check
from rallypoint.model.job import FAILED
from rallypoint.model.relation import slot_of
from rallypoint.spec.liveness import Liveness


def judged(state: State) -> list[Worker]:
    """In a mixed group only the nodes of ours."""
    ours = [worker for worker in state.workers if not docs.is_pytorch_node(worker.id)]
    return ours or list(state.workers)


def _lost(config: Config, state: State) -> bool:
    """The store has forgotten everything, so rounds are counted anew."""
    hosts = (state.workers[slot] for slot in config.host)
    died = any(host.pc == "crashed" or host.id != f"{slot_of(host)}.0" for host in hosts)
    return died or state.left.lost_runs < config.budget.lost_runs


def _strayed(config: Config, state: State) -> bool:
    """The store has forgotten everything, and a rank 0 that it does not know has published an address."""
    return state.history.stray and _lost(config, state)


def _members(config: Config, state: State) -> list[Worker]:
    """All that are judged and for whom the handler has returned."""
    return [worker for worker in judged(state) if worker.pc in agent.HERE]


def _pairs(config: Config, state: State, steps: tuple[str, ...] = agent.HERE) -> list[tuple[Worker, Worker]]:
    """Return the pairs of nodes of one round that are at one of these steps, and of which at least one is checked.

    After a loss of the store, round numbers repeat. Then only the nodes of the round in the store are paired.
    """
    nodes = [node for node in state.workers if node.pc in steps]
    if _lost(config, state):
        nodes = [node for node in nodes if not machine.is_broken(node, state.store.document)]
    checked = judged(state)
    return [(a, b) for a, b in combinations(nodes, 2) if a.version == b.version and (a in checked or b in checked)]


# ------------------------------------------------------------------------------------------------------- invariants


def type_ok(config: Config, state: State) -> bool:
    """Whom the shared state names has a heartbeat, and every node is at a line of its table."""
    now = state.store.document
    lines = {*machine.TABLE, *machine.ENDED, *agent.HERE}
    ours = (worker for worker in state.workers if not docs.is_pytorch_node(worker.id))
    return {*docs.participant_names(now), *now.waiting, *now.spares} == {*now.beating} and all(
        it.pc in lines for it in ours
    )


def rank_unique(config: Config, state: State) -> bool:
    """No two nodes of one round share a rank, from the moment at which they take it."""
    with_rank = ("confirm", "gather", "publish", "find", *agent.HERE)
    return all(a.rank != b.rank for a, b in _pairs(config, state, with_rank))


def ranks_dense(config: Config, state: State) -> bool:
    """Ranks are 0 .. world size - 1."""
    return all(0 <= (worker.rank or 0) < (worker.world or 0) for worker in _members(config, state))


def world_agree(config: Config, state: State) -> bool:
    """All members of a round report the same world size."""
    return all(a.world == b.world for a, b in _pairs(config, state))


def world_bounds(config: Config, state: State) -> bool:
    """min <= world size <= max."""
    sizes = ((system.rules_of(config, worker), worker.world or 0) for worker in _members(config, state))
    return all(rules.min_workers <= world <= rules.max_workers for rules, world in sizes)


def never_stray_address(config: Config, state: State) -> bool:
    """``AddressOfRank0`` without its exception."""
    return all(system.node_at(worker.address) == worker.roster[0] for worker in _members(config, state))


def address_of_rank_0(config: Config, state: State) -> bool:
    """The address that a member returns is that of its round's rank 0 (unless the store has forgotten everything while
    one was published)."""
    return _strayed(config, state) or never_stray_address(config, state)


def store_is_fresh(config: Config, state: State) -> bool:
    """The address that a member returns was made for this round: in an older store workers find dead peers."""
    return all(worker.address.endswith(f"@{worker.version}") for worker in _members(config, state))


def final_all_confirmed(config: Config, state: State) -> bool:
    """A rank 0 of ours gives its round an address only when all of ours that are still in it have seen it complete."""
    return _strayed(config, state) or not state.history.unconfirmed


def one_live_version(config: Config, state: State) -> bool:
    """At most one round has members that believe in it; a member of any other is told when it asks."""
    believe = {(it.version, it.roster) for it in _members(config, state) if not system.told(config, state, it)}
    return len(believe) <= 1


def closed_is_final(config: Config, state: State) -> bool:
    """Nobody opens a closed run again, or completes a round in it."""
    return not state.history.reopened


def only_members_decide(config: Config, state: State) -> bool:
    """A node that times out does not close the run."""
    left, had = state.left, config.budget
    return not state.store.document.closed or (left.finishes, left.failures) != (had.finishes, had.failures)


def failure_is_told(config: Config, state: State) -> bool:
    """No node keeps working for a job that has failed."""
    now = state.store.document
    if not now.closed or now.outcome != FAILED:
        return True
    return all(system.told(config, state, worker) for worker in judged(state) if worker.pc == MEMBER)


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
}

# --------------------------------------------------------------------------------------------------------- liveness


def _over(state: State) -> bool:
    """The run is closed, or the host of its store has not come back."""
    return state.store.document.closed or state.store.away == GONE


def _trying(state: State, worker: Worker) -> bool:
    """On the way into a round."""
    its = system.machine_of(worker.id)
    return (
        worker.pc not in (*its.ENDED, *agent.HERE)
        and not its.is_leaving(worker)
        and not fair.has_not_started(state, worker)
    )


def lacks_a_member(config: Config, state: State) -> bool:
    """Some member's peers are not all members of its round."""
    here = {worker.id: worker.version for worker in state.workers if worker.pc in agent.HERE}
    members = _members(config, state)
    return not _over(state) and any(here.get(other) != worker.version for worker in members for other in worker.roster)


def two_worlds(config: Config, state: State) -> bool:
    """There are members of two rounds."""
    return not _over(state) and len({(worker.version, worker.roster) for worker in _members(config, state)}) > 1


def somebody_waits(config: Config, state: State) -> bool:
    """Somebody is on its way though enough are there, and it is not a standby of a full round."""
    here = [worker for worker in state.workers if worker.pc in agent.HERE]
    running = sum(worker.pc != agent.EXCHANGE for worker in here)
    trying = [worker for worker in state.workers if _trying(state, worker)]
    meeting = [worker for worker in judged(state) if worker in trying or worker.pc == agent.EXCHANGE]
    if _over(state) or not meeting or len(trying) + len(here) < config.rules.min_workers:
        return False
    return running < config.rules.max_workers or any(worker.id not in state.store.document.spares for worker in meeting)


def somebody_fails(config: Config, state: State) -> bool:
    """A healthy agent has ended by an exception."""
    return any(docs.is_pytorch_node(worker.id) and "failed" in (worker.pc, worker.outcome) for worker in state.workers)


def barrier_stands(config: Config, state: State) -> bool:
    """An agent waits for the others' end, though no workers of its round run any more."""
    running = {worker.version for worker in state.workers if worker.pc in (MEMBER, "closed")}
    return any(worker.pc == agent.BARRIER and worker.version not in running for worker in judged(state))


def too_many_rounds(config: Config, state: State) -> bool:
    """More rounds were begun than there were reasons."""
    return state.store.document.round > fair.max_round(config)


LIVENESS = {
    it.name: it
    for it in (
        Liveness("MembersWhole", lacks_a_member),
        Liveness("OneWorld", two_worlds),
        Liveness("NobodyWaits", somebody_waits),
        Liveness("BarrierEnds", barrier_stands),
        Liveness("RestartsEnd", too_many_rounds),
        Liveness("NobodyFails", somebody_fails),
    )
}
"""None of these lasts."""

# -------------------------------------------------------------------------------------------------- must be violated


def _nobody(it: Callable[[Worker], bool]) -> Check:
    return lambda config, state: not any(map(it, state.workers))


NEVER: dict[str, Check] = {
    "NeverGrown": _nobody(lambda it: it.pc == MEMBER and bool(it.version) and len(it.roster) > 1),
    "NeverSpare": lambda config, state: not state.store.document.spares,
    "NeverTwoVersions": lambda config, state: not two_worlds(config, state),
    "NeverLetGo": _nobody(lambda it: it.then == "wait"),
    "NeverMismatch": _nobody(lambda it: it.pc == "mismatch"),
    "NeverOverruled": _nobody(lambda it: it.pc == "overruled"),
    "NeverFailureHeard": lambda config, state: state.store.document.outcome != FAILED or not _members(config, state),
    "NeverMetAnew": lambda config, state: not (_lost(config, state) and _pairs(config, state)),
    "NeverStrayAddress": never_stray_address,
}
"""Each is violated in a state that the properties above are about."""
