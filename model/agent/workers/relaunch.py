"""Decides what a launch does with the *orphans*: the workers that a dead agent of the same line has left running.

Nothing that can be seen from outside proves that a save is over, because it may pause. So the launch waits until the
orphans have ended, and fails if they do not. It hastens their end only where that can cut no save.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum

from rallypoint.model.agent.workers.status import Usage

START_CPU_S = 1.0  # This is enough to start Python, but not to import torch.
TERMINAL_VARIABLES = re.compile(r"_|OLDPWD|SHLVL|STY|WINDOW|DISPLAY|(SSH|TMUX|TERM|XDG_SESSION|VSCODE)(_\w+)?")


class Treatment(Enum):
    WAIT = "wait"
    ASK = "ask"
    """Their hooks make them exit at their next backward pass, which is part of a training step and of no save."""
    KILL = "kill"


def select_variables(environment: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the variables in which the runs of a sweep may differ."""
    return sorted(each for each in environment.items() if not TERMINAL_VARIABLES.fullmatch(each[0]))


def choose_treatment(usage: Usage, *, has_outputs: bool, has_same_variables: bool, is_late: bool) -> Treatment:
    """``usage`` is all that the orphans and their descendants have ever used. An output is an open file or connection.

    Orphans that have neither computed nor written have nothing to lose. Any process has read something, unless the
    kernel does not count that. Orphans with other variables may be another run, whose training nobody would repeat.
    """
    if is_late and usage.read_bytes and usage.cpu_s < START_CPU_S and not (usage.written_bytes or has_outputs):
        return Treatment.KILL
    return Treatment.ASK if has_same_variables else Treatment.WAIT
