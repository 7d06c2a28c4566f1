"""Carries out ``leave`` and ``shutdown`` for a program that drives a handler itself. Our agent decides that alone."""

from __future__ import annotations

import sys
from collections.abc import Callable

from torch.distributed.elastic.rendezvous import RendezvousError

from rallypoint.impl.core.addresses import is_refusing
from rallypoint.impl.core.errors import outcome_proved_by
from rallypoint.impl.core.interruption import interrupted_by
from rallypoint.impl.core.outage import retry_during_outage
from rallypoint.impl.core.owner import OverdueError, Owner, get_logger
from rallypoint.impl.core.rendezvous import LEAVE_TIMEOUT_S, REQUEST_TIMEOUT_S, AnyRendezvous
from rallypoint.model.calls.machine import Kind, Start
from rallypoint.model.core.run import is_left_behind, shutdown_closes
from rallypoint.model.core.waiting import REFUSAL_S

logger = get_logger(__name__)


class Departure:
    """The end of one handler. A rendezvous whose handler has left starts anew for the next one."""

    def __init__(self, run: AnyRendezvous) -> None:
        if run.owner.state.has_departed:
            run.owner = Owner()
        self._run, self._owner = run, run.owner
        self._earlier_error = sys.exc_info()[1]

    @property
    def is_replaced(self) -> bool:
        """Whether the handler has left, and a new one uses its rendezvous."""
        return self._owner is not self._run.owner

    @property
    def _is_in_charge(self) -> bool:
        return not (self._run.has_agent or self.is_replaced)

    def leave(self) -> None:
        if self._is_in_charge:
            self._run.depart(Kind.LEAVE, self._release)

    def shut_down(self, end_job: Callable[[str], bool]) -> bool:
        """Return False if the store has not answered in time. ``end_job`` closes the run with an outcome."""
        if not self._is_in_charge:
            return True
        run, error = self._run, None if sys.exc_info()[1] is self._earlier_error else sys.exc_info()[1]

        def operate(start: Start) -> None:
            try:
                if error is None or outcome_proved_by(error):
                    self._close_if_entitled(start, outcome_proved_by(error), end_job)
                if start.has_left and run.hosts_store:
                    logger.warning("run %r: this node hosts the store, and stays until no other needs it", run.run_id)
                    run.host_until_unused()
            finally:
                with interrupted_by(None):
                    self._release(is_final=True)

        try:
            run.call(Kind.SHUTDOWN, operate, None if run.hosts_store else self._is_overdue)
        except OverdueError:
            logger.warning("shutdown: run %r: %s refuses connections or does not answer", run.run_id, run.where)
            return False
        except RendezvousError as problem:
            logger.warning("shutdown: %s", problem)
            return False
        return True

    def _is_overdue(self, seconds: float) -> bool:
        """Closing takes up to three steps: to look for the others, to mark a success, and to write."""
        run = self._run
        if seconds > 3 * (run.closing_timeout + run.slack) + REQUEST_TIMEOUT_S:
            return True
        return seconds >= REFUSAL_S and all(is_refusing(*endpoint, LEAVE_TIMEOUT_S) for endpoint in run.endpoints)

    def _release(self, *, is_final: bool = False) -> None:
        self._run.leave()
        self._run.wait_for_last_renewal()
        if is_final:
            self._run.close()
        self._run.disconnect()

    def _close_if_entitled(self, start: Start, outcome: str, end_job: Callable[[str], bool]) -> None:
        run = self._run
        is_member = start.is_member and run.is_member  # At the interpreter's exit, a finalizer has withdrawn it.
        closes = shutdown_closes(
            is_member=is_member, is_new=start.is_new, goes_on_without_it=lambda: not outcome and self._is_left_behind()
        )
        if closes and not is_member:
            end_job("")
        elif is_member and not (closes and end_job(outcome)):
            logger.warning("run %r: it goes on without this node, and stays open", run.run_id)
            run.host_until_unused()

    def _is_left_behind(self) -> bool:
        """Return whether the job goes on without this node. If the store does not tell, this raises."""
        run = self._run

        def ask() -> bool:
            others = run.living_nodes() - {run.node_id}
            return is_left_behind(others, run.bounds[0], lambda: run.is_round_over() and run.should_abort_wait())

        return retry_during_outage(ask, run.closing_timeout, run.where)
