"""Newcomers wait while a worker writes a checkpoint.

For as long as it sees newcomers, each member keeps a key that says whether its workers save. A member that is about to
end the round reads all these keys first.

The members first watch their workers for ``Limits.save_watch_s``, while these go on training. The newcomers then wait
until no worker is saving, for ``Limits.save_s`` at most. A save is still cut short if it begins in the last moment, or
if its agent does not answer for ``Limits.save_answer_s``. If a fault ends the round meanwhile, the save gets only the
time of a stop.
"""

from __future__ import annotations

from rallypoint.model.agent.job import messages
from rallypoint.model.agent.job.machine.actions import Log, WriteSaveStatus
from rallypoint.model.agent.job.machine.events import SaveStatusesRead
from rallypoint.model.agent.job.machine.phases import Running
from rallypoint.model.agent.job.machine.state import NodeState, Ready, SaveWait, perform
from rallypoint.model.agent.job.machine.values import SaveStatus
from rallypoint.model.agent.job.node import Observation
from rallypoint.model.agent.job.record import RUNNING


def publish_status(phase: Running, node: NodeState, now: float, status: SaveStatus) -> Ready | None:
    """Write this member's key, or return None if it has this status already."""
    wait = node.save_wait or SaveWait(now, SaveStatus.UNKNOWN)
    if wait.written is status:
        return None
    node = node._replace(save_wait=wait._replace(written=None))
    return perform(phase, node, WriteSaveStatus(node.member_ticket, status))


def note_published(node: NodeState, status: SaveStatus) -> NodeState:
    assert node.save_wait is not None
    return node._replace(save_wait=None if status is SaveStatus.UNKNOWN else node.save_wait._replace(written=status))


def is_watching(seen: Observation, node: NodeState, now: float) -> bool:
    """Have the newcomers only just come? The member then watches its workers, and does not call the roll yet."""
    is_early = node.save_wait is not None and now - node.save_wait.since < node.limits.save_watch_s
    return is_early and seen.newcomers and seen.record.phase == RUNNING


def observe_saves(seen: Observation, read: SaveStatusesRead, node: NodeState, now: float) -> Observation:
    assert node.save_wait is not None
    waited_s = now - node.save_wait.since
    awaits_answer = SaveStatus.UNKNOWN in read.statuses and waited_s < node.limits.save_answer_s + node.link.slack_s
    is_saving = awaits_answer or SaveStatus.SAVING in read.statuses
    return seen._replace(saving=is_saving, save_overdue=waited_s >= node.limits.save_s)


def explain_wait(ready: Ready, seen: Observation, read: SaveStatusesRead) -> Ready:
    """Log when the wait begins, and when it reaches its limit."""
    node, statuses = ready.node, zip(read.call.members, read.statuses, strict=True)
    assert node.save_wait is not None
    if not (saving := [member for member, status in statuses if status is SaveStatus.SAVING]):
        return ready
    hosts, limit = messages.list_nodes(saving), f"{node.limits.save_s:g} s (half of join_timeout)"
    if seen.save_overdue:
        line = f"workers on {hosts} still write a checkpoint after {limit}; the new node waits no longer"
        return ready.after(Log(line, "WARNING"))
    if node.save_wait.has_told:
        return ready
    ready = ready._replace(node=node._replace(save_wait=node.save_wait._replace(has_told=True)))
    return ready.after(Log(f"a new node waits while workers on {hosts} write a checkpoint, for up to {limit}"))
