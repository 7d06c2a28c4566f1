"""A new agent finds out what has happened under its run id, before any worker restarts for it."""

from __future__ import annotations

from rallypoint.model.agent.job import SUCCEEDED, messages
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.identity import has_finished_and_left, may_be_second_job
from rallypoint.model.agent.job.losses import is_turned_away
from rallypoint.model.agent.job.machine.actions import (
    CallRoll,
    InspectMachine,
    Log,
    MarkDead,
    ProbeStore,
    ReadClosed,
    ReadRecord,
    ReadRound,
    Retried,
    RetriedOnce,
)
from rallypoint.model.agent.job.machine.common import RETRY_PAUSE_S, queue
from rallypoint.model.agent.job.machine.events import (
    ClosedRead,
    Done,
    Entered,
    Event,
    Failed,
    MachineInspected,
    RecordRead,
    Returned,
    RollCalled,
    RoundRead,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import Arriving, ComparingOptions, Inspecting
from rallypoint.model.agent.job.machine.refusing import describe_other_options
from rallypoint.model.agent.job.machine.state import NodeState, Ready, Setup, enter, fail, finish, perform, sleep
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.record import ENDED, FINISHING, RUNNING, Member
from rallypoint.model.agent.job.state import NO_RECORD

MAX_LOCAL_MEMBERS = 8  # So many earlier agents on this machine are reported.


def step_arriving(phase: Arriving, event: Event, node: NodeState, now: float) -> Ready | None:
    """A node on etcd does not go on until it knows whether the run is open, because its exit code depends on that."""
    setup = node.setup
    match event:
        case Entered():
            return perform(phase, node._replace(joining_since=now), RetriedOnce(ReadRecord()))
        case Woken():
            return perform(Arriving(), node._replace(predecessor=NO_RECORD), RetriedOnce(ReadRecord()))
        case RecordRead(record):
            return perform(Arriving(record), node, RetriedOnce(ReadClosed()))
        case ClosedRead(is_closed):
            node = node._replace(came_late=is_closed)
            if not phase.record.job_id:
                return enter(Inspecting(phase), node, "no job has run under this id")
            if phase.record.phase in ENDED:
                node = node._replace(predecessor=phase.record)
            return perform(phase, node, RetriedOnce(ReadRound(phase.record, living=True)))
        case RoundRead() if not phase.has_compared_options and describe_other_options(setup, event):
            comparing = ComparingOptions(Arriving(phase.record, has_compared_options=True), now, now)
            return enter(comparing, node, "the recorded job has other options")
        case RoundRead():
            return _assess_job(phase, event, node)
        case RollCalled(call, living):
            finished_before = call is not None and has_finished_and_left(setup.label, call, living)
            return enter(Inspecting(phase), node._replace(finished_before=finished_before), "the job is finishing")
        case Failed(Problem(Trouble.UNREACHABLE)) if not setup.store_outlives_job:
            return enter(Inspecting(phase), node, "the store's host may start later")
        case Failed(Problem(Trouble.UNREACHABLE)) if (left_s := node.joining_since + node.limits.join_s - now) > 0:
            return perform(phase, node, Retried(ProbeStore(), left_s))
        case Done():
            return sleep(phase, node, now + RETRY_PAUSE_S, "etcd has answered")
        case Returned():
            return queue(node, "it is new", is_standby=False)
    return None


def _assess_job(phase: Arriving, found: RoundRead, node: NodeState) -> Ready:
    record, roster, setup = found.record, found.roster, node.setup
    if record.phase == SUCCEEDED and roster.has_member_among(found.living):
        node = node._replace(came_late=True)  # The members first record their success, and then close the run.
    if record.phase in ENDED or not found.living:
        return enter(Inspecting(phase), node._replace(predecessor=record), "the last job has ended or died out")
    if record.phase == FINISHING:
        return perform(phase, node, RetriedOnce(CallRoll(roster.members, found.living)))
    if record.phase == RUNNING:
        if node.rules.runs_other_command(setup.launch, roster.launches, is_relaunch=False):
            return fail(phase, node, Trouble.OTHER_COMMAND, messages.OTHER_COMMAND)
        if is_turned_away(record, roster, setup.label, setup.wall_time):
            return fail(phase, node, Trouble.INVALID, messages.describe_rejected_host(setup.label))
    return enter(Inspecting(phase), node, "a job is under way")


def check_for_second_job(node: NodeState, found: RoundRead) -> tuple[Log | None, Problem | None]:
    """Return a waiting node's warning, and why it must exit. Jobs that start together see nothing at their arrival.

    A node on another host stays, because a standby may have arguments of its own.
    On the member's host, a node with other arguments than a job with ``--nnodes=1`` exits after about a second.
    """
    record, roster, setup = found.record, found.roster, node.setup
    conflict = roster.describe_other_release("this node", setup.release)
    if conflict and roster.has_member_among(found.living):
        return None, Problem(Trouble.INVALID, f"run {setup.run_id!r}: {conflict}")
    is_outsider = record.job_id not in (node.known.job_id, node.predecessor.job_id)
    if not (is_outsider and may_be_second_job(setup.launch, roster.launches, node.rules.max_nodes)):
        return None, None
    if any(member.hostname == setup.label for member in roster.members):
        return Log(messages.SECOND_JOB, "ERROR"), Problem(Trouble.OTHER_COMMAND, messages.SECOND_JOB)
    return Log(f"{messages.SECOND_JOB}, unless this node is meant to be its standby", "WARNING"), None


def step_inspecting(phase: Inspecting, event: Event, node: NodeState, now: float) -> Ready | None:
    setup = node.setup
    match event:
        case Entered():
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if record.round_id and record.phase not in ENDED:
            return perform(phase, node, ReadRound(record))
        case RoundRead(roster=roster):
            others = (member for member in roster.members if member.node != setup.name and member.liveness_port)
            namesakes = (it for it in others if _are_on_loopback(it, setup) or it.hostname == setup.label)
            return perform(phase, node, InspectMachine(tuple(namesakes)))
        case MachineInspected() if ended := _find_ended(event, setup):
            is_proved = node.rules.proves_stop(Sign.PORT_FREE)
            marks = (MarkDead(member.ticket, is_proved) for member in ended[:MAX_LOCAL_MEMBERS])
            return perform(phase, node, *marks, reason="nobody holds the liveness port of a member of this machine")
        case RecordRead() | MachineInspected() | Done():
            return finish(phase, node._replace(has_inspected_machine=True))
        case Failed(Problem(Trouble.UNREACHABLE)):
            return finish(phase, node)
    return None


def _are_on_loopback(member: Member, setup: Setup) -> bool:
    """Were both given a loopback address with ``--local-addr``?"""
    return member.host.startswith("127.") and setup.label.startswith("127.")


def _find_ended(found: MachineInspected, setup: Setup) -> list[Member]:
    """Return the members of this machine whose liveness port is free, or is now this node's.

    Both the name and the address must fit, because containers on different machines can share either.
    """
    local = (
        member for member in found.members if _are_on_loopback(member, setup) or member.host in found.own_addresses
    )
    return [member for member in local if member.liveness_port in (setup.liveness_port, *found.free_ports)]
