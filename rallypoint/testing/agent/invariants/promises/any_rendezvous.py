"""What every rendezvous must do, whoever wrote it.

The promises of ``Meeting.tla`` are checked twice: on the results of ``next_rendezvous``, by the functions that check
bare handlers, and on the ranks that the workers get. Groups are told apart by the token that their workers have
exchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from types import SimpleNamespace
from typing import Any, TypeAlias

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import FATAL_FAULTS, RESTARTS, Group, History, Incident, end_of
from rallypoint.testing.agent.invariants.situations import shared, successes, workers
from rallypoint.testing.agent.jobs.joins import number_rounds
from rallypoint.testing.cluster import FaultKind, Join, Outcome, Worker
from rallypoint.testing.handlers import promises as bare
from rallypoint.testing.handlers.demands import HandlerPromise
from rallypoint.testing.handlers.events import Joined
from rallypoint.testing.invariants.definition import Promises, excuse

Invariant: TypeAlias = Callable[[History], Iterator[str]]
Pair: TypeAlias = tuple[Join, Join]
INVARIANTS = Promises()
OBSERVATION_LAG_S = 1.0
"""A real cluster may date the end of a worker this long before the fault that has ended it."""


@shared
def joins(history: History) -> list[Join]:
    return number_rounds(history.cluster.joins())


@shared
def pairs_of_members(history: History) -> Iterator[Pair]:
    """Yield each two results of one round.

    The calls of a round overlap, which tells rounds apart if a handler keeps its store. A call that has outlived the
    store is left out, because its number may be that of either store's round.
    """
    losses = [incident.time for incident in history.store_losses()]
    rounds: dict[int | None, list[Join]] = {}
    for join in joins(history):
        if not any(join.called_at <= time <= join.returned_at for time in losses):
            rounds.setdefault(join.round, []).append(join)
    for members in rounds.values():
        for one, other in combinations(members, 2):
            if one.node != other.node and max(one.called_at, other.called_at) < min(one.returned_at, other.returned_at):
                yield one, other


def find_unmet_demands(promise: HandlerPromise, history: History, *members: Join) -> Iterator[str]:
    """Yield what a promise of bare handlers finds wrong with the last of these results of one round.

    Each node counts as foreign, so its handler may call the machine of rank 0 by any name.
    """
    events = []
    for it in members:
        node = SimpleNamespace(name=it.node, is_foreign=True)
        number = it.round or 0
        events.append(Joined(it.returned_at, node, number, number, it.rank, it.world_size, it.host, it.port))
    one_round: Any = SimpleNamespace(job=history.cluster.job, joins_of=lambda number: events, of=lambda kind: ())
    for is_met, expected in promise.check(one_round, events[-1]):
        if not is_met:
            yield f"expected {expected}" if ", but " in expected else f"expected {expected}, but {events[-1]}"


@INVARIANTS.add("RankUnique", pairs_of_members, once=True)
def node_ranks_are_unique(history: History, pair: Pair) -> Iterator[str]:
    """``next_rendezvous`` gives no two members of a round the same rank."""
    return find_unmet_demands(bare.no_rank_is_given_twice, history, *pair)


@INVARIANTS.add("RanksDense", joins, once=True)
def node_ranks_are_dense(history: History, join: Join) -> Iterator[str]:
    """``next_rendezvous`` returns a rank below its world size."""
    return find_unmet_demands(bare.a_rank_is_below_the_world_size, history, join)


@INVARIANTS.add("OneAddress", pairs_of_members, once=True)
def members_have_one_address(history: History, pair: Pair) -> Iterator[str]:
    """``next_rendezvous`` gives all members of a round the same master address and port."""
    return find_unmet_demands(bare.all_members_get_the_address_of_rank_0, history, *pair)


def groups_and_rounds(history: History) -> list[Group]:
    return history.groups + history.rounds


@INVARIANTS.add("WorkerRanksUnique", groups_and_rounds, once=True)
def ranks_are_unique(history: History, group: Group) -> Iterator[str]:
    """No two workers of a group share a rank."""
    if len({worker.rank for worker in group.workers}) < len(group.workers):
        yield str(group)


@INVARIANTS.add("WorkerRanksDense", workers)
def ranks_are_dense(history: History, worker: Worker) -> Iterator[str]:
    """Every rank lies in ``range(WORLD_SIZE)``."""
    if not 0 <= worker.rank < worker.world_size:
        yield f"a worker of {worker.node} has rank {worker.rank} of {worker.world_size}"


def pairs_and_groups(history: History) -> list[Pair | Group]:
    return [*pairs_of_members(history), *groups_and_rounds(history)]


@INVARIANTS.add("WorldAgree", pairs_and_groups, once=True)
def world_agrees(history: History, group: Pair | Group) -> Iterator[str]:
    """A round's members agree on its size, and so do a group's workers."""
    if not isinstance(group, Group):
        yield from find_unmet_demands(bare.a_round_has_one_world_size, history, *group)
    elif len({(worker.world_size, worker.environment["GROUP_WORLD_SIZE"]) for worker in group.workers}) > 1:
        yield str(group)


def joins_and_workers(history: History) -> list[Join | Worker]:
    return [*joins(history), *workers(history)]


@INVARIANTS.add("WorldBounds", joins_and_workers)
def world_is_within_bounds(history: History, member: Join | Worker) -> Iterator[str]:
    """A round and a group have MIN to MAX nodes."""
    job = history.cluster.job
    if isinstance(member, Join):
        yield from find_unmet_demands(bare.a_round_has_between_min_and_max_nodes, history, member)
    elif not job.min_nodes <= (size := int(member.environment["GROUP_WORLD_SIZE"])) <= job.max_nodes:
        yield f"a worker of {member.node} is in a group of {size} nodes, not {job.min_nodes} to {job.max_nodes}"


def exits_with_0(history: History) -> list[str]:
    return [name for name, node in history.nodes.items() if node.exit_code == 0]


def _began_to_wait_at(history: History, name: str) -> float:
    """Return when this node's workers finished, or when it exited if they did not."""
    own = history.workers_of(name)[-history.nodes[name].spec.workers :]
    has_finished = own and all(worker.outcome is Outcome.FINISHED for worker in own)
    return end_of(own[0]) if has_finished else history.nodes[name].exited_at


@excuse("docs/guides/jobs.md#torchrun")
def others_worked_much_longer(history: History, name: str) -> bool:
    """A node may exit with 0 while others still work, if it has waited 300 s for them. PyTorch's exit barrier ends
    after the same time.
    """
    return history.nodes[name].exited_at - _began_to_wait_at(history, name) >= limits.EXIT_BARRIER_TIMEOUT_S


@excuse("docs/guides/jobs.md#torchrun")
def finished_node_lost_the_store(history: History, name: str) -> bool:
    """A finished node may exit with 0 if it cannot reach the store when its wait for the others is over, because it
    cannot learn the outcome. It warns of that.
    """
    start, end = _began_to_wait_at(history, name), history.nodes[name].exited_at
    outage_s = sum(incident.fault.seconds for incident in history.faults_between(start, end))
    return end - start >= limits.STORE_GRACE_S and (outage_s >= limits.STORE_GRACE_S or bool(history.store_losses()))


@INVARIANTS.add("SuccessIsComplete", exits_with_0, unless=[others_worked_much_longer, finished_node_lost_the_store])
def success_is_complete(history: History, name: str) -> Iterator[str]:
    """Exit code 0 means that a whole group has finished."""
    if not successes(history):
        yield f"{name} has exited with 0, but in no group have all workers finished"


def has_a_worker_finished(history: History) -> bool:
    return any(worker.outcome is Outcome.FINISHED for worker in workers(history))


@shared
def quiet_times(history: History) -> Iterator[float]:
    """Yield for how long a running job with enough nodes has had no fault, once it is calm or should be."""
    is_over = history.has_ended or (history.is_finishing and has_a_worker_finished(history))
    if not is_over and history.has_enough_nodes():
        quiet_s = history.cluster.now - history.quiet_since
        if quiet_s > history.recovery_limit_s or history.is_calm():
            yield quiet_s


def has_used_last_restart(history: History, worker: Worker) -> bool:
    """Has this worker failed with no restart left? One that merely could not reach its living peers does not count."""
    if int(worker.environment.get(RESTARTS, 0)) < history.cluster.job.max_restarts:
        return False
    gone = (it for it in workers(history) if it.node != worker.node and it.outcome in (Outcome.FAILED, Outcome.STOPPED))
    had_peers = bool(worker.token) or any(worker.started_at <= end_of(it) <= end_of(worker) for it in gone)
    return worker.outcome is Outcome.FAILED or (worker.outcome is Outcome.LOST_PEER and had_peers)


def may_have_struck_a_rendezvous(history: History, incident: Incident) -> bool:
    """Such a fault can end PyTorch's agent. A failed worker cannot, and neither can the loss of a node that trains."""
    fault, time = incident.fault, incident.time
    if fault.kind not in FATAL_FAULTS or history.hosts_store(fault.node):
        return fault.kind is not FaultKind.FAIL_WORKER
    own = (group for group in history.groups if fault.node in group.nodes)
    return not any(group.connected_at <= time <= group.ended_at + OBSERVATION_LAG_S for group in own)


def has_ended_for_lack_of_a_group(history: History) -> bool:
    """Has a node exited although the job had nodes and restarts left, and no fault kept them from forming a group?

    rallypoint's agent has further reasons to exit, which ``HealthyNodesGoOn`` knows.
    """
    job, nodes = history.cluster.job, history.nodes.values()
    end = min(node.exited_at for node in nodes if node.has_exited_by_itself)
    if not (history.groups or history.incidents):
        return True
    if job.backend.startswith("rallypoint") or any(group.trains_at(end) for group in history.groups):
        return False
    if has_a_worker_finished(history) or any(has_used_last_restart(history, worker) for worker in workers(history)):
        return False
    faults = history.faults_affecting(max((group.connected_at for group in history.groups), default=0), end)
    had_enough_nodes = sum(node.started_at < end < node.lost_at for node in nodes) >= job.min_nodes
    return had_enough_nodes and not any(may_have_struck_a_rendezvous(history, incident) for incident in faults)


def chances_to_train(history: History) -> Sequence[float]:
    is_due = history.has_ended and (not history.incidents or has_ended_for_lack_of_a_group(history))
    return [history.cluster.now] if is_due else quiet_times(history)


def trains_on_healthy_nodes(history: History) -> bool:
    members = set(history.cluster.training_nodes())
    return bool(members) and members <= set(history.healthy_nodes())


def describe_standstill(history: History, quiet_s: float) -> str:
    healthy, training = " ".join(history.healthy_nodes()), " ".join(history.cluster.training_nodes())
    return (
        f"{quiet_s:.0f} s after the last fault, agents run on {healthy or 'no node'}, "
        f"but workers train on {training or 'no node'}"
    )


@INVARIANTS.add("JobRecovers", chances_to_train)
def job_recovers(history: History, quiet_s: float) -> Iterator[str]:
    """After its faults, a job with enough nodes trains, or ends for another reason than that it forms no group."""
    if history.has_ended and has_ended_for_lack_of_a_group(history):
        exits = ", ".join(f"{name} with {code}" for name, code in sorted(history.cluster.exit_codes().items()))
        yield f"the job has ended without a group, although no fault has kept its nodes from forming one ({exits})"
    if history.is_split():
        yield f"{quiet_s:.0f} s after the last node has started, the job trains in several groups, without any fault"
    if not history.has_ended and not trains_on_healthy_nodes(history):
        yield describe_standstill(history, quiet_s)
