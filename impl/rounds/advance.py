"""Runs first in a worker that is started before its node has a round.

Such a worker has no rank yet. A script that looked for one and found none might train alone, or take itself for rank 0.
Nor does it have the job's state, which only ``rounds`` hands over. So it must not save its own, and it starts anew if
it needs its round before it has called ``rounds``.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import traceback
from itertools import islice
from typing import Any

from rallypoint.impl.rounds import link, outdated, variables

GROUP_VARIABLES = ("TORCHELASTIC_USE_AGENT_STORE", "TORCH_DIST_INIT_BARRIER")
"""PyTorch reads the first before it contacts a TCP address, and the second for every new process group."""
GROUP_READERS = re.compile(r"torch\.distributed\..*")
"""A script that merely copies its environment reads those variables, too."""
HARMLESS_READERS = re.compile(r"torch_npu\..*:(_should_print_warning|_warning_fn)")
"""torch_npu reads RANK at every warning of Python. Without a rank, it shows the warning."""
READER_DEPTH = 4  # This covers the frames of ``read``, ``os.environ.get`` and ``os.getenv``, and their caller.


def prepare_to_wait() -> None:
    outdated.suspend()
    outdated.suspend_later_handlers()
    outdated.suspend_forks()
    # No public function runs before those that the script registers with ``atexit``.
    threading._register_atexit(_skip_exit_handlers)  # type: ignore[attr-defined]
    with outdated.exiting_on_error():  # Without shared memory, Python would run the script unwatched.
        _watch_readers(os.getpid(), variables.share_first_round())
    variables.send_to_new_processes()  # A thread may be starting one just when the round comes.


def _skip_exit_handlers() -> None:
    if outdated.is_suspended() and not link.has_reached_rounds():
        try:
            link.tell("the script was started in advance, and has ended before it called rounds")
        finally:
            outdated.exit_without_saving()


def _watch_readers(pid: int, first_round: variables.FirstRound) -> None:
    """Before it reads a variable of the round, the worker ``pid`` waits for that round, and a child looks it up."""
    plain, names = type(os.environ), variables.NAMES

    def read(environment: Any, name: str) -> str:
        # The name comes first, because torch.compile follows a read of any variable, and cannot trace the rest.
        if name in names and not _is_read_by(HARMLESS_READERS):
            if os.getpid() == pid:
                link.await_round_outside_rounds(f"it reads {name} before rounds")
            else:
                first_round.provide(name)
        elif name in GROUP_VARIABLES and os.getpid() == pid and _is_read_by(GROUP_READERS):
            link.await_round_outside_rounds("it creates a process group of its own")
        return plain.__getitem__(environment, name)

    os.environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": read})
    variables.call_in_new_processes(_watch_readers, lambda: () if first_round.is_in_environment else (pid, first_round))


def _is_read_by(readers: re.Pattern[str]) -> bool:
    """``readers`` matches "MODULE:FUNCTION"."""
    frames = islice(traceback.walk_stack(sys._getframe(1)), READER_DEPTH)
    return any(readers.fullmatch(f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}") for frame, _ in frames)
