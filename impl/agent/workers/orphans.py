"""Makes the agent a subreaper while it has workers, so that their descendants stay below it whatever they do."""

from __future__ import annotations

import ctypes
import os

PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 36, 37

_adopters: set[object] = set()
"""One process can run several agents in threads."""


def adopt_orphans(adopter: object) -> None:
    was_set = ctypes.c_int()
    _prctl(PR_GET_CHILD_SUBREAPER, ctypes.addressof(was_set))
    if _adopters or not was_set.value:  # A program that has set it for itself keeps it.
        _adopters.add(adopter)
        _prctl(PR_SET_CHILD_SUBREAPER, 1)


def stop_adopting(adopter: object) -> None:
    if _adopters == {adopter}:
        _prctl(PR_SET_CHILD_SUBREAPER, 0)
    _adopters.discard(adopter)


def has_ended_child() -> bool:
    try:
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _prctl(option: int, value: int) -> None:
    ctypes.pythonapi.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))
