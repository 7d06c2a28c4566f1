"""The promises that say what a restart uses up, and what the next round looks like."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rallypoint.testing.agent.invariants.history import (
    FAILURES,
    FATAL_FAULTS,
    WORKER_FAULTS,
    Group,
    History,
    end_of,
    simulated,
)
from rallypoint.testing.agent.invariants.situations import (
    Change,
    Reaction,
    Restart,
    changes,
    complete_rounds,
    reactions,
    restarts,
    simulation_of,
)
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import Promises, excuse

RESTART_POLICIES = Promises()


def _has_failed(history: History, change: Change) -> bool:
    """Has a worker failed or hung since the earlier round began?"""
    incidents = history.faults_between(change.before.workers[0].started_at, change.after.started_at)
    return any(incident.fault.kind in WORKER_FAULTS for incident in incidents)


def changes_within_a_job(history: History) -> list[Change]:
    counted = (change for change in changes(history) if change.after.counts_failures)
    return [change for change in counted if change.before.nodes.keys() & change.after.nodes.keys()]


def changes_without_a_failure(history: History) -> list[Change]:
    return [change for change in changes_within_a_job(history) if not _has_failed(history, change)]


def changes_after_a_failure(history: History) -> list[Change]:
    return [change for change in changes_within_a_job(history) if _has_failed(history, change)]


@excuse("docs/guides/jobs.md#nodes-that-keep-failing")
def host_kept_losing_agents(history: History, change: Change) -> bool:
    """A return may use up a restart once a machine has lost three agents, so that a broken machine cannot restart the
    job forever. An agent that got a signal counts only if something else disturbed its departure.
    """
    departures = [each.incident for each in reactions(history, FaultKind.TERMINATE) if _was_announced(history, each)]
    losses = [each for each in history.faults_of(FATAL_FAULTS) if each not in departures]
    return max(Counter(history.nodes[fault.node].machine for _, fault in losses).values(), default=0) >= 3


def _was_announced(history: History, departure: Reaction) -> bool:
    has_exited = history.nodes[departure.incident.fault.node].exited_at <= departure.until
    return has_exited and not history.has_bench(departure.before)


@excuse("model/core/waiting.py")
def member_restored_a_lost_count(history: History, change: Change) -> bool:
    """The count may rise when a former member returns to a round that began on an empty store, because only that member
    knew it. It includes a failure that ended the member's last round just before the store was lost.
    """
    lost_at = max((loss.time for loss in history.store_losses() if loss.time < change.before.started_at), default=0)
    returned = change.after.nodes.keys() - change.before.nodes.keys()
    earlier = [each for name in returned for each in history.workers_of(name) if each.started_at < lost_at]
    if not earlier:
        return False
    last = max(earlier, key=lambda worker: worker.started_at)
    known = int(last.environment.get(FAILURES, 0))
    had_failed = any(each.fault.kind in WORKER_FAULTS for each in history.faults_between(last.started_at, lost_at))
    restored = known + had_failed
    return change.before.number(FAILURES) < restored and (
        known <= change.after.number(FAILURES) <= restored + _has_failed(history, change)
    )


OTHER_COSTS = host_kept_losing_agents, member_restored_a_lost_count


@RESTART_POLICIES.add("LeavingCostsNoRestart", changes_without_a_failure, OTHER_COSTS, simulated, once=True)
def leaving_costs_no_restart(history: History, change: Change) -> Iterator[str]:
    """Nodes come and go without using up restarts."""
    if used := change.after.number(FAILURES) - change.before.number(FAILURES):
        yield f"no worker of {change.before} has failed, and {change.after} has used up {used} more restarts"


@RESTART_POLICIES.add("FailureCountsOnce", changes_after_a_failure, OTHER_COSTS, simulated, once=True)
def failure_counts_once(history: History, change: Change) -> Iterator[str]:
    """A failed round uses up one restart at most."""
    if (used := change.after.number(FAILURES) - change.before.number(FAILURES)) not in (0, 1):
        yield f"{change.before} has failed, and {change.after} has used up {used} more restarts"


def restarts_for_a_hang(history: History) -> list[Restart]:
    return restarts(history, FaultKind.HANG_WORKER)


@RESTART_POLICIES.add("HangUsesARestart", restarts_for_a_hang, when=simulated, once=True)
def hang_uses_a_restart(history: History, restart: Restart) -> Iterator[str]:
    """A hang uses up a restart."""
    if restart.after.number(FAILURES) <= restart.before.number(FAILURES):
        yield f"a worker of {restart.before} has hung, and {restart.after} has used up no further restart"


@RESTART_POLICIES.add("RanksFollowNodes", complete_rounds, when=simulated, once=True)
def ranks_follow_nodes(history: History, group: Group) -> Iterator[str]:
    """``RANK`` follows ``GROUP_RANK``, then ``LOCAL_RANK``."""
    in_order = sorted(group.workers, key=lambda worker: worker.rank)
    found = [(int(each.environment["GROUP_RANK"]), int(each.environment["LOCAL_RANK"])) for each in in_order]
    sizes = [history.nodes[name].spec.workers for name in sorted(group.nodes, key=group.nodes.__getitem__)]
    expected = [(rank, local_rank) for rank, size in enumerate(sizes) for local_rank in range(size)]
    if found != expected or len(sizes) != group.number("GROUP_WORLD_SIZE"):
        yield f"{group} has {group.number('GROUP_WORLD_SIZE')} nodes, with these node ranks and local ranks: {found}"


@RESTART_POLICIES.add("OldWorkersEndFirst", changes_within_a_job, when=simulated, once=True)
def old_workers_end_first(history: History, change: Change) -> Iterator[str]:
    """A node never runs workers of two rounds, not even one that is still exiting."""
    gone_at = {worker.pid: worker.gone_at for worker in simulation_of(history).worker_processes()}
    for new in change.after.workers:
        earlier = change.before.workers_of(new.node)
        if any(old.started_at < new.started_at < max(end_of(old), gone_at[old.pid]) for old in earlier):
            yield f"{new.node} has started workers of {change.after} beside those of {change.before}"
