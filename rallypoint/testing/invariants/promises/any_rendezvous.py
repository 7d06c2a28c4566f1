"""What every rendezvous must do, whoever wrote it. The first four are those of ``Meeting.tla``.

Groups are told apart by the token that their workers have exchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias

from rallypoint.testing.cluster import Outcome, Worker
from rallypoint.testing.invariants import limits
from rallypoint.testing.invariants.definition import Promises, excuse
from rallypoint.testing.invariants.history import Group, History, end_of
from rallypoint.testing.invariants.situations import shared, successes, workers

Invariant: TypeAlias = Callable[[History], Iterator[str]]
INVARIANTS = Promises()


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


@INVARIANTS.add("WorldAgree", groups_and_rounds, once=True)
def world_agrees(history: History, group: Group) -> Iterator[str]:
    """A group's workers agree on its size."""
    if len({(worker.world_size, worker.environment["GROUP_WORLD_SIZE"]) for worker in group.workers}) > 1:
        yield str(group)


@INVARIANTS.add("WorldBounds", workers)
def world_is_within_bounds(history: History, worker: Worker) -> Iterator[str]:
    """A group has MIN to MAX nodes."""
    job = history.cluster.job
    if not job.min_nodes <= (size := int(worker.environment["GROUP_WORLD_SIZE"])) <= job.max_nodes:
        yield f"a worker of {worker.node} is in a group of {size} nodes, not {job.min_nodes} to {job.max_nodes}"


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


@shared
def quiet_times(history: History) -> Iterator[float]:
    """Yield for how long a running job with enough nodes has had no fault, once it is calm or should be."""
    if not (history.has_ended or history.is_finishing) and history.has_enough_nodes():
        quiet_s = history.cluster.now - history.quiet_since
        if quiet_s > history.recovery_limit_s or history.is_calm():
            yield quiet_s


def chances_to_train(history: History) -> Sequence[float]:
    return [history.cluster.now] if history.has_ended and not history.incidents else quiet_times(history)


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
    """After its faults, a job with enough nodes trains or ends."""
    if history.has_ended and not history.groups:
        exits = ", ".join(f"{name} with {code}" for name, code in sorted(history.cluster.exit_codes().items()))
        yield f"no fault has struck, and the job has ended without a group ({exits})"
    if not history.has_ended and not trains_on_healthy_nodes(history):
        yield describe_standstill(history, quiet_s)
