"""Decides which workers keep their process when a round ends, with the option ``keep_workers``.

A worker *parks* when it has destroyed its process groups and waits for its next round. It then takes part in no
collective and runs none of its script, so for the job it counts as stopped. Only its own word shows that. A worker
that does not say it in time gets its signal from ``stopping.py``, as every worker does without the option.

A kept worker keeps its child processes, and writes into the new round's log files. Between two rounds it waits for as
long as its agent does. In a round, the guard and ``outage_timeout`` apply to it as to any worker. Restarts are counted,
and nodes are blamed, as without the option.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job.evidence import HUNG, PEER, WAITED, Failure
from rallypoint.model.agent.job.holders import Holding
from rallypoint.model.agent.job.machine.phases import Phase, Stopping
from rallypoint.model.agent.job.record import RESTART
from rallypoint.model.agent.workers.failures import VICTIM_SYMPTOMS, Symptom
from rallypoint.model.agent.workers.stopping import Stop

STEP_SHARE = 1 / 3  # Of --shutdown-timeout, a worker gets this much to finish its step.
PARKING_SHARE = 2 / 3  # The rest is left for the signal.
WAKING_S = 0.25  # An interrupted worker that has only waited for the store says within this time that it is leaving.


class Word(NamedTuple):
    """What a worker has told its agent in this round."""

    is_listening: bool = False
    """Whether its script is inside ``rallypoint.worker.rounds``."""
    is_parked: bool = False
    error: str = ""
    """The first line of the exception that has ended its round. It is empty if the round ended between two steps."""
    has_timed_out: bool = False
    """Whether that was the timeout of a collective."""
    lacks_state: bool = False
    """Whether its script has passed no state to ``rounds``, so that only a checkpoint saves its steps."""
    has_begun: bool = False
    """Whether it has completed this round's hand-over."""
    has_trained: bool = False
    """Whether its process has left a round, this one or an earlier one, after the hand-over."""
    fatal_error: str = ""
    """Why the training is wrong. A restart might resume from a checkpoint that is wrong, too, so the job ends."""
    is_uninterruptible: bool = False
    """Whether nothing can abort its collectives, as with HCCL. It takes this back when it begins to leave its round."""


class Candidate(NamedTuple):
    """A worker that still runs while its round is stopped."""

    rank: int
    word: Word
    was_signalled: bool = False
    has_handler: bool = False
    """Whether its script catches the stop's signal."""


class Fate(Enum):
    """What happens to a worker now. The worker is told each value but the last."""

    FINISH_STEP = "finish step"
    """It proposes in its next commit that this step be the round's last."""
    INTERRUPT = "interrupt"
    """It breaks its connections, so that a collective which waits for a silent peer fails."""
    DISMISS = "dismiss"
    """It is parked, and ends with the exception that has ended its round."""
    KEEP = "keep"
    """It is parked, and leaves the round. Others may train on, so it saves nothing until it has a round's state."""
    STOP = "stop"

    @property
    def delays_signal(self) -> bool:
        return self in (Fate.FINISH_STEP, Fate.INTERRUPT)


def may_park(
    symptom: Symptom,
    *,
    was_told_to_leave: bool,
    is_state_torn: bool,
    is_error_old: bool,
    were_groups_aborted: bool = False,
) -> bool:
    """Return whether a worker may park when an exception ends its round.

    The worker decides this itself. Any failure of its own ends its process. The state is torn if the exception has
    interrupted a commit. No version describes it then, not even that of a new process. An old error shows that the
    script still uses something of an earlier round, so it would come back.

    A device goes on with garbage after an abort, so any error may follow from that, whatever its text says.
    """
    is_victim = symptom in VICTIM_SYMPTOMS
    has_obeyed = were_groups_aborted or (was_told_to_leave and symptom is not Symptom.OTHER)
    return (is_victim or has_obeyed) and not (is_state_torn or is_error_old)


def may_be_due_to_keeping(
    symptom: Symptom, *, is_first_step_after_recovery: bool, is_error_old: bool, has_anything_else_failed: bool
) -> bool:
    """Return whether all workers must be replaced, because this error may come from having kept the worker.

    An interrupted step can leave a flag in any object. If only this worker ended, it would interrupt its peers at the
    same place, and they would be kept into the same error. Neither a newly lost peer nor what follows from one is
    such an error.

    The workers then start anew as after ``Round.discard_state``, and the log has the traceback. The exception leaves
    ``with round:`` only if no restart is left.
    """
    is_own = symptom is Symptom.OTHER or is_error_old
    return is_own and is_first_step_after_recovery and not has_anything_else_failed


def must_leave_at_once(order: Fate, *, has_begun: bool) -> bool:
    """Return whether a worker leaves its round without finishing a step.

    The worker decides this itself. While it still waits for its peers or for the state, it has no step to finish.
    """
    return order is Fate.INTERRUPT or not has_begun


def describe_leaving(rank: int, word: Word) -> Failure:
    """Return the failure of a worker that has parked before its agent asked for that.

    It counts like a worker that a peer's end has made fail.
    """
    return Failure(WAITED if word.has_timed_out else PEER, rank, None, word.error)


def sum_up_holding(words: Iterable[Word], *, has_handler: bool = False) -> Holding:
    """Return what a node holds of the state, from the ``words`` of its living workers."""
    stateful = [word for word in words if not word.lacks_state]
    has_current = any(word.has_begun and not word.is_parked for word in stateful)
    return Holding(bool(stateful), has_current, any(word.has_trained for word in stateful), has_handler)


def is_restart_ordered(phase: Phase) -> bool:
    """Has an operator asked for new processes? They are to run changed code."""
    round = phase.round if isinstance(phase, Stopping) else None
    return round is not None and any(order.kind == RESTART for order in round.record.orders)


def may_exit_by_itself(worker: Candidate, stop: Stop, elapsed_s: float) -> bool:
    """Is a drained worker spared its signal for now? Its handler would save without the ranks that stay."""
    return stop.is_handed_over and worker.has_handler and elapsed_s < STEP_SHARE * stop.timeout_s


def choose_fate(worker: Candidate, stop: Stop, root_cause: Failure | None, elapsed_s: float) -> Fate:
    """Decide anew at each look, ``elapsed_s`` after the stop has begun.

    A worker that has got a signal is never kept: its handler may have set a flag that ends the script with 0.

    * At a join, a drain, or a signal that the script does not handle, the workers finish their step and park. After
      ``STEP_SHARE`` of the timeout they give up that step, and after ``PARKING_SHARE`` they are replaced. A drain
      gives them half of what remains of its ``--timeout`` for the step, and runs no handler on the nodes that stay.
    * If a peer is silent or hung, the others break the connections of their groups, and park.
    * A script that handles SIGTERM and passes no state to ``rounds`` gets that signal at every change, so that it can
      save.
    * If no restart is left, a parked worker ends with the error of its collective.
    * A collective of HCCL cannot be aborted, so its worker is replaced when a peer is lost. That happens after
      ``WAKING_S``, or after ``PARKING_SHARE`` of the timeout if the collective belongs to the hand-over.
    """
    is_hung = root_cause is not None and root_cause.kind == HUNG and root_cause.rank == worker.rank
    is_unfit = worker.was_signalled or is_hung
    is_wanted = not (stop.is_final or stop.needs_new_processes)
    if worker.word.is_parked:
        return Fate.KEEP if is_wanted and not is_unfit else Fate.DISMISS
    needs_signal_to_save = worker.has_handler and worker.word.lacks_state
    if is_unfit or needs_signal_to_save or not worker.word.is_listening:
        return Fate.STOP
    can_finish_step = not stop.has_anything_failed and elapsed_s < STEP_SHARE * stop.timeout_s
    if not is_wanted:  # It finishes its step for the sake of the other nodes, unless its handler is waiting to save.
        return Fate.FINISH_STEP if can_finish_step and not worker.has_handler else Fate.STOP
    if can_finish_step:
        return Fate.FINISH_STEP
    waits_for_lost_peer = stop.has_anything_failed and worker.word.has_begun and worker.word.is_uninterruptible
    if waits_for_lost_peer and elapsed_s >= WAKING_S:
        return Fate.STOP
    return Fate.INTERRUPT if elapsed_s < PARKING_SHARE * stop.timeout_s else Fate.STOP
