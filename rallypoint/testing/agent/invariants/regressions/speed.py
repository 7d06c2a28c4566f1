"""The checks of how soon a job starts, recovers and ends today. The manual promises none of these times."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import (
    DEATHS,
    FAILURES,
    Group,
    History,
    Incident,
    simulated,
)
from rallypoint.testing.agent.invariants.promises.endings import lifetimes
from rallypoint.testing.agent.invariants.promises.recovery import Recovery, has_recovered, too_few_nodes_remained
from rallypoint.testing.agent.invariants.situations import (
    Restart,
    is_undisturbed,
    job_has_one_port,
    next_event,
    reactions,
    restarts,
    store_was_lost,
    undisturbed_successes,
    watches_were_hindered,
)
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import RegressionChecks, excuse

SPEED = RegressionChecks()


def sudden_faults(history: History) -> Iterator[Recovery]:
    """Faults without a duration have struck a job that trained, and no node has just come."""
    episode: list[Incident] = []
    for index, incident in enumerate([] if history.has_ended else history.incidents):
        if all(incident.time > earlier.end + history.aftermath_s for earlier in episode):
            episode = []
        episode.append(incident)
        if any(fault.seconds for _, fault in episode) or not (struck := history.groups_struck_at(episode[0].time)):
            continue
        recovery = Recovery(tuple(episode), incident.time, incident.time + _recovery_s(history, episode))
        ends = (later.time for later in history.incidents[index + 1 :])
        until = min(history.cluster.now, history.finishing_since, *ends)
        is_back = any(incident.time < group.connected_at <= until for group in history.groups)
        newcomers = {name for name, node in history.nodes.items() if node.started_at > episode[0].time - 2}
        if (is_back or recovery.deadline < until) and newcomers <= struck[-1].nodes.keys():
            yield recovery


def _recovery_s(history: History, episode: Sequence[Incident]) -> float:
    """A process that ends is noticed at once, and a silent machine by its heartbeat."""
    seconds = limits.PROMPT_RECOVERY_S + history.slowest_restart_s
    if len(episode) > 1:
        seconds += 2 * history.heartbeat_timeout_s
    elif episode[0].fault.kind is FaultKind.POWER_OFF:
        seconds += history.heartbeat_timeout_s
    if history.option("node_unit", 1) > 1:  # A node that was left over is a stranger to the last call.
        seconds += limits.DOUBT_TIMEOUT_S
    return seconds


@excuse("docs/guides/jobs.md#when-no-member-remains")
def no_member_remained(history: History, recovery: Recovery) -> bool:
    """Recovery may be slow if no member is left. The standbys cannot prove that the old workers have stopped, so they
    wait for the workers' lifetime.
    """
    members = history.groups_struck_at(recovery.incidents[0].time)[-1].nodes
    return members.keys().isdisjoint(history.healthy_nodes(recovery.deadline))


@excuse("model/agent/job/fencing.py")
def lost_worker_may_have_the_port(history: History, recovery: Recovery) -> bool:
    """Recovery may be slow if the job has a single port and a node has died. One of its workers may still use that
    port, so the job waits for the workers' lifetime.
    """
    return history.has_one_port and any(death.time <= recovery.deadline for death in history.faults_of(DEATHS))


REASONS_TO_WAIT = store_was_lost, too_few_nodes_remained, no_member_remained, lost_worker_may_have_the_port


@SPEED.add("RecoversPromptly", sudden_faults, unless=[*REASONS_TO_WAIT, watches_were_hindered], when=simulated)
def recovery_is_prompt(history: History, recovery: Recovery) -> Iterator[str]:
    """Training resumes seconds after a failure or loss is noticed."""
    if not has_recovered(history, recovery):
        yield f"no group trains {recovery.deadline - recovery.since:.0f} s after {recovery}"


class DueExit(NamedTuple):
    name: str
    last_group: Group
    since: float
    deadline: float


def undisturbed_ends(history: History) -> Iterator[DueExit]:
    """The workers have finished, or one has failed with no restart left, and no node was about to join."""
    ends = [
        (group, group.ended_at, group.gone_at, next_event(history, group.ended_at))
        for group in undisturbed_successes(history)
    ]
    for incident, before, _, until, _ in reactions(history, FaultKind.FAIL_WORKER):
        if before.number(FAILURES) >= history.cluster.job.max_restarts or history.is_fatal_exit(incident.fault):
            waits_s = limits.PROMPT_RECOVERY_S + limits.TRACEBACK_WAIT_S + history.slowest_restart_s
            ends.append((before, incident.time, incident.time + waits_s, until))
    for group, since, stopped_at, until in ends:
        names = history.healthy_nodes(since)
        are_known = set(names) <= {*group.nodes, *history.healthy_nodes(since - limits.REGISTRATION_S)}
        if are_known and history.round_size(len(names)) <= len(group.nodes):
            for name in names:
                deadline = stopped_at + limits.PROMPT_EXIT_S + _linger_s(history, name, since)
                if deadline < until or history.nodes[name].exited_at <= until:
                    yield DueExit(name, group, since, deadline)


def _linger_s(history: History, name: str, time: float) -> float:
    """Nobody probes a node that dies between two rounds, so the store's host takes its heartbeat for a sign of life."""
    recent = history.faults_between(time - history.heartbeat_timeout_s, time)
    is_unnoticed = any(each.fault.kind in DEATHS and not history.groups_struck_at(each.time) for each in recent)
    return limits.STORE_LINGER_S if is_unnoticed and history.hosts_store(name) else 0


@excuse("docs/guides/migration.md#how-workers-are-stopped")
def older_workers_were_stopping(history: History, due: DueExit) -> bool:
    """A former member may exit later if it still stops the workers of an earlier round, because they get
    ``--shutdown-timeout``.
    """
    is_outsider = due.name not in due.last_group.nodes
    return is_outsider and any(start < due.since < end for start, end in lifetimes(history, due.name))


@SPEED.add(
    "EndsPromptly", undisturbed_ends, unless=[older_workers_were_stopping, watches_were_hindered], when=simulated
)
def job_ends_promptly(history: History, due: DueExit) -> Iterator[str]:
    """An undisturbed job ends within seconds."""
    if history.nodes[due.name].is_healthy_at(due.deadline):
        yield f"{due.name} still runs {due.deadline - due.since:.1f} s after the job began to end"


class Arrival(NamedTuple):
    time: float
    round_size: int
    deadline: float


def undisturbed_arrivals(history: History) -> Iterator[Arrival]:
    job, times = history.cluster.job, set(history.starts)
    for time in () if history.has_ended else times:
        size = history.round_size(len(present := history.healthy_nodes(time)))
        is_running = any(group.trains_at(time) for group in history.groups)
        deadline = time + limits.PROMPT_RECOVERY_S + history.slowest_restart_s
        if not is_running and (size < job.max_nodes or len(times) > 1):
            deadline += history.last_call_s + history.slowest_restart_s
        if is_running and job.backend == "rallypoint-etcd-v2":  # Its polls leave no room for the watch for a save.
            deadline += limits.SAVE_WATCH_S
        if is_running and history.option("node_unit", 1) > 1:  # The members may be regrouping for an earlier node.
            deadline += limits.DOUBT_TIMEOUT_S
        if size >= job.min_nodes and time < history.finishing_since and deadline < next_event(history, time):
            is_alone = is_undisturbed(history, time) if is_running else not history.faults_between(0, time)
            if is_alone and history.healthy_nodes(deadline) == present:
                yield Arrival(time, size, deadline)


@SPEED.add("StartsPromptly", undisturbed_arrivals, unless=[watches_were_hindered], when=simulated, once=True)
def new_nodes_train_promptly(history: History, arrival: Arrival) -> Iterator[str]:
    """New nodes wait for nothing but the last call."""
    time, size, deadline = arrival
    if [len(group.nodes) for group in history.groups if group.trains_at(deadline)] != [size]:
        yield f"no group of {size} nodes trains {deadline - time:g} s after they were all started"


@SPEED.add("NoRoundIsWasted", restarts, [store_was_lost, job_has_one_port], simulated, once=True)
def no_round_is_wasted(history: History, restart: Restart) -> Iterator[str]:
    """One fault takes one new round."""
    if not restart.after.follows(restart.before):
        yield f"{restart.before} became {restart.after} after a single {restart.incident.fault.kind.value}"
