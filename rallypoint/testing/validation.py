"""Lets TLC validate the requests of bare handlers that the model has accepted, and counts their kinds of steps."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rallypoint.model.etcd.worker import Rules
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED
from rallypoint.testing.model_walks.coverage import Coverage
from rallypoint.testing.results import Result, Violation
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.traces.recorded import RecordedRun
from rallypoint.testing.traces.timeline import timeline
from rallypoint.testing.traces.validation import judge_by_tlc

RUNS_PER_JVM = 250


def validate_requests(results: Sequence[Result]) -> None:
    """Add TLC's verdict to each result. The runs of one protocol share a JVM."""
    runs = [(result, run) for result in results for run in result.replayed_runs]
    for start in range(0, len(runs), RUNS_PER_JVM):
        batch = runs[start : start + RUNS_PER_JVM]
        timelines = [timeline(run.rules, run.histories) for _, run in batch]
        for (result, run), events, outcome in zip(batch, timelines, judge_by_tlc(timelines), strict=True):
            if outcome.rejection is not None:
                result.violations.append(Violation("TLC", outcome.rejection.found, load_schedule(run.schedule)))
            elif outcome.verdict == HOLDS:
                result.counts["events validated"] += len(events.trace.items)
            elif outcome.verdict == NOT_CHECKED:
                result.unusable = f"TLC has not validated a run: {outcome.reason}"
            else:
                result.errors.append(f"TLC has failed: {outcome.reason}")


def model_coverage(runs: Iterable[RecordedRun]) -> Coverage:
    """Return the steps that were seen of the model of rallypoint-etcd. The other protocols have no such table."""
    coverage = Coverage()
    for run in runs:
        if isinstance(run.rules, Rules):
            coverage.add_histories(run.rules, run.histories)
    return coverage
