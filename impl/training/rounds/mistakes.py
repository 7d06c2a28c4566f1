"""Finds the mistakes of a script that would otherwise show only after its first fault."""

from __future__ import annotations

import dis
import inspect
import sys
from itertools import pairwise
from types import FrameType

import torch
import torch.distributed as dist

from rallypoint.impl.training.rounds import link
from rallypoint.impl.training.rounds.census import map_readable
from rallypoint.impl.training.rounds.state import State, list_schedulers

NO_SCHEDULER = (
    "an optimizer seems to have a scheduler that is not in the state of rounds. "
    "A new worker would start it afresh, and then use another learning rate than its peers"
)


class ScriptCheck:
    """Checks a script before its first fault. ``script`` is the frame that calls ``rounds``."""

    def __init__(self, state: State, script: FrameType) -> None:
        self._state, self._script = state, script
        variables = _read_variables(script)
        entries = set(map(id, state.objects.values()))
        self._names = [name for name, value in variables.items() if id(value) in entries]

    def run(self) -> None:
        """Raise or warn if the script has a mistake.

        Call this in the first commit, when the script has built everything.
        """
        objects = self._state.objects
        self._state.exclude_unpicklable(objects)
        is_scheduled = any(map_readable(_is_scheduled, objects.values()))
        if is_scheduled and not any(map_readable(_has_scheduler, objects.values())) and dist.get_rank() == 0:
            link.tell(NO_SCHEDULER)
        variables = _read_variables(self._script)
        for name in self._names:
            if isinstance(variables.get(name), torch.nn.parallel.DistributedDataParallel):
                raise RuntimeError(
                    f"`{name}` has been replaced by a wrapper that works only in this round. "
                    f"Give the wrapper a name of its own: `parallel = DistributedDataParallel({name})`"
                )


def _is_scheduled(entry: object) -> bool:
    return any("initial_lr" in group for group in getattr(entry, "param_groups", ()))


def _has_scheduler(entry: object) -> bool:
    """Is this a scheduler, or does it hold one? Those of other libraries are known only by their optimizer."""
    parts = entry, *list_schedulers(entry), *getattr(entry, "__dict__", {}).values()
    if any(isinstance(each, torch.optim.lr_scheduler.LRScheduler) for each in parts):
        return True
    return not hasattr(entry, "param_groups") and any(isinstance(each, torch.optim.Optimizer) for each in parts)


def _read_variables(frame: FrameType) -> dict[str, object]:
    """Return the frame's variables, and leave no copy of them in the frame.

    Before Python 3.13, a function's frame stores such a copy, which would keep this round's objects alive. ``locals()``
    and ``vars()`` return that very copy, so a function that calls them is not looked at.
    """
    if sys.version_info >= (3, 13) or not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        return dict(frame.f_locals)
    instructions = pairwise(dis.get_instructions(frame.f_code))
    if any(first.argval in ("locals", "vars") and "CALL" in second.opname for first, second in instructions):
        return {}
    variables = dict(stored := frame.f_locals)
    stored.clear()
    return variables
