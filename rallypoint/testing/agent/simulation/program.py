"""The simulation's copy of the product for whole jobs.

PyTorch's launcher and agent are copied too, because our agent is a subclass of theirs.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

from rallypoint.impl.core.trace import Trace, TraceFormat
from rallypoint.layers import LAYERS
from rallypoint.testing.agent.jobs.joins import record_joins
from rallypoint.testing.agent.simulation import history_files, linux, subprocesses, survivors, workers
from rallypoint.testing.agent.simulation.training import Agent
from rallypoint.testing.simulation import pytorch, stdlib
from rallypoint.testing.simulation.kernel import current_process
from rallypoint.testing.simulation.loader import PACKAGE, SimulatedCode
from rallypoint.testing.simulation.network import current_network_process
from rallypoint.testing.simulation.requests import MemoryTrace


def open_trace(rules: Any, form: TraceFormat, root: str = "") -> Trace | None:
    """Stand in for the function of this name in ``impl/core/trace.py``."""
    agent = current_process()
    if not isinstance(agent, Agent) or agent.training.request_traces is None:
        return None
    lines: list[str] = []
    agent.training.request_traces.append((agent.name, lines))
    return MemoryTrace(agent, lines, rules, form, root)


COPIED_MODULES = (
    "torch.distributed.launcher.api",
    "torch.distributed.elastic.agent.server.api",
    "torch.distributed.elastic.agent.server.local_elastic_agent",
    "torch.distributed.elastic.utils.store",
)
SYSTEM_CALLS: Mapping[str, Mapping[str, object]] = {
    "os": linux.OS_CALLS,
    "resource": {"getrlimit": linux.getrlimit, "prlimit": linux.prlimit},
    "select": {"poll": workers.Poll, "select": linux.select},
    "socket": {"socket": subprocesses.create_socket},
    "subprocess": {"Popen": subprocesses.Popen},
    "time": {"clock_gettime": linux.clock_gettime},
}
"""What an agent needs of the standard library beyond what a handler needs."""
STAND_INS: Mapping[str, Mapping[str, object]] = {
    **workers.STAND_INS,
    **survivors.STAND_INS,
    **history_files.STAND_INS,
    "rallypoint.impl.core.trace": {"open_trace": open_trace},
    "rallypoint.impl.agent.job.trace": {
        "open_trace_file": workers.open_trace_file,
        "is_tracing_on": workers.is_tracing_on,
    },
}
"""What the product uses in place of its own classes. Behind these lies all contact with real processes and files."""
GUARD_MODULE = "rallypoint.impl.agent.workers.guard"
GUARD_INTERVAL_FACTOR = 4
"""A guard and its keeper poll so many times less often, which saves work. No deadline and no death waits for a poll."""


@cache
def _compile_last_statement(source: str, file: str) -> CodeType:
    return compile(ast.Module(ast.parse(source).body[-1:], []), file, "exec")


class Program(SimulatedCode):
    """The ``impl/`` and ``model/`` in ``folder``, ready to run as simulated agents.

    ``sources`` replaces the text of single files, such as "impl/agent/job/driver.py", to plant a bug.
    """

    layers = LAYERS
    copied_modules = COPIED_MODULES

    def __init__(self, folder: Path = PACKAGE, sources: Mapping[str, str] | None = None) -> None:
        calls = {name: {**stdlib.REPLACEMENTS.get(name, {}), **own} for name, own in SYSTEM_CALLS.items()}
        self.stdlib_replacements = {**stdlib.REPLACEMENTS, **calls}
        launching = {"start_processes": workers.WorkerContext, "get_rendezvous_handler": self._create_handler}
        self.torch_replacements = {**pytorch.REPLACEMENTS, **launching}
        super().__init__(folder, sources)

    def run_script(self, arguments: Sequence[str]) -> None:
        """Run a file of the product as ``python FILE ARGUMENTS`` would. Its last statement tests ``__name__``."""
        file = Path(arguments[0]).relative_to(self._folder).as_posix()
        module, source = self.loaded_files[file]
        names = {**vars(module), "__name__": "__main__", "sys": SimpleNamespace(argv=arguments)}
        exec(_compile_last_statement(source, arguments[0]), names)

    def _adapt(self, name: str, namespace: dict[str, Any]) -> None:
        namespace.update(STAND_INS.get(name, {}))
        if name == GUARD_MODULE and "CHECK_INTERVAL_S" in namespace:
            namespace["CHECK_INTERVAL_S"] *= GUARD_INTERVAL_FACTOR

    def _create_handler(self, parameters: Any) -> Any:
        entry_points = self.module("rallypoint.impl.agent.torchrun")
        handler = getattr(entry_points, parameters.backend.replace("-", "_"))()(parameters)
        if isinstance(agent := current_network_process(), Agent):
            record_joins(handler, agent.name, lambda: agent.world.now, agent.training.joins.append)
        return handler
