"""What a node does about the commands of an operator, which ``model/agent/job/commands.py`` writes into the record.

It answers each inquiry, and it leaves if an order names it. A restart and a stop need nothing more from a member,
because the record then says that its round or its job is over.
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.agent.job import messages
from rallypoint.model.agent.job.commands import Answer
from rallypoint.model.agent.job.holders import NOTHING, Holding
from rallypoint.model.agent.job.machine.actions import Action, Log, WriteAnswer
from rallypoint.model.agent.job.machine.state import NodeState
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.record import ENDED, RUNNING, STOP, STOPPED_BY_OPERATOR, Record
from rallypoint.model.core.labels import Label

DRAINED = Problem(Trouble.DRAINED, "an operator has drained this node. Start it again to let it join the job")


class Response(NamedTuple):
    """A waiting node stores the ``answer``. With a ``problem``, it is then aborted, as by a signal."""

    answer: WriteAnswer | None = None
    problem: Problem | None = None


def is_asked(last: Record, record: Record) -> bool:
    """Return whether the record has a new inquiry to answer. ``last`` is the record that this node has read before."""
    return record.inquiry not in ("", last.inquiry) and record.phase not in ENDED


def must_leave(node: NodeState, record: Record) -> bool:
    return record.is_drained(node.setup.name) and record.phase not in ENDED


def awaits_end_of_step(record: Record, workers: str, waited_s: float) -> bool:
    """Does a drained member stay for now? Its departure would give the workers only ``--shutdown-timeout`` to park."""
    return record.phase == workers == RUNNING and any(waited_s < order.patience_s for order in record.orders)


def log_new_orders(last: Record, record: Record) -> tuple[Action, ...]:
    """Return a log line for each new order, except a stop. A stop has its line at the end of the job."""
    orders = record.orders[len(last.orders) :] if record.round_id == last.round_id else ()
    return tuple(Log(messages.describe_order(order)) for order in orders if order.kind != STOP)


def respond_while_waiting(
    node: NodeState, last: Record, record: Record, *, is_interruptible: bool, holding: Holding = NOTHING
) -> Response:
    """Decide what a waiting node does about a stop, a drain or an inquiry.

    It ends its own wait in a stopped job, because between two rounds no member would close the run.
    """
    is_stopped = record.cause == STOPPED_BY_OPERATOR and last.job_id == record.job_id and last.phase not in ENDED
    if is_interruptible and is_stopped:
        return Response(problem=Problem(Trouble.JOB_ENDED, f"run {node.setup.run_id!r} is closed", record.phase))
    if is_interruptible and must_leave(node, record):
        return Response(write_answer(node, is_leaving=True), DRAINED)
    if is_asked(last, record):
        return Response(write_answer(node, record.inquiry, can_leave=is_interruptible, holding=holding))
    return Response()


def write_answer(
    node: NodeState,
    inquiry: str = "",
    *,
    is_saving: bool = False,
    can_leave: bool = True,
    is_leaving: bool = False,
    holding: Holding = NOTHING,
) -> WriteAnswer:
    setup, link = node.setup, node.link
    answer = Answer(
        inquiry=inquiry,
        node=setup.name,
        rendezvous_id=link.node_id,
        label=Label(setup.label, str(setup.pid)),
        hosts_store=link.hosts_store,
        is_notified=setup.is_notified,
        predecessor=node.predecessor.job_id,
        is_saving=is_saving,
        can_leave=can_leave,
        is_leaving=is_leaving,
        holding=holding,
    )
    return WriteAnswer(answer)
