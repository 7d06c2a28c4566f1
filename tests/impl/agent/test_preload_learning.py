"""``preload=true`` learns the workers' libraries, and leaves out whatever could make a warm worker differ."""

import importlib.util
import os
import signal
import sys
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest
from scripts import ScriptJob
from torch.distributed import HashStore

from rallypoint.impl.job.imports import SharedImports
from rallypoint.impl.workers.startup.rallypoint_environment import LIGHTNING_STATEMENT
from rallypoint.impl.workers.startup.rallypoint_imports import ImportRecorder
from rallypoint.live.jobs.cluster import BACKENDS, C10D
from rallypoint.live.processes.network import isolated
from rallypoint.model.workers.imports import MAX_ENTRIES, extend_imports

IS_SPARE = "(b'RANK' not in os.environ._data)"
LIBRARIES = {
    "torch/__init__": "import linecache\nclass cuda:\n    on = False\n    is_initialized = lambda: cuda.on",
    "torch/_dynamo": "",
    "last": f"if {IS_SPARE}: open(f'last-{{os.getpid()}}', 'w').close()",
}
LIGHTNING = f"""
def _get_rank():
    return int(os.environ.get("RANK", 0))
def rank_zero_only(): pass
{LIGHTNING_STATEMENT}
"""


def create_job(libraries, own=(), backend=C10D, nodes="1", workers=2):
    job = ScriptJob(backend, nodes, "--max-restarts=1", f"--nproc-per-node={workers}", conf="preload=true")
    installed = LIBRARIES | libraries
    for name, text in ({f"target/{name}": text for name, text in installed.items()} | dict(own)).items():
        (job.path / name).parent.mkdir(parents=True, exist_ok=True)
        job.write(f"{name}.py", f"import os\n{text}")
    (job.path / "target/all.dist-info").mkdir()
    job.write("target/all.dist-info/RECORD", "".join(f"{name}.py,,\n" for name in installed))
    os.environ["PYTHONPATH"] = str(job.path / "target")
    return job


def script(statements, seen="None"):
    return (
        f"warm = list(sys.modules)\n{statements}\nimport last\nsay('started', warm=warm, seen={seen})\nwait_for('end')"
    )


def wait_until_learned(job, count):
    """A spare with a refusal ends after its last import, and any other one sleeps."""

    def is_waiting(file):
        try:
            return Path(f"/proc/{file.name[5:]}/stat").read_text().rpartition(") ")[2][0] == "S"
        except OSError:
            return False

    job.until(lambda: sum(map(is_waiting, job.path.glob("last-*"))) == count)


def restart(job):
    """Return the modules that the second round has found loaded, once it has seen just what the first one saw."""
    first = job.hears("started", 2)
    wait_until_learned(job, 2)
    os.kill(first[0]["pid"], signal.SIGKILL)
    second = job.hears("started", 2, round=2)
    assert [worker["seen"] for worker in second] == [worker["seen"] for worker in first]
    return set(second[1]["warm"])


@pytest.mark.ci
@isolated(200)
def test_a_module_that_cannot_be_preloaded_costs_only_itself_and_those_that_import_it():
    bad = {
        "reads": "import needed\ntry: SEEN = os.environ['RANK']\nexcept Exception: SEEN = 7",
        "outer": "import inner",
        "inner": "SEEN = os.getenv('WORLD_SIZE')",
        "copies": "SEEN = dict(os.environ)",
        "device": "import torch; torch.cuda.on = True",
        "raises": f"assert not {IS_SPARE}",
        "crashes": f"if {IS_SPARE}: os._exit(3)",
        "setting": "SEEN = os.getenv('SETTING')",
        "searches": "SEEN = {k: v for k, v in os.environ.items() if k.startswith('SETT')}",
    }
    good = {
        "prepares": "import torch; torch.is_prepared = True; import prepared",
        "prepared": "import torch; SEEN = hasattr(torch, 'is_prepared')",
        "optional": "try: import broken\nexcept ImportError: pass\ntry: import absent\nexcept ImportError: pass",
        "needed": "",
    }
    job = create_job(bad | good | {"broken": "raise ImportError", "unused": ""})
    statements = f"os.environ['SETTING'] = '1'\nimport {', '.join(bad | good)}"
    seen = "[reads.SEEN, inner.SEEN, copies.SEEN['RANK'], setting.SEEN, searches.SEEN, prepared.SEEN]"
    assert restart(job.runs(script(statements, seen), "A")) & {*bad, *good, "unused"} == set(good)
    assert "preload leaves out reads (it reads RANK" in job.log("A")


@pytest.mark.ci
@isolated(200)
def test_only_installed_libraries_are_preloaded():
    tells = f"SEEN = 'own'\nif {IS_SPARE}: open('ran-early', 'w').close()"
    libraries = {
        "forked": "SEEN = 'installed'",
        "uses_fork": "from forked import SEEN",
        "uses_own": "import beside",
        "tool/__init__": "",
        "tool/__main__": tells,
    }
    job = create_job(libraries, dict.fromkeys(["beside", "target/on_path", "fork/forked"], tells))
    statements = "sys.path.insert(0, 'fork')\nimport uses_fork, uses_own, on_path, tool.__main__"
    assert restart(job.runs(script(statements, "uses_fork.SEEN"), "A")) & {*libraries, "tool"} == {"tool"}
    assert not (job.path / "ran-early").exists()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("text", "is_warm"),
    [
        (f"{LIGHTNING}SEEN = 0", True),
        (f"{LIGHTNING}SEEN = rank_zero_only.rank == 0", False),
        (f"{LIGHTNING}SEEN = rank_zero_only.rank", False),
        (f"{LIGHTNING}SEEN = _get_rank()", False),
    ],
    ids=["known", "used", "copied", "other statement"],
)
@isolated(200)
def test_lightning_gets_its_rank(text, is_warm):
    name = "lightning.fabric.utilities.rank_zero"
    job = create_job({name.replace(".", "/"): text})
    job.runs(script(f"import {name} as module", "[module.rank_zero_only.rank, module.SEEN]"), "A")
    assert (name in restart(job)) == is_warm


@pytest.mark.ci
@isolated(200)
def test_an_edited_script_does_not_get_the_imports_of_the_old_one():
    job = create_job({"setting": "SEEN = os.getenv('SETTING')"}, workers=1).runs(script("import setting"), "A")
    (first,) = job.hears("started")
    wait_until_learned(job, 1)
    job.runs(script("os.environ['SETTING'] = '1'; import setting", "setting.SEEN"), "")
    os.kill(first["pid"], signal.SIGKILL)
    assert job.hears("started", round=2)[0]["seen"] == "1"


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
@isolated(200)
def test_a_standby_learns_from_the_job(backend):
    job = create_job({}, backend=backend, nodes="2", workers=1).runs(script("", "os.environ['JOB_NODE']"), "AB")
    job.hears("started", 2)
    job.start("C")
    wait_until_learned(job, 3)
    job.signal_node("B", signal.SIGKILL)
    assert "last" in job.hears("started", seen="C")[0]["warm"]


def test_a_list_from_the_store_is_checked_and_bounded():
    text = b"a.b\n../c\n.d\n\xff\n\ne;f\ng /a folder\n$HOME\ncut"
    assert list(extend_imports({"g": ""}, text).items()) == [("g", "/a folder"), ("a.b", ""), ("$HOME", "")]
    assert len(extend_imports({}, b"".join(b"m%d\n" % number for number in range(2 * MAX_ENTRIES)))) == MAX_ENTRIES
    store = HashStore()
    shared = SharedImports(store)
    shared.publish("program", b"a\n" * 1000)
    assert [shared.fetch("program", 4) for _ in range(2)] == [b"a\na\n", b""]
    shared.publish("program", b"b\n")
    store.set("imports/program", zlib.compress(b"b\n")[::-1])
    assert shared.fetch("program", 4) == b""


def test_the_recorder_leaves_an_import_to_the_first_finder_that_knows_it(tmp_path, monkeypatch):
    """An editable installation or an import hook must win over a module of the same name on the path."""
    for name in "hooked", "library":
        (tmp_path / f"{name}.py").write_text(f"source = {name!r}")
    spec = importlib.util.spec_from_file_location("library", tmp_path / "hooked.py")
    finder = SimpleNamespace(find_spec=lambda name, *_: spec if name == "library" else None)
    (log := tmp_path / "imports").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [ImportRecorder(str(log)), finder, *sys.meta_path])
    try:
        assert importlib.import_module("library").source == "hooked"
    finally:
        sys.modules.pop("library", None)
    assert log.read_text().startswith("library ")
