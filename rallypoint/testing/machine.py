"""The state machine for whole jobs: hypothesis makes the choices of a ``JobGenerator``, and shrinks them."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar

from hypothesis import Phase, event, settings
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.former_rules import FormerRules
from rallypoint.testing.generator import MOVES_PER_JOB, JobGenerator
from rallypoint.testing.invariants.definition import Tally
from rallypoint.testing.reporting import FailedJob, shorten_events, with_short_failures
from rallypoint.testing.results import Violation
from rallypoint.testing.schedule import Schedule

HYPOTHESIS_STEPS = 50


class _HypothesisChoices:
    def choose_index(self, weights: Sequence[int]) -> int:
        return current_build_context().data.draw(_weighted_indices(tuple(weights)))


@lru_cache(maxsize=256)
def _weighted_indices(weights: tuple[int, ...]) -> st.SearchStrategy[int]:
    """hypothesis takes longer to make and validate a strategy than to draw from it."""
    return st.sampled_from([index for index, weight in enumerate(weights) for _ in range(weight)])


class JobMachine(FormerRules, RuleBasedStateMachine):
    """Random faults on one job. Derive a class, set its attributes, and let pytest collect its ``TestCase``.

    Your own rules change the job through ``perform``, so that a saved schedule has their steps. Your own invariants
    look at ``cluster``. The backends of rallypoint are simulated by default, and all others run on real agents.
    """

    schedule_folder: ClassVar[Path] = Path(".hypothesis", "schedules")
    """Where the schedule and the logs of a failure are saved."""
    _tally: ClassVar[Tally] = Tally()

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Many short jobs find more than a few long ones, unless the user has chosen a number of steps.

        The phase ``explain`` is left out, because it traces every line of a failing job and takes minutes.
        """
        super().__init_subclass__(**keywords)
        if not set(cls.faults) <= set(FaultKind):
            raise ValueError(f"{cls.__name__}.faults must be a collection of FaultKind, not {cls.faults!r}")
        given = cls.TestCase.settings
        steps = MOVES_PER_JOB + 1 if given.stateful_step_count == HYPOTHESIS_STEPS else given.stateful_step_count
        phases = [phase for phase in given.phases if phase is not Phase.explain]
        cls.TestCase.settings = settings(given, stateful_step_count=steps, phases=phases, report_multiple_bugs=False)
        cls._tally = Tally()
        cls.TestCase.runTest = with_short_failures(cls.TestCase.runTest, cls._tally)

    def __init__(self) -> None:
        JobGenerator.__init__(self, _HypothesisChoices())
        RuleBasedStateMachine.__init__(self)

    def report(self, violation: Violation) -> None:
        """Save the schedule and fail."""
        self._save(violation, violation.schedule, violation.invariant)
        raise violation

    def _save(self, error: AssertionError, schedule: Schedule, name: str) -> None:
        """hypothesis runs the smallest failing example last, so that one stays."""
        file = self.schedule_folder / f"{type(self).__name__}-{name}.json"
        options = {"--launcher": shlex.join(self.launcher), "--endpoint": self.endpoint, "--device": self.device}
        given = [f"{option}={value}" for option, value in options.items() if value]
        FailedJob(schedule, self.cluster.timeline(), file, given).attach_to(error)

    def draw_options(self) -> dict[str, str]:
        return self.draw_conf(current_build_context().data.draw(st.data()))

    def draw_conf(self, data: st.DataObject) -> dict[str, str]:
        """Return the ``--rdzv-conf`` of one job. A derived class can draw entries of its own from ``data``."""
        return super().draw_options()

    @initialize()
    def start_job(self, data: st.DataObject | None = None) -> None:
        super().start_job()

    @rule()
    def make_move(self) -> None:
        super().make_move()

    @invariant()
    def keeps_its_promises(self) -> None:
        self.check_promises()

    def teardown(self) -> None:
        """Play the job to its end, unless the example has failed or was abandoned."""
        if not hasattr(self, "run"):
            return
        shorten_events()
        error = sys.exc_info()[1]
        if isinstance(error, AssertionError) and not self.has_failed:  # That is the user's own invariant.
            self._save(error, self.run.schedule, "assertion")
        with self.cluster:
            if error is None:
                self.end_job()
        self._tally.counts = (self._tally + self.run.history.ledger.tally).counts
        for incident in self.run.history.incidents:
            event(f"fault: {incident.fault.kind.value}")
        event(f"rounds: {min(len(self.run.history.rounds), 5)}")
