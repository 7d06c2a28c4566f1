"""The variables that the agent gives its workers, beyond those of PyTorch."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.elastic.utils.api import macros

from rallypoint.impl.agent.patches import why_no_spares
from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.spares import Command
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import Options
from rallypoint.model.agent.job.machine.values import WorkerStart

ROUND_VARIABLE = "RALLYPOINT_ROUND"
FAILURES_VARIABLE = "RALLYPOINT_FAILURE_COUNT"
ATTEMPT_VARIABLE = "TORCHELASTIC_RESTART_COUNT"
RECORDER_ENTRIES = "100"


def round_variables(start: WorkerStart) -> dict[str, str]:
    return {
        ROUND_VARIABLE: str(start.number),
        ATTEMPT_VARIABLE: str(start.attempt),
        FAILURES_VARIABLE: str(start.failures),
    }


def recorder_variables(options: Options) -> dict[str, str]:
    """With ``hang_timeout``, turn on the flight recorders that are off by default, unless the user has chosen."""
    names = ["TORCH_HCCL_TRACE_BUFFER_SIZE"]
    if tuple(map(int, torch.__version__.split(".")[:2])) < (2, 11) and "TORCH_FR_BUFFER_SIZE" not in os.environ:
        names.append("TORCH_NCCL_TRACE_BUFFER_SIZE")
    return {name: RECORDER_ENTRIES for name in names if options.hang_timeout and name not in os.environ}


def spare_commands(spec: Any, handler: AnyHandler, select_device: Callable[..., None] | None) -> list[Command]:
    """Return the command of each local rank of this ``WorkerSpec``, if its workers can start warm."""
    if not handler.options.preload:
        return []
    if problem := why_no_spares(spec):
        tell(f"the workers start cold in spite of preload: {problem}", logging.WARNING)
        return []
    return _list_commands(spec, handler, select_device)


def advance_commands(spec: Any, handler: AnyHandler, select_device: Callable[..., None] | None) -> list[Command]:
    """Return the same, if ``keep_workers`` can start them before the node's first round."""
    if problem := why_no_spares(spec):
        tell(f"the workers do not start in advance: {problem}")
        return []
    startup = {"PYTHONPATH": startup_path()}
    commands = _list_commands(spec, handler, select_device)
    return [command._replace(variables={**command.variables, **startup}) for command in commands]


def _list_commands(spec: Any, handler: AnyHandler, select_device: Callable[..., None] | None) -> list[Command]:
    commands = []
    for local_rank in range(spec.local_world_size):
        variables: dict[str, Any] = {
            "LOCAL_RANK": str(local_rank),
            "LOCAL_WORLD_SIZE": str(spec.local_world_size),
            "ROLE_NAME": spec.role,
            "TORCHELASTIC_MAX_RESTARTS": str(spec.max_restarts),
            "TORCHELASTIC_RUN_ID": handler.get_run_id(),
            "TORCHELASTIC_USE_AGENT_STORE": str(handler.use_agent_store),
            "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1"),
            **recorder_variables(handler.options),
        }
        if select_device is not None:
            select_device(variables, local_rank, spec)
        arguments = macros.substitute(list(spec.args), str(local_rank))
        commands.append(Command((sys.executable, *map(str, arguments)), variables))
    return commands
