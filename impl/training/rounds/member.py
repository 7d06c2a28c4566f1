"""One worker on its way through the rounds of a job.

Its collectives are the same with and without ``keep_workers``, so nodes with and without the option can share a round.
"""

from __future__ import annotations

import atexit
import gc
import os
import re
import secrets
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler

from rallypoint.impl.agent.workers.failures import read_symptom
from rallypoint.impl.training.rounds import libraries, link, memory, outdated
from rallypoint.impl.training.rounds.early_group import EarlyGroup
from rallypoint.impl.training.rounds.groups import Groups
from rallypoint.impl.training.rounds.handover import Handover
from rallypoint.impl.training.rounds.loop import Held, Loop, RoundOver
from rallypoint.impl.training.rounds.meeting import Attendance, Meeting, serves_store
from rallypoint.impl.training.rounds.mistakes import ScriptCheck
from rallypoint.impl.training.rounds.state import State, StateError
from rallypoint.impl.training.rounds.tracker import CarryOver, StateDiscardedError, Tracker
from rallypoint.model.agent.job.evidence import MAX_MESSAGE_LENGTH
from rallypoint.model.agent.workers.failures import VICTIM_SYMPTOMS, Symptom
from rallypoint.model.agent.workers.parking import Word, may_be_due_to_keeping, may_park
from rallypoint.model.training.handover.plan import (
    FRESH,
    Claim,
    HandoverPlan,
    Mark,
    Version,
    keeps_requests_to_save,
    must_build_again,
    plan_handover,
)
from rallypoint.model.training.handover.trust import Progress, find_doubt_at_arrival, prefer_furthest

MAX_CAUSES = 5
PEER_PORT = re.compile(r"\]:\d+")  # gloo names the broken connection, and each round has other ports.
UNFINISHED = (
    "the script has left `for round in rounds(...)` after a broken round, so its training is not finished. "
    "Do not leave that loop with break or return"
)
REPLACES_ALL = (
    "rank {} was kept and has failed in its first step after that, so a restart replaces all workers and goes back to "
    "the checkpoint. The interrupted step may have left something behind in an object of the script"
)


class Member:
    """Takes one worker through the rounds of a job.

    ``options`` are the arguments of ``init_process_group``, and ``script`` is the frame that runs the loop.
    """

    loop: Loop
    _meeting: Meeting
    _attendance: Attendance

    def __init__(self, state: State, options: Mapping[str, Any], script: FrameType, *, is_checked: bool) -> None:
        self.held = Held()
        self._check: ScriptCheck | None = ScriptCheck(state, script)
        self._state, self._options, self._is_checked = state, options, is_checked
        self._lacks_state = not state.entries
        self._groups: Groups | None = None
        self._carried: CarryOver | None = None
        self._tracker: Tracker | None = None
        self._has_garbage = self._discards_state = self._is_script_running = False
        self._last_error = ""
        """What has broken the last round. It is empty if the ranks have agreed to end that round."""
        self._owes_round = False
        """Whether the agent has given it a round that it has not entered yet."""
        for weight in state.list_weights().values():
            if weight.requires_grad:  # A standby has time for this now, and none in the hand-over.
                memory.prepare_for_writes(weight)
        for library in state.libraries:
            library.note_start()
        self._agent = link.connect()
        self._early_group = EarlyGroup()
        if self._agent is not None and (obstacle := self._early_group.find_obstacle()):
            self._build_again_if_needed(is_state_held=False)
            self.stop_being_kept(obstacle)
        if self._agent is not None:
            if self._agent.was_started_before_round:
                outdated.suspend()
            self._agent.offer_to_park(Word(is_listening=True, lacks_state=self._lacks_state), self._interrupt)
            atexit.register(self._fail_if_unfinished, os.getpid())

    @property
    def place(self) -> tuple[int, int]:
        """This worker's rank, and the world size."""
        return dist.get_rank(), dist.get_world_size()

    @property
    def _is_in_first_step(self) -> bool:
        """Whether the script runs, and has not ended a step in this round."""
        has_steps = self._is_script_running and self.held.has_steps
        return has_steps and not self.loop.has_ended_step

    def enter_round(self) -> None:
        """Return once this worker is in a round and has its state. Rounds that break before that are passed over."""
        with outdated.exiting_on_error():
            if self._has_garbage and self._lacks_state:  # The script is about to build its model again.
                gc.collect()
            while not self._try_round():
                pass

    def finish(self) -> bool:
        """Return whether the training is over. No worker takes its state away before all have done their work."""
        if self._groups is None:  # This worker has parked, and has got another round.
            return False
        if not dist.is_initialized():
            raise RuntimeError("the script has destroyed the round's process group: leave that to rounds")
        try:
            self.loop.finish()
        except (Exception, RoundOver) as error:
            if self.park(error):
                return False
            raise
        self.close()
        self._groups.finish()
        return True

    def park(self, error: BaseException) -> bool:
        """Wait for the next round, if this exception allows that. Return False if it has to end the worker."""
        agent, groups, is_agreed = self._agent, self._groups, isinstance(error, RoundOver)
        if agent is None or groups is None or not (is_agreed or isinstance(error, Exception)):
            return False
        if isinstance(error, StateError):
            agent.fail_job(str(error))
            outdated.exit_without_saving(error)
        texts = [] if is_agreed else _describe_causes(error)
        symptom = groups.nccl.symptom or read_symptom(texts)
        line = texts[0].partition("\n")[0][:MAX_MESSAGE_LENGTH] if texts else ""
        was_told, is_old = is_agreed or agent.is_interrupted, line == self._last_error and bool(PEER_PORT.search(line))
        is_fit = may_park(
            symptom,
            was_told_to_leave=was_told,
            is_state_torn=self.held.is_torn,
            is_error_old=is_old,
            were_groups_aborted=groups.nccl.has_aborted,
        )
        if isinstance(error, StateDiscardedError):
            self._discards_state = True
            link.tell(str(error))
        elif may_be_due_to_keeping(
            symptom,
            is_first_step_after_recovery=agent.has_trained and bool(self._last_error) and self._is_in_first_step,
            is_error_old=is_old,
            has_anything_else_failed=was_told or groups.nccl.has_aborted or _follows_failed_collective(error),
        ):
            self._discards_state = True
            link.tell(f"{REPLACES_ALL.format(os.environ['RANK'])}:\n{''.join(traceback.format_exception(error))}")
        elif not is_fit:
            return False
        self._last_error = line
        agent.say_if_uninterruptible(False)
        if not is_agreed:
            groups.interrupt()
        self._settle_state()
        groups.destroy()
        self._groups, self._has_garbage = None, True
        has_timed_out = symptom is Symptom.COLLECTIVE_TIMEOUT
        self._owes_round = agent.park(Word(True, True, line, has_timed_out, lacks_state=self._lacks_state))
        if not self._owes_round:  # While Python closes the loop of rounds, the hook cannot see the error.
            self.close()
        return self._owes_round

    def close(self) -> None:
        """Close the link to the agent. From now on, the agent stops this worker like any other."""
        if (agent := self._agent) is not None:
            self._agent = None
            agent.close()

    def stop_being_kept(self, reason: str) -> None:
        """Go on like a worker without ``keep_workers``, and say why."""
        if self._agent is not None and os.environ["RANK"] == "0":
            link.tell(f"the workers are not kept, so a fault would send the job back to its checkpoint: {reason}")
        self.close()

    def _check_script(self) -> None:
        if (check := self._check) is not None:
            self._check = None
            check.run()

    def _settle_state(self) -> None:
        """Make the state fit for the next round, or give it up."""
        if self._lacks_state or self._discards_state:  # What the script has built inside the round is gone.
            self.held.version, self.held.is_torn = FRESH, False
        elif self._tracker and self._is_script_running and self.held.version != FRESH:
            self._carried, doubt = self._tracker.leave()
            self._give_up_state_if(doubt)
        self._is_script_running = False
        for each in self._state.objects.values():
            if hasattr(each, "zero_grad"):  # The gradients of the broken step must not be added to those of the next.
                each.zero_grad()
        libraries.forget_unscaling([*self._state.objects.values(), *self._state.census.find(GradScaler)])
        for library in self._state.libraries:
            library.return_to_start(self._state.census.find(torch.nn.Module))

    def _give_up_state_if(self, doubt: str) -> None:
        if doubt and self.held.version != FRESH:
            link.tell(f"rank {os.environ['RANK']} gives up its state: {doubt}")
            self.held.version = FRESH

    def _fail_if_unfinished(self, pid: int) -> None:
        """Exit with 1 if the script ends without entering the round that this worker has been given.

        It would otherwise exit with 0, because a generator that is being closed cannot raise.
        """
        if self._owes_round and os.getpid() == pid:
            link.tell(UNFINISHED)
            os._exit(1)

    def _interrupt(self) -> None:
        if (groups := self._groups) is not None:
            groups.interrupt()

    def _try_round(self) -> bool:
        """Try to enter a round. Return False if it has broken, and the worker has got another one."""
        self._owes_round, self._groups = False, Groups(self._agent)
        try:
            self._meet_peers()
            self._groups.create(self._options)
            self._early_group.update_arguments()
            plan, mark = self._plan_handover(self._groups)
            self._groups.vote_token = plan.token
            tracker = self._take_over_state(plan, mark, self._groups)
        except Exception as error:
            if self.park(error):
                return False
            raise
        self.loop = Loop(
            self.held,
            plan,
            self._groups,
            self._meeting,
            tracker,
            self._agent,
            self._check_script,
            lacks_state=self._lacks_state,
            has_garbage=self._has_garbage,
        )
        self._is_script_running = True
        if self._agent is not None:
            self._agent.has_begun = True
        return True

    def _meet_peers(self) -> None:
        agent = self._agent
        if carried := self._carried:
            is_resized = carried.world_size != int(os.environ["WORLD_SIZE"])
            self._give_up_state_if(find_doubt_at_arrival(carried.progress, is_resized=is_resized))
        if serves_store() and not self._discards_state:  # A later start would take the store from its peers.
            self._build_again_if_needed(is_state_held=self.held.version != FRESH)
        self._meeting = Meeting(self._options.get("timeout"), None if agent is None else lambda: agent.is_interrupted)
        self._early_group.join()
        attendance = self._meeting.arrive(holds_state=self.held.version != FRESH, discards_state=self._discards_state)
        self._attendance = attendance
        if attendance.is_state_discarded and attendance.is_state_held:
            self.held.version = FRESH
            self._meeting.await_all("discarded")  # A worker that starts anew forgets that it has asked for this.
        if attendance.is_state_discarded:
            self._meeting.leave_store_last("informed")
        self._discards_state = False
        self._build_again_if_needed(is_state_held=attendance.is_state_held, is_discarded=attendance.is_state_discarded)
        self._meeting.await_all("ready")
        self._meeting.refuse_other_protocols()  # Any earlier, the others would wait half an hour for this worker.

    def _build_again_if_needed(self, *, is_state_held: bool, is_discarded: bool = False) -> None:
        if (agent := self._agent) is not None and (is_discarded or not self._lacks_state):
            is_early, is_held = agent.was_started_before_round, is_state_held and not is_discarded
            if must_build_again(was_started_before_round=is_early, does_anybody_hold_state=is_held):
                reason = "it knows of no committed state, and has built its own before the round"
                agent.start_anew(reason, **self._early_group.choose_variables())

    def _take_over_state(self, plan: HandoverPlan, mark: Mark, groups: Groups) -> Tracker:
        rank = dist.get_rank()
        if not keeps_requests_to_save(self.held.version, plan):
            outdated.drop_delayed_signals()
        if rank not in plan.receivers:
            outdated.resume()
        elif plan.version != FRESH:  # It must not save a state that is half copied.
            outdated.suspend()
        handover = Handover(self._state, self.held, plan, groups, self._meeting, self._attendance, self._is_checked)
        self._carried, self._tracker = handover.copy(self._carried, self._tracker)
        self.held.confirmed_in = mark.round, mark.token
        handover.compare(self._carried)
        outdated.resume()
        is_verbose = os.environ.get("LOGLEVEL", "INFO") in ("INFO", "DEBUG")
        if rank == 0 and not self._lacks_state and _read_round() > 1 and is_verbose:
            link.tell(_describe_handover(plan))
        return self._tracker

    def _plan_handover(self, groups: Groups) -> tuple[HandoverPlan, Mark]:
        """Return the plan on which all ranks agree, and the mark of its source."""
        rows = groups.gather([*self.held.version, _read_round(), secrets.randbits(63)])
        plan = plan_handover([Claim(Version(*row[:-2]), *row[-2:]) for row in rows])
        progress = self._carried.progress if self._carried else Progress()
        mine = [progress.position, progress.is_between_loops, progress.has_ended_block]
        marks = [Mark(*row) for row in groups.gather([*mine, *self.held.confirmed_in])]
        plan = prefer_furthest(plan, marks)
        return plan, marks[plan.source]


def _read_round() -> int:
    return int(os.environ.get(link.ROUND_VARIABLE, "0"))


def _describe_causes(error: BaseException) -> list[str]:
    """Describe the error and its explicit causes.

    Its context is left out: an error that only follows a failed collective, in a ``finally`` block, is the worker's
    own.
    """
    texts: list[str] = []
    cause: BaseException | None = error
    while cause is not None and len(texts) < MAX_CAUSES:
        texts.append(f"{type(cause).__name__}: {cause}")
        cause = cause.__cause__
    return texts


def _follows_failed_collective(error: BaseException) -> bool:
    """Return whether the error was raised while a failed collective was handled, also by way of other errors."""
    for _ in range(MAX_CAUSES):
        if error.__context__ is None:
            break
        error = error.__context__
        if read_symptom(_describe_causes(error)) in VICTIM_SYMPTOMS:
            return True
    return False


def _describe_handover(plan: HandoverPlan) -> str:
    if plan.version == FRESH:
        return "no worker holds a state, so the training goes back to its checkpoint or to its beginning"
    origin = f"rank {plan.source} has sent its state" if plan.receivers else "all workers have kept their state"
    return f"the training goes on from step {plan.version.step}: {origin}"
