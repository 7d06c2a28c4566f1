"""The machine that stops the workers of one node.

First the workers get their signal. One that is *cleaning up* after an exception, or that is writing when another has
failed, gets it late, so that it can finish.
When all have ended, their *leftovers* remain: the descendants that are still alive. These get no signal while any
works, because they may be writing a checkpoint or freeing shared memory. Unless the job is over, the stop then ends
those that may train (see ``descendants.py``), and kills them at the timeout. It leaves all others running.

No worker is killed before the timeout, except on a Ctrl-C that comes after the log has offered that. An idle fork that
catches SIGTERM is killed in place of that signal, so that it runs no handler which it has inherited.

A signal that the agent has received is passed on at once. Otherwise the stop waits up to ``SILENCE_IS_KNOWN_S`` for the
answers of the hooks, and then signals all workers but these:

* A worker that saves (see ``saves.py``), after a failure, a lost node or an operator's command.
* A worker that is cleaning up, whatever the reason for the stop.
* A worker that holds the GIL, after a lost node or an operator's command, or when no round follows.
  If it has a new file open, it counts as saving.

These get their signal when they have finished, and at the latest after ``CLEAN_UP_SHARE`` of the timeout.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.machine.values import Sequel, StopOrder
from rallypoint.model.agent.workers.status import WorkerStatus

SIGINT, SIGKILL, SIGTERM = 2, 9, 15
CLEAN_UP_SHARE = 0.9  # After this share of the timeout, no process is spared its signal any longer.
SHARE_BEFORE_HANDLER = 0.5
"""After a failure on its own node, a worker that saves and has a handler gets its signal after this share of the time.

PyTorch's agent would have run that handler at once, so the rest of the timeout is left to it.
"""
STOP_POLL_INTERVAL_S = 0.05
UPLOAD_BYTES = 1 << 13  # A leftover works while its TCP queues change by this much. A tracker's requests are smaller.
SILENCE_IS_KNOWN_S = 2 * Limits.stall_s  # A hook's silence counts from the stop's first question, which may come late.


class Stop(NamedTuple):
    """Why and how the workers are stopped."""

    number: int
    """The signal that they get."""
    timeout_s: float
    is_forwarded: bool = False
    """Whether the agent has received this signal, so that all workers get it at once."""
    is_final: bool = False
    """Whether no round follows, so that a worker that is exiting need not be hurried."""
    has_anything_failed: bool = False
    has_failed_here: bool = False
    """Whether a worker of this node has failed."""
    is_commanded: bool = False
    """Whether an operator has asked for it, who can wait for a save."""
    needs_new_processes: bool = False
    """Whether an operator has ordered a restart, so that no worker is kept."""
    is_handed_over: bool = False
    """Whether this node is drained without a signal, because the workers of other nodes keep the state."""
    has_lost_peer: bool = False
    is_job_over: bool = False
    """Whether no round follows on any node, and no operator has asked for the end of the training."""
    spares_forks: bool = False
    """Whether PyTorch's agent would send no signal, so that no fork would run a handler that it has inherited."""
    has_lost_store: bool = False

    def signals_spared_forks(self, *, has_running_workers: bool) -> bool:
        """Another node's signal may have come first. A lost store lets PyTorch's agent signal only running workers."""
        return self.is_forwarded or (self.has_lost_store and has_running_workers)

    @property
    def ends_trainers(self) -> bool:
        """Whether the leftovers that may train have to end, although PyTorch's agent would leave them."""
        return not (self.is_final and self.is_job_over)

    @property
    def awaits_writers(self) -> bool:
        """Whether workers that are writing get time to finish.

        PyTorch's agent does not learn of a failure on another node, so a save under way is completed there.
        """
        return (self.has_anything_failed or self.is_commanded) and not self.is_forwarded

    @property
    def can_be_forced(self) -> bool:
        """Whether it began with a Ctrl-C, so that the log offers to kill the workers on another one."""
        return self.is_forwarded and self.number == SIGINT


class LivingWorker(NamedTuple):
    local_rank: int
    status: WorkerStatus = WorkerStatus()
    is_victim: bool = False
    """Whether its exception says that a collective has failed."""
    has_handler: bool = False
    """Whether its script catches the stop's signal."""
    has_lost_connection: bool = False
    """Whether its exception says that a connection of its own has broken, perhaps one to a peer."""
    is_writing: bool = False
    may_still_park: bool = False
    """Whether ``parking.py`` gives it more time to leave its round."""


class Leftover(NamedTuple):
    pid: int
    is_fork: bool = False
    """Whether it is a copy of a worker. Other programs may be waiting for the end of all copies."""
    only_loads_data: bool = False
    was_signalled: bool = False
    work: float = 0.0
    """How much it has computed, read and written so far, in the unit that tells work from idling."""
    may_run_inherited_handler: bool = False
    """Whether it is a fork that catches SIGTERM. That handler could save a stale model."""
    is_script: bool = False
    """Whether it is a worker's script, which can outlive the shell that has started it."""
    unsent_bytes: int = 0
    """What waits on its connections. This keeps changing during an upload, but not once the peer is lost."""
    may_train: bool = False
    is_due_signal: bool = False
    """Whether PyTorch's agent would send it SIGTERM, with its process group."""

    def has_worked_since(self, earlier: Leftover | None) -> bool:
        work, unsent_bytes = (earlier.work, earlier.unsent_bytes) if earlier else (0.0, 0)
        return self.work >= work + 1 or abs(self.unsent_bytes - unsent_bytes) >= UPLOAD_BYTES


class Survey(NamedTuple):
    """The event of each step: who is alive, and which signals the agent has received since the last step."""

    workers: tuple[LivingWorker, ...] = ()
    leftovers: tuple[Leftover, ...] = ()
    """They are listed only once the workers have ended, because that takes a look at every process."""
    signals: tuple[int, ...] = ()
    has_files: bool = False
    """Whether a process seems to write a checkpoint. This is looked up only for leftovers."""


@dataclass(frozen=True)
class SignalWorkers:
    local_ranks: frozenset[int]
    number: int
    spares_children: bool = False
    """A worker that has failed and is exiting is only hurried. Its children get their time as leftovers."""
    spares_forks: bool = False


@dataclass(frozen=True)
class SignalLeftovers:
    pids: frozenset[int]
    number: int = SIGTERM


@dataclass(frozen=True)
class KillAll:
    """The timeout has passed."""


@dataclass(frozen=True)
class TellOfWait:
    cleaning_up: frozenset[int]
    running: frozenset[int]
    writing: frozenset[int] = frozenset()


StopAction = SignalWorkers | SignalLeftovers | KillAll | TellOfWait


class StopState(NamedTuple):
    stop: Stop
    began_at: float
    signalled: frozenset[int] = frozenset()
    has_told: bool = False
    is_forced: bool = False
    """Whether the user has asked for the kill."""
    idle_since: float | None = None
    idle_leftovers: Mapping[int, Leftover] = MappingProxyType({})
    """Each leftover as it was at that time."""


class StopStep(NamedTuple):
    state: StopState
    actions: tuple[StopAction, ...] = ()
    wake_at: float | None = None
    """When the next survey is due at the latest. It is None when the stop is over."""


def plan_stop(
    order: StopOrder,
    handled_signals: Collection[int],
    timeout_s: float,
    has_succeeded: bool,
    has_failed: bool,
    has_failed_exit: bool,
) -> Stop | None:
    """Return None if nothing is to be stopped: what successful workers leave behind may be uploading their result.

    Workers also count as failed if they hang, or have ended on another node's signal. PyTorch's agent would notice only
    a failed exit, its own signal, the loss of its store, and a node that joins or restarts.
    """
    is_final = order.sequel is not Sequel.NEXT_ROUND
    if has_succeeded and is_final:
        return None
    number = order.received_signal or (order.peer_signal if order.peer_signal in handled_signals else SIGTERM)
    has_anything_failed = has_failed or order.has_lost_peer or order.root_cause is not None
    is_forwarded = bool(order.received_signal)
    stop = Stop(number, timeout_s, is_forwarded, is_final, has_anything_failed, has_failed, order.is_commanded)
    is_drained = order.is_commanded and order.sequel is Sequel.ERROR
    is_handed_over = is_drained and not (is_forwarded or order.peer_signal)
    has_hung = order.root_cause is not None and order.root_cause.is_hang
    is_only_ours = is_final or has_hung or order.has_lost_peer or order.is_commanded or bool(order.peer_signal)
    return stop._replace(
        is_handed_over=is_handed_over,
        has_lost_peer=order.has_lost_peer,
        is_job_over=order.is_job_over and not order.is_commanded,
        spares_forks=is_only_ours and not (is_forwarded or has_failed_exit or order.has_lost_store),
        has_lost_store=order.has_lost_store,
    )


def plan_stop_of_orphans(timeout_s: float) -> Stop:
    """Plan how a new launch stops a dead agent's workers. As on an operator's command, there is no hurry."""
    return Stop(SIGTERM, timeout_s, is_final=True, is_commanded=True, spares_forks=True)


def step_stop(state: StopState, survey: Survey, now: float) -> StopStep:
    stop, deadline = state.stop, state.began_at + state.stop.timeout_s
    running = frozenset(worker.local_rank for worker in survey.workers)
    if not running and (not survey.leftovers or state.is_forced):
        return StopStep(state)
    is_late = now >= state.began_at + CLEAN_UP_SHARE * stop.timeout_s
    actions: list[StopAction] = []
    cleaning_up = {worker.local_rank for worker in survey.workers if not is_late and is_cleaning_up(worker, stop)}
    writing = {worker.local_rank for worker in survey.workers if now < state.began_at + _time_to_write_s(worker, stop)}
    unknown = {worker.local_rank for worker in survey.workers if not is_late and _is_answer_awaited(worker, state, now)}
    parking = {worker.local_rank for worker in survey.workers if not is_late and worker.may_still_park}
    if due := running - cleaning_up - writing - unknown - parking - state.signalled:
        exiting = {worker.local_rank for worker in survey.workers if worker.is_victim and worker.status.is_exiting}
        if hurried := frozenset() if stop.is_forwarded else due & exiting:
            actions.append(SignalWorkers(hurried, stop.number, spares_children=True))
        if due - hurried:
            actions.append(SignalWorkers(due - hurried, stop.number, spares_forks=stop.spares_forks))
        state = state._replace(signalled=state.signalled | due)
    for number in survey.signals:
        if not number == stop.number == SIGINT:
            actions.append(SignalWorkers(running, number))
            state = state._replace(signalled=state.signalled | running)
        elif state.has_told and stop.can_be_forced:  # An early one may be the same Ctrl-C, passed on by a wrapper.
            actions.append(SignalWorkers(running, SIGKILL))
            state = state._replace(signalled=state.signalled | running, is_forced=True)
    must_end = bool(running) or (stop.ends_trainers and any(it.may_train for it in survey.leftovers))
    if now >= deadline:
        return StopStep(state, (*actions, KillAll()) if must_end else tuple(actions))
    state, chosen, are_idle = _choose_leftovers(state, survey, now, is_late)
    for number, has_handler in (SIGTERM, False), (SIGKILL, True):
        if pids := frozenset(it.pid for it in chosen if it.may_run_inherited_handler == has_handler):
            actions.append(SignalLeftovers(pids, number))
    if are_idle and not (must_end or chosen):
        return StopStep(state, tuple(actions))
    if now > state.began_at + Limits.slow_stop_s and not state.has_told:
        state = state._replace(has_told=True)
        spared = running - state.signalled
        actions.append(TellOfWait(spared & cleaning_up, running, spared & writing))
    return StopStep(state, tuple(actions), min(deadline, now + STOP_POLL_INTERVAL_S))


def is_cleaning_up(worker: LivingWorker, stop: Stop) -> bool:
    """Should this worker finish its ``except`` and ``finally`` blocks before it gets its signal?

    It should if its exception is uncaught or comes from a collective. After a failure, any exception counts if the
    worker has lost a connection, has destroyed its process groups, or has no handler for the signal. Only a handler in
    Python counts, and not a native one such as CANN's.

    A script can also train inside such a block. In doubt, a worker with a handler gets its signal, as from PyTorch.
    """
    status = worker.status
    if stop.is_forwarded or not status.errors:
        return False
    if status.is_exiting:
        return stop.is_final or not worker.is_victim
    if status.is_uncaught or worker.is_victim:
        return True
    return stop.has_anything_failed and (status.has_left_groups or worker.has_lost_connection or not worker.has_handler)


def _is_answer_awaited(worker: LivingWorker, state: StopState, now: float) -> bool:
    """Return whether the stop still waits for an answer of this worker's hook.

    The hook's earlier answer does not show an exception or a save that has begun since. Either may hold the GIL, and
    PyTorch's agent lets them finish unless a worker's failure leads to a restart, or is on their node.
    """
    status, stop, elapsed_s = worker.status, state.stop, now - state.began_at
    is_patient = stop.awaits_writers and not (stop.has_failed_here or status.is_exiting)
    if status.is_silent:
        has_time = stop.is_final or stop.is_commanded or stop.has_lost_peer or elapsed_s < SILENCE_IS_KNOWN_S
        return is_patient and has_time and status.owes_answer  # A hook that only reports its failure is silent, too.
    limit_s = SILENCE_IS_KNOWN_S if is_patient else Limits.stall_s
    return (status.owes_answer or status.is_unreadable) and not stop.is_forwarded and elapsed_s < limit_s


def _time_to_write_s(worker: LivingWorker, stop: Stop) -> float:
    if not (worker.is_writing and stop.awaits_writers):
        return 0.0
    return stop.timeout_s * (SHARE_BEFORE_HANDLER if worker.has_handler and stop.has_failed_here else CLEAN_UP_SHARE)


def _choose_leftovers(
    state: StopState, survey: Survey, now: float, is_late: bool
) -> tuple[StopState, list[Leftover], bool]:
    """Return the new state, the descendants to signal now, and whether all descendants are idle.

    The processes of a ``DataLoader`` get SIGTERM as soon as the workers have ended. Those that have to end
    get it when none has saved, uploaded or computed for ``Limits.leftover_idle_s``, or after ``CLEAN_UP_SHARE`` of the
    timeout.

    A shell around a script dies of the signal at once, and the script then counts as the worker.
    """
    leftovers = survey.leftovers
    if survey.workers or (not is_late and any(it.is_script and it.was_signalled for it in leftovers)):
        return state, [], False
    has_worked = any(it.has_worked_since(state.idle_leftovers.get(it.pid)) for it in leftovers)
    idle_since = now if state.idle_since is None or has_worked else state.idle_since
    are_idle = now - idle_since >= Limits.leftover_idle_s and not survey.has_files
    due = [it for it in leftovers if it.may_train or it.is_due_signal] if state.stop.ends_trainers else []
    candidates = [it for it in leftovers if (it.only_loads_data or it in due) and not it.was_signalled]
    if is_late:
        chosen = [leftover for leftover in candidates if not leftover.may_run_inherited_handler]
    elif are_idle:
        chosen = [leftover for leftover in candidates if leftover.is_fork] or candidates
    else:
        chosen = [leftover for leftover in candidates if leftover.only_loads_data]
    if chosen or idle_since == now:
        state = state._replace(idle_since=now, idle_leftovers={leftover.pid: leftover for leftover in leftovers})
    return state, chosen, are_idle
