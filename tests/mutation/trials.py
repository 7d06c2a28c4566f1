"""Finds the mutants that a list of tests kills, at little more than the cost of running each test once.

A test runs with all living mutants at once. Only if it fails are they halved, until single ones remain. A mutant counts
as killed if the test fails again with that one alone and with longer deadlines, and then passes without it and with the
short ones. So a busy machine kills nothing. One mutant can hide another, so the count may be too low.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from switches import Switches

TEST_TIMEOUT_S = 300
PATIENCE = 3
"""A failure counts only if it recurs with the deadlines multiplied by this factor."""
CHEAP_CASE_S = 0.1
"""A case faster than this tries its mutants one by one, because a failure can take 100 times as long as a pass."""
POLL_INTERVAL_S = 0.02


class Case(NamedTuple):
    """A job, a contract or a test of pytest."""

    name: str
    run: Callable[[], object]
    """It raises an error if the test fails."""
    reaches: Collection[int] | None = None
    """The mutants that it reaches, if that was recorded. Such a case is deterministic, and known to pass."""
    cpu_s: float = math.inf
    """The CPU time of the recorded run."""
    run_patiently: Callable[[], object] | None = None
    """If the test has a deadline of its own: the same test with one that is ``PATIENCE`` times as long."""
    timeout_s: float = TEST_TIMEOUT_S
    """After this time, its run with all living mutants is given up, and the search for the killed ones begins."""

    @property
    def cpu_limit_s(self) -> float:
        """A mutant that needs longer is in an endless loop. 0 stands for no limit."""
        return 0 if self.cpu_s == math.inf else 10 + 5 * self.cpu_s


class Outcome(NamedTuple):
    cases: Sequence[Case]
    killed: Collection[int] = ()
    """The mutants that the last of these cases has killed."""
    is_unusable: bool = False
    """Whether the last case also fails without a mutant, so that its failure counts as no kill."""


def try_cases(cases: Sequence[Case], living: Collection[int], switches: Switches) -> Iterator[Outcome]:
    """Run the cases in order and yield their outcomes. Stop early once all mutants are killed.

    Cases share one process and its fixtures until one of them fails.
    """
    living = set(living)
    while cases and living:
        passed = _count_passes(cases, living, switches)
        if passed == len(cases):
            yield Outcome(cases)
            return
        killed = _find_killed(cases[passed], living, switches)
        yield Outcome(cases[: passed + 1], killed or (), is_unusable=killed is None)
        living, cases = living - set(killed or ()), cases[passed + 1 :]


def _find_killed(case: Case, living: set[int], switches: Switches) -> list[int] | None:
    """Return None if the case fails without a mutant, before the search or after a kill."""
    reaches, timeout_s = case.reaches, float(TEST_TIMEOUT_S)

    def passes_unmutated() -> bool:
        return bool(_count_passes([case._replace(reaches=None)], set(), switches, timeout_s))

    if reaches is None:
        started = time.monotonic()
        if not passes_unmutated():
            return None
        reaches, timeout_s = switches.reached(), 20 + 4 * (time.monotonic() - started)

    def fails(group: list[int]) -> bool:
        return bool(group) and not _count_passes([case], set(group), switches, timeout_s)

    def halve(group: list[int]) -> Iterator[int]:
        for half in filter(fails, (group[::2], group[1::2])):
            yield from halve(half) if len(half) > 1 else half

    suspects = sorted(living.intersection(reaches))
    accused: Iterable[int] = suspects
    if len(suspects) > 1:
        accused = (number for number in suspects if fails([number])) if case.cpu_s < CHEAP_CASE_S else halve(suspects)
    patient_case, killed = case._replace(run=case.run_patiently or case.run), []
    for number in accused:
        if not _count_passes([patient_case], {number}, switches, max(TEST_TIMEOUT_S, PATIENCE * timeout_s)):
            if not passes_unmutated():
                return None
            killed.append(number)
    return killed


def _count_passes(cases: Sequence[Case], mutants: set[int], switches: Switches, timeout_s: float | None = None) -> int:
    """Run the cases in a forked process, and return how many pass before the first failure."""
    passed = multiprocessing.RawValue("i", 0)
    sys.stdout.flush()
    if (child := os.fork()) == 0:
        try:
            os.setsid()
            for case in cases:
                if case.reaches is None or mutants.intersection(case.reaches):
                    switches.turn_on(mutants if case.reaches is None else mutants.intersection(case.reaches))
                    signal.setitimer(signal.ITIMER_PROF, case.cpu_limit_s)
                    case.run()
                passed.value += 1
        except BaseException:
            print(f"{cases[passed.value].name} with {sorted(mutants)}: {traceback.format_exc(0)}", file=sys.stderr)
        finally:
            os._exit(0)
    is_init = os.getpid() == 1  # Then it inherits all that a test leaves behind.
    seen, deadline = -1, math.inf
    while os.waitpid(-1 if is_init else child, os.WNOHANG)[0] != child:
        if passed.value != seen:
            seen = passed.value
            deadline = time.monotonic() + (timeout_s or cases[min(seen, len(cases) - 1)].timeout_s)
        if time.monotonic() > deadline:
            os.kill(child, signal.SIGKILL)
        time.sleep(POLL_INTERVAL_S)
    if is_init:
        _end_orphans()
    return passed.value


def _end_orphans() -> None:
    while orphans := Path("/proc/thread-self/children").read_text().split():
        for pid in map(int, orphans):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
