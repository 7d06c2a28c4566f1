"""What warm interpreters learn, and when they are not used. A few lines stand for torch and for each library."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from isolated_tests import in_own_process

from rallypoint.impl.core.options import LEARNED_MODULES
from rallypoint.impl.workers.spares import Spares
from rallypoint.model.workers import imports
from rallypoint.testing.contracts.drivers.isolation import (
    await_that,
    list_children,
    read_file,
    read_log,
    write_file,
)
from rallypoint.testing.contracts.drivers.preload import ROUND, SCRIPT, Library, install, keep_spare, run_worker

LEARNED = {
    "plain": Library("import colorsys, _random; os.getenv('LOCAL_RANK')"),
    "package": Library(""),
    "package.part": Library(""),
    "lists": Library("own = [name for name in os.environ if name.startswith('TQDM_')]"),
    "probes": Library("sys.meta_path[0].find_spec('mine')\ntry: import missing\nexcept ImportError: pass"),
    "targeted": Library(""),
    "fails": Library("raise ValueError('broken')", is_safe=False),
    "exits": Library("is_early and os._exit(3)", is_safe=False),
    "uses_device": Library("torch.cuda.is_used = is_early", is_safe=False),
    "reads_rank": Library("rank = os.getenv('RANK'); value = lambda: rank", is_safe=False),
    "reads_home": Library("home = os.getenv('HF_HOME'); value = lambda: home", is_safe=False),
    "copies": Library("copy = dict(os.environ); value = lambda: copy['RANK']", is_safe=False),
    "imports_moved": Library("import moved; value = moved.value", is_safe=False),
    "imports_mine": Library("try: import mine\nexcept Exception: pass", is_safe=False),
}
OWN_MODULES = {"mine": "job/mine.py", "editable": "source/editable.py", "moved": "vendored/moved.py"}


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
        assert not spares.is_learning
        if problem == "has died":
            os.kill(pid, signal.SIGKILL)
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        elif problem == "was closed":
            spares.close()
        assert spares.take(0, [*words, "other"] if "command" in problem else words, ROUND, [1, 2]) is None
        assert not list_children(os.getpid())
    assert "cold" in read_log()


def _has_learned(spares: Spares, shared: bytes, expected: set[str]) -> bool:
    """Has the latest spare imported the last library, and no doubtful one before it?"""
    spares.learn(shared)
    lines = [line.split() for line in read_file("imports").split("\n")[:-1]]
    imported = {name for pid, name in lines if pid == lines[-1][0]}
    if "last" not in imported or not all(LEARNED[name].is_safe for name in imported & LEARNED.keys()):
        return False
    assert imported == expected
    return True


@pytest.mark.ci
@settings(max_examples=3)
@given(order=st.permutations([*LEARNED, *OWN_MODULES]), is_standby=st.booleans())
@in_own_process
def test_a_spare_learns_the_installed_libraries_that_are_safe(order, is_standby):
    files = {f"site-packages/{name}.py": it.source for name, it in LEARNED.items() if not name.startswith("package")}
    files["target/targeted.py"] = files.pop("site-packages/targeted.py")
    others = ["site-packages/last.py", *(f"site-packages/package/{it}.py" for it in ("__init__", "part", "__main__"))]
    install(files | dict.fromkeys([*others, *OWN_MODULES.values()], ""))
    write_file("site-packages/moved.py", "value = lambda: 'hidden by the script'")
    write_file("target/targeted-1.dist-info/RECORD", "targeted.py,,\n")
    words = [sys.executable, "job/train.py", *order, "last"]
    safe = {"last", *(name for name, library in LEARNED.items() if library.is_safe)}
    with keep_spare(words, LEARNED_MODULES) as member:
        first = run_worker(words, member)
        assert (first.preloaded, member.starts, member.has_first_rank) == ([], 1, True)
        forged = member.learn(b"").replace(b"\nlast ", b"\npackage.__main__ \nthis \nfails.part \nlast ")
        os.remove("imports")
        with keep_spare(words, LEARNED_MODULES) if is_standby else closing(member) as spares:
            spares.refill()
            await_that(lambda: _has_learned(spares, forged if is_standby else b"", safe))
            second = run_worker(words, spares)
    assert set(second.preloaded) == safe
    assert second.behaviour == first.behaviour
    assert not read_file("err")
    assert any(name in read_log() for name in LEARNED.keys() - safe)


PROGRAMS = [
    ("job/train.py", ("job/train.py",)),
    ("job/train.py", ("-u", "-m", "job.train")),
    ("a/__main__.py", ("-m", "a")),
]


@pytest.mark.ci
@pytest.mark.parametrize("program", PROGRAMS)
@in_own_process
def test_a_changed_script_does_not_get_the_imports_of_the_old_one(program):
    path, arguments = program
    install({"site-packages/last.py": ""}, path)
    words = [sys.executable, *arguments, "last"]
    with keep_spare(words, LEARNED_MODULES) as spares:
        run_worker(words, spares)
        os.remove("imports")
        spares.refill()
        await_that(lambda: _has_learned(spares, b"", {"last"}))
        write_file(path, f"{SCRIPT}\n")
        assert not run_worker(words, spares).preloaded


def test_a_refused_module_is_logged_once_with_its_reason():
    line = imports.describe_refusals({"numpy": "it reads RANK"}, ())
    assert "numpy" in line
    assert "it reads RANK" in line
    assert not imports.describe_refusals({"numpy": "it reads RANK"}, ("numpy",))


@pytest.mark.parametrize("room", [0, 1])
def test_a_full_list_of_imports_takes_no_further_module(room):
    known = dict.fromkeys(map("m{}".format, range(imports.MAX_ENTRIES - room)), "")
    entries = imports.extend_imports(known, b"new /lib\nm0 /moved\n")
    assert (len(entries), entries["m0"]) == (imports.MAX_ENTRIES, "/moved")
