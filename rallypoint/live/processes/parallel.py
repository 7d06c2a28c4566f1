"""Several runs at once, each in a process of its own: a live job mostly waits.

May live here: how many at once, and that none outlives its reader or its time. Must not live here: what is played, and
how results become one (``find.py``, ``walks.py``).
"""

from __future__ import annotations

import base64
import contextlib
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from multiprocessing.connection import wait
from typing import Any, TypeVar

from rallypoint.live.processes.imports import lasting_objects
from rallypoint.model.errors import UnusableError

Share = TypeVar("Share")
Result = TypeVar("Result")

AT_ONCE = 2 * (os.cpu_count() or 1)
LONGEST = 7 * 3600.0  # seconds for a share at most: walks of the deep profile may take 6 hours
CLEARING = 60.0  # seconds at most in which an interrupted share ends its workers, its etcd and TLC
AGAIN = 6.0  # seconds until it is interrupted once more: what is raised while Python collects garbage is lost


class NoResultError(UnusableError):
    """The process of a share has died, or stands still."""

    def __init__(self, what: str, where: str) -> None:
        super().__init__(what, where, "see its output, and run it again")


def run_in_processes(
    play: Callable[[Share], Result], shares: Iterable[Share], seconds: float = LONGEST
) -> Iterator[Result]:
    """Run each share in a process of its own, and yield the results in order. No process outlives the caller.

    Raises NoResultError if the process of a share ends without a result, or has none after so many ``seconds``.
    """
    results: dict[int, Result] = {}
    following = 0
    with contextlib.closing(run_as_completed(play, shares, seconds, AT_ONCE)) as completed:
        for number, result in completed:
            if isinstance(result, NoResultError):
                raise result
            results[number] = result
            while following in results:
                yield results.pop(following)
                following += 1


def run_as_completed(
    play: Callable[[Share], Result],
    shares: Iterable[Share],
    seconds: float,
    at_once: int,
    meanwhile: Callable[[], object] = lambda: None,
) -> Generator[tuple[int, Result | NoResultError], None, None]:
    """Yield each result with the index of its share as soon as it is there.

    A share without a result yields the error that ``run_in_processes`` would raise, and the others go on.
    ``meanwhile`` is called once in this process, when the first shares have been started.
    """
    shares = list(shares)
    left = deque(enumerate(shares))
    until: dict[int, float] = {}  # by number
    running: dict[Any, tuple[int, subprocess.Popen[bytes]]] = {}  # by their output
    overdue: list[subprocess.Popen[bytes]] = []

    def start_more() -> None:
        while left and len(running) < at_once:
            number, share = left.popleft()
            process = _begin(play, share)
            running[process.stdout] = number, process
            until[number] = time.monotonic() + seconds

    try:
        start_more()
        meanwhile()
        while left or running:
            start_more()
            first, (oldest, process) = next(iter(running.items()))
            ended = wait(list(running), max(0.0, until[oldest] - time.monotonic()))
            if not ended:
                where = f"share {shares[oldest]!r:.60}: no result after {seconds:g} s"
                overdue.append(process)
                del running[first]
                process.stdin.close()  # type: ignore[union-attr]
                yield oldest, NoResultError("a share of the run stands still", where)
            for output in ended:
                number, process = running[output]
                result = _result(process)
                del running[output]
                yield number, result
    finally:
        unfinished = [*overdue, *(process for _, process in running.values())]
        for process in unfinished:
            process.stdin.close()  # type: ignore[union-attr]
        for process in unfinished:
            try:
                process.wait(CLEARING + 2 * AGAIN)
            except subprocess.TimeoutExpired:  # it stands still
                process.kill()
                process.wait()
            process.stdout.close()  # type: ignore[union-attr]


def _begin(play: Callable[[Share], Result], share: Share) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(
        [sys.executable, "-m", __name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C goes to the reader
        bufsize=0,
    )
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # it has died: ``_result`` says so
        process.stdin.write(base64.b64encode(pickle.dumps((play, share))) + b"\n")
    return process


def _result(process: subprocess.Popen[bytes]) -> Any:
    with process:
        assert process.stdout is not None
        data = process.stdout.read()
    if process.returncode or not data:
        code = process.returncode
        how = f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
        return NoResultError("a process that ran a share of the run has died", how)
    return pickle.loads(data)


# --- in the process of a share ------------------------------------------------------------------------------------


def _follow_the_reader(playing: threading.Event) -> None:
    """Who reads the result holds the other end of our input. Before the share is played there is nothing to clear."""
    os.read(sys.stdin.fileno(), 1)
    deadline = time.monotonic() + CLEARING
    while playing.is_set() and time.monotonic() < deadline:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        time.sleep(AGAIN)
    os._exit(1)


def _main() -> None:
    order, playing = sys.stdin.buffer.readline(), threading.Event()
    threading.Thread(target=_follow_the_reader, args=[playing], daemon=True).start()
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as results:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what is printed is no result
        with lasting_objects():
            play, share = pickle.loads(base64.b64decode(order))  # imports what is played: that takes seconds
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it
        with contextlib.suppress(KeyboardInterrupt):
            playing.set()
            try:
                pickle.dump(play(share), results)
            except Exception:  # The reader lets go when the pipe is closed, which must not cut the traceback off.
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                raise
            results.flush()
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # the reader has it all, and lets go


if __name__ == "__main__":
    _main()
