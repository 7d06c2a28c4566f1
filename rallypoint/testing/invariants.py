"""What every rendezvous must do, whoever wrote it. The first four are those of ``Meeting.tla``.

An invariant looks at the history of a job, and yields the evidence of each violation. Groups are told apart by the
token that their workers have exchanged. rallypoint's own rules are in ``policies.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TypeAlias

from rallypoint.testing.cluster import Outcome
from rallypoint.testing.history import EXIT_BARRIER_TIMEOUT_S, History

Invariant: TypeAlias = Callable[[History], Iterator[str]]
STORE_GRACE_S = 10


def ranks_are_unique(history: History) -> Iterator[str]:
    """No two workers of a group have the same rank."""
    for group in (*history.groups, *history.rounds):
        if len({worker.rank for worker in group.workers}) < len(group.workers):
            yield str(group)


def ranks_are_dense(history: History) -> Iterator[str]:
    """Every rank lies between 0 and WORLD_SIZE - 1."""
    for worker in history.cluster.workers():
        if not 0 <= worker.rank < worker.world_size:
            yield f"a worker of {worker.node} has rank {worker.rank} of {worker.world_size}"


def world_agrees(history: History) -> Iterator[str]:
    """The workers of a group have the same WORLD_SIZE and GROUP_WORLD_SIZE."""
    for group in (*history.groups, *history.rounds):
        if len({(worker.world_size, worker.environment["GROUP_WORLD_SIZE"]) for worker in group.workers}) > 1:
            yield str(group)


def world_is_within_bounds(history: History) -> Iterator[str]:
    """A group has between MIN and MAX nodes."""
    job = history.cluster.job
    for worker in history.cluster.workers():
        if not job.min_nodes <= (size := int(worker.environment["GROUP_WORLD_SIZE"])) <= job.max_nodes:
            yield f"a worker of {worker.node} is in a group of {size} nodes, not {job.min_nodes} to {job.max_nodes}"


def success_is_complete(history: History) -> Iterator[str]:
    """An agent exits with 0 only if all workers of a group have finished.

    A node whose own workers have finished may also do so after the exit barrier's timeout, or without a store.
    """
    for name, node in history.nodes.items():
        if node.exit_code == 0 and not any(group.has_succeeded for group in history.groups):
            own = [worker for worker in history.cluster.workers() if worker.node == name][-node.spec.workers :]
            if own and all(worker.outcome is Outcome.FINISHED for worker in own):
                finished_at = own[0].ended_at or 0
                outage_s = sum(
                    incident.fault.seconds for incident in history.faults_between(finished_at, node.exited_at)
                )
                waited_s = node.exited_at - finished_at
                has_lost_store = waited_s >= STORE_GRACE_S and (outage_s >= STORE_GRACE_S or history.store_losses())
                if has_lost_store or waited_s >= EXIT_BARRIER_TIMEOUT_S:
                    continue
            yield f"{name} has exited with 0, but in no group have all workers finished"


def job_recovers(history: History) -> Iterator[str]:
    """Once the faults have ended, a job with enough nodes trains on healthy nodes, or it ends.

    Without a fault, it must not end before it has trained.
    """
    if history.has_ended and not history.groups and not history.incidents:
        yield f"no fault has struck, and the job has ended without a group: {dict(history.cluster.exit_codes())}"
    members = set(history.cluster.training_nodes())
    if not members or not members <= set(history.healthy_nodes()):
        yield from overdue_recovery(history)


def overdue_recovery(history: History) -> Iterator[str]:
    """Yield the evidence if the job should be calm by now, and is not."""
    waited_s = history.cluster.now - history.quiet_since
    is_overdue = waited_s > history.recovery_limit_s and history.has_enough_nodes()
    if is_overdue and not (history.has_ended or history.is_finishing or history.is_calm()):
        healthy, training = (" ".join(nodes) for nodes in (history.healthy_nodes(), history.cluster.training_nodes()))
        yield f"{waited_s:.0f} s after the last fault, {healthy} are healthy, and {training or 'none'} train"


INVARIANTS: Mapping[str, Invariant] = {
    "WorkerRanksUnique": ranks_are_unique,
    "WorkerRanksDense": ranks_are_dense,
    "WorldAgree": world_agrees,
    "WorldBounds": world_is_within_bounds,
    "SuccessIsComplete": success_is_complete,
    "JobRecovers": job_recovers,
}
