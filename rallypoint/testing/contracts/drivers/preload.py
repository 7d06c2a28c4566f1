"""The contracts of the warm interpreters. A few lines stand for torch and for each library."""

from __future__ import annotations

import ast
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from hypothesis import strategies as st

from rallypoint.impl.core.options import LEARNED_MODULES
from rallypoint.impl.workers.hooks import startup_path
from rallypoint.impl.workers.spares import Command, Spares
from rallypoint.testing.contracts.drivers.isolation import (
    ProcessContract,
    await_that,
    list_children,
    read_file,
    read_log,
    start_fork,
    write_file,
)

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
    why_cold: str = ""
    """A part of the reason that the log must give. It is empty if the library can be preloaded."""


NAMED = (
    Library("print('out'); print('err', file=sys.stderr); os.environ['OWN'] = os.getenv('LOCAL_RANK')"),
    Library(
        "from mine import value; own = {name: text for name, text in os.environ.items() if name.startswith('TQDM_')}"
    ),
    Library(f"{IMPORT_LIGHTNING}value = lambda: holder.rank"),
    Library(f"{IMPORT_LIGHTNING}rank = holder.rank; value = lambda: rank", "Lightning's rank"),
    Library(f"{IMPORT_LIGHTNING}holder.rank = 0", "Lightning's rank"),
    Library(
        "def _get_rank(): return os.environ.get('RANK')\nrank = _get_rank(); value = lambda: rank", "has read RANK"
    ),
    Library("old = os.getenv('OLD'); value = lambda: old", "has read OLD"),
    Library("copy = dict(os.environ); value = lambda: copy['RANK']", "has copied RANK"),
    Library("size = [int(it) for name, it in os.environ.items() if name == 'WORLD_SIZE']", "has copied WORLD_SIZE"),
    Library("names = list(os.environb); value = lambda: b'RANK' in names", "has copied RANK"),
    Library("torch.cuda.is_used = True", "initialized a device"),
    Library("raise ValueError('broken')", "an import has failed"),
)
CHANGES = {
    "site-packages/library.py": ("library.py has changed", LIBRARY + "value = lambda: 'edited'"),
    "job/library.py": ("is new, and may hide a module", LIBRARY + "value = lambda: 'hidden'"),
    "job/library/__init__.py": ("is new, and may hide a module", LIBRARY + "value = lambda: 'hidden'"),
    "job/unrelated.py": ("", ""),
}
"""A file that is written after the imports, why the worker must then start cold, and the file's text."""
LEARNED = {
    "plain": Library("import colorsys, _random; os.getenv('LOCAL_RANK')"),
    "package": Library(""),
    "package.part": Library(""),
    "lists": Library("own = [name for name in os.environ if name.startswith('TQDM_')]"),
    "probes": Library("sys.meta_path[0].find_spec('mine')\ntry: import missing\nexcept ImportError: pass"),
    "targeted": Library(""),
    "fails": Library("raise ValueError('broken')", "it raises ValueError"),
    "exits": Library("is_early and os._exit(3)", "it ends the interpreter"),
    "uses_device": Library("torch.cuda.is_used = is_early", "it initializes a device"),
    "reads_rank": Library("rank = os.getenv('RANK'); value = lambda: rank", "it reads RANK"),
    "reads_home": Library("home = os.getenv('HF_HOME'); value = lambda: home", "it reads HF_HOME"),
    "copies": Library("copy = dict(os.environ); value = lambda: copy['RANK']", "it reads RANK"),
    "imports_moved": Library("import moved; value = moved.value", "the worker finds moved in another place"),
    "imports_mine": Library("try: import mine\nexcept Exception: pass", "it imports mine"),
}
OWN_MODULES = {"mine": "job/mine.py", "editable": "source/editable.py", "moved": "vendored/moved.py"}


def _install(libraries: Mapping[str, str], script: str = "job/train.py") -> None:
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


def _run(words: Sequence[str], spares: Spares | None = None) -> Run:
    """Run a round's worker as the agent would."""
    environment = {name: value for name, value in {**os.environ, **ROUND}.items() if name != "OLD"}
    with open("out", "wb") as out, open("err", "wb") as err:
        if spares is None:
            process = subprocess.Popen(words, env=environment, stdout=out, stderr=err, start_new_session=True)
        else:
            environment["PYTHONPATH"] = startup_path()
            taken = spares.take(0, words, environment, [out.fileno(), err.fileno()])
            assert taken is not None
            process = taken
    assert process.wait() == 0, read_file("err")
    *printed, last = read_file("out").splitlines()
    preloaded, seen = ast.literal_eval(last)
    errors = [line for line in read_file("err").splitlines() if not line.startswith("rallypoint: ")]
    return Run(preloaded, [*seen, printed, errors])


def _keep_spare(words: Sequence[str], *modules: str) -> closing[Spares]:
    spares = Spares(["torch", *modules], [Command(tuple(words), {"LOCAL_RANK": "0"})])
    spares.refill()
    return closing(spares)


def _check_start(run: Run, why_cold: str) -> None:
    assert bool(run.preloaded) == (not why_cold)
    assert f"rank 5 starts {'cold' if why_cold else 'warm'}" in read_log()
    assert why_cold in read_log()


@ProcessContract.drawing(library=st.sampled_from(NAMED))
def a_worker_behaves_like_a_cold_one_and_starts_cold_in_any_doubt(library: Library) -> None:
    _install({"site-packages/library.py": library.source, "site-packages/mine.py": "", "job/mine.py": "value = str"})
    if "OLD" in library.source:
        os.environ["OLD"] = "1"
    words = [sys.executable, "-u", "job/train.py", "library"]
    with _keep_spare(words, "library") as spares:
        run = _run(words, spares)
    _check_start(run, library.why_cold)
    assert run.behaviour == _run(words).behaviour


@ProcessContract.drawing(path=st.sampled_from(list(CHANGES)))
def a_worker_runs_the_code_that_is_on_disk(path: str) -> None:
    _install({"site-packages/library.py": ""})
    words, (why_cold, text) = [sys.executable, "job/train.py", "library"], CHANGES[path]
    with _keep_spare(words, "library") as spares:
        await_that(lambda: read_file("imports"))
        time.sleep(0.03)  # The clock of a file system is coarse.
        write_file(path, text)
        run = _run(words, spares)
    _check_start(run, why_cold)
    assert (run.behaviour[0] != [None]) == bool(why_cold)


@ProcessContract.drawing(value=st.sampled_from(["1", "2"]))
def a_worker_warns_once_if_it_sets_a_variable_that_an_import_has_read(value: str) -> None:
    _install({"site-packages/library.py": "os.getenv('THREADS'); os.getenv('OTHER')"})
    changes = f"os.environ.update(UNREAD='1', THREADS={value!r}, OTHER={value!r})\n"
    write_file("job/train.py", SCRIPT + changes)
    os.environ.update(THREADS="1", OTHER="1")
    words = [sys.executable, "job/train.py", "library"]
    with _keep_spare(words, "library") as spares:
        _check_start(_run(words, spares), "")
    warnings = read_file("err").splitlines()
    assert ["have read THREADS before" in line for line in warnings] == ([] if value == "1" else [True])


@ProcessContract.drawing(problem=st.sampled_from(["is gone", "no warm interpreter", "its command"]))
def a_spare_that_does_not_fit_is_ended_and_not_used(problem: str) -> None:
    _install({})
    words = [sys.executable, "job/train.py"]
    with _keep_spare(words) as spares:
        spares.refill()
        [pid] = list_children(os.getpid())
        assert spares.is_enabled
        assert not spares.is_learning
        if problem == "is gone":
            os.kill(pid, signal.SIGKILL)
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        elif problem == "no warm interpreter":
            spares.close()
        assert spares.take(0, [*words, "other"] if "command" in problem else words, ROUND, [1, 2]) is None
        assert not list_children(os.getpid())
    assert problem in read_log()


@ProcessContract.drawing(source=st.sampled_from(["", "raise ValueError"]))
def a_spare_ends_with_its_agent_and_never_runs_the_script(source: str) -> None:
    _install({"site-packages/library.py": source})
    words = [sys.executable, "job/train.py"]
    os.waitpid(start_fork(lambda: _keep_spare(words, "library")), 0)
    assert os.wait()[1] == 0
    assert not read_log()


def _has_learned(spares: Spares, shared: bytes, expected: set[str]) -> bool:
    """Has the latest spare imported the last library, and no doubtful one before it?"""
    spares.learn(shared)
    lines = [line.split() for line in read_file("imports").split("\n")[:-1]]
    imported = {name for pid, name in lines if pid == lines[-1][0]}
    if "last" not in imported or any(LEARNED[name].why_cold for name in imported & LEARNED.keys()):
        return False
    assert imported == expected
    return True


@ProcessContract.drawing(order=st.permutations([*LEARNED, *OWN_MODULES]), max_cases=3)
def a_spare_learns_the_installed_libraries_that_are_safe(order: Sequence[str], is_standby: bool) -> None:
    files = {f"site-packages/{name}.py": it.source for name, it in LEARNED.items() if not name.startswith("package")}
    files["target/targeted.py"] = files.pop("site-packages/targeted.py")
    others = ["site-packages/last.py", *(f"site-packages/package/{it}.py" for it in ("__init__", "part", "__main__"))]
    _install(files | dict.fromkeys([*others, *OWN_MODULES.values()], ""))
    write_file("site-packages/moved.py", "value = lambda: 'hidden by the script'")
    write_file("target/targeted-1.dist-info/RECORD", "targeted.py,,\n")
    words = [sys.executable, "job/train.py", *order, "last"]
    safe = {"last", *(name for name, library in LEARNED.items() if not library.why_cold)}
    with _keep_spare(words, LEARNED_MODULES) as member:
        first = _run(words, member)
        assert (first.preloaded, member.starts, member.has_first_rank) == ([], 1, True)
        forged = member.learn(b"").replace(b"\nlast ", b"\npackage.__main__ \nthis \nfails.part \nlast ")
        os.remove("imports")
        with _keep_spare(words, LEARNED_MODULES) if is_standby else closing(member) as spares:
            spares.refill()
            await_that(lambda: _has_learned(spares, forged if is_standby else b"", safe))
            second = _run(words, spares)
    assert set(second.preloaded) == safe
    assert second.behaviour == first.behaviour
    assert not read_file("err")
    refusals = [line.partition("leaves out ")[2] for line in read_log().splitlines() if "leaves out" in line]
    assert refusals
    assert all(LEARNED[line.split()[0]].why_cold in line for line in refusals)


PROGRAMS = [
    ("job/train.py", ("job/train.py",)),
    ("job/train.py", ("-u", "-m", "job.train")),
    ("a/__main__.py", ("-m", "a")),
]


@ProcessContract.drawing(program=st.sampled_from(PROGRAMS))
def a_changed_script_does_not_get_the_imports_of_the_old_one(program: tuple[str, tuple[str, ...]]) -> None:
    path, arguments = program
    _install({"site-packages/last.py": ""}, path)
    words = [sys.executable, *arguments, "last"]
    with _keep_spare(words, LEARNED_MODULES) as spares:
        _run(words, spares)
        os.remove("imports")
        spares.refill()
        await_that(lambda: _has_learned(spares, b"", {"last"}))
        assert "learns anew" not in read_log()
        write_file(path, f"{SCRIPT}\n")
        assert not _run(words, spares).preloaded
    assert "learns anew" in read_log()
