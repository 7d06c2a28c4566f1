"""The contracts of the warm interpreters. A few lines stand for torch and for each library."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from hypothesis import strategies as st
from isolated_tests import (
    POLL_INTERVAL_S,
    ProcessContract,
    is_alive,
    list_children,
    read_file,
    read_log,
    write_file,
)

from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.spares import Command, Spares
from rallypoint.testing.processes import tree
from rallypoint.testing.processes.child import fork

TORCH = "class cuda:\n    is_used = False\n    is_initialized = classmethod(lambda cls: cls.is_used)\n"
LIGHTNING = """\
import linecache, os
def rank_zero_only(): ...
def _get_rank():
    return int(os.environ.get("RANK"))
rank_zero_only.rank = getattr(rank_zero_only, "rank", _get_rank() or 0)
"""
IMPORT_LIGHTNING = "from lightning_fabric.utilities.rank_zero import rank_zero_only as holder\n"
LIBRARY = """\
import os, sys, torch
with open("imports", "a") as file:
    print(os.getpid(), __name__, file=file)
is_early, value = not hasattr(sys, "script_runs"), lambda: None
"""
SCRIPT = """\
import os, sys
sys.script_runs = True
os.environ["HF_HOME"] = "cache"
sys.path.insert(0, os.path.abspath("vendored"))
early, values = [], []
for name in sys.argv[1:]:
    try:
        library = __import__(name, fromlist=["value"])
        early += [name] if library.is_early else []
        values.append(library.value())
    except ValueError as error:
        values.append(repr(error))
seen = [values, dict(os.environ), sys.argv, sys.path]
print((early, [*seen, type(os.environ).__mro__[1].__name__, os.getsid(0) == os.getpid()]))
"""
ROUND = {"RANK": "5", "ROLE_RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "8", "NEW": "1"}


class Library(NamedTuple):
    source: str
    is_safe: bool = True
    """Whether the library can be preloaded."""


NAMED = (
    Library("print('out'); print('err', file=sys.stderr); os.environ['OWN'] = os.getenv('LOCAL_RANK')"),
    Library(
        "from mine import value; own = {name: text for name, text in os.environ.items() if name.startswith('TQDM_')}"
    ),
    Library(f"{IMPORT_LIGHTNING}value = lambda: holder.rank"),
    Library(f"{IMPORT_LIGHTNING}rank = holder.rank; value = lambda: rank", is_safe=False),
    Library(f"{IMPORT_LIGHTNING}holder.rank = 0", is_safe=False),
    Library("def _get_rank(): return os.environ.get('RANK')\nrank = _get_rank(); value = lambda: rank", is_safe=False),
    Library("old = os.getenv('OLD'); value = lambda: old", is_safe=False),
    Library("copy = dict(os.environ); value = lambda: copy['RANK']", is_safe=False),
    Library("size = [int(it) for name, it in os.environ.items() if name == 'WORLD_SIZE']", is_safe=False),
    Library("names = list(os.environb); value = lambda: b'RANK' in names", is_safe=False),
    Library("torch.cuda.is_used = True", is_safe=False),
    Library("raise ValueError('broken')", is_safe=False),
)
CHANGES = {
    "site-packages/library.py": (False, LIBRARY + "value = lambda: 'edited'"),
    "job/library.py": (False, LIBRARY + "value = lambda: 'hidden'"),
    "job/library/__init__.py": (False, LIBRARY + "value = lambda: 'hidden'"),
    "job/unrelated.py": (True, ""),
}
"""A file that is written after the imports, whether the worker may then start warm, and the file's text."""


def install(libraries: Mapping[str, str], script: str = "job/train.py") -> None:
    os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, ["site-packages", "target", "source"]))
    write_file("site-packages/torch.py", TORCH)
    write_file("site-packages/lightning_fabric/utilities/rank_zero.py", LIGHTNING)
    write_file(script, SCRIPT)
    for path, source in libraries.items():
        write_file(path, LIBRARY + source)


class Run(NamedTuple):
    preloaded: list[str]
    behaviour: list[Any]
    """All that the worker has seen and printed."""


def run_worker(words: Sequence[str], spares: Spares | None = None) -> Run:
    """Run a round's worker as the agent would."""
    environment = {name: value for name, value in {**os.environ, **ROUND}.items() if name != "OLD"}
    with open("out", "wb") as out, open("err", "wb") as err:
        if spares is None:
            process = subprocess.Popen(words, env=environment, stdout=out, stderr=err, start_new_session=True)
        else:
            wait_for_imports()
            environment["PYTHONPATH"] = startup_path()
            taken = spares.take(0, words, environment, [out.fileno(), err.fileno()])
            assert taken is not None
            process = taken
    assert process.wait() == 0, read_file("err")
    *printed, last = read_file("out").splitlines()
    preloaded, seen = ast.literal_eval(last)
    errors = [line for line in read_file("err").splitlines() if not line.startswith("rallypoint: ")]
    return Run(preloaded, [*seen, printed, errors])


def wait_for_imports() -> None:
    """Wait until all warm interpreters sleep. These libraries never do, so the imports are then over."""
    for pid in list_children(os.getpid()):
        while is_alive(pid) and read_file(f"/proc/{pid}/stat").rpartition(") ")[2][0] != "S":
            time.sleep(POLL_INTERVAL_S)


def keep_spare(words: Sequence[str], *modules: str) -> closing[Spares]:
    spares = Spares(["torch", *modules], [Command(tuple(words), {"LOCAL_RANK": "0"})])
    spares.refill()
    return closing(spares)


@ProcessContract.drawing(library=st.sampled_from(NAMED))
def a_worker_behaves_like_a_cold_one_and_starts_cold_in_any_doubt(library: Library) -> None:
    install({"site-packages/library.py": library.source, "site-packages/mine.py": "", "job/mine.py": "value = str"})
    if "OLD" in library.source:
        os.environ["OLD"] = "1"
    words = [sys.executable, "-u", "job/train.py", "library"]
    with keep_spare(words, "library") as spares:
        run = run_worker(words, spares)
    assert bool(run.preloaded) == library.is_safe
    assert run.behaviour == run_worker(words).behaviour


@ProcessContract.drawing(path=st.sampled_from(list(CHANGES)))
def a_worker_runs_the_code_that_is_on_disk(path: str) -> None:
    install({"site-packages/library.py": ""})
    words, (is_safe, text) = [sys.executable, "job/train.py", "library"], CHANGES[path]
    with keep_spare(words, "library") as spares:
        wait_for_imports()
        time.sleep(0.03)  # The clock of a file system is coarse.
        write_file(path, text)
        run = run_worker(words, spares)
    assert bool(run.preloaded) == is_safe
    assert (run.behaviour[0] == [None]) == is_safe


@ProcessContract.drawing(source=st.sampled_from(["", "raise ValueError"]))
def a_spare_ends_with_its_agent_and_never_runs_the_script(source: str) -> None:
    install({"site-packages/library.py": source})
    words = [sys.executable, "job/train.py"]
    tree.adopt_orphans()
    os.waitpid(fork(lambda _: keep_spare(words, "library")).pid, 0)
    assert os.wait()[1] == 0
    assert not read_log()
