"""A hypothesis state machine that draws a job: its rules are the steps of a script.

What may be drawn depends only on what was drawn before, so the same seed draws the same scripts. May live here: rules.
Must not live here: how a step is carried out (``player.py``), what is right (``judge.py``).
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from rallypoint.live.machine.backend import Backend
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.script import MOMENTS, ON_WORKERS, OURS, Script, Step, arrival

WORKERS = 6  # of a job at most
HARMS_SERVER = ("restart", "kill_leader", "clear_history")
SIZES = ((1, 1), (1, 2), (2, 2), (2, 3), (1, 3))
FATES = st.one_of(
    st.builds("{} {}".format, st.sampled_from(MOMENTS[:2]), st.integers(1, 14)),  # a meeting takes 5 to 12 requests
    st.builds("{} {}".format, st.sampled_from(MOMENTS[2:]), st.integers(1, 2)),
)
WORKER = st.integers(0, WORKERS - 1)


class JobSpace(NamedTuple):
    """Which are drawn. ``kinds``: of workers; ``most``: members of a group; the others as of ``Script``.

    ``endpoint`` names an etcd that is already running. No step then harms the server.
    """

    backend: str = "rallypoint-etcd"
    kinds: tuple[str, ...] = (OURS,)
    members: int = 1
    fault: str | None = None
    most: int = WORKERS
    endpoint: str = ""

    @property
    def on(self) -> type[Backend]:
        return backends()[self.backend]

    def empty(self, low: int, high: int) -> Script:
        return Script(min(low, self.most), min(high, self.most), (), self.members, self.fault, self.backend)


@st.composite
def races(draw: st.DrawFn, jobs: JobSpace) -> Script:
    """Workers of ours arrive, and then all run at once. In two jobs of three some are killed, mostly so that min
    workers live on."""
    largest = max(WORKERS, jobs.most)
    workers = draw(st.integers(1, largest))
    low = draw(st.integers(1, workers))
    script = jobs.empty(low, draw(st.integers(low, largest)))
    at_most = draw(st.sampled_from((0, 1, 1))) * max(1, workers - script.min_workers)
    victims = draw(st.sets(st.integers(0, workers - 1), min_size=min(1, at_most), max_size=at_most))
    for number in range(workers):
        script = script.then(*arrival(number, draw(st.integers(0, 8)), draw(FATES) if number in victims else ""))
    return replace(script, last_call=draw(st.integers(int(script.min_workers < min(workers, script.max_workers)), 1)))


class JobMachine(RuleBasedStateMachine):
    """One example is one job, which ``check`` gets when it is drawn.

    Of its backend's rare steps a job has one kind at most, its ``mood``. A "race" has no steps but arrivals.
    """

    def __init__(self, jobs: JobSpace, check: Callable[[Script], object]) -> None:
        super().__init__()
        self.jobs = jobs
        self.check = check
        self.script = jobs.empty(1, 1)
        self.mood = "quick"
        self.started = 0

    @initialize(data=st.data())
    def begin(self, data: st.DataObject) -> None:
        jobs = self.jobs
        racing = ("race",) * 3 * (jobs.kinds == (OURS,))
        rare = [step for step in jobs.on.rare if not (jobs.endpoint and step in HARMS_SERVER)]
        mood = data.draw(st.sampled_from(("quick", "quick", "quick", *racing, "wait", *rare)))
        self.mood = "restart" if jobs.members == 1 and mood == "kill_leader" else mood
        if mood == "race":
            self.script = data.draw(races(jobs))
            return
        self.script = jobs.empty(*data.draw(st.sampled_from(SIZES)))
        for kind in data.draw(st.lists(st.integers(0, 1), min_size=1, max_size=3)):
            self.start(kind)
        if data.draw(st.sampled_from((False, False, True))):
            self.take("run")

    def take(self, do: str, worker: int | None = None, word: str = "") -> None:
        """One more step. A hunt for PyTorch's defects has no "run" that it can do without: its finds are to repeat."""
        if self.mood != "race" and (do != "run" or OURS in self.jobs.kinds or self.jobs.on.fails_later):
            self.script = self.script.then(Step(do, None if worker is None else worker % self.started, word))

    def teardown(self) -> None:
        if sys.exc_info()[0] is None:  # else hypothesis has given this example up, or is interrupted
            if OURS not in self.jobs.kinds:  # it will not be healed
                self.take("run")
            for step in self.script.steps:
                hypothesis.event(step.do)
            self.check(self.script)

    def _may_be_rare(self) -> bool:
        taken = sum(str(step) == self.mood for step in self.script.steps)
        return self.mood in self.jobs.on.rare and taken < (2 if self.mood == "wait" else 1)

    # --- rules: the steps of ``script.py`` ------------------------------------------------------------------------

    @precondition(lambda self: self.started < WORKERS - 1)
    @rule(kind=st.integers(0, 1))
    def start(self, kind: int) -> None:
        self.started += 1
        self.take("start", word=self.jobs.kinds[kind % len(self.jobs.kinds)])

    @precondition(lambda self: self.script.steps.count(Step("run")) < 2)
    @rule()
    def all_at_once(self) -> None:
        self.take("run")

    @rule(worker=WORKER)
    def to_the_end(self, worker: int) -> None:
        self.take("advance", worker, "end")

    @rule(worker=WORKER)
    def to_the_next_write(self, worker: int) -> None:
        self.take("advance", worker, "write")

    @rule(worker=WORKER)
    def one_request(self, worker: int) -> None:
        self.take("advance", worker, "request")

    @rule(
        worker=WORKER,
        nth=st.sampled_from(("1", *ON_WORKERS["lose_reply"])),
        at_once=st.booleans(),
    )
    def lose_reply(self, worker: int, nth: str, at_once: bool) -> None:
        self.take("lose_reply", worker, nth)
        if at_once:
            self.take("meet", worker)  # a member writes little
            self.take("advance", worker, "end")

    @rule(worker=WORKER, do=st.sampled_from(("look", "meet")))
    def ask(self, worker: int, do: str) -> None:
        self.take(do, worker)

    @rule(worker=WORKER, do=st.sampled_from(("kill", "leave")))
    def go(self, worker: int, do: str) -> None:
        self.take(do, worker)

    @rule(worker=WORKER, do=st.sampled_from(("stop", "resume", "outlast")))
    def pause(self, worker: int, do: str) -> None:
        if do != "outlast":
            self.take(do, worker)
        elif Step("wait") not in self.script.steps:  # it takes seconds
            self.take("stop", worker)
            self.take("wait")
            self.take("resume", worker)

    @rule(
        worker=WORKER,
        do=st.sampled_from(("lose_request", "delay", "cut", "isolate", "reconnect")),
    )
    def disturb(self, worker: int, do: str) -> None:
        self.take(do, worker)

    @precondition(lambda self: len(self.script.steps) > 5)
    @rule(worker=WORKER, do=st.sampled_from(("close", "shutdown")))
    def end_the_run(self, worker: int, do: str) -> None:
        self.take(do, worker)

    @rule(worker=WORKER, of_worker=st.booleans())
    def expire(self, worker: int, of_worker: bool) -> None:
        if of_worker:
            self.take("expire_lease", worker)
        else:
            self.take("expire", word="document")

    @precondition(lambda self: self._may_be_rare())
    @rule(worker=WORKER)
    def rare(self, worker: int) -> None:
        do, _, word = self.mood.partition(" ")
        if do == "reuse":  # only a closed run is over
            self.take("advance", worker, "end")
            self.take("close", worker)
        self.take(do, word=word)


def explore(jobs: JobSpace, check: Callable[[Script], object], seed: int, examples: int, steps: int) -> None:
    """Draw so many jobs for ``check``. If it raises, smaller ones follow, and its last error is raised."""
    machine = hypothesis.seed(seed)(lambda: JobMachine(jobs, check))
    settings = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=steps,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        suppress_health_check=list(HealthCheck),
        verbosity=Verbosity.quiet,
        print_blob=False,
        report_multiple_bugs=False,
    )
    run_state_machine_as_test(machine, settings=settings)  # type: ignore[no-untyped-call,unused-ignore]


def explore_with(settings: hypothesis.settings, jobs: JobSpace, check: Callable[[Script], object]) -> None:
    """Do the same as one property test, with the caller's settings and with hypothesis's own choice of the seed."""

    def machine() -> JobMachine:
        return JobMachine(jobs, check)

    machine.__name__ = f"{jobs.backend} {' '.join(jobs.kinds)}"  # It is part of the key in the example database.
    settings = hypothesis.settings(settings, deadline=None, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(machine, settings=settings)  # type: ignore[no-untyped-call,unused-ignore]
