"""Finds the mistakes of a script that would otherwise show only after its first fault."""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Mapping
from itertools import pairwise
from types import FrameType

import torch
import torch.distributed as dist

from rallypoint.impl.rounds import link, transfer

NO_SCHEDULER = (
    "an optimizer seems to have a scheduler that is not in the state of rounds. "
    "A new worker would start it afresh, and then use another learning rate than its peers"
)


class ScriptCheck:
    """Checks a script before its first fault. ``script`` is the frame that calls ``rounds``."""

    def __init__(self, state: Mapping[str, transfer.Stateful], script: FrameType) -> None:
        self._state, self._script = state, script
        variables = _read_variables(script)
        self._names = [name for name, value in variables.items() if any(value is each for each in state.values())]

    def run(self) -> None:
        """Raise or warn if the script has a mistake.

        Call this in the first commit, when the script has built everything.
        """
        transfer.take_snapshot([each.state_dict() for each in self._state.values()])
        groups = (group for each in self._state.values() for group in getattr(each, "param_groups", ()))
        parts = (part for each in self._state.values() for part in (each, *getattr(each, "_schedulers", ())))
        has_scheduler = any(isinstance(each, torch.optim.lr_scheduler.LRScheduler) for each in parts)
        if any("initial_lr" in group for group in groups) and not has_scheduler and dist.get_rank() == 0:
            link.tell(NO_SCHEDULER)
        variables = _read_variables(self._script)
        for name in self._names:
            if isinstance(variables.get(name), torch.nn.parallel.DistributedDataParallel):
                raise RuntimeError(
                    f"`{name}` has been replaced by a wrapper that works only in this round. "
                    f"Give the wrapper a name of its own: `parallel = DistributedDataParallel({name})`"
                )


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
