"""The signal of one node reaches the workers of all nodes at one moment, so that they can save the same step.

The node writes the signal and a moment just ahead into the record. Every wait for that moment has a limit, so clocks
that disagree only make the delivery less exact. An operator's command announces its signal in the same way.

A node announces each of torchrun's ``--signals-to-handle``. On the other nodes, only workers with a handler for the
signal get it. The round lasts until the leaving node's workers have ended. The exits of signalled workers use up no
restart, and do not finish the job even if their code is 0.

The announcement delays the signal by 0.2 s at most, or by up to ``Limits.announce_s`` with more than 20 nodes or a
silent store. If the nodes' clocks differ, their workers get the signal up to that delay apart.
"""

from __future__ import annotations

from rallypoint.model.agent.job.machine.actions import Action, AnnounceSignal, AwaitWallTime, FinishStep, ForwardSignal
from rallypoint.model.agent.job.machine.events import Aborted, Done, Entered, Event, Failed, SignalAnnounced
from rallypoint.model.agent.job.machine.phases import Announcing, Round
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform
from rallypoint.model.agent.job.record import ACTIVE, NO_SIGNAL, RUNNING, Record


def should_announce(round: Round, node: NodeState) -> bool:
    return round.size > 1 and node.outage_since is None and node.rules.announces_signal(round.me.workers)


def step_announcing(phase: Announcing, event: Event, node: NodeState, now: float) -> Ready | None:
    lead_s, left_s = _lead_s(phase.round, node), phase.deadline - now
    match event:
        case Entered():
            number = phase.then.order.received_signal
            return perform(phase, node, AnnounceSignal(phase.round.me.round_id, number, lead_s, left_s))
        case SignalAnnounced(moment):
            return perform(phase, node, AwaitWallTime(moment, min(lead_s, left_s)))
        case Done() | Failed() | Aborted():
            return enter(phase.then, node, "the signal is due")
    return None


def forward_signal(round: Round, node: NodeState, record: Record) -> tuple[Action, ...]:
    """Return what a member does if this record is the first in which it finds an announcement."""
    is_new = record.round_id == round.me.round_id and record.signal_time and not round.record.signal_time
    if is_new and (record.phase in ACTIVE or record.orders) and round.me.workers == RUNNING:
        if record.stop_signal == NO_SIGNAL:
            return (FinishStep(),)
        return AwaitWallTime(record.signal_time, _lead_s(round, node)), ForwardSignal(record.stop_signal)
    return ()


def _lead_s(round: Round, node: NodeState) -> float:
    return node.limits.signal_lead_s(round.size, is_notified=node.setup.is_notified)
