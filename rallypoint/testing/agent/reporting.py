"""Keeps the output of a ``JobMachine`` readable: a failure has its rules and steps, and its logs go into a file."""

from __future__ import annotations

import shlex
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from unittest import TestCase

from hypothesis.errors import Flaky

from rallypoint.testing.invariants.definition import Tally
from rallypoint.testing.results import Violation
from rallypoint.testing.schedule import Schedule, describe_step

NOT_REPEATED = "The job did not fail in the same way when it was repeated, so a replay may need several tries."


@dataclass(frozen=True)
class FailedJob:
    """What a user needs to understand a failure, and to repeat it."""

    schedule: Schedule
    timeline: str
    file: Path
    replay_options: Sequence[str]

    def attach_to(self, error: BaseException) -> None:
        """Save the schedule and the logs, and let the error's notes end with a summary."""
        log = self.file.with_suffix(".log")
        summary = [
            "The steps of the job:",
            *(f"  {describe_step(step)}" for step in self.schedule.steps),
            f"The logs of all nodes: {log}",
            f"To repeat this job: rallypoint replay {shlex.join([str(self.file), *self.replay_options])}",
        ]
        notes = [note for note in getattr(error, "__notes__", ()) if note not in summary]
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_text(f"{self.schedule.dumps()}\n")
        log.write_text("\n".join([self.timeline, *notes, ""]), "utf-8", "backslashreplace")
        vars(error).update(failed_job=self, __notes__=[*notes, *summary])


def with_short_failures(run_test: Callable[[TestCase], None], tally: Tally) -> Callable[[TestCase], None]:
    """Leave out the frames of the harness. A job that has failed only once is a failure, and no flaky test."""

    @wraps(run_test)
    def run(case: TestCase) -> None:
        tally.counts.clear()
        _run_jobs(run_test, case)  # pytest shows this frame. Without one, it shows those of unittest.
        _warn_of_unchecked_invariants(tally)

    return run


def _warn_of_unchecked_invariants(tally: Tally) -> None:
    """pytest shows the warnings of a test that passes. No filter may turn this one into a failure."""
    if tally.not_checked:
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.warn(str(tally), stacklevel=2)


def _run_jobs(run_test: Callable[[TestCase], None], case: TestCase) -> None:
    __tracebackhide__ = True
    try:
        run_test(case)
    except Exception as error:
        failures = list(_find_job_failures(error))
        for failure in failures:
            vars(failure)["failed_job"].attach_to(failure)
            if isinstance(failure, Violation):
                failure.with_traceback(None)
        if failures and isinstance(error, Flaky):
            vars(failures[-1])["__notes__"].append(NOT_REPEATED)
            raise failures[-1] from None
        raise


def _find_job_failures(error: BaseException) -> Iterator[BaseException]:
    if hasattr(error, "failed_job"):
        yield error
    for member in getattr(error, "exceptions", ()):
        yield from _find_job_failures(member)
