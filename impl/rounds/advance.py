"""Runs first in a worker that is started before its node has a round.

Such a worker has no rank yet. A script that looked for one and found none might train alone, or take itself for rank 0.
Nor does it have the job's state, so it must not save its own.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from rallypoint.impl.rounds import link, outdated
from rallypoint.impl.workers.startup.rallypoint_environment import ROUND_VARIABLES


def prepare_to_wait() -> None:
    outdated.suspend(as_long_as=_has_no_process_group)
    outdated.suspend_later_handlers()
    _make_readers_wait()


def _has_no_process_group() -> bool:
    """A script that imports ``rounds`` may still choose to train without it. ``rounds`` suspends its saves anew."""
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return world is None or world.default_pg is None


def _make_readers_wait() -> None:
    """From now on, whoever reads a variable of the round from ``os.environ`` first waits for that round."""
    plain, names, pid = type(os.environ), frozenset(ROUND_VARIABLES.split()), os.getpid()

    def read(environment: Any, name: str) -> str:
        if name in names and os.getpid() == pid:
            link.connect()
        return plain.__getitem__(environment, name)

    os.environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": read})
