"""Runs the simulated examples of the stateful test: all of them with probes, or some of them with a mutant.

An example is generated again from the state that hypothesis's random generator had before it, so it needs none of the
earlier ones. Each function here patches its process for good, and is meant for ``run_in_forks``.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple, NoReturn, TypeVar

import pytest
from _pytest.runner import runtestprotocol
from hypothesis.internal.conjecture.data import DataObserver
from hypothesis.internal.conjecture.engine import ConjectureRunner, RunIsComplete
from live_code import LiveCode
from mutate import Mutant

_Key = TypeVar("_Key")
Finish = Callable[[Any], NoReturn]
"""Ends a fork at once with a result, so that hypothesis shrinks nothing."""
Job = Callable[[Finish], None]
SELECTION = ("tests/stateful/test_rendezvous.py", "-k", "simulated")
FIRST_EXAMPLES = 4
"""So many examples of each test come before the others, because most mutants fail at once or never."""
HANG_FACTOR, SPARE_CPU_S = 10, 15
"""Consecutive examples hang if they take so many times their CPU time without the mutant, and so many seconds more."""
WALL_FACTOR = 20
COLLECTION_CPU_S, RECORDING_CPU_S = 120, 3600
MAX_MEMORY_BYTES = 8 << 30


class Verdict(Enum):
    CAUGHT = "caught"
    """An assertion of the test has failed."""
    CRASHED = "crashed"
    """The test has raised another error, or its process has died."""
    HUNG = "hung"
    SURVIVED = "survived"
    UNAFFECTED = "survived, never differs"
    """The line is executed, but its ``if`` is never true, or its comparison never has equal values."""
    NOT_EXECUTED = "survived, not executed"


class Outcome(NamedTuple):
    verdict: Verdict
    detail: str = ""


class Example(NamedTuple):
    prefix: Any
    max_choices: int | None
    random_state: Any
    probes: frozenset[str]
    cpu_s: float


@dataclass
class Recording:
    """What one test has done without a mutant."""

    examples: list[Example] = field(default_factory=list)
    other_probes: set[str] = field(default_factory=set)
    """A mutant at one of these needs the whole test, because it is reached outside the examples."""
    cpu_s: float = 0.0

    @property
    def probes(self) -> set[str]:
        return self.other_probes.union(*(example.probes for example in self.examples))


class Batch(NamedTuple):
    test: str
    examples: Sequence[Example] | None
    """None stands for the whole test."""
    cpu_s: float


def run_in_forks(jobs: Iterable[tuple[_Key, Job]], processes: int) -> Iterator[tuple[_Key, Any, float]]:
    """Yield the key, the result and the CPU seconds of each job. The result of a fork that dies is an ``Outcome``."""
    context, waiting = multiprocessing.get_context("fork"), list(jobs)
    running: dict[Any, tuple[_Key, Any]] = {}
    try:
        while waiting or running:
            while waiting and len(running) < processes:
                (key, job), (reader, writer) = waiting.pop(0), context.Pipe(duplex=False)
                running[reader] = key, (process := context.Process(target=_work, args=(job, writer)))
                process.start()
                writer.close()
            reader = wait(list(running))[0]  # Each fork has a timer that ends it.
            (key, process), before_s = running[reader], sum(os.times()[2:4])
            try:
                result = reader.recv()
            except EOFError:
                process.join()
                has_hung = -process.exitcode in (signal.SIGPROF, signal.SIGALRM)
                result = Outcome(Verdict.HUNG if has_hung else Verdict.CRASHED, f"exit code {process.exitcode}")
            process.join()
            del running[reader]
            yield key, result, sum(os.times()[2:4]) - before_s
    finally:
        for _, process in running.values():
            process.kill()


def list_tests(finish: Finish) -> None:
    _run_pytest(lambda items: finish(list(items)), finish)


def record(code: LiveCode, test: str, finish: Finish) -> None:
    """Run a test with probes. The result is a ``Recording``, or the ``Outcome`` of a failure."""
    reached: set[str] = set()
    recording, runners, run_example = Recording(), set(), ConjectureRunner.test_function

    def record_example(runner: ConjectureRunner, data: Any) -> None:
        runners.add(runner)
        recording.other_probes |= reached
        reached.clear()
        state, start_s = runner.random.getstate(), time.process_time()
        try:
            run_example(runner, data)
        finally:
            _finish_if_failed(data, test, finish)
            cpu_s = time.process_time() - start_s
            recording.examples.append(Example(data.choices, data.max_choices, state, frozenset(reached), cpu_s))
            reached.clear()

    def run(items: Mapping[str, pytest.Item]) -> None:
        _limit_time(RECORDING_CPU_S)
        _run_test(items[test], finish)
        recording.other_probes |= reached if len(runners) == 1 else reached | recording.probes
        recording.cpu_s = time.process_time()
        finish(recording)

    code.plant_probes(reached)
    ConjectureRunner.test_function = record_example  # type: ignore[assignment,method-assign]
    _run_pytest(run, finish)


def plan_batches(probe: str, recordings: Mapping[str, Recording]) -> list[Batch]:
    """Return all that reaches a probe. The tests that reach it most often for their cost come first."""
    reaching = {test: [it for it in each.examples if probe in it.probes] for test, each in recordings.items()}
    first, rest = [], []
    for test in sorted(recordings, key=lambda test: -len(reaching[test]) / recordings[test].cpu_s):
        examples, cpu_s = reaching[test], recordings[test].cpu_s
        first.append(Batch(test, examples[:FIRST_EXAMPLES], cpu_s))
        rest.append(Batch(test, None if probe in recordings[test].other_probes else examples[FIRST_EXAMPLES:], cpu_s))
    return [batch for batch in first + rest if batch.examples != []]


def try_mutant(code: LiveCode, mutant: Mutant | None, batches: Sequence[Batch], finish: Finish) -> None:
    """Run the batches until one fails. The result is an ``Outcome``."""
    run_example, run_examples = ConjectureRunner.test_function, ConjectureRunner.run

    def run_batch(item: pytest.Item, batch: Batch) -> None:
        def check_example(runner: ConjectureRunner, data: Any) -> None:
            try:
                run_example(runner, data)
            finally:
                _finish_if_failed(data, batch.test, finish)

        def repeat_examples(runner: ConjectureRunner) -> None:
            for prefix, max_choices, state, _, cpu_s in batch.examples or ():
                _limit_time(HANG_FACTOR * cpu_s + min(SPARE_CPU_S, signal.getitimer(signal.ITIMER_PROF)[0]))
                runner.random.setstate(state)
                with suppress(RunIsComplete):
                    data = runner.new_conjecture_data(prefix, observer=DataObserver(), max_choices=max_choices)
                    check_example(runner, data)
            pytest.skip("the test's checks of a whole run do not apply to a part")

        ConjectureRunner.test_function = check_example  # type: ignore[assignment,method-assign]
        ConjectureRunner.run = run_examples if batch.examples is None else repeat_examples  # type: ignore[assignment]
        _limit_time(HANG_FACTOR * batch.cpu_s + SPARE_CPU_S)
        _run_test(item, finish)

    def run(items: Mapping[str, pytest.Item]) -> None:
        for batch in batches:
            run_batch(items[batch.test], batch)
        finish(Outcome(Verdict.SURVIVED))

    if mutant is not None:
        code.plant(mutant)
    _run_pytest(run, finish)


def _work(job: Job, writer: Connection) -> None:
    def finish(result: object) -> NoReturn:
        writer.send(result)
        os._exit(0)

    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    for stream in 1, 2:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    _limit_time(COLLECTION_CPU_S)
    job(finish)


def _limit_time(cpu_s: float) -> None:
    """Both signals end the process, because it has no handlers for them."""
    signal.setitimer(signal.ITIMER_PROF, cpu_s)
    signal.setitimer(signal.ITIMER_REAL, WALL_FACTOR * cpu_s)


def _run_pytest(run: Callable[[Mapping[str, pytest.Item]], None], finish: Finish) -> None:
    class Plugin:
        @pytest.hookimpl(tryfirst=True)
        def pytest_runtestloop(self, session: pytest.Session) -> None:
            if session.items and not session.testsfailed:
                run({item.nodeid: item for item in session.items})

    status = pytest.main([*SELECTION, "-n0", "--hypothesis-profile=default", "--timeout=0"], plugins=[Plugin()])
    finish(Outcome(Verdict.CRASHED, f"`pytest {' '.join(SELECTION)}` has run nothing: {status!r}"))


def _run_test(item: pytest.Item, finish: Finish) -> None:
    for report in runtestprotocol(item, log=False):
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            message = (crash.message if crash else report.longreprtext).partition("\n")[0]
            verdict = Verdict.CAUGHT if message.startswith(("assert ", "AssertionError")) else Verdict.CRASHED
            finish(Outcome(verdict, f"{item.nodeid.partition('::')[2]}: {message}"))


def _finish_if_failed(data: Any, test: str, finish: Finish) -> None:
    if (error := data.expected_exception) is not None:
        verdict = Verdict.CAUGHT if isinstance(error, AssertionError) else Verdict.CRASHED
        message = f"{type(error).__name__}: {error}".partition("\n")[0]
        finish(Outcome(verdict, f"{test.partition('::')[2]}: {message}"))
