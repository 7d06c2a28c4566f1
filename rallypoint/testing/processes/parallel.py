"""A pool that runs each task in a child of its own. Closing a generator of results ends the children."""

from __future__ import annotations

import math
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable, Container, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any, TypeVar

from rallypoint.model.errors import UnusableError
from rallypoint.testing.processes.child import ENDING_SIGNALS, Child, ChildError, ChildTimeoutError, fork, spawn
from rallypoint.testing.processes.imports import lasting_objects

Share = TypeVar("Share")
Result = TypeVar("Result")

POLL_S = 0.2
CLEAN_UP_S = 60.0
"""An interrupted share has this long to end its nodes, its etcd and TLC."""
INTERRUPT_INTERVAL_S = 6.0
"""A share is interrupted repeatedly, because Python drops what is raised while it collects garbage."""
GRACE_S = CLEAN_UP_S + 2 * INTERRUPT_INTERVAL_S
BUSY_S = 30.0
"""An older fork is taken to be idle. Up to ``IDLE_FACTOR`` times as many forks as usual may then run."""
IDLE_FACTOR = 4
IDLE_SHARES_FACTOR = 2


class NoResultError(UnusableError):
    """The process of a share has died, or stands still."""

    def __init__(self, what: str, where: str) -> None:
        super().__init__(what, where, "see its output, and run it again")


def run_in_forks(
    function: Callable[[Share], Result], tasks: Iterable[Share], at_once: int
) -> Generator[tuple[Share, Result | ChildError], None, None]:
    """Yield each task with its result as soon as that is there. The function must have a deadline of its own.

    This suits tasks that mostly wait, and saves each of them the import of torch.
    """

    def has_room(_: int, ages_s: Mapping[int, float]) -> bool:
        return sum(age_s < BUSY_S for age_s in ages_s.values()) < at_once and len(ages_s) < IDLE_FACTOR * at_once

    tasks = list(tasks)
    with closing(_run_pool(lambda task: fork(lambda _: function(task)), tasks, has_room)) as completed:
        for index, result, _ in completed:
            yield tasks[index], result


def compute_in_forks(
    function: Callable[[Share], Result], shares: Sequence[Share], at_once: int
) -> Generator[tuple[int, Result], None, None]:
    """Yield each share's index with its result as soon as that is there. Raises NoResultError if a fork dies.

    This suits work that keeps a processor busy and has nothing to clean up, so a signal just ends a fork.
    """

    def compute(share: Share, _: Connection) -> Result:
        for number in ENDING_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        return function(share)

    pool = _run_pool(lambda share: fork(partial(compute, share)), shares, lambda _, ages_s: len(ages_s) < at_once)
    with closing(pool):
        for index, result, child in pool:
            if isinstance(explained := _explain(result, child, shares[index], math.inf), NoResultError):
                raise explained
            yield index, explained


def run_as_completed(
    play: Callable[[Share], Result],
    shares: Iterable[Share],
    seconds: float,
    at_once: int,
    forked: Container[Share] = (),
    idle: Container[Share] = (),
) -> Generator[tuple[int, Result | NoResultError], None, None]:
    """Run each share in a process of its own for at most so many seconds, and yield its index with its result.

    The shares in ``forked`` run in forks, which saves them their imports, and all others in new interpreters.
    This call makes those forks at once, so the caller may start threads afterwards.
    The shares in ``idle`` mostly wait. ``IDLE_SHARES_FACTOR`` times ``at_once`` of them run beside the others.
    """
    shares = list(shares)
    is_idle = [share in idle for share in shares]
    waiting: dict[int, Child] = {}

    def wait_and_run(share: Share, pipe: Connection) -> object:
        for earlier in waiting.values():  # Otherwise they would not notice that the parent is killed.
            earlier.pipe.close()
        os.dup2(2, 1)  # The parent's stdout may be for JSON.
        pipe.recv()
        return _run_share(lambda: partial(play, share), pipe)

    def start(index: int) -> Child:
        if index not in waiting:
            load = partial(pickle.loads, pickle.dumps(partial(play, shares[index])))
            return spawn(partial(_run_share, load), GRACE_S)
        waiting[index].send("start")
        return waiting[index]

    def has_room(index: int, running: Iterable[int]) -> bool:
        alike = sum(is_idle[other] == is_idle[index] for other in running)
        return alike < at_once * (IDLE_SHARES_FACTOR if is_idle[index] else 1)

    def collect_results() -> Generator[tuple[int, Result | NoResultError], None, None]:
        pool = _run_pool(start, range(len(shares)), has_room, seconds)
        try:
            for index, result, child in pool:
                yield index, _explain(result, child, shares[index], seconds)
        finally:
            pool.close()
            for child in waiting.values():
                child.close()

    for index, share in enumerate(shares):
        if share in forked:
            waiting[index] = fork(partial(wait_and_run, share), grace_s=GRACE_S)
    return collect_results()


def _explain(result: Result | ChildError, child: Child, share: object, seconds: float) -> Result | NoResultError:
    """Return the result of a share, or an error that tells the user why there is none."""
    if isinstance(result, ChildTimeoutError):
        where = f"share {share!r:.60}: no result after {seconds:g} s"
        return NoResultError("a share of the run stands still", where)
    if isinstance(result, ChildError):
        sys.stderr.write(f"share {share!r:.60}: {result}\n")
        return NoResultError("a process that ran a share of the run has died", child.describe_exit())
    return result


def _run_pool(
    start: Callable[[Share], Child],
    tasks: Sequence[Share],
    has_room: Callable[[int, Mapping[int, float]], bool],
    timeout_s: float = math.inf,
) -> Generator[tuple[int, Any, Child], None, None]:
    """Yield each task's index, result or ChildError, and child.

    ``has_room`` says whether the task with an index may start. It also gets the ages of the running ones, by index.
    """
    left = dict(enumerate(tasks))
    running: dict[Child, tuple[int, float]] = {}
    children: list[Child] = []

    def start_more() -> None:
        for index in list(left):
            if has_room(index, {other: time.monotonic() - started_at for other, started_at in running.values()}):
                children.append(start(left.pop(index)))
                running[children[-1]] = index, time.monotonic()

    try:
        start_more()
        while running:
            wait([child.pipe for child in running], POLL_S)
            for child, (index, started_at) in list(running.items()):
                if child.has_news() or time.monotonic() > started_at + timeout_s:
                    del running[child]
                    yield index, _collect(child), child
            start_more()
    finally:
        for child in children:  # They all clean up at the same time.
            child.hang_up()
        for child in children:
            child.close()


def _collect(child: Child) -> object:
    try:
        result = child.receive(0)
    except ChildTimeoutError as error:
        child.hang_up()  # The other tasks go on while this one cleans up.
        return error
    except (ChildError, UnusableError) as error:
        result = ChildError(str(error))
    child.close()
    return result


def _run_share(load: Callable[[], Callable[[], object]], pipe: Connection) -> object:
    """Play a share, and interrupt it if the parent hangs up. During the imports there is nothing to clean up yet."""
    has_begun = threading.Event()

    def watch_parent() -> None:
        pipe.poll(None)
        deadline = time.monotonic() + CLEAN_UP_S
        while has_begun.is_set() and time.monotonic() < deadline:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            time.sleep(INTERRUPT_INTERVAL_S)
        os._exit(1)

    threading.Thread(target=watch_parent, daemon=True).start()
    with lasting_objects():
        play = load()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background jobs ignore it.
    try:
        has_begun.set()
        return play()
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
