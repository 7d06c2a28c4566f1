"""Every decision of a node between the start of its workers and the end of its round.

The driver looks at its workers, the record and the rendezvous, calls ``decide``, performs the action, and looks again.
A node decides by what is there now, so a refused or repeated write only leads to another look.

Failed workers do not say why they failed: a collective also fails when a peer is lost. So the first node whose workers
fail starts a roll call. If every node answers, it was a worker failure. Otherwise it was a change of membership.

A node that is told to leave announces its signal, stops its workers, and only then reports that it has left. So the
others keep their workers for as long as the leaving node's workers may need them to write a checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.record import (
    ENDED,
    FINISHED,
    FINISHING,
    INTERRUPTED,
    LEFT,
    MEMBERSHIP_CHANGE,
    PRESENT,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    WORKER_FAILURE,
    Record,
    RollCall,
    failed_fatally,
    interrupted,
    suspected,
)
from rallypoint.model.agent.job.rules import Rules

WAIT = "wait"
REPORT = "report"  # Write ``Action.report`` under this node's ticket.
WRITE = "write"  # Replace the observed record by ``Action.record``.
CALL_ROLL = "call roll"  # Decide again with a roll call.
REGROUP = "regroup"  # Join the rendezvous again while the workers keep running.
RESTART = "restart"  # Stop the workers and join again.
STAND_DOWN = "stand down"  # Stop the workers, let the next round form, and join as a standby.
DEPART = "depart"  # Exit, while the job goes on.
EXIT = "exit"  # Exit with the outcome of the job.


class Node(NamedTuple):
    """What a member knows about itself.

    ``workers`` is RUNNING, SUCCEEDED or FAILED. ``serves`` is true if it hosts the rendezvous store or the workers'
    store. ``leaving`` is true once its agent has been told to exit, and has stopped its workers. ``failure`` says
    how its workers have failed, and ``fatal_exit`` which of them has exited with a code that forbids a restart.
    """

    name: str
    round_id: str
    rank: int
    serves: bool = False
    workers: str = RUNNING
    report: str = ""
    leaving: bool = False
    failure: Failure | None = None
    fatal_exit: Failure | None = None


class Observation(NamedTuple):
    """What a member has found out.

    ``broken``: the rendezvous says that this round has lost a node. ``newcomers``: nodes wait, and there is room.
    ``grace_over``: a missing or silent node has had its time to come back. ``barrier_over``: this node has waited long
    enough for the others to finish. ``call`` is taken after the record was read. ``settling``: this node has just been
    through an outage of the store, so the nodes that seem missing may only be a moment behind.
    ``saving``: a member may be writing a checkpoint. ``save_overdue``: the newcomers have waited long enough for that.
    """

    record: Record
    broken: bool = False
    newcomers: bool = False
    grace_over: bool = False
    barrier_over: bool = False
    call: RollCall | None = None
    settling: bool = False
    saving: bool = False
    save_overdue: bool = False


class Action(NamedTuple):
    """What the driver is to do next."""

    kind: str
    record: Record = Record()
    report: str = ""


# TLA+: Decide
def decide(rules: Rules, node: Node, seen: Observation) -> Action:
    """Return the next action of a member."""
    action = _decide(rules, node, seen)
    if action.record.phase == INTERRUPTED and seen.call is not None:
        return Action(WRITE, rules.reserve_places(action.record, seen.call))
    is_needed = node.serves and node.report == FINISHED
    if node.leaving and (action.kind in (REGROUP, RESTART, STAND_DOWN) or (action.kind == WAIT and not is_needed)):
        return Action(DEPART)
    return action


def _decide(rules: Rules, node: Node, seen: Observation) -> Action:
    record = seen.record
    if record.round_id != node.round_id:
        return Action(RESTART)
    if record.phase in ENDED:
        return Action(EXIT)
    if node.fatal_exit is not None and rules.heeds_fatal_exit():
        return Action(WRITE, failed_fatally(record, node.name, node.fatal_exit))
    if record.phase == INTERRUPTED:
        return Action(STAND_DOWN if record.replace_suspect and record.suspect == node.name else RESTART)
    if record.doubt:
        answered = record._replace(doubt="")
        action = _decide(rules, node, seen._replace(record=answered))
        return action if action.kind != WAIT and rules.decides_in_doubt() else Action(WRITE, answered)
    if record.probed == node.rank:
        return Action(WRITE, record._replace(probed=None))
    if record.phase == REGROUPING:
        return Action(WRITE, interrupted(record)) if node.leaving else Action(REGROUP)
    if node.workers == FAILED and record.phase != SUSPECTED and not node.leaving:
        return Action(WRITE, suspected(record, node.name, node.failure))
    if node.workers == SUCCEEDED and record.phase == RUNNING:
        return Action(WRITE, record._replace(phase=FINISHING))
    if not node.report and (report := _due_report(node, record)):
        return Action(REPORT, report=report)
    if not (node.report or seen.broken or (seen.newcomers and record.phase == RUNNING)):
        return Action(WAIT)
    if seen.call is None:
        return Action(CALL_ROLL)
    if seen.settling and seen.call.missing and node.rank not in seen.call.missing:
        return Action(WAIT)
    if record.phase == SUSPECTED:
        return _judge_failure(rules, seen, seen.call)
    return _judge_round(rules, node, seen, seen.call)


def _due_report(node: Node, record: Record) -> str:
    if node.workers == SUCCEEDED:
        return FINISHED
    if node.leaving:
        return LEFT
    return PRESENT if record.phase == SUSPECTED else ""


def _interrupt(record: Record, call: RollCall) -> Action:
    return Action(WRITE, interrupted(record)._replace(missing=call.missing))


def _judge_failure(rules: Rules, seen: Observation, call: RollCall) -> Action:
    """Decide what a failure of workers costs, once every node is accounted for.

    The failure uses up a restart only if every member has answered the roll call. The job has one count of restarts,
    which the store and the members remember. It may begin anew when all nodes are replaced, because the new nodes
    cannot be told from a new job.
    """
    record = seen.record
    if call.silent and not seen.grace_over:
        return Action(WAIT)
    may_restart = rules.has_restart_left(record, call)
    if rules.is_worker_failure(call):
        record, is_certain = _blame(rules, record, call)
        if not may_restart:
            return Action(WRITE, record._replace(phase=FAILED))
        replace = is_certain and rules.should_replace(record.streak, call)
        return Action(WRITE, record._replace(phase=INTERRUPTED, restarts=record.restarts + 1, replace_suspect=replace))
    if may_restart or call.withdrawn or rules.can_form_round(call):
        return _interrupt(record, call)
    missing = call.missing + call.silent
    return Action(WRITE, record._replace(phase=FAILED, cause=MEMBERSHIP_CHANGE, missing=missing, root_cause=None))


def _blame(rules: Rules, record: Record, call: RollCall) -> tuple[Record, bool]:
    """Record the root cause of a worker failure. Also return whether it is certain that the suspect is at fault."""
    first = next((rank for rank, member in enumerate(call.members) if member.node == record.suspect), 0)
    finding = rules.find_culprit(call, first)
    culprit = call.members[finding.node]
    root_cause = finding.failure._replace(host=culprit.label, round=record.round)
    blamed = record._replace(
        cause=WORKER_FAILURE,
        suspect=culprit.node,
        last_suspect="",
        streak=record.streak + 1 if culprit.node == record.last_suspect else 1,
        root_cause=root_cause,
        first_failure=record.first_failure or root_cause,
    )
    return blamed, finding.is_certain


def _judge_round(rules: Rules, node: Node, seen: Observation, call: RollCall) -> Action:
    """Decide whether a round in which no worker has failed is complete, goes on, or must be given up.

    While too few nodes remain for another round, the workers go on for the grace period. If the missing node is back by
    then, nobody restarts. ``hang_timeout`` still applies to workers that wait for that node. A standby counts as
    remaining until its heartbeat has expired. A node whose workers do without their peers never ends the grace period.
    """
    record = seen.record
    if rules.has_succeeded(call):
        return Action(WRITE, record._replace(phase=SUCCEEDED))
    if can_restart_wait(seen, call) and _waits_for_save(rules, seen):
        return Action(WAIT)
    if call.withdrawn or (seen.newcomers and record.phase == RUNNING and rules.would_grow(call)):
        return _interrupt(record, call)
    if record.phase == RUNNING and not node.leaving and (node.rank in call.missing or not call.missing):
        return Action(WRITE, rules.regrouping(record, call))
    if rules.is_disturbed(call):
        return _interrupt(record, call) if rules.can_form_round(call) or seen.grace_over else Action(WAIT)
    return Action(DEPART if node.report == FINISHED and seen.barrier_over and not node.serves else WAIT)


def can_restart_wait(seen: Observation, call: RollCall) -> bool:
    """Are newcomers the only reason to end this round?"""
    return seen.newcomers and seen.record.phase == RUNNING and not (call.missing or call.withdrawn)


def _waits_for_save(rules: Rules, seen: Observation) -> bool:
    return seen.saving and rules.spares_saves() and not (seen.save_overdue and rules.limits_save_wait())


def gives_up_without_store(node: Node, restarts_left: int, barrier_over: bool, *, is_only_node: bool = False) -> bool:
    """Does a node that cannot reach the store exit, instead of waiting for the store to come back?

    A success is recorded for the other nodes, which would repeat the work. A run's only node has nobody to tell.

    A node whose workers have failed with no restart left, or with a fatal exit code, gives up too. In these cases the
    node still tries for ``Limits.store_grace_s``. But workers that fail shortly before ``outage_timeout`` may only have
    lost a peer that has reached that limit first, so ``machine/running.py`` lets their node wait for the store.
    """
    cannot_restart = node.workers == FAILED and (restarts_left <= 0 or node.fatal_exit is not None)
    is_done = (barrier_over and not node.serves) or (is_only_node and node.workers == SUCCEEDED)
    return node.leaving or is_done or cannot_restart


def succeeds_without_store(node: Node, last_seen: Record) -> bool:
    """A node that has given up on the store exits with 0 if it has done its part and knows of no failure."""
    return node.workers == SUCCEEDED and last_seen.phase in (RUNNING, FINISHING) and not node.leaving


def decide_in_mixed_round(workers: str, restarts_left: int, called_back: bool) -> str:
    """Return the kind of the next action under PyTorch's rules, where every node counts its own restarts.

    They hold in a round with a node of PyTorch, which knows nothing of the record.
    """
    if workers == RUNNING:
        return RESTART if called_back else WAIT
    return RESTART if workers == FAILED and restarts_left > 0 else EXIT
