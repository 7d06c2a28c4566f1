"""The hook tells the truth at bad moments, and can be turned off."""

import os
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from importlib.metadata import version

import pytest
from scripts import ScriptJob

from rallypoint.impl.agent.workers.hooks import WorkerHooks, startup_path
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
READY = "os.write(1, b'!'); ctypes.CDLL(None).sleep(60)"
GROUPS = """
import torch.distributed as dist, torch.testing._internal.distributed.fake_pg
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
dist.new_group([0], backend="fake"), dist.barrier()
"""
UNNAMED_GROUP = {"1": 0} if version("torch").startswith("2.7.") else {}
"""In torch 2.7 the fake backend does not tell its name, so the hook has to report it as an unknown one."""
SCRIPTS = {
    "exec": (
        f"os.execvp(sys.executable, [sys.executable, '-c', {'import os, ctypes; ' + READY!r}])",
        {"is_exiting": False},
    ),
    "printed error": (f"ctypes.pythonapi.PyRun_SimpleString(b'1 / 0'); {READY}", {"errors": ()}),
    "broken str": (f"class E(Exception): __str__ = None\ntry: raise E\nexcept E: {READY}", {"errors": ("E",)}),
    "wait": (
        "class Work: wait = ctypes.CDLL(None).sleep\nos.write(1, b'!'); Work.wait(60)",
        {"may_call_wait": True},
    ),
    "fake group": (GROUPS + READY, {"collectives": {"0": 1, **UNNAMED_GROUP}}),
    "long phase": (
        f"from rallypoint.worker import long_phase\nwith long_phase(): {READY.replace('CDLL', 'PyDLL')}",
        {"in_long_phase": True, "is_silent": True},
    ),
}


@contextmanager
def hooked_worker(script, folder):
    with closing(WorkerHooks()) as hooks:
        environment = os.environ | hooks.environment(0) | {"PYTHONPATH": f"{startup_path()}:{folder}"}
        command = [sys.executable, "-c", f"import ctypes, os, sys\n{script}"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as worker:
            try:
                assert b"!" in iter(lambda: worker.stdout.read(1), b"")  # The gloo of torch 2.9 prints a line first.
                yield hooks
            finally:
                worker.kill()


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_status_is_true_even_if_threads_are_patched(name, tmp_path):
    def is_as_expected():
        status = hooks.read_status()[0]
        return (status.position or status.is_silent) and all(getattr(status, it) == expected[it] for it in expected)

    (tmp_path / "sitecustomize.py").write_text("import threading, _thread; _thread.start_new_thread = None")
    script, expected = SCRIPTS[name]
    with hooked_worker(script, tmp_path) as hooks:
        assert wait_until(is_as_expected, 30), hooks.read_status()


def test_a_dump_of_all_stacks_finds_only_the_threads_of_the_script(tmp_path):
    script = """
import threading, time
time.sleep(0.1)
while set(sys._current_frames()) != {thread.ident for thread in threading.enumerate()}: time.sleep(0.01)
print("!", flush=True); time.sleep(60)"""
    with hooked_worker(f"import signal; signal.alarm(20){script}", tmp_path) as hooks:
        assert wait_until(lambda: hooks.read_status()[0].position, 15)


def test_a_script_can_import_the_sitecustomize_beside_it(tmp_path):
    """Debian's library has such a module, too, which would come first. So Python's start is repeated without it."""
    script = f"""if True:
        import os, site, sys
        sys.path.remove(os.path.dirname(os.__file__))
        site.execsitecustomize()
        sys.path.insert(0, {str(tmp_path)!r})
        import sitecustomize
        print(sitecustomize.MARK, "rallypoint_hook" in sys.modules)
    """
    (tmp_path / "sitecustomize.py").write_text("MARK = 1")
    environment = os.environ | {"PYTHONPATH": startup_path()}
    output = subprocess.check_output([sys.executable, "-S", "-c", script], env=environment, stderr=subprocess.STDOUT)
    assert output == b"1 True\n"


def test_without_preload_a_worker_imports_none_of_its_code(tmp_path):
    names = {"rallypoint_spare", "rallypoint_imports", "rallypoint_environment"}
    with hooked_worker(f"assert not {names} & sys.modules.keys(); {READY}", tmp_path) as hooks:
        assert wait_until(hooks.read_status, 30)


def test_a_collection_of_thread_locals_does_not_deadlock_with_a_question(tmp_path):
    script = """
import gc, threading, time
class Cycle:
    def __init__(self): self.me, self.local = self, threading.local()
def step(count): Cycle(), [[] for _ in range(count)], time.sleep(0.0002)
os.write(1, b'!')
for count in range(10**9):
    gc.set_threshold(1 + count % 40), step(count % 7)
"""
    with hooked_worker(script, tmp_path) as hooks:
        for _ in range(2000):
            hooks.read_status()
        time.sleep(1)
        assert wait_until(lambda: not hooks.read_status()[0].is_silent, 30)


@isolated(120)
def test_without_the_hook_a_worker_has_no_second_thread():
    script = "say('started', threads=len(os.listdir('/proc/self/task'))); wait_for('finish')"
    job = ScriptJob(C10D, "1", conf="hook=false").runs(script, "A")
    job.hears("started", threads=1)


@isolated(120)
def test_a_hook_that_keeps_failing_is_reported_and_not_taken_for_a_hang():
    script = """
        collectives = sys.modules["rallypoint_collectives"]
        collectives._count_collectives = lambda: ({"0": time.monotonic_ns()}, {"gloo": [0]})
        wait_for("break")
        collectives._count_collectives = None
        wait_for("finish")
    """
    job = ScriptJob(C10D, "1", conf="hang_timeout=0.8").runs(script, "A")
    job.says("A", "hangs are watched")
    job.touch("break")
    job.until(lambda: "hangs are not watched" in job.log("A") or job.exit_codes())
    job.touch("finish")
    job.ends(A=0)
