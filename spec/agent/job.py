"""What must hold of a whole job, under the names that ``tla/agent/Job.tla`` uses. Each docstring is the statement."""

from __future__ import annotations

from itertools import combinations

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.planning import RESUME
from rallypoint.model.agent.job.record import (
    ENDED,
    INTERRUPTED,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    WORKER_FAILURE,
)
from rallypoint.model.agent.job.state import ALIVE, FATAL, State, Worker
from rallypoint.model.agent.job.system import Config, role_of, takes_part, worker_count
from rallypoint.model.explorer import Check
from rallypoint.spec.liveness import Liveness


def _members(state: State) -> list[str]:
    return [member.node for member in state.store.members]


def _peers(state: State) -> list[tuple[Worker, Worker]]:
    return [(a, b) for a, b in combinations(state.workers, 2) if a.given.round == b.given.round > 0]


def _is_calm(config: Config, state: State) -> bool:
    of_agents = ("crashes", "agent_kills", "signals", "blocks", "stalls")
    of_network = ("expiries", "refusals", "lost_replies", "bad_addresses")
    return all(getattr(state.left, fault) == getattr(config.budget, fault) for fault in of_agents + of_network)


def _has_no_failure(config: Config, state: State) -> bool:
    return (state.left.failures, state.left.fatal_exits) == (config.budget.failures, config.budget.fatal_exits)


def _ranks(node: Worker, first: int) -> set[int]:
    return set(range(first, first + worker_count(node.id)))


def type_ok(config: Config, state: State) -> bool:
    """Every node is in a known state, and the store names only nodes and ports that exist."""
    names, store = {node.id for node in state.workers}, state.store
    states = (*ALIVE, "blocked", "killed", "shut out", "hosting", "departed", "exited", "not needed", "crashed")
    named = {*_members(state), *store.living, *store.intact, *store.confirmed, *store.unpublished}
    has_all_ports = sorted((*store.free_ports, *store.busy_ports)) == list(range(1, config.ports + 1))
    return all(node.pc in states for node in state.workers) and named <= names and has_all_ports


def worker_ranks_unique(config: Config, state: State) -> bool:
    """No two workers of a round have the same RANK, and no two of one role the same ROLE_RANK."""
    return not any(
        _ranks(a, a.given.ranks.first_rank) & _ranks(b, b.given.ranks.first_rank)
        or (
            role_of(a.id) == role_of(b.id)
            and _ranks(a, a.given.ranks.first_role_rank) & _ranks(b, b.given.ranks.first_role_rank)
        )
        for a, b in _peers(state)
    )


def worker_ranks_dense(config: Config, state: State) -> bool:
    """WORLD_SIZE is the number of the round's workers, and every RANK is below it."""
    total = sum(map(worker_count, _members(state)))
    return all(
        node.given.ranks.world_size == total and _ranks(node, node.given.ranks.first_rank) <= set(range(total))
        for node in state.workers
        if node.given.round == state.store.record.round > 0
    )


def round_agrees(config: Config, state: State) -> bool:
    """The workers of a round have one world size, one address and one restart count."""
    return all(
        len({(it.given.ranks.world_size, it.given.master, it.given.restarts) for it in pair}) == 1
        for pair in _peers(state)
    )


def only_failures_cost(config: Config, state: State) -> bool:
    """A node that joins, leaves or is lost costs no restart, and a worker failure costs one at most."""
    record = state.store.record
    fatal = record.phase == FAILED and record.cause == WORKER_FAILURE and not record.is_fatal
    return record.restarts + fatal <= config.budget.failures - state.left.failures


def restarts_bounded(config: Config, state: State) -> bool:
    """The job restarts at most --max-restarts times, and without faults every worker failure is counted."""
    record, failures = state.store.record, config.budget.failures - state.left.failures
    is_counted = _is_calm(config, state) and config.rules.min_nodes == config.rules.max_nodes
    is_counted &= record.phase == INTERRUPTED and state.left.timeouts == config.budget.timeouts
    return record.restarts <= config.max_restarts and (not is_counted or record.restarts == failures)


def no_hopeless_restart(config: Config, state: State) -> bool:
    """With fewer than MIN nodes left, healthy workers go on, and failed workers without a restart fail the job."""
    record = state.store.record
    if record.phase != INTERRUPTED or record.expected >= config.rules.min_nodes or record.cause == WORKER_FAILURE:
        return True
    has_withdrawn = WITHDRAWN in dict(state.store.reports).values()
    may_wait = state.store.collapsed and record.restarts < config.max_restarts
    return has_withdrawn or may_wait or state.left.timeouts < config.budget.timeouts


def ranks_stable(config: Config, state: State) -> bool:
    """Nodes keep their order from round to round, and their ranks unless the job shrinks."""
    moves = sorted((old, _members(state).index(name)) for name, old in state.history.ranks)
    has_shrunk = len(state.store.members) < len(state.history.members)
    return moves == sorted(moves, key=lambda move: move[1]) and (has_shrunk or all(old == new for old, new in moves))


def members_keep_places(config: Config, state: State) -> bool:
    """When a job of fixed size restarts, a standby displaces no member but one that keeps failing."""
    before = state.history.record
    staying = {member.node for member in state.history.members}
    if before.replace_suspect:
        staying.discard(before.suspect)
    is_due = _is_calm(config, state) and config.rules.min_nodes == config.rules.max_nodes
    return not is_due or state.left.timeouts < config.budget.timeouts or staying <= set(_members(state))


def failing_node_yields(config: Config, state: State) -> bool:
    """A node whose workers fail by themselves in two rounds in a row gives its place to a waiting standby."""
    before = state.history.record
    had_standby = before.expected + before.replace_suspect > config.rules.max_nodes
    is_due = _is_calm(config, state) and state.left.hangs == config.budget.hangs and had_standby
    return not (is_due and before.streak >= 2 and before.suspect in _members(state))


def finished_may_leave(config: Config, state: State) -> bool:
    """In a job of fixed size without faults, a finished node that exits interrupts nobody."""
    is_due = _is_calm(config, state) and config.rules.min_nodes == config.rules.max_nodes
    is_due &= _has_no_failure(config, state)
    return not is_due or state.store.record.phase not in (INTERRUPTED, FAILED)


def host_stays_or_ends(config: Config, state: State) -> bool:
    """The node that hosts the store exits only before the first round, or when the job has ended for all."""
    is_there = all(state.workers[slot].pc in (*ALIVE, "hosting") for slot in config.host)
    return is_there or state.store.record.phase in ENDED or not state.store.record.round


def success_is_complete(config: Config, state: State) -> bool:
    """A job is recorded as succeeded only if the workers of every node of one round have succeeded."""
    record, nodes = state.store.record, [state.workers[int(name)] for name in _members(state)]
    return record.phase != SUCCEEDED or all((it.workers, it.given.round) == (SUCCEEDED, record.round) for it in nodes)


def idle_exit_is_earned(config: Config, state: State) -> bool:
    """A node exits with 0 without work only if a job with its own command has succeeded since it started.

    If the node has joined a job or seen it running, it is the last such job. A node that has heard of a failure fails.
    """
    return all(
        int(node.id) not in config.late
        and node.memory.outcome != FAILED
        and any(
            (int(node.id) in config.others) in store.succeeded and node.memory.launch in (0, store.launch)
            for store in (*state.store.lost, state.store.summarize(config.others))
        )
        for node in state.workers
        if node.pc == "not needed"
    )


def no_foreign_node(config: Config, state: State) -> bool:
    """A newcomer gets into a later round only with a command that ran in the round before."""
    ran = {int(member.node) in config.others for member in state.history.members}
    newcomers = (name for name in _members(state) if not state.workers[int(name)].given.round)
    return not ran or all((int(name) in config.others) in ran for name in newcomers)


def one_round_at_a_time(config: Config, state: State) -> bool:
    """No two rounds ever have all their workers running at the same time."""
    running = {node.id: node.given for node in state.workers if node.workers == RUNNING}
    whole = {
        given.round
        for given in running.values()
        if all(name in running and running[name].round == given.round for name in given.members)
    }
    return len(whole) <= 1


def unguarded_round_is_broken(config: Config, state: State) -> bool:
    """A round whose workers run on without a guard has lost a member for good."""
    store = state.store
    members = [node for node in state.workers if node.id in _members(state)]
    is_whole = bool(members) and all(takes_part(store, node) for node in members)
    return not (is_whole and config.rules.lets_workers_finish(store.record))


def no_stale_worker_joins(config: Config, state: State) -> bool:
    """A worker never enters the process group of another round: running workers of two rounds never share a port."""
    running = [node.given for node in state.workers if node.workers == RUNNING]
    return all(a.round == b.round for a, b in combinations(running, 2) if a.port == b.port)


def known_ports_are_avoided(config: Config, state: State) -> bool:
    """A round shares no port with running workers of which its store or one of its nodes knew."""
    store, running = (
        state.store,
        {(node.given.round, node.given.port) for node in state.workers if node.workers == RUNNING},
    )
    return all(
        store.may_be_lost
        and store.planned(earlier).incarnation != store.planned(later).incarnation
        and all(known != earlier for _, known in store.planned(later).copies)
        for (earlier, port), (later, same_port) in combinations(sorted(running), 2)
        if port == same_port
    )


def only_culprit_yields(config: Config, state: State) -> bool:
    """A node is asked to give its place to a standby only if its own workers have failed or hang."""
    record = state.store.record
    return not record.replace_suspect or record.suspect == state.store.culprit


def whole_units(config: Config, state: State) -> bool:
    """The number of nodes in a round is a multiple of node_unit."""
    return len(state.store.members) % config.rules.node_unit == 0


def growth_spares_saves(config: Config, state: State) -> bool:
    """Without a fault, a round does not end while a member says that it saves, unless the wait has had its limit."""
    store = state.store
    is_due = _is_calm(config, state) and _has_no_failure(config, state) and not store.save_overdue
    return not (is_due and store.record.phase in (INTERRUPTED, REGROUPING) and store.saving)


def fatal_exit_is_final(config: Config, state: State) -> bool:
    """After a fatal exit code, a node never joins again. When it exits, the job has failed or has left that round."""
    record = state.store.record
    return not any(
        node.pc in ("queuing", "joining")
        or (node.pc in ("exited", "departed") and node.given.round == record.round and record.phase != FAILED)
        for node in state.workers
        if node.failure == FATAL
    )


def _keeps_newcomer_out(config: Config, state: State) -> bool:
    able = {node.id for node in state.workers if node.pc in ALIVE}
    all_fit = config.rules.min_nodes <= len(able) == config.rules.round_size(len(able))
    can_grow = state.store.record.phase in (RUNNING, REGROUPING, INTERRUPTED) and state.left.rounds > 0
    return all_fit and can_grow and not able <= set(_members(state))


def _awaits_decision(config: Config, state: State) -> bool:
    able = [node for node in state.workers if node.pc in ALIVE]
    is_between = state.store.record.phase in (SUSPECTED, REGROUPING, INTERRUPTED)
    return is_between and len(able) >= config.rules.min_nodes and state.left.rounds > 0


def _is_under_way(config: Config, state: State) -> bool:
    able = sum(node.pc in ALIVE for node in state.workers)
    return able > 0 if state.store.record.phase in ENDED else able >= config.rules.min_nodes


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "WorkerRanksUnique": worker_ranks_unique,
    "WorkerRanksDense": worker_ranks_dense,
    "RoundAgrees": round_agrees,
    "OnlyFailuresCost": only_failures_cost,
    "RestartsBounded": restarts_bounded,
    "NoHopelessRestart": no_hopeless_restart,
    "RanksStable": ranks_stable,
    "MembersKeepPlaces": members_keep_places,
    "FailingNodeYields": failing_node_yields,
    "FinishedMayLeave": finished_may_leave,
    "HostStaysOrEnds": host_stays_or_ends,
    "SuccessIsComplete": success_is_complete,
    "IdleExitIsEarned": idle_exit_is_earned,
    "NoForeignNode": no_foreign_node,
    "OneRoundAtATime": one_round_at_a_time,
    "UnguardedRoundIsBroken": unguarded_round_is_broken,
    "NoStaleWorkerJoins": no_stale_worker_joins,
    "KnownPortsAreAvoided": known_ports_are_avoided,
    "OnlyCulpritYields": only_culprit_yields,
    "WholeUnits": whole_units,
    "GrowthSparesSaves": growth_spares_saves,
    "FatalExitIsFinal": fatal_exit_is_final,
}

NEVER: dict[str, Check] = {
    "NeverResumes": lambda config, state: all(mail.action != RESUME for _, mail in state.store.mail),
    "NeverRecovers": lambda config, state: not (state.store.record.phase == SUCCEEDED and state.history.members),
    "NeverTakesOver": lambda config, state: (
        not (state.history.members and {member.node for member in state.history.members}.isdisjoint(_members(state)))
    ),
}

LIVENESS: dict[str, Liveness] = {
    # While MIN nodes can act, a job does not stay between rounds forever: it resumes, starts a round, or ends.
    "JobMovesOn": Liveness("JobMovesOn", _awaits_decision),
    # A node for which a running job has room becomes a member, even if a save never ends.
    "NewcomerGetsIn": Liveness("NewcomerGetsIn", _keeps_newcomer_out),
    # The job succeeds or fails, and every node learns of it. Or fewer than MIN nodes remain, which then time out.
    "JobEnds": Liveness("JobEnds", _is_under_way),
}
