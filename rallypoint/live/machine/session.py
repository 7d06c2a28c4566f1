"""Many jobs on one server, and the judgement of whole runs: they heal, and the model and TLC accept their traces.

May live here: a run from its script, and what was found. Must not live here: which scripts there are (``draw.py``).
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import hypothesis

from rallypoint.live.machine.draw import JobSpace, explore, explore_with
from rallypoint.live.machine.judge import Finding
from rallypoint.live.machine.player import Player
from rallypoint.live.machine.script import OURS, UPSTREAM, Script
from rallypoint.live.model_walks.coverage import Coverage
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.traces.recorded import RecordedRun
from rallypoint.live.traces.replay import RejectedError, replay
from rallypoint.live.traces.timeline import Timeline, timeline
from rallypoint.live.traces.validation import Judgement, judge_by_tlc
from rallypoint.model.verdicts import HOLDS

VALIDATED = "events validated"  # counted at the end
ROUND = 8  # examples from one seed: hypothesis repeats in later ones what it liked in earlier ones
BATCH = 250  # runs that TLC judges in one JVM


class ViolationError(Exception):
    """Has hypothesis look for a smaller job."""


class StopSearch(BaseException):
    """Gets past hypothesis, which would go on for minutes drawing smaller jobs that nobody plays."""


@dataclass
class Session:
    """Findings count against our workers if ``jobs`` have any.

    ``known``: defects that end a job without being a failure of it. ``shrinking``: seconds for making a failing script
    smaller. ``failures``: by script, what ``play`` gave; the first ``failed_at`` that time, as the ``failed_example``.
    ``unjudged``: runs that TLC has not seen yet. ``on_job`` is told the number of each job that begins.
    """

    server: Any
    nursery: ForkServer
    jobs: JobSpace
    known: set[str] = field(default_factory=set)
    shrinking: float = 60.0
    counts: Counter[str] = field(default_factory=Counter)
    coverage: Coverage = field(default_factory=Coverage)
    runs: list[RecordedRun] = field(default_factory=list)
    failures: dict[Script, tuple[Finding, Script]] = field(default_factory=dict)
    failed_at: float = 0.0
    failed_example: int = 0
    unjudged: list[tuple[Script, Timeline]] = field(default_factory=list)
    on_job: Callable[[int], object] = str

    def play(self, script: Script) -> tuple[Finding | None, Script]:
        """To its end, or to the first finding that counts: that, and the script of the steps that did something."""
        self.counts["examples"] += 1
        self.on_job(self.counts["examples"])
        against = OURS if OURS in self.jobs.kinds else UPSTREAM
        run_id = f"{self.server.run_name}-{self.counts['examples']}"
        backend = self.jobs.on(self.server, run_id, script, self.server.prefix)
        with TemporaryDirectory(prefix="rallypoint-live-") as folder:
            with contextlib.closing(Player(script, backend, self.nursery, against, Path(folder))) as player:
                for step in script.steps:
                    if player.failure is None:
                        player.take(step)
                # Which of their defects keeps PyTorch's workers from healing, no rule can tell.
                if player.failure is None and against == OURS:
                    player.heal()
            run = player.recorded()
        self.counts.update(player.counts)
        finding = player.failure
        if run is not None:
            if finding is None and UPSTREAM not in script.kinds:
                finding = self._by_model(player, run)
            self.runs.append(run._replace(failure=None if finding is None else str(finding)))
        return finding, player.short

    def _by_model(self, player: Player, run: RecordedRun) -> Finding | None:
        try:
            replayed = replay(run.rules, run.histories)
        except RejectedError as error:
            return Finding("Model", str(error), OURS, "")
        self.counts.update({"requests replayed": replayed.requests, "expiries replayed": replayed.expiries})
        player.backend.cover(self.coverage, run.rules, run.histories)
        self.counts["kinds of steps"] = self.coverage.moves()
        if replayed.requests:
            self.unjudged.append((player.short, timeline(run.rules, run.histories)))
        return None

    def validate(self) -> Judgement | None:
        """Have TLC judge what it has not seen yet. If it cannot: why."""
        while self.unjudged:
            batch, self.unjudged = self.unjudged[:BATCH], self.unjudged[BATCH:]
            for (script, line), judgement in zip(batch, judge_by_tlc([line for _, line in batch]), strict=True):
                if judgement.rejection is not None:
                    self.failures[script] = Finding("TLC", judgement.rejection.found, OURS, ""), script
                elif judgement.verdict != HOLDS:
                    return judgement
                self.counts[VALIDATED] += len(line.trace.items)
        return None

    def check(self, script: Script) -> None:
        """Play a script, and note its failure. Once there is one, only the same counts."""
        finding, short = self.play(script)
        if finding is None or finding.defect in self.known:
            return
        if not self.failures:
            self.failed_at, self.failed_example = time.monotonic(), self.counts["examples"]
        if all(other.kind == finding.kind for other, _ in self.failures.values()):
            self.failures[script] = finding, short

    def explore(self, seed: int, steps: int, enough: Callable[[], bool]) -> int:
        """Check drawn jobs until it is enough, or one has failed and was made smaller; the next seed."""
        played: set[Script] = set()

        def check(script: Script) -> None:
            if self._is_shrinking_over() if self.failures else enough():
                raise StopSearch
            if script not in played or script in self.failures:
                played.add(script)
                self._check_example(script)

        while not (enough() or self.failures):
            with self._searching():
                explore(self.jobs, check, seed, ROUND, steps)
            seed += 1
        return seed

    def explore_with(self, settings: hypothesis.settings) -> None:
        """Check as many jobs as the settings say, or fewer if one fails."""
        with self._searching():
            explore_with(settings, self.jobs, self._check_example)

    def _check_example(self, script: Script) -> None:
        """A job that has failed is not run again, because hypothesis needs the same answer each time."""
        if script not in self.failures:
            if self.failures and self._is_shrinking_over():
                raise StopSearch
            try:
                self.check(script)
            except Exception as error:  # It is no finding, so there is nothing to shrink.
                raise StopSearch from error
        if script in self.failures:
            raise ViolationError

    def _is_shrinking_over(self) -> bool:
        return time.monotonic() - self.failed_at > self.shrinking

    @contextlib.contextmanager
    def _searching(self) -> Iterator[None]:
        try:
            yield
        except ViolationError:
            pass
        except StopSearch as stop:
            if stop.__cause__ is not None:
                raise stop.__cause__ from None

    def smallest(self) -> tuple[Finding, Script]:
        """Of all scripts that fail."""
        return min(self.failures.values(), key=lambda failure: (len(failure[1].steps), str(failure[1])))
