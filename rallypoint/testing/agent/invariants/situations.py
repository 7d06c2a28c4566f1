"""The situations that several invariants are about, and the exceptions that several of them have."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import wraps
from itertools import pairwise
from typing import Any, NamedTuple, TypeVar

from rallypoint.testing.agent.invariants.history import FATAL_FAULTS, Group, History, Incident
from rallypoint.testing.agent.invariants.limits import REGISTRATION_S, START_UP_S
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.agent.simulation.training import Activity, Habit
from rallypoint.testing.cluster import FaultKind, Worker
from rallypoint.testing.invariants.definition import excuse

_T = TypeVar("_T")


class Change(NamedTuple):
    """A round and a later one."""

    before: Group
    after: Group


class Reaction(NamedTuple):
    """A fault that has struck a member of a group that trained, and what followed before anything else happened."""

    incident: Incident
    before: Group
    standbys: set[str]
    """The other nodes that the job knew of."""
    until: float
    """When something else happened, or the present."""
    after: Group | None
    """The next round, if it has started by then."""


class Restart(NamedTuple):
    """A reaction that has led to the next round."""

    incident: Incident
    before: Group
    after: Group


def shared(find: Callable[[History], Iterable[_T]]) -> Callable[[History], Sequence[_T]]:
    """Look for these situations only once after each step."""

    @wraps(find)
    def recall(history: History) -> Sequence[_T]:
        found: list[_T] | None = history.situations.get(find)
        if found is None:
            found = history.situations[find] = list(find(history))
        return found

    return recall


def simulation_of(history: History) -> SimulatedCluster:
    assert isinstance(history.cluster, SimulatedCluster)
    return history.cluster


def whole_job(history: History) -> list[SimulatedCluster]:
    return [simulation_of(history)]


def workers(history: History) -> Sequence[Worker]:
    return history.cluster.workers()


def children_of(history: History, node: str) -> list[Activity]:
    """Return the processes that the workers of this node have left behind."""
    own = (activity for activity in simulation_of(history).activities() if activity.worker.node == node)
    return [activity for activity in own if activity.habit in (Habit.BUSY_CHILD, Habit.IDLE_CHILD)]


def rounds(history: History) -> list[Group]:
    return history.rounds


def complete_rounds(history: History) -> list[Group]:
    return [group for group in history.rounds if group.is_complete]


def successes(history: History) -> list[Group]:
    return [group for group in history.groups if group.has_succeeded]


@shared
def undisturbed_successes(history: History) -> list[Group]:
    return [group for group in successes(history) if is_undisturbed(history, group.ended_at)]


def changes(history: History) -> list[Change]:
    return [Change(*pair) for pair in pairwise(history.rounds)]


def next_event(history: History, time: float, besides: Incident | None = None) -> float:
    """Return when the test next did something to the job, or the present."""
    times = [incident.time for incident in history.incidents if incident is not besides]
    times += [start for start in history.starts if start != time]
    return min(each for each in (*times, history.finishing_since, history.cluster.now) if each >= time)


def is_undisturbed(history: History, time: float, besides: Incident | None = None) -> bool:
    """Have all faults up to this time passed?"""
    return all(each is besides or _has_passed(history, each, time) for each in history.faults_affecting(time, time))


def _has_passed(history: History, incident: Incident, time: float) -> bool:
    """A failure or a loss has passed once it has ended a round, and another one trains."""
    fault, started = incident.fault, [group for group in complete_rounds(history) if group.started_at <= time]
    if fault.kind is FaultKind.KILL_GUARD:
        return True
    if not any(incident.time < group.workers[0].started_at <= group.connected_at <= time for group in started):
        return False
    if fault.kind not in FATAL_FAULTS or history.hosts_store(fault.node):
        return fault.kind is FaultKind.FAIL_WORKER
    earlier = [group for group in started if group.started_at <= incident.time]
    was_replaced = bool(earlier) and fault.node in earlier[-1].nodes and fault.node not in started[-1].nodes
    was_evicted = any(history.nodes[name].started_at < incident.time for name in started[-1].nodes)
    return was_replaced and (was_evicted or time >= incident.time + history.heartbeat_timeout_s)


@shared
def _reactions(history: History) -> Iterator[Reaction]:
    for incident in history.incidents:
        time = incident.time
        before = next(iter(history.groups_struck_at(time)), None)
        if before is None or incident.fault.node not in ("", *before.nodes) or time >= history.finishing_since:
            continue
        outsiders = set(history.healthy_nodes(time)) - before.nodes.keys()
        could_grow = history.round_size(len(before.nodes) + len(outsiders)) > len(before.nodes)
        if not could_grow and is_undisturbed(history, time, incident):
            until = next_event(history, time, incident)
            after = next((group for group in complete_rounds(history) if time < group.started_at <= until), None)
            standbys = outsiders & set(history.healthy_nodes(time - REGISTRATION_S))
            yield Reaction(incident, before, standbys, until, after)


def reactions(history: History, *kinds: FaultKind) -> list[Reaction]:
    return [reaction for reaction in _reactions(history) if reaction.incident.fault.kind in kinds]


def restarts(history: History, *kinds: FaultKind) -> list[Restart]:
    """Return the restarts after these faults, by default after any failed worker or lost node."""
    found = reactions(history, *(kinds or (FaultKind.FAIL_WORKER, *FATAL_FAULTS)))
    return [Restart(each.incident, each.before, each.after) for each in found if each.after]


@excuse("model/core/waiting.py")
def store_was_lost(history: History, situation: Any) -> bool:
    """The check does not apply to a job that has lost the host of its TCPStore, because the new store is empty and
    knows neither members nor counts.
    """
    return bool(history.store_losses())


@excuse("model/agent/job/fencing.py")
def job_has_one_port(history: History, situation: Any) -> bool:
    """A restart may take longer, or a further round, if the job has a single port, because no round gets a port that an
    older worker may still use.
    """
    return history.has_one_port


@excuse("docs/guides/script.md#notice-hung-workers-hang_timeout")
def workers_were_starting(history: History, hang: Reaction) -> bool:
    """A hang may go unnoticed within the first ten collectives, because ``hang_timeout`` does not limit a script's
    start-up.
    """
    return hang.incident.time <= hang.before.connected_at + START_UP_S


@excuse("docs/guides/production.md#proxies-and-load-balancers")
def watches_were_hindered(history: History, situation: Any) -> bool:
    """A job may be slower and send more requests if its watches do not get through to etcd, because its nodes have to
    find that out, and then poll.
    """
    return history.cluster.job.route.hinders_watches
