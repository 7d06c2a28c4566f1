"""The members of a round join again while their workers run, so that an outage of the store restarts nobody.

They also do that for a newcomer that completes no ``node_unit``, which therefore restarts nobody. A fault during that
rendezvous can be noticed later than usual, and the log may name another cause. The workers restart after all if a
member is late for it, as on a slow store, or if a dead standby whose heartbeat has not expired seems to complete a
unit. While a node is left over, a restart can take 2 s longer.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import planning
from rallypoint.model.agent.job.machine.actions import ExamineWorkers, Log, ReadRecord, Rejoin, WatchNeighbour
from rallypoint.model.agent.job.machine.advising import take_question
from rallypoint.model.agent.job.machine.common import RETRY_PAUSE_S, begin_round, restart
from rallypoint.model.agent.job.machine.events import (
    Asked,
    Assigned,
    Entered,
    Event,
    Failed,
    FoundMixed,
    Joined,
    RecordRead,
    Woken,
    WorkersExamined,
)
from rallypoint.model.agent.job.machine.phases import Exchanging, Regrouping, Returning, Running
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform, sleep
from rallypoint.model.agent.job.machine.values import Trouble
from rallypoint.model.agent.job.record import RUNNING


def step_regrouping(phase: Regrouping, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            limits = node.limits
            seconds = max(RETRY_PAUSE_S, min(limits.grace_s, limits.join_s, node.stop_time - now))
            return perform(replace(phase, deadline=now + seconds), node.with_last_call(record=None), Rejoin(seconds))
        case Asked():
            return take_question(phase, event, node, now)
        case Joined(meeting):
            return enter(Exchanging(phase, meeting.rank == 0, phase.deadline), node, "a rendezvous is complete")
        case Assigned(assignment) if assignment.action == planning.RESUME:
            node, round = begin_round(node, assignment)
            line = f"round {round.record.round} goes on: all its nodes are back"
            ready = enter(Running(round, changed_at=now), node, "all members are back")
            return ready.after(WatchNeighbour(round.neighbour, resumes=True), Log(line))
        case Failed(_, ReadRecord()) if _may_try_again(phase, event, now):
            return sleep(phase, node, now + RETRY_PAUSE_S, "it waits for the store while its workers are healthy")
        case Failed() if _may_try_again(phase, event, now):
            return perform(phase, node, ExamineWorkers())
        case Woken():
            return perform(phase, node, ExamineWorkers())
        case WorkersExamined(evidence) if evidence.failure is None:
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if planning.may_regroup_again(record, node.known.round_id):
            return perform(phase, node, Rejoin(max(RETRY_PAUSE_S, phase.deadline - now)))
        case Assigned() | FoundMixed() | Failed() | WorkersExamined() | RecordRead():
            returning = Returning(withdraws=True, watched_ticket=phase.watched_ticket)
            return restart(returning, node, now, "the round cannot go on")
    return None


def _may_try_again(phase: Regrouping, failed: Failed, now: float) -> bool:
    """Only an exchange is repeated. The rendezvous itself has already tried until the deadline."""
    may_pass = failed.problem.kind in (Trouble.UNREACHABLE, Trouble.INTERRUPTED)
    return may_pass and not isinstance(failed.action, Rejoin) and phase.workers == RUNNING and now < phase.deadline
