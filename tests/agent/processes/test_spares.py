"""What warm interpreters import, and when they are not used. A few lines stand for torch and for each library."""

from __future__ import annotations

import os
import re
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest
from driver_contracts.preload import (
    ROUND,
    SCRIPT,
    install,
    keep_spare,
    run_worker,
    wait_for_imports,
)
from isolated_tests import (
    await_that,
    in_own_process,
    list_children,
    read_file,
    read_log,
    write_file,
)

from rallypoint.impl.agent.workers.spares import Command, Spares
from rallypoint.impl.core.options import SCRIPT_IMPORTS

GENERATE_AS_OLD_TORCH = """
open("_remote_module_non_scriptable.py", "w").close()
sys.path.append(os.getcwd())
import _remote_module_non_scriptable
"""
DEVICE = {
    "site-packages/torch/__init__.py": "import torch._C, torch.cuda",
    "site-packages/torch/_C.py": "def _cuda_init(): open(f'device-{os.getpid()}', 'w').close()",
    "site-packages/torch/cuda.py": "def is_initialized(): return False",
}


def keep_script_spare(words):
    spares = Spares([SCRIPT_IMPORTS], [Command(tuple(words), {"LOCAL_RANK": "0"})])
    spares.refill()
    return closing(spares)


def write_script(imports, path="job/train.py"):
    """It lists the libraries that were preloaded."""
    early = "early = [name for name in ('first', 'middle', 'last') if name in sys.modules]"
    write_file(path, f"import sys\n{early}\nimport {imports}\nsys.stdout.flush()\nprint((early, []))")


@pytest.mark.ci
@pytest.mark.parametrize("value", ["1", "2"])
@in_own_process
def test_a_worker_warns_once_if_it_sets_a_variable_that_an_import_has_read(value):
    install({"site-packages/library.py": "os.getenv('THREADS'); os.getenv('OTHER')"})
    changes = f"os.environ.update(UNREAD='1', THREADS={value!r}, OTHER={value!r})\n"
    write_file("job/train.py", SCRIPT + changes)
    os.environ.update(THREADS="1", OTHER="1")
    words = [sys.executable, "job/train.py", "library"]
    with keep_spare(words, "library") as spares:
        assert run_worker(words, spares).preloaded
    warnings = read_file("err").splitlines()
    assert ["THREADS" in line for line in warnings] == ([] if value == "1" else [True])


@pytest.mark.ci
@pytest.mark.parametrize("problem", ["has died", "was closed", "has another command"])
@in_own_process
def test_a_spare_that_does_not_fit_is_ended_and_not_used(problem):
    install({})
    words = [sys.executable, "job/train.py"]
    with keep_spare(words) as spares:
        spares.refill()
        [pid] = list_children(os.getpid())
        assert spares.is_enabled
        if problem == "has died":
            os.kill(pid, signal.SIGKILL)
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        elif problem == "was closed":
            spares.close()
        assert spares.take(0, [*words, "other"] if "command" in problem else words, ROUND, [1, 2]) is None
        assert not list_children(os.getpid())
    assert "cold" in read_log()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("path", "source", "reason"),
    [
        ("target/middle.py", "", ""),
        ("site-packages/middle.py", GENERATE_AS_OLD_TORCH, ""),
        ("site-packages/middle.py", "try: import missing\nexcept ImportError: pass", ""),
        ("site-packages/middle.py", "import importlib.util; importlib.util.find_spec('mine')", ""),
        ("site-packages/middle.py", "assert b'RANK' in os.environ._data", "AssertionError"),
        ("site-packages/middle.py", "try: os.getenv('RANK')\nexcept BaseException: pass", "RANK"),
        ("site-packages/middle.py", "try: import mine\nexcept BaseException: pass", "mine"),
        ("site-packages/middle.py", "torch.cuda.is_used = True", "device"),
        ("source/middle.py", "", "middle"),
    ],
)
@in_own_process
def test_preloading_ends_at_the_first_library_that_is_left_out_and_the_log_says_why(path, source, reason):
    install({"site-packages/first.py": "", path: source, "site-packages/last.py": "", "job/mine.py": ""})
    write_file("target/middle-1.dist-info/RECORD", "middle.py,,\n")
    write_script("first, middle, last")
    words = [sys.executable, "job/train.py"]
    with keep_script_spare(words) as spares:
        assert run_worker(words, spares).preloaded == (["first"] if reason else ["first", "middle", "last"])
    assert re.search(f"preloading ends at `import middle` .*{reason}" if reason else "job/train.py:4", read_log())


@pytest.mark.ci
@in_own_process
def test_a_lazy_module_may_replace_itself_as_transformers_does():
    lazy = "again = sys.modules['first'] = type(os)('first')\nagain.__getattr__ = {'Model': int}.get"
    install({"site-packages/first.py": "Model = int", "site-packages/last.py": lazy})
    write_script("sys; from first import Model; import last")
    words = [sys.executable, "job/train.py"]
    with keep_script_spare(words) as spares:
        assert run_worker(words, spares).preloaded == ["first", "last"]


@pytest.mark.ci
@in_own_process
def test_a_spare_never_initializes_a_device_and_its_worker_can():
    install({"site-packages/first.py": "", "site-packages/last.py": "torch._C._cuda_init()", **DEVICE})
    write_script("first, last")
    words = [sys.executable, "job/train.py"]
    with keep_script_spare(words) as spares:
        wait_for_imports()
        assert not list(Path().glob("device-*"))
        assert run_worker(words, spares).preloaded == ["first"]
    assert list(Path().glob("device-*"))
    assert re.search("preloading ends at `import last` .*device", read_log())


@pytest.mark.ci
@in_own_process
def test_a_spare_leaves_further_libraries_to_the_script_when_the_round_has_come():
    waits = "import time\nwhile not os.path.exists('woken'): time.sleep(0.01)"
    install({"site-packages/first.py": waits, "site-packages/last.py": ""})
    write_script("first, last")
    words = [sys.executable, "job/train.py"]
    with keep_script_spare(words) as spares, open("out", "w") as out:
        await_that(lambda: read_file("imports"))
        worker = spares.take(0, words, {**os.environ, **ROUND}, [out.fileno(), 2])
        Path("woken").touch()
        assert worker.wait() == 0
    assert read_file("out") == "(['first'], [])\n"


PROGRAMS = [
    ("job/train.py", ("job/train.py",)),
    ("job/train.py", ("-u", "-m", "job.train")),
    ("a/__main__.py", ("-m", "a")),
    ("site-packages/tool/train.py", ("-m", "tool.train")),
]


@pytest.mark.ci
@pytest.mark.parametrize(("path", "arguments"), PROGRAMS)
@in_own_process
def test_an_edited_script_starts_warm_only_if_it_begins_with_the_same_imports(path, arguments):
    install({"site-packages/last.py": ""})
    write_script("last", path)
    words = [sys.executable, *arguments]
    with keep_script_spare(words) as spares:
        write_file(path, f"'A docstring.'\n{read_file(path)}")
        assert run_worker(words, spares).preloaded == ["last"]
        spares.refill()
        write_file(path, f"import os; os.environ['SETTING'] = '1'\n{read_file(path)}")
        assert spares.take(0, words, {**os.environ, **ROUND}, [1, 2]) is None
    assert re.search("starts cold: .*imports", read_log())
