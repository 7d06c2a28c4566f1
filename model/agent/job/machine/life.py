"""The life of a node, from the start of its agent to its exit.

A node *arrives* and reads what has happened under its run id. It *queues* while the places are reserved for others,
and then *joins* the rendezvous. If no member of the last round can be found, it first *doubts* until their workers must
have stopped. When a rendezvous is complete, the nodes *exchange* offers, and one of them *coordinates*: it plans the
round and records the plan. A node that gets no place is *benched*. The others *start*, and are then *running*.

A member watches its workers and the job's record. If only the rendezvous breaks, the members *regroup* and keep their
workers. If the round ends, each one *stops* its workers and *returns* to the queue. If the job ends, it *concludes*. A
node that gets a signal or an error stops its workers, too, and then *departs*, which tells the others. It *announces*
a signal first, so that all workers get it. After a fatal exit code, it *fails* the job and does not return. At last it
*reports* its result and *leaves*. The host of the store goes on *hosting* for as long as the others need it.

All of this is decided by ``step``, which reads no clock and sends no request. A phase, an event and the time go in. The
next phase, actions, a time to wake up and a reason come out. ``impl/agent/job/driver.py`` performs the actions, one at
a time, and their answers are the next events. Each module beside this one has the steps of a few phases.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rallypoint.model.agent.job.machine.advising import step_advising
from rallypoint.model.agent.job.machine.announcing import step_announcing
from rallypoint.model.agent.job.machine.arriving import step_arriving, step_inspecting
from rallypoint.model.agent.job.machine.common import close_run
from rallypoint.model.agent.job.machine.doubting import step_doubting
from rallypoint.model.agent.job.machine.ending import step_concluding, step_failing, step_reporting, step_shut_out
from rallypoint.model.agent.job.machine.events import Aborted, Event, Failed, OutcomeRejected, Released
from rallypoint.model.agent.job.machine.exchanging import step_coordinating, step_exchanging
from rallypoint.model.agent.job.machine.joining import step_benched, step_entering, step_joining, step_withdrawing
from rallypoint.model.agent.job.machine.leaving import (
    step_awaiting_readers,
    step_closing_store,
    step_exited,
    step_hosting,
    step_leaving,
)
from rallypoint.model.agent.job.machine.mixed import step_mixed
from rallypoint.model.agent.job.machine.phases import (
    Advising,
    Announcing,
    Arriving,
    AwaitingDevices,
    AwaitingReaders,
    Benched,
    CheckingAddress,
    ChoosingPort,
    ClosingStore,
    ComparingOptions,
    Concluding,
    Confirming,
    Coordinating,
    Departing,
    Doubting,
    Entering,
    Errand,
    Evicting,
    Exchanging,
    Exited,
    Failing,
    Hosting,
    Inspecting,
    Joining,
    Leaving,
    Mixed,
    Phase,
    Probing,
    Queuing,
    Refusing,
    Regrouping,
    Reporting,
    Returning,
    Running,
    ShutOut,
    StandingAside,
    Starting,
    Stopping,
    Withdrawing,
)
from rallypoint.model.agent.job.machine.probing import step_evicting, step_probing
from rallypoint.model.agent.job.machine.queuing import step_queuing, step_standing_aside
from rallypoint.model.agent.job.machine.refusing import step_comparing_options, step_refusing
from rallypoint.model.agent.job.machine.regrouping import step_regrouping
from rallypoint.model.agent.job.machine.running import step_departing, step_running
from rallypoint.model.agent.job.machine.starting import (
    step_awaiting_devices,
    step_checking_address,
    step_choosing_port,
    step_confirming,
    step_starting,
)
from rallypoint.model.agent.job.machine.state import NodeState, Ready, Setup, enter, finish, perform
from rallypoint.model.agent.job.machine.stopping import give_up, step_returning, step_stopping
from rallypoint.model.agent.job.machine.values import Link, Problem, Trouble


class Row(NamedTuple):
    step: Callable[[Any, Event, NodeState, float], Ready | None]
    """It returns None for an event that the phase does not handle itself."""
    leads_to: tuple[type[Phase], ...] = ()
    """The phases that it enters. Besides, an errand returns to its caller, and any phase can lead to ``WAYS_OUT``."""


TABLE: Mapping[type[Phase], Row] = {
    Arriving: Row(step_arriving, (ComparingOptions, Inspecting, Queuing)),
    ComparingOptions: Row(step_comparing_options),
    Inspecting: Row(step_inspecting),
    Queuing: Row(step_queuing, (StandingAside, Joining)),
    StandingAside: Row(step_standing_aside),
    Joining: Row(step_joining, (Advising, Queuing, Doubting, Entering, ShutOut)),
    Advising: Row(step_advising),
    Doubting: Row(step_doubting, (Inspecting, Queuing)),
    Entering: Row(step_entering, (StandingAside, Queuing, Joining, Exchanging, Withdrawing, Benched, Mixed, Starting)),
    Exchanging: Row(step_exchanging, (Coordinating, Refusing)),
    Coordinating: Row(step_coordinating),
    Refusing: Row(step_refusing),
    Withdrawing: Row(step_withdrawing, (Joining,)),
    Benched: Row(step_benched, (Queuing,)),
    Starting: Row(step_starting, (ChoosingPort, CheckingAddress, AwaitingDevices, Confirming, Withdrawing, Running)),
    ChoosingPort: Row(step_choosing_port, (Confirming,)),
    CheckingAddress: Row(step_checking_address, (Confirming, Probing)),
    AwaitingDevices: Row(step_awaiting_devices, (Confirming,)),
    Confirming: Row(step_confirming),
    Running: Row(step_running, (Evicting, Probing, Regrouping, Concluding, Announcing, Stopping)),
    Evicting: Row(step_evicting, (Probing,)),
    Probing: Row(step_probing),
    Regrouping: Row(step_regrouping, (Advising, Queuing, Exchanging, Running, Stopping)),
    Mixed: Row(step_mixed, (AwaitingDevices, Stopping)),
    Announcing: Row(step_announcing, (Stopping,)),
    Stopping: Row(step_stopping, (Returning, Departing, Failing, Reporting)),
    Failing: Row(step_failing, (Reporting,)),
    Returning: Row(step_returning, (Queuing,)),
    Departing: Row(step_departing, (Evicting, Probing, Reporting)),
    Concluding: Row(step_concluding, (Stopping,)),
    ShutOut: Row(step_shut_out, (Reporting,)),
    Reporting: Row(step_reporting, (Leaving,)),
    Leaving: Row(step_leaving, (Hosting, ClosingStore, Exited)),
    Hosting: Row(step_hosting, (AwaitingReaders, ClosingStore)),
    AwaitingReaders: Row(step_awaiting_readers, (ClosingStore,)),
    ClosingStore: Row(step_closing_store, (Exited,)),
    Exited: Row(step_exited),
}
WAYS_OUT = (Announcing, Stopping, ShutOut, Leaving)
"""These phases may follow any other."""


class UnexpectedEventError(Exception):
    """The driver has reported an event that cannot happen in this phase."""


def begin(setup: Setup) -> Ready:
    return enter(Arriving(), NodeState(setup), "the agent has started")


def step(phase: Phase, event: Event, node: NodeState, now: float) -> Ready:
    if (ready := TABLE[type(phase)].step(phase, event, node, now)) is not None:
        return ready
    match event:
        case Failed() if isinstance(phase, Errand):
            return finish(phase, node, event)
        case Failed(problem):
            return give_up(phase, problem, node, now)
        case Aborted(signal, ordered):
            return give_up(phase, ordered or Problem(Trouble.ABORTED), node, now, signal)
        case OutcomeRejected(outcome):
            close = close_run(node, outcome, names_outcome=False)
            return perform(phase, node, close, reason="the record has the last word, not the rendezvous")
        case Released(was_signalled):
            return enter(Leaving(at_once=was_signalled), node, "PyTorch's agent is done")
    raise UnexpectedEventError(f"{event} in the phase {type(phase).__name__}")


def advance(last: Ready, event: Event, link: Link, now: float) -> Ready:
    """Make the step that follows the ``last`` one."""
    return step(last.phase, event, last.node if link == last.node.link else last.node._replace(link=link), now)


def may_follow(before: Phase, after: Phase) -> bool:
    """Does ``TABLE`` have this transition? Every step of a trace is held against it, so the diagram is complete."""
    if isinstance(before, Errand) and type(after) is type(before.caller):
        return True
    return type(after) in (type(before), *TABLE[type(before)].leads_to, *WAYS_OUT)
