"""Runs first in a worker that is started before its node has a round.

Such a worker has no rank yet. A script that looked for one and found none might train alone, or take itself for rank 0.
Nor does it have the job's state, which only ``rounds`` hands over. So it must not save its own, and it starts anew if
it needs its round, or ends, before it has called ``rounds``.

A worker starts in advance if ``from rallypoint.worker import rounds`` is among the script's first imports, and
torchrun's own Python runs the script. That does not happen before a job's first round, or in a job with PyTorch's
agent. It needs no ``preload``, although that option still speeds up the replacement of a worker on a node that stays.
Until the node has a round, the script's output goes to that of the agent, and not into ``--log-dir``.

The script needs its round where it, a library or a child process creates a process group, or reads a variable such as
``RANK``. It also starts anew if its code has changed on disk, or if no worker holds a state. That is no failure, and
the log says why. The first run may skip its ``finally`` blocks and ``atexit`` functions. Its forks and processes of
``multiprocessing`` are usually killed, but other programs and daemons may go on.

A script must read ``RANK`` itself if another program needs it. The variable may otherwise be missing there, in a copy
of the whole environment, and in the imports of ``set_forkserver_preload``.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import traceback
from itertools import islice
from typing import Any

from rallypoint.impl.agent.workers.first_round import FIRST_ROUND_VARIABLE, FirstRound, Flag
from rallypoint.impl.training.rounds import children, link, outdated, variables

GROUP_VARIABLES = ("TORCHELASTIC_USE_AGENT_STORE", "TORCH_DIST_INIT_BARRIER")
"""PyTorch reads the first before it contacts a TCP address, and the second for every new process group."""
GROUP_READERS = re.compile(r"torch\.distributed\..*")
"""A script that merely copies its environment reads those variables, too."""
HARMLESS_READERS = re.compile(r"torch_npu\..*:(_should_print_warning|_warning_fn)")
"""torch_npu reads RANK at every warning of Python. Without a rank, it shows the warning."""
READER_DEPTH = 4  # This covers the frames of ``read``, ``os.environ.get`` and ``os.getenv``, and their caller.
GROUP_SIGNAL = signal.SIGURG
"""A child sends it if it is refused a process group. It does no harm to a worker that has just started anew."""
AWAIT_NEW_START = f"""
import sys
sys.path[:] = filter(None, sys.path)  # The script's folder must not hide a module of Python.
from {link.__name__} import await_round_outside_rounds
await_round_outside_rounds("it has ended before rounds")
raise SystemExit(1)
"""


def prepare_to_wait() -> None:
    outdated.suspend()
    outdated.suspend_later_handlers()
    outdated.suspend_forks()
    _watch_for_early_end()
    with outdated.exiting_on_error():  # After an error here, Python would run the script unwatched.
        _watch_readers(os.getpid(), first_round := variables.open_first_round())
    signal.signal(GROUP_SIGNAL, lambda *_: _start_anew_for_child(first_round))
    variables.send_to_new_processes()  # A thread may be starting one just when the round comes.


def _watch_for_early_end() -> None:
    """Have the script start anew if it ends before it has called ``rounds``.

    This replaces a private function, because no public one runs before Python waits for the script's executors and
    calls its ``atexit`` functions.
    """
    join_threads = threading._shutdown  # type: ignore[attr-defined]

    def shut_down() -> None:
        _start_anew_after_early_end()
        join_threads()

    threading._shutdown = shut_down  # type: ignore[attr-defined]


def _start_anew_after_early_end() -> None:
    """If the script has ended before ``rounds``, replace it by a small program that starts it anew in its round.

    The script may have failed only because it ran in advance, so this must not count against the job. Replacing it ends
    its threads and frees its memory.
    """
    if outdated.is_suspended() and not link.has_reached_rounds():
        try:
            link.tell("the script was started in advance, and has ended before it called rounds")
            outdated.flush_outputs()
            children.kill_all(spares_programs=False)
            os.execv(sys.executable, [sys.executable, "-c", AWAIT_NEW_START])
        finally:
            outdated.exit_without_saving()


def _watch_readers(pid: int, first_round: FirstRound) -> None:
    """Make the worker ``pid`` and its children wait for their round before they read one of its variables."""
    plain, names = type(os.environ), variables.NAMES

    def read(environment: Any, name: str) -> str:
        # The name comes first, because torch.compile follows a read of any variable, and cannot trace the rest.
        if name in names and not _is_read_by(HARMLESS_READERS):
            if os.getpid() == pid:
                link.await_round_outside_rounds(f"it reads {name} before rounds")
            else:
                variables.provide_to_child(first_round, name)
        elif name in GROUP_VARIABLES and _is_read_by(GROUP_READERS):
            if os.getpid() == pid:
                link.await_round_outside_rounds("it creates a process group of its own")
            else:
                _refuse_early_group(pid, first_round)
        return plain.__getitem__(environment, name)

    def get_arguments() -> tuple[Any, ...]:
        is_needed = FIRST_ROUND_VARIABLE in os.environ or not first_round.is_set(Flag.WORKER_HAS_ROUND)
        return (pid, first_round) if is_needed else ()

    os.environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": read})
    variables.call_in_new_processes(_watch_readers, get_arguments)


def _refuse_early_group(pid: int, first_round: FirstRound) -> None:
    """Raise in a child that creates a process group before ``rounds``, and tell the worker to start anew.

    With its rank, a child could train with the other nodes on what the script has loaded in advance.
    """
    if FIRST_ROUND_VARIABLE not in os.environ and not first_round.is_set(Flag.WORKER_HAS_ROUND):
        first_round.set(Flag.CHILD_WAS_EARLY)
        os.kill(pid, GROUP_SIGNAL)  # The script might wait for this child forever.
        raise RuntimeError("rallypoint: a child creates a process group before rounds, so the script must start anew")


def _start_anew_for_child(first_round: FirstRound) -> None:
    if outdated.is_suspended() and not link.has_reached_rounds() and first_round.is_set(Flag.CHILD_WAS_EARLY):
        link.await_round_outside_rounds("a child process creates a process group")


def _is_read_by(readers: re.Pattern[str]) -> bool:
    """Return whether ``readers`` matches the "MODULE:FUNCTION" of one of the nearest callers."""
    frames = islice(traceback.walk_stack(sys._getframe(1)), READER_DEPTH)
    return any(readers.fullmatch(f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}") for frame, _ in frames)
