"""Runs first in a worker that is started before its node has a round.

Such a worker has no rank yet. A script that looked for one and found none might train alone, or take itself for rank 0.
Nor does it have the job's state, so it must not save its own.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from types import FrameType
from typing import Any

from rallypoint.impl.rounds import link, outdated
from rallypoint.impl.workers.startup.rallypoint_environment import ROUND_VARIABLES

STORE_VARIABLE = "TORCHELASTIC_USE_AGENT_STORE"
"""PyTorch reads it for a process group even if the script passes the rank and the address itself."""


def prepare_to_wait() -> None:
    outdated.suspend(as_long_as=_has_no_process_group)
    outdated.suspend_later_handlers()
    outdated.suspend_forks()
    # No public function runs before those that the script registers with ``atexit``.
    threading._register_atexit(_skip_exit_handlers)  # type: ignore[attr-defined]
    _make_readers_wait()


def _skip_exit_handlers() -> None:
    if not outdated.is_suspended():
        return
    has_round = link.ROUND_VARIABLE in list(os.environ)  # To read the variable would wait for a round.
    if hasattr(sys, "last_value") or not has_round:
        outdated.exit_without_saving()
    # Only Python knows the exit code, which now counts for the job. So Python has to end the process.
    atexit._clear()
    for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
        atexit.register(hook.finish)


def _has_no_process_group() -> bool:
    """A script that imports ``rounds`` may still choose to train without it. ``rounds`` suspends its saves anew."""
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return world is None or world.default_pg is None


def _make_readers_wait() -> None:
    """From now on, whoever reads a variable of the round from ``os.environ`` first waits for that round."""
    plain, names, pid = type(os.environ), frozenset(ROUND_VARIABLES.split()), os.getpid()

    def read(environment: Any, name: str) -> str:
        # The name comes first, because torch.compile follows a read of any variable, and cannot trace the rest.
        if (name in names or name == STORE_VARIABLE) and os.getpid() == pid:
            if _is_read_for_process_group(sys._getframe().f_back):
                _start_anew_outside_rounds()
            elif name in names:
                link.connect()
        return plain.__getitem__(environment, name)

    os.environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": read})


def _is_read_for_process_group(reader: FrameType | None) -> bool:
    """PyTorch reads variables before it contacts any peer, either directly or through ``os.environ.get``."""
    frames = () if reader is None else (reader, reader.f_back)
    return any(frame and frame.f_globals.get("__name__") == "torch.distributed.rendezvous" for frame in frames)


def _start_anew_outside_rounds() -> None:
    """Only ``rounds`` hands a state over. Without it, the script would train on what it has loaded in advance."""
    if (agent := link.connect()) is not None and not agent.has_offered_to_park:
        agent.start_anew("it creates a process group of its own, and has built its state before the round")
