"""Lets TLC validate the requests of bare handlers that the model has accepted, and counts their kinds of steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from rallypoint.model.etcd import system
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Rules, Worker
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED
from rallypoint.testing.results import Result, Violation
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.traces.record import MEET, Attempt, History, Record
from rallypoint.testing.traces.recorded import RecordedRun
from rallypoint.testing.traces.replay import asking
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


def count_steps(runs: Iterable[RecordedRun]) -> Counter[str]:
    """Count the kinds of steps that were seen of the model of rallypoint-etcd. The other protocols have no table."""
    histories = ((run.rules, each) for run in runs if isinstance(run.rules, Rules) for each in run.histories)
    return Counter(kind for rules, history in histories for kind in list_steps(rules, history))


def list_steps(rules: Rules, history: History) -> Iterator[str]:
    """Yield the kinds of the steps in one node's history, such as "Join > read". Only a reply makes a step."""
    worker: Worker | None = None
    for item in history:
        if isinstance(item, Attempt):
            worker = item.worker
        elif isinstance(item, Record) and item.kind == MEET and worker is not None and worker.pc in system.LINES:
            event, ready = asking(rules, worker, item.request) or (None, worker)
            if event is not None:
                yield f"{event} > {ready.pc}"
            if item.reply is None:
                worker = machine.unanswered(rules, ready)
            else:
                worker = machine.step(rules, ready, item.reply)
                yield f"{system.LINES[ready.pc].action} > {worker.pc}"
