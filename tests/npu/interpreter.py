"""An interpreter that has imported torch_npu, and calls functions in its forks.

torch_npu finds CANN only through the environment with which its process has started, so pytest cannot import it.
"""

import importlib
import inspect
import os
import sys
from functools import wraps

from rallypoint.npu.worker import prepare
from rallypoint.testing.processes.child import spawn
from rallypoint.testing.processes.fork_server import ENVIRONMENT, STOP_TIMEOUT_S
from rallypoint.testing.processes.imports import lasting_objects
from rallypoint.testing.processes.network import isolated

TIMEOUT_S = 900


class Interpreter:
    def __init__(self, environment):
        path = os.pathsep.join([environment["PYTHONPATH"], *sys.path])
        self._child = spawn(_serve, STOP_TIMEOUT_S, {**environment, **ENVIRONMENT, "PYTHONPATH": path})

    def call(self, function, **arguments):
        """Return the result of a module's function, which runs without its decorators in a network of its own."""
        self._child.send((function.__module__, function.__name__, arguments))
        if isinstance(result := self._child.receive(2 * TIMEOUT_S), Exception):
            raise result
        return result

    def close(self):
        self._child.close()


def with_torch_npu(test):
    """Run the test in the fixture ``interpreter``. Its arguments are pickled."""

    @wraps(test)
    def run(interpreter, **arguments):
        interpreter.call(test, **arguments)

    run.__signature__ = inspect.Signature(
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY)
        for name in ("interpreter", *inspect.signature(test).parameters)
    )
    return run


def _serve(pipe):
    with lasting_objects():
        prepare("npu")
    while True:
        module, name, arguments = pipe.recv()
        with lasting_objects():
            function = inspect.unwrap(getattr(importlib.import_module(module), name))
        try:
            pipe.send(isolated(TIMEOUT_S)(function)(**arguments))
        except Exception as error:
            pipe.send(AssertionError(str(error)))
