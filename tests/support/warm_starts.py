"""Lets a real agent start its workers as forks, which have all that the test has imported.

A new interpreter needs seconds to import torch, and a fork needs milliseconds. The fork is the agent's child, gets the
worker's environment and the agent's ``sitecustomize``, and ends as Python does. A worker that starts anew, a warm
interpreter of ``preload``, and a worker behind a wrapper are new interpreters as always.
"""

import atexit
import gc
import importlib
import os
import runpy
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from functools import partial

import torch
from scripts import ScriptJob
from worker_costs import import_for_workers, keep_gloo_from_spinning

from rallypoint.impl import dynamic_rendezvous, etcd_rendezvous  # noqa: F401  Each agent would import them.
from rallypoint.impl.agent import elastic_agent  # noqa: F401
from rallypoint.impl.agent.workers.guard import mark_by_environment
from rallypoint.impl.agent.workers.startup.rallypoint_spare import SPARE_VARIABLE

_start_process = subprocess.Popen.__init__
import_for_workers()


class WarmJob(ScriptJob):
    """Set ``starts_cold`` before the start of a node for which the start of an interpreter matters."""

    starts_cold = False

    def fork(self, node, run, variables):
        def run_with_forks():
            subprocess.Popen.__init__ = _start_process_or_fork
            run()

        keep_gloo_from_spinning()
        super().fork(node, run if self.starts_cold else run_with_forks, variables)


def _start_process_or_fork(process, *arguments, **options):
    words = [word for word in (arguments[0] if arguments else options["args"]) if word != "-u"]
    if words[:2] == [sys.executable, "train.py"] and SPARE_VARIABLE not in options["env"]:
        options["preexec_fn"] = partial(_become_worker, words[1:], options["env"])
    _start_process(process, *arguments, **options)


def _become_worker(arguments, environment):
    """``Popen`` calls this in its fork, with the worker's outputs and session, in place of the ``exec``."""
    exit_code = 1
    try:
        _forget_agent()
        os.environ.clear()
        os.environ.update(environment)
        mark_by_environment(os.getpid(), environment)
        torch.set_num_threads(1)  # It is too late for OMP_NUM_THREADS.
        sys.argv = arguments
        sys.path[:0] = [os.getcwd(), *environment.get("PYTHONPATH", "").split(os.pathsep)]
        with suppress(ModuleNotFoundError):
            importlib.import_module("sitecustomize")
        exit_code = _run_script(os.path.abspath(arguments[0]))
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(exit_code)


def _forget_agent():
    subprocess.Popen.__init__ = _start_process
    sys.modules.pop("sitecustomize", None)
    atexit._clear()
    _hide_inherited_objects()
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    # The agent's objects may still close their descriptors, so those numbers must stay taken.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, null}:
        os.dup2(null, descriptor, inheritable=False)
    sys.stdout, sys.stderr = (open(output, "w", buffering=1, closefd=False) for output in (1, 2))  # noqa: SIM115


def _hide_inherited_objects():
    """As in a new interpreter, nothing counts as frozen. The hook asks for that count, which walks through them all."""
    counts = []

    def count_and_freeze(freeze=gc.freeze):
        counts.append(len(gc.get_objects()))
        freeze()

    gc.freeze()
    gc.enable()
    gc.freeze, gc.get_freeze_count = count_and_freeze, partial(sum, counts)


def _run_script(path):
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as ending:
        if ending.code is None or isinstance(ending.code, int):
            return ending.code or 0
        print(ending.code, file=sys.stderr)
        return 1
    except BaseException as error:
        for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
            hook.function_error = error
        sys.excepthook(type(error), error, error.__traceback__)
        return 1
    return 0
