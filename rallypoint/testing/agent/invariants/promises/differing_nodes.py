"""The promises about what sets one node apart: its own options, and what its workers do when the round ends."""

from __future__ import annotations

import math
from collections.abc import Iterator

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import DEATHS, History, end_of, simulated, simulated_to_its_end
from rallypoint.testing.agent.invariants.situations import Reaction, next_event, reactions, simulation_of
from rallypoint.testing.agent.simulation.training import Activity, Agent, Habit, WorkerProcess
from rallypoint.testing.cluster import FaultKind, Outcome, Worker
from rallypoint.testing.invariants.definition import Promises, excuse

NODE_POLICIES = Promises()
SIGNAL_UNDER_WAY_S = 0.1
"""An agent can be held up for this long between its look at a worker and its signal."""


def fatal_exits(history: History) -> list[Reaction]:
    return [each for each in reactions(history, FaultKind.FAIL_WORKER) if history.is_fatal_exit(each.incident.fault)]


@NODE_POLICIES.add("FatalExitFailsTheJob", fatal_exits, when=simulated)
def fatal_exit_fails_the_job(history: History, failure: Reaction) -> Iterator[str]:
    """No round follows a fatal exit code."""
    if failure.after is not None:
        yield f"a worker of {failure.before} has exited with a fatal code, and {failure.after} has started"


def workers_behind_a_health_command(history: History) -> list[Worker]:
    return [worker for worker in history.cluster.workers() if "health_command" in history.options_of(worker.node)]


@NODE_POLICIES.add("HealthIsChecked", workers_behind_a_health_command, when=simulated_to_its_end)
def health_is_checked(history: History, worker: Worker) -> Iterator[str]:
    """The health command passes before each round."""
    ends = (end for end in map(end_of, history.workers_of(worker.node)) if end < worker.started_at)
    since = max(ends, default=0)
    if not any(since <= time <= worker.started_at for time in simulation_of(history).agents[worker.node].health_checks):
        yield f"{worker.node} has started workers at {worker.started_at:.1f} s without passing its health command"


def misfits(history: History) -> list[Agent]:
    started = simulation_of(history).misfits
    return [agent for time, agent in started if time + limits.MISFIT_S < next_event(history, time)]


@NODE_POLICIES.add("MisfitStaysOut", misfits, when=simulated, once=True)
def misfit_stays_out(history: History, misfit: Agent) -> Iterator[str]:
    """A newcomer that does not fit exits with 1."""
    if misfit.exit_code != 1 or any(worker.agent is misfit for worker in misfit.training.workers):
        yield f"{misfit.name} does not fit the job, and has not exited with 1 before starting any workers"


def _activities(history: History, *habits: Habit | None) -> list[Activity]:
    return [activity for activity in simulation_of(history).activities() if activity.habit in habits]


def saves(history: History) -> list[Activity]:
    return _activities(history, None)


@excuse("model/agent/job/machine/saving.py")
def fault_cut_the_save(history: History, save: Activity) -> bool:
    """A save may be cut short if a fault strikes around that time, because it then gets only the time of a stop."""
    return any(fault.kind is not FaultKind.SAVE for _, fault in history.faults_affecting(save.began_at, save.ends_at))


@NODE_POLICIES.add("NewcomerAwaitsSave", saves, unless=[fault_cut_the_save], when=simulated_to_its_end)
def newcomer_awaits_save(history: History, save: Activity) -> Iterator[str]:
    """A newcomer waits for a save, and no longer."""
    worker, deadline = save.worker, save.due_at + 2 * limits.PROMPT_RECOVERY_S + history.slowest_restart_s
    if save.cut_at < math.inf and worker.outcome is not Outcome.FINISHED:
        yield f"the save of rank {worker.rank} was cut short at {save.cut_at:.1f} s"
    can_grow = history.round_size(len(history.healthy_nodes(save.due_at))) > int(worker.environment["GROUP_WORLD_SIZE"])
    is_overdue = deadline < min(end_of(worker), history.finishing_since, history.cluster.now)
    if can_grow and is_overdue and deadline < next_event(history, save.due_at):
        yield f"the save of rank {worker.rank} has ended at {save.due_at:.1f} s, and a newcomer still waits"


def last_activities(history: History) -> list[Activity]:
    return _activities(history, Habit.HANDLER, Habit.CLEAN_UP, Habit.BUSY_CHILD)


@excuse("docs/guides/migration.md#a-guard-process-beside-each-agent")
def agent_was_dead_or_held_up(history: History, activity: Activity) -> bool:
    """A worker's last work may be cut short if its agent has died, or if faults took half of ``--shutdown-timeout``.
    The guard then kills the workers, or their time has run out.
    """
    node, faults = activity.worker.node, history.faults_between(activity.worker.started_at, activity.ends_at)
    is_dead = any(fault.node == node and fault.kind in DEATHS for _, fault in faults)
    return is_dead or sum(fault.seconds for _, fault in faults) >= limits.SHUTDOWN_TIMEOUT_S / 2


@excuse("docs/guides/migration.md#how-workers-are-stopped")
def signal_was_passed_on(history: History, activity: Activity) -> bool:
    """A clean-up may be cut short if the worker's own agent was told to leave, because the agent passes its signal on
    at once.
    """
    return activity.habit is Habit.CLEAN_UP and history.nodes[activity.worker.node].lost_at <= activity.ends_at


@NODE_POLICIES.add(
    "StopCutsNothingShort", last_activities, [agent_was_dead_or_held_up, signal_was_passed_on], simulated_to_its_end
)
def stop_cuts_nothing_short(history: History, activity: Activity) -> Iterator[str]:
    """Handlers, clean-ups and busy children get their time."""
    worker, lasted_s = activity.worker, activity.cut_at - activity.began_at
    has_failed = worker.outcome is Outcome.FAILED and worker.ended_at == activity.cut_at
    has_crossed_signal = activity.habit is Habit.CLEAN_UP and lasted_s < SIGNAL_UNDER_WAY_S
    if activity.habit and lasted_s < limits.SHUTDOWN_TIMEOUT_S / 2 and not (has_failed or has_crossed_signal):
        yield f"the {activity.habit.value} of rank {worker.rank} was cut short at {activity.cut_at:.1f} s"


def signalled_workers(history: History) -> list[WorkerProcess]:
    return [worker for worker in simulation_of(history).worker_processes() if worker.signalled_at]


@NODE_POLICIES.add("NoSignalIsRepeated", signalled_workers, when=simulated_to_its_end)
def no_signal_is_repeated(history: History, worker: WorkerProcess) -> Iterator[str]:
    """A worker is told once to stop, and again only if its agent gets a further signal."""
    received = worker.agent.signalled_at
    first = worker.signalled_at[0]
    if any(worker.record.started_at < end_of(other) < first for other in history.cluster.workers()):
        first -= SIGNAL_UNDER_WAY_S  # The agent may have begun a stop just before it got its own signal.
    later = sum(time > first for time in received)
    if (count := len(worker.signalled_at)) > max(len(received), 1 + later):
        yield f"rank {worker.record.rank} has got {count} signals from {worker.agent.name}, which got {len(received)}"


def children(history: History) -> list[Activity]:
    return _activities(history, Habit.BUSY_CHILD, Habit.IDLE_CHILD)


@NODE_POLICIES.add("NoChildOutlivesRound", children, when=simulated_to_its_end)
def no_child_outlives_its_round(history: History, child: Activity) -> Iterator[str]:
    """Children that may train end before their node's next workers start."""
    if any(child.began_at < worker.started_at < child.ends_at for worker in history.workers_of(child.worker.node)):
        yield f"a child of rank {child.worker.rank} on {child.worker.node} runs beside the next round"
