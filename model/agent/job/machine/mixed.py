"""A round under PyTorch's rules: there is no record, and every node counts its own restarts."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.machine.actions import (
    AskAsPyTorch,
    AwaitNews,
    BestEffort,
    EndMixedJob,
    EnterExitBarrier,
    Log,
    PassBarrierAsPyTorch,
    StartWorkers,
)
from rallypoint.model.agent.job.machine.common import depart_finished, end_work, order_stop, restart
from rallypoint.model.agent.job.machine.events import (
    DevicesChecked,
    Done,
    Entered,
    Event,
    Failed,
    HandlerAnswered,
    News,
)
from rallypoint.model.agent.job.machine.phases import AwaitingDevices, Failing, Mixed, Returning, Stopping
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform
from rallypoint.model.agent.job.machine.values import Problem, Sequel, Trouble
from rallypoint.model.agent.job.node import EXIT, RESTART, WAIT, decide_in_mixed_round


def step_mixed(phase: Mixed, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            return enter(AwaitingDevices(phase), node, "it has its ranks")
        case DevicesChecked():
            return perform(phase, node._replace(down_since=None, has_had_workers=True), StartWorkers(phase.start))
        case Done(StartWorkers()):
            return perform(phase, node, AwaitNews(node.setup.monitor_interval_s))
        case News(fatal_exit=Failure() as failure):
            failing = Failing(failure._replace(host=node.setup.label), round_id="")
            return enter(
                Stopping(order_stop(None, Sequel.END_OF_WORK), failing), node, "an exit code forbids a restart"
            )
        case News(workers) if workers == SUCCEEDED != phase.workers:
            return perform(replace(phase, workers=workers), node, EnterExitBarrier())
        case News(workers):
            return perform(replace(phase, workers=workers), node, AskAsPyTorch(whether_closed=workers == SUCCEEDED))
        case Done(EnterExitBarrier()):
            return perform(phase, node, PassBarrierAsPyTorch())
        case Done(PassBarrierAsPyTorch()):
            return _end_job(node, SUCCEEDED)
        case Failed(Problem(Trouble.INTERRUPTED, text), PassBarrierAsPyTorch()):
            line = f"not all nodes have reached the exit barrier: {text}"
            return perform(phase, node, Log(line, "WARNING"), AskAsPyTorch())
        case HandlerAnswered():
            return _decide(phase, event, node, now)
    return None


def _decide(phase: Mixed, answer: HandlerAnswered, node: NodeState, now: float) -> Ready:
    if phase.workers != SUCCEEDED:
        decision = decide_in_mixed_round(phase.workers, node.setup.max_restarts - node.restarts, answer.is_called_back)
    elif answer.is_called_back:
        decision = RESTART
    elif node.link.hosts_store and not answer.is_closed:
        decision = WAIT
    else:
        return depart_finished(None, node)
    if decision == WAIT:
        return perform(phase, node, AwaitNews(node.setup.monitor_interval_s))
    if decision == EXIT:
        return _end_job(node, FAILED)
    if phase.workers == FAILED:
        node = node._replace(restarts=node.restarts + 1)
    return restart(Returning(), node, now, "the round is over")


def _end_job(node: NodeState, outcome: str) -> Ready:
    return end_work(None, node, f"its workers have {outcome}").after(BestEffort(EndMixedJob(outcome)))
