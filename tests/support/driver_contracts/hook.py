"""The contract of the hook: a worker cannot tell that it has one."""

from __future__ import annotations

import ast
import os

from hypothesis import strategies as st
from isolated_tests import (
    ProcessContract,
    read_log,
    write_file,
)

from driver_contracts.scripts import PRELUDE, Script
from rallypoint.impl.agent.workers.hooks import WorkerHooks

VIEW = "say((dict(os.environ), sys.path, getattr(sys, 'customized', 0), hasattr(sys, 'last_value')))\n"


@ProcessContract.drawing(python_path=st.sampled_from(["", "missing:own"]))
def the_hook_leaves_no_trace_in_a_worker_or_its_children(python_path: str) -> None:
    write_file("own/sitecustomize.py", "import sys; sys.customized = 1")
    write_file("child.py", PRELUDE + VIEW)
    if python_path:
        os.environ["PYTHONPATH"] = python_path
    children = "for v in 'spawnv', 'spawnve': getattr(os, v)(0, sys.executable, [sys.executable, 'child.py'], *more[v])"
    source = f"{VIEW}more = dict(spawnv=[], spawnve=[os.environ])\n{children}\npause()"
    hooks, views = WorkerHooks(), []
    for variables in hooks.environment(0), {}:
        script = Script(source, variables, has_hook=bool(variables))
        views.append([ast.literal_eval(script.read_line()) for _ in range(3)])
        if variables:
            assert hooks.pid_of(0) == script.pid
            assert len(hooks.descriptors()) == 1
    assert views[0] == views[1]
    assert not read_log()
